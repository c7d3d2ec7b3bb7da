"""Gives the DataFrames of a task one schema, and aligns each of them to it.

It imports pyarrow only when it needs the readers.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.plugins.tabular.leakage import VALIDATED_ON_TRAINING_ROWS, leakage_of_frames
from manyhands.plugins.tabular.reading.words import is_word, loose
from manyhands.plugins.tabular.summary import fewest_rows, merged_inputs
from manyhands.runs.format import TESTED_ON_TRAINING_ROWS
from manyhands.tasks.samples.batches import target_key, tensors_in
from manyhands.tasks.samples.frames import FrameConverter, Tables, is_frame
from manyhands.tasks.samples.schema import Column, Encoding, Schema
from manyhands.tasks.samples.sources import Samples, Source
from manyhands.tasks.samples.spelling import listed
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import evaluation_mode
from manyhands.utils.terminal.terminal import silenced, warn

_ADVICE = "Correct such cells, or convert the columns with pandas.to_numeric, pandas.to_datetime or astype('category')"


class SchemaAligner(FrameConverter):
    """Converts the DataFrames of a task with the readers and encodings that tables in files have."""

    def target_in(self, frame: Any) -> Any:
        spelled = {loose(str(column)): column for column in frame.columns}
        usual = target_key(frame.columns)
        schema = self.tables.schema
        return spelled.get(loose(schema.target.name), usual) if schema else usual

    def fitted(self, training: Collection[Any], classes: Sequence[str], has_step: bool) -> Tables:
        tables = self.tables
        tuples = [self._as_tuple(data, has_step) for data in training]
        columns = {place: list(part.columns) for place, part in enumerate(tuples[0]) if is_frame(part)}
        fitted = replace(tables, columns=columns, model=None)
        if tables.has_given_schema or not all(map(_is_pair, tuples)):
            return fitted
        import pandas

        with silenced():  # each is put in order again when it is converted
            frame = pandas.concat([in_order(part, columns[0], "train=") for part, _ in tuples], ignore_index=True)
        series_name = getattr(tuples[0][1], "name", None)
        name = series_name if isinstance(series_name, str) else "label"
        if name in map(str, frame.columns):
            name += "_"
        target = Column(name=name, type="category" if classes else "number", categories=tuple(classes))
        kinds = {column.dropna().to_numpy().dtype.kind for _, column in frame.items()}
        schema = _of_numbers(frame, target, tables.model) if kinds <= set("biuf") else _of_mixed(frame, target)
        whole = kinds <= set("iu") and not frame.isna().any(axis=None)
        whole = whole and _takes(tables.model, torch.from_numpy(frame.iloc[[0, -1]].to_numpy(np.int64, copy=True)))
        return replace(fitted, schema=schema, encoding=Encoding(scaled=True, whole=whole, inferred=schema))

    def _as_tuple(self, data: Any, has_step: bool) -> Sequence[Any]:
        """A dataset as its inputs and targets; empty if it has another form."""
        if is_frame(data):
            key = None if has_step else self.target_in(data)  # a step gets its columns by name
            return () if key is None else (data.drop(columns=key), data[key])
        if isinstance(data, tuple) or (isinstance(data, list) and _is_pair(data)):
            return data
        return ()

    def converted(self, data: tuple[Any, ...], name: str) -> tuple[Any, ...]:
        tables = self.tables
        is_aligned = tables.schema and _is_pair(data) and (tables.has_given_schema or tables.schema.normalise)
        data = tuple(
            in_order(part, tables.columns[place], name)
            if is_frame(part) and place in tables.columns and (place or not is_aligned)
            else part
            for place, part in enumerate(data)
        )
        if not (tables.schema and tables.encoding and _is_pair(data)):
            return data
        if tables.encoding.whole and tables.columns and all(kind.kind in "iu" for kind in data[0].dtypes):
            return data  # as floating-point numbers, the largest would lose digits
        from manyhands.plugins.tabular.encoding import aligned, inputs_of, targets_of
        from manyhands.plugins.tabular.reading.readers import rows_of_frame

        (frame, targets), schema, rows = data, tables.schema, np.arange(len(data[0]))
        table = aligned(rows_of_frame(frame, name), schema, {})
        inputs = torch.from_numpy(inputs_of(table, schema, rows, tables.encoding))
        if not tables.classes or np.shape(targets) != rows.shape:
            return inputs, targets
        labels = rows_of_frame(type(frame)({schema.target.name: np.asarray(targets)}), name)
        with silenced():
            classes, known = targets_of(aligned(labels, schema, {}), schema, rows)
        if not known.all():
            raise UserError(f"{labels.where(known.argmin())} has none of the classes {listed(schema.classes)}")
        return inputs, torch.from_numpy(classes)

    def without_rare_words(self, train: Source) -> Tables:
        schema, encoding = self.tables.schema, self.tables.encoding
        if not (schema and encoding and encoding.inferred and isinstance(train, Samples)):
            return self.tables
        counts = torch.split(train.inputs.count_nonzero(0), [column.width for column in schema.inputs])
        inputs = tuple(
            _unnamed(column, rows.tolist(), len(train)) for column, rows in zip(schema.inputs, counts, strict=True)
        )
        schema = replace(schema, inputs=inputs)
        return replace(self.tables, schema=schema, encoding=replace(encoding, inferred=schema))

    def with_leakage(self, notes: Sequence[str], parts: Mapping[str, Source]) -> tuple[str, ...]:
        kept = [note for note in notes if not note.startswith((TESTED_ON_TRAINING_ROWS, VALIDATED_ON_TRAINING_ROWS))]
        schema, train = self.tables.schema, parts["train"]
        for name in ("test", "validation"):
            if schema and isinstance(train, Samples) and isinstance(held_out := parts.get(name), Samples):
                kept += leakage_of_frames(schema, train, held_out, name)
        return tuple(kept)


def _unnamed(column: Column, counts: Sequence[int], rows: int) -> Column:
    """The column with numbers for its rare words. They keep their places, because your model has a fixed width."""
    names = [
        f"(rare {place + 1})" if count < fewest_rows(rows) and is_word(name) else name
        for place, (name, count) in enumerate(zip(column.categories, counts, strict=False))
    ]
    return replace(column, categories=tuple(names))


def _is_pair(data: Sequence[Any]) -> bool:
    """Whether these are a DataFrame, in which each column has a name of its own, and targets."""
    return len(data) == 2 and is_frame(data[0]) and not data[0].empty and data[0].columns.is_unique


def in_order(frame: Any, names: Sequence[Any], name: str) -> Any:
    """The frame with these columns. They count by position only if one side has numbers in place of all names."""
    columns, numbered = list(frame.columns), [str(place) for place in range(len(names))]
    if columns == names:
        return frame
    if (
        len(columns) == len(names)
        and not set(columns) & set(names)
        and numbered in (list(map(str, columns)), list(map(str, names)))
    ):
        return frame.set_axis(names, axis=1)
    spelled = {loose(str(column)): column for column in columns if column not in names}
    matches = [column if column in columns else spelled.get(loose(str(column))) for column in names]
    if lacking := [repr(column) for column, match in zip(names, matches, strict=True) if match is None]:
        noun = "columns" if len(lacking) > 1 else "column"
        raise UserError(f"a table of {name} lacks the {noun} {listed(lacking)}")
    if others := [repr(column) for column in columns if column not in matches]:
        warn([f"{name}: the model does not get {listed(others)}, which the first training table lacks"])
    return frame[matches].set_axis(names, axis=1)


def _of_numbers(frame: Any, target: Column, model: Callable[[], nn.Module] | None) -> Schema:
    """A table of only numbers counts as prepared: it is not scaled, and keeps NaN if the model takes it."""
    values = frame.to_numpy(np.float64, na_value=np.nan) if frame.isna().any(axis=None) else frame.to_numpy(np.float64)
    gaps = np.isnan(values).any(1)
    keeps_gaps = gaps.any() and _takes(model, torch.from_numpy(values[[gaps.argmax()] * 2]).float())
    fills = np.ma.masked_invalid(values).mean(0).filled(0).tolist()
    inputs = tuple(
        Column(name=str(name), type="boolean" if kind.kind == "b" else "number", fill=None if keeps_gaps else fill)
        for (name, kind), fill in zip(frame.dtypes.items(), fills, strict=True)
    )
    return Schema(target=target, inputs=inputs, normalise=False)


def _of_mixed(frame: Any, target: Column) -> Schema:
    """The schema that a file with these columns would have."""
    from manyhands.plugins.tabular.inference import Roles, kinds_of, summed_up
    from manyhands.plugins.tabular.reading.readers import rows_of_frame
    from manyhands.plugins.tabular.table import DataTable

    rows = rows_of_frame(frame, "train=")
    table, places = DataTable(rows, {}, rows.columns), np.arange(len(rows))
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
        with seeds.seeded(0), torch.no_grad(), evaluation_mode(module := model().cpu()):
            return all(bool(one.isfinite().all()) for one in tensors_in(module(inputs)))
    except Exception as error:  # profiling reports what is wrong with the model itself
        return not (isinstance(error, RuntimeError) and "Long" in str(error))
