"""The schema of a table: all that is needed to turn its rows into the inputs and targets of a model."""

import hashlib
import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, Literal, NotRequired, Self, TypedDict

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.samples.spelling import listed, tidy
from manyhands.utils.bounds import Bounds, Count
from manyhands.utils.config.json_files import Json, check_type, read_json
from manyhands.utils.errors import UserError

SCHEMA = "schema.json"
"""the name of the file beside a model"""
FORMAT = 3
"""of new schemas. A run with format 2 splits its table by rows unless it is certain that a column names people"""
BY_PEOPLE = 2
"""a run with a lower format always splits its table by rows, keeps subheaders, and does not clip its gradients"""
LARGEST = 3.4e38
"""of the numbers in a table, which become float32"""

Type = Literal["number", "boolean", "date", "category"]
_Number = Annotated[float, Bounds(least=-LARGEST, most=LARGEST)]
_TITLES = {"number": "numbers", "boolean": "yes or no", "date": "dates", "category": "categories"}


class _ColumnRecord(TypedDict):
    name: str
    type: Type
    categories: NotRequired[list[str | float]]
    classes: NotRequired[list[str | float]]
    shares: NotRequired[dict[str, Annotated[float, Bounds(least=0, most=1)]]]
    unit: NotRequired[str]
    fill: NotRequired[_Number | None]
    mean: NotRequired[_Number]
    std: NotRequired[Annotated[float, Bounds(least=1e-44, most=LARGEST)]]


class _SchemaRecord(TypedDict):
    format: NotRequired[Count]
    target: _ColumnRecord
    inputs: list[_ColumnRecord]
    skipped: NotRequired[dict[str, str]]
    missing: NotRequired[list[str | float]]
    normalise: NotRequired[bool]


@dataclass(frozen=True, kw_only=True)
class Column:
    """One input, or the target. Yes and no are 1 and 0, and a date is the number of days since 1970."""

    name: str
    type: Type = "number"
    categories: tuple[str, ...] = ()
    """the model gets a 0 or 1 for each; those of the target are the classes"""
    fill: float | None = 0.0
    """what a missing cell becomes; None leaves it NaN"""
    mean: float = 0.0
    std: float = 1.0
    unit: str = ""
    """what follows the number in a cell, such as kg"""
    shares: Mapping[str, float] = field(default_factory=dict, compare=False, repr=False)
    """of the target, by class: its share of the rows; empty if that is not known"""

    @property
    def width(self) -> int:
        """How many numbers it has in the model."""
        return len(self.categories) or 1


@dataclass(frozen=True, kw_only=True)
class Schema:
    """Describes tabular data: the target classes, and each column's name, type, categories, fill value and scaling.

    Raises UserError if a column or a category is there twice, or if a model would have nothing to learn from.
    """

    target: Column
    inputs: tuple[Column, ...]
    """in the order in which the model gets them"""
    skipped: Mapping[str, str] = field(default_factory=dict)
    """the other columns, each with the reason"""
    missing: tuple[str, ...] = ()
    """cells that count as missing, besides the usual ones; ``age:999`` holds for one column"""
    normalise: bool = True
    """whether the inputs are scaled"""
    format: int = field(default=FORMAT, compare=False, repr=False)
    """lower for a run that an earlier release has begun"""

    def __post_init__(self) -> None:
        if not self.inputs:
            raise UserError(f"no column is left for the inputs{self._reasons and f'; skipped: {self._reasons}'}")
        if self.target.type not in ("number", "category"):
            raise UserError(f"the type of the target '{self.target.name}' must be number or category")
        columns = (self.target, *self.inputs)
        for name, count in Counter(column.name for column in columns).items():
            if count > 1:
                raise UserError(f"the column '{name}' is there twice: remove one")
        for column in columns:
            different = set(filter(None, map(tidy, column.categories)))
            if column.type == "category" and not 0 < len(different) == len(column.categories):
                kind = "classes" if column is self.target else "categories"
                raise UserError(f"'{column.name}' needs a list of its {kind}, with each name once")

    @classmethod
    def read(cls, path: Path | str) -> Self:
        """The schema in a JSON file, or in the folder of a model. Raises UserError if it is missing or wrong."""
        path = Path(path).expanduser()
        content = read_json(file := path / SCHEMA if path.is_dir() else path)
        try:
            return replace(cls.from_json(content), format=FORMAT)
        except UserError as error:
            raise UserError(f"{file} cannot be used: {error}") from None

    @classmethod
    def from_json(cls, content: Any) -> Self:
        """Make a schema from the content of a ``schema.json``; raises UserError if anything is wrong."""
        stated = check_type(dict, content, "a schema").get("format", FORMAT)
        if check_type(Count, stated, "its format") > FORMAT:
            raise UserError("this schema is from a later version of manyhands: upgrade it")
        _check_keys(check_type(_SchemaRecord, content), _SchemaRecord, "the schema")
        return cls(
            target=replace(_column(content["target"]), fill=0.0),
            inputs=tuple(map(_column, content["inputs"])),
            skipped=content.get("skipped", {}),
            missing=tuple(map(str, content.get("missing", ()))),
            normalise=content.get("normalise", True),
            format=stated,
        )

    def to_json(self) -> Json:
        """The content of ``schema.json``."""
        return {
            "format": self.format,
            "target": _record(self.target, is_target=True),
            "inputs": [_record(column) for column in self.inputs],
            "skipped": dict(self.skipped),
            "missing": list(self.missing),
            "normalise": self.normalise,
        }

    def to_text(self) -> str:
        """The schema as JSON that is easy to edit, with one line for each column."""
        content, written = self.to_json(), json.JSONEncoder(ensure_ascii=False).encode
        parts = {key: written(value) for key, value in content.items()}
        parts["inputs"] = "[\n" + ",\n".join(f"    {written(column)}" for column in content["inputs"]) + "\n  ]"
        return "{\n" + ",\n".join(f'  "{key}": {text}' for key, text in parts.items()) + "\n}\n"

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes; empty for a regression."""
        return self.target.categories

    @property
    def width(self) -> int:
        """The number of input features that the model gets for each row of data."""
        return sum(column.width for column in self.inputs)

    @property
    def scaling(self) -> tuple[list[float], list[float]]:
        """The mean and the standard deviation for each number that the model gets."""
        columns = [column for column in self.inputs for _ in range(column.width)]
        return [column.mean for column in columns], [column.std for column in columns]

    @property
    def digest(self) -> str:
        """A short text that is the same if the inputs and outputs of a model mean the same."""
        columns = [(column.name, column.categories, column.mean, column.std) for column in self.inputs]
        about = columns, self.classes, self.target.mean, self.target.std, self.normalise
        return hashlib.sha256(repr(about).encode()).hexdigest()[:16]

    def topics(self) -> dict[str, str]:
        """The target, the inputs of each type, and the skipped columns, in words."""
        kind = f"with the classes {listed(self.classes)}" if self.classes else "a number"
        topics = {"target": f"{self.target.name}, {kind}"}
        for kind, title in _TITLES.items():
            names = [_with_categories(column) for column in self.inputs if column.type == kind]
            topics[title] = listed(names, 12 if kind == "category" else 40)
        return {topic: text for topic, text in (topics | {"skipped": self._reasons}).items() if text}

    @property
    def _reasons(self) -> str:
        return listed(f"{name} ({reason})" for name, reason in self.skipped.items())


@dataclass(frozen=True, kw_only=True)
class Encoding:
    """How the samples of a task were made from tables."""

    scaled: bool = False
    """whether the samples are scaled already. The built-in models do that in their first layer"""
    whole: bool = False
    """whether the model takes whole numbers, such as tokens"""
    inferred: Schema | None = None
    """the schema, if it came from the task's DataFrames: other training data then get another"""
    earlier: bool = False
    """whether they are for a stored run of the releases without schemas"""
    is_summed_up: bool = False
    """whether the schema was made from the task's files"""
    people: NDArray[np.int64] | None = field(default=None, compare=False, repr=False)
    """for each training sample, the number of its person, if some have several"""

    @property
    def rows_of_a_person(self) -> int:
        """The most training rows that one person has."""
        return 1 if self.people is None else int(np.bincount(self.people).max())

    @property
    def learns_schema(self) -> bool:
        """Whether the schema has statistics of the task's own records."""
        return bool(self.inferred or self.is_summed_up)


def _with_categories(column: Column) -> str:
    """The name of a column, and its first categories if it has any."""
    return f"{column.name} ({listed(column.categories, 4)})" if column.categories else column.name


def _check_keys(record: Mapping[str, Any], kind: type, owner: str) -> None:
    if unknown := record.keys() - kind.__annotations__.keys():
        raise UserError(f"{owner} has the unknown entry '{min(unknown)}': it takes {', '.join(kind.__annotations__)}")


def _column(record: _ColumnRecord) -> Column:
    _check_keys(record, _ColumnRecord, f"the column '{record['name']}'")
    names = tuple(map(str, record.get("classes") or record.get("categories", ())))
    if record["type"] == "category":
        return Column(name=record["name"], type="category", categories=names, shares=record.get("shares", {}))
    if names:
        raise UserError(f"'{record['name']}' has categories: remove them, or make its type category")
    mean, std = float(record.get("mean", 0)), float(record.get("std", 1))
    fill, unit = record.get("fill", mean), record.get("unit", "")
    return Column(name=record["name"], type=record["type"], fill=fill, mean=mean, std=std, unit=unit)


def _record(column: Column, is_target: bool = False) -> Json:
    record: Json = {"name": column.name, "type": column.type}
    if column.categories:
        record["classes" if is_target else "categories"] = list(column.categories)
        return record | ({"shares": dict(column.shares)} if column.shares else {})
    if column.unit:
        record["unit"] = column.unit
    return record | ({} if is_target else {"fill": column.fill}) | {"mean": column.mean, "std": column.std}


def stored_schema(record: Json) -> Schema | None:
    """The schema in a ``run.json``; None if the run has no table, or is of a release without schemas."""
    stored = record.get("understood", {}).get("schema")
    return Schema.from_json(stored) if stored else None
