"""What the core asks of the plug-ins for data, apart from loading a task (see `manyhands.tasks.registry`).

The core knows each plug-in only through its interface here, and imports it when it first needs it. Finding a plug-in
does not import torch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torch import nn

    from manyhands.tasks.samples.frames import FrameConverter, Tables


class Zoo(ABC):
    """The built-in datasets and models. The attributes list their names."""

    image_datasets: Collection[str]
    text_datasets: Collection[str]
    image_models: Collection[str]
    text_models: Collection[str]
    table_models: Collection[str]
    """the image models that also take the rows of a table"""

    @abstractmethod
    def build(self, model: str, input_shape: tuple[int, ...], outputs: int) -> nn.Module:
        """A new model with random weights that maps inputs [b, *input_shape] to [b, outputs]."""

    @abstractmethod
    def has_images(self, folder: Path) -> bool:
        """Whether any folder below this one has an image."""


class OnlineInterval(NamedTuple):
    """A time in which a client is available, in seconds."""

    client: int
    start: float
    end: float
    line: int = 0
    """where a table has it"""


class Tabular(ABC):
    """Reads tables from files and DataFrames. Its methods raise UserError for a table that cannot be used."""

    @abstractmethod
    def is_table(self, name: str) -> bool:
        """Whether a task with data of the hub or of your files has a built-in model and tables."""

    @abstractmethod
    def frame_converter(self, tables: Tables) -> FrameConverter:
        """The converter for the DataFrames of one task."""

    @abstractmethod
    def read_groups(self, file: Path, samples: int) -> Sequence[int | str]:
        """The group of each sample, from lines of text or a table. The caller checks that there are ``samples``."""

    @abstractmethod
    def read_availability(self, file: Path) -> tuple[list[OnlineInterval], set[int]]:
        """The intervals in which clients are available, and all clients that the table names."""


@cache
def zoo() -> Zoo:
    """The plug-in with the built-in datasets and models."""
    plugin: Zoo = resolve_name("manyhands.plugins.zoo.datasets.built_in:BuiltInZoo")()
    return plugin


@cache
def tabular() -> Tabular:
    """The plug-in that reads tables."""
    plugin: Tabular = resolve_name("manyhands.plugins.tabular.plugin:TabularPlugin")()
    return plugin
