"""Gives the DataFrames of a task one schema, and aligns each of them to it.

Every task imports this module, so it imports pyarrow and pandas only when it meets a DataFrame.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor, nn

from manyhands import seeds
from manyhands.errors import UserError
from manyhands.system.terminal import silenced, warn
from manyhands.tasks.batches import target_key, tensors_in
from manyhands.tasks.tables.schema import Column, Encoding, Schema
from manyhands.tasks.tables.summary import merged_inputs
from manyhands.tasks.tables.words import listed, loose

_ADVICE = "Correct such cells, or convert the columns with pandas.to_numeric, pandas.to_datetime or astype('category')"


@dataclass(frozen=True, kw_only=True)
class Tables:
    """How one task reads DataFrames."""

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
        return cls(schema=schema, encoding=(encoding or Encoding(scaled=True)) if schema else None, model=model)

    @property
    def _is_given(self) -> bool:
        return bool(self.encoding and not self.encoding.inferred)

    @property
    def classes(self) -> tuple[str, ...]:
        """Those of a schema that the task was given."""
        return self.schema.classes if self.schema and self._is_given else ()

    def target_in(self, frame: Any) -> Any:
        """The column with the targets; None if there is none."""
        spelled = {loose(str(column)): column for column in frame.columns}
        usual = target_key(frame.columns)
        return spelled.get(loose(self.schema.target.name), usual) if self.schema else usual

    def fitted(self, training: Collection[Any], classes: Sequence[str], has_step: bool) -> Self:
        """With a schema for the ``training`` data of all clients, if their inputs are one DataFrame."""
        tuples = [self._as_tuple(data, has_step) for data in training]
        columns = {place: list(part.columns) for place, part in enumerate(tuples[0]) if is_frame(part)}
        fitted = replace(self, columns=columns, model=None)
        if self._is_given or not all(map(_is_pair, tuples)):
            return fitted
        import pandas

        with silenced():  # each is put in order again when it is converted
            frame = pandas.concat([in_order(one, columns[0], "train=") for one, _ in tuples], ignore_index=True)
        name = own if isinstance(own := getattr(tuples[0][1], "name", None), str) else "label"
        name += "_" * (name in map(str, frame.columns))
        target = Column(name=name, type="category" if classes else "number", categories=tuple(classes))
        kinds = {column.dropna().to_numpy().dtype.kind for _, column in frame.items()}
        schema = _of_numbers(frame, target, self.model) if kinds <= set("biuf") else _of_mixed(frame, target)
        whole = kinds <= set("iu") and not frame.isna().any(axis=None)
        whole = whole and _takes(self.model, torch.tensor(frame.iloc[[0, -1]].to_numpy(np.int64)))
        return replace(fitted, schema=schema, encoding=Encoding(scaled=True, whole=whole, inferred=schema))

    def with_orders(self, parts: Mapping[str, Mapping[str, Any]], has_step: bool) -> Self:
        """With the `Encoding.orders` of the data, which are given by part and client."""
        if not self.encoding or not (names := self.columns.get(0)):
            return self
        orders = []
        for part, clients in parts.items():
            end = 0
            for frame, _ in takewhile(_is_pair, (self._as_tuple(data, has_step) for data in clients.values())):
                own, start, end = list(frame.columns), end, end + len(frame)
                if own != names and set(own) == set(names):
                    orders.append((part, start, end, tuple(map(names.index, own))))
        return replace(self, encoding=replace(self.encoding, orders=tuple(orders), corrected=bool(orders)))

    def _as_tuple(self, data: Any, has_step: bool) -> Sequence[Any]:
        if is_frame(data):  # a step gets its columns by name
            return () if has_step or (key := self.target_in(data)) is None else (data.drop(columns=key), data[key])
        return data if isinstance(data, tuple) or (isinstance(data, list) and _is_pair(data)) else ()

    def converted(self, data: tuple[Any, ...], name: str) -> tuple[Any, ...]:
        """Inputs and targets with the columns of the training data. With a schema, the inputs become a tensor."""
        is_aligned = self.schema and _is_pair(data) and (self._is_given or self.schema.normalise)
        data = tuple(
            in_order(part, self.columns[place], name)
            if is_frame(part) and place in self.columns and (place or not is_aligned)
            else part
            for place, part in enumerate(data)
        )
        if not (self.schema and self.encoding and _is_pair(data)):
            return data
        if self.encoding.whole and self.columns and all(kind.kind in "iu" for kind in data[0].dtypes):
            return data  # as floating-point numbers, the largest would lose digits
        from manyhands.tasks.tables.encoding import aligned, inputs_of, targets_of
        from manyhands.tasks.tables.readers import rows_of_frame

        (frame, targets), schema, rows = data, self.schema, np.arange(len(data[0]))
        table = aligned(rows_of_frame(frame, name), schema, {})
        inputs = torch.from_numpy(inputs_of(table, schema, rows, self.encoding))
        if not self.classes or np.shape(targets) != rows.shape:
            return inputs, targets
        labels = rows_of_frame(type(frame)({schema.target.name: np.asarray(targets)}), name)
        with silenced():
            classes, known = targets_of(aligned(labels, schema, {}), schema, rows)
        if not known.all():
            raise UserError(f"{labels.where(known.argmin())} has none of the classes {listed(schema.classes)}")
        return inputs, torch.from_numpy(classes)


def is_frame(data: Any) -> bool:
    return hasattr(data, "columns") and hasattr(data, "iloc")


def _is_pair(data: Sequence[Any]) -> bool:
    """Whether these are a DataFrame, in which each column has a name of its own, and targets."""
    return len(data) == 2 and is_frame(data[0]) and not data[0].empty and data[0].columns.is_unique


def in_order(frame: Any, names: Sequence[Any], name: str) -> Any:
    """The frame with these columns. They count by position only if one side has numbers in place of all names."""
    own, numbered = list(frame.columns), [str(place) for place in range(len(names))]
    if own == names:
        return frame
    if (
        len(own) == len(names)
        and not set(own) & set(names)
        and numbered in (list(map(str, own)), list(map(str, names)))
    ):
        return frame.set_axis(names, axis=1)
    spelled = {loose(str(column)): column for column in own if column not in names}
    found = [column if column in own else spelled.get(loose(str(column))) for column in names]
    if lacking := [repr(column) for column, one in zip(names, found, strict=True) if one is None]:
        raise UserError(f"a table of {name} lacks the column{'s' * (len(lacking) > 1)} {listed(lacking)}")
    if others := [repr(column) for column in own if column not in found]:
        warn([f"{name}: the model does not get {listed(others)}, which the first training table lacks"])
    return frame[found].set_axis(names, axis=1)


def _of_numbers(frame: Any, target: Column, model: Callable[[], nn.Module] | None) -> Schema:
    """A table of only numbers counts as prepared: it is not scaled, and keeps NaN if the model takes it."""
    values = frame.to_numpy(np.float64, na_value=np.nan) if frame.isna().any(axis=None) else frame.to_numpy(np.float64)
    gaps = np.isnan(values).any(1)
    keeps_gaps = gaps.any() and _takes(model, torch.tensor(values[[gaps.argmax()] * 2]).float())
    fills = np.ma.masked_invalid(values).mean(0).filled(0).tolist()
    inputs = tuple(
        Column(name=str(name), type="boolean" if kind.kind == "b" else "number", fill=None if keeps_gaps else fill)
        for (name, kind), fill in zip(frame.dtypes.items(), fills, strict=True)
    )
    return Schema(target=target, inputs=inputs, normalise=False)


def _of_mixed(frame: Any, target: Column) -> Schema:
    """The schema that a file with these columns would have."""
    from manyhands.tasks.tables.inference import Roles, kinds_of, summed_up
    from manyhands.tasks.tables.readers import rows_of_frame
    from manyhands.tasks.tables.table import Table

    rows = rows_of_frame(frame, "train=")
    table, places = Table(rows, {}, rows.columns), np.arange(len(rows))
    categories = [str(name) for name, kind in frame.dtypes.items() if kind == "category"]
    kinds = kinds_of(table, Roles(inputs=list(rows.columns), categories=categories), _ADVICE)
    columns = [summed_up(table, column, kind, places, least=1) for column, kind in kinds.items()]
    inputs, skipped = merged_inputs({"train=": columns}, {"train=": len(rows)})
    return Schema(target=target, inputs=inputs, skipped=skipped)


def _takes(model: Callable[[], nn.Module] | None, inputs: Tensor) -> bool:
    """Whether a model gives finite outputs for these inputs."""
    if model is None:
        return True
    try:
        with seeds.seeded(0), torch.no_grad():
            return all(bool(one.isfinite().all()) for one in tensors_in(model().cpu().eval()(inputs)))
    except Exception as error:  # the examination of the task reports what is wrong with the model itself
        return not (isinstance(error, RuntimeError) and "Long" in str(error))
