"""What the core knows about pandas DataFrames: how to recognise one, and the interface of their converter."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from torch import nn

from manyhands.tasks.samples.schema import Encoding, Schema
from manyhands.tasks.samples.sources import Source
from manyhands.utils.errors import UserError


def is_frame(data: Any) -> bool:
    """Whether the data are a DataFrame; does not import pandas."""
    return hasattr(data, "columns") and hasattr(data, "iloc")


def has_frame(data: Any) -> bool:
    """Whether a dataset is a DataFrame, or has one among its inputs and targets."""
    if isinstance(data, tuple) or (isinstance(data, list) and len(data) == 2):  # a longer list has items
        return any(map(is_frame, data))
    return is_frame(data)


@dataclass(frozen=True, kw_only=True)
class Tables:
    """What a task knows about the columns of its tables. It is empty for a task without tables."""

    schema: Schema | None = None
    encoding: Encoding | None = None
    model: Callable[[], nn.Module] | None = None
    """of the task, if it can be called with the inputs alone"""
    columns: Mapping[int, list[Any]] = field(default_factory=dict)
    """of each DataFrame in the first tuple of training data, by its place there"""

    @classmethod
    def of(cls, schema: object, encoding: Encoding | None, model: Callable[[], nn.Module] | None) -> Self:
        """From the fields of a task; raises UserError if the schema is neither one nor the path of one."""
        schema = Schema.read(schema) if isinstance(schema, str | Path) else schema
        if not isinstance(schema, Schema | None):
            raise UserError(f"schema= must be a Schema or the path of a schema.json, not {type(schema).__name__}")
        if encoding and encoding.inferred not in (None, schema):
            encoding = None
        if not schema:
            return cls(model=model)
        return cls(schema=schema, encoding=encoding or Encoding(scaled=True), model=model)

    @property
    def has_given_schema(self) -> bool:
        """Whether the schema was given, and not inferred from the DataFrames."""
        return bool(self.encoding and not self.encoding.inferred)

    @property
    def classes(self) -> tuple[str, ...]:
        """The classes of a schema that the task was given; otherwise empty."""
        return self.schema.classes if self.schema and self.has_given_schema else ()


@dataclass(frozen=True)
class FrameConverter(ABC):
    """Gives the DataFrames of a task one schema, and turns them into tensors. The tabular plug-in implements it."""

    tables: Tables

    @abstractmethod
    def target_in(self, frame: Any) -> Any:
        """The name of the column with the targets; None if there is none."""

    @abstractmethod
    def fitted(self, training: Collection[Any], classes: Sequence[str], has_step: bool) -> Tables:
        """``tables`` with a schema for the ``training`` data of all clients, if their inputs are one DataFrame."""

    @abstractmethod
    def converted(self, data: tuple[Any, ...], name: str) -> tuple[Any, ...]:
        """Inputs and targets with the columns of the training data. With a schema, the inputs become a tensor."""

    @abstractmethod
    def without_rare_words(self, train: Source) -> Tables:
        """``tables`` with a schema that may be saved: if it was inferred, it names no word that few rows have."""

    @abstractmethod
    def with_leakage(self, notes: Sequence[str], parts: Mapping[str, Source]) -> tuple[str, ...]:
        """A task's notes with warnings about test or validation rows that are trained on, in place of older ones."""
