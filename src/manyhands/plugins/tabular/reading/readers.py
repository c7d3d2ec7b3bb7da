"""Reads all tables: CSV and JSON, also compressed, Parquet, workbooks and DataFrames."""

import bz2
import gzip
import io
import json
import lzma
import re
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from math import ceil
from pathlib import Path
from types import NoneType
from typing import Any

import numpy as np
import pyarrow as pa

from manyhands.plugins.tabular.reading import json_documents
from manyhands.plugins.tabular.reading.cells import Cells, is_text
from manyhands.plugins.tabular.reading.delimited import each_once, grid_of, is_total, named, read_delimited
from manyhands.plugins.tabular.reading.files import split_name
from manyhands.plugins.tabular.reading.layout import SNIFFED, StatedHeader, header_of
from manyhands.plugins.tabular.reading.merged_cells import spans_in_ods, unmerged
from manyhands.plugins.tabular.reading.rows import Rows
from manyhands.plugins.tabular.reading.words import is_number
from manyhands.tasks.samples.spelling import listed, shortened
from manyhands.tasks.samples.suffixes import COMPRESSIONS, JSON_LINES, PARQUET, WORKBOOKS
from manyhands.utils.config.json_files import strict, unique
from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import as_utf8, check_size, read_bytes
from manyhands.utils.limits import FILE_SIZE
from manyhands.utils.machine.machine_memory import check_memory
from manyhands.utils.terminal.terminal import warn

_BYTES_OF_A_CELL = 20
"""without its text: its place, its number, and the sample"""
_GROWTH = 20
"""the factor by which a usual table grows at most when it is unpacked"""


def read_rows(file: Path, *, indented: bool = False) -> Rows:
    """The rows of a file that must name its columns, without a last row that is called Total."""
    rows = read_table(file, header=True, indented=indented, spaces=False)
    if all(map(is_number, rows.columns)):
        raise UserError(f"{file} begins with numbers, but it must have the names of the columns: add such a line")
    if len(rows) > 1 and split_name(file)[1] not in JSON_LINES and rows.index is None:
        last = len(rows) - 1
        if is_total([rows.text(column, last) for column in rows.columns]):
            warn([f"{rows.where(last)} has the totals of the columns, so it is skipped"])
            return rows.only(np.arange(len(rows)) < last)
    return rows


def read_table(
    file: Path, *, header: StatedHeader = None, sheet: str = "", indented: bool = False, spaces: bool = True
) -> Rows:
    """The rows of a file. Raises UserError if it is missing, damaged, empty or too large.

    With ``indented``, cells keep the spaces at their beginning, unless the names have such spaces too. With ``spaces``,
    these can be the delimiter.
    """
    suffix = split_name(file)[1]
    try:
        if suffix in PARQUET:
            rows = _parquet(file)
        elif suffix in WORKBOOKS:
            rows = _workbook(file, header, sheet)
        elif suffix in (*JSON_LINES, ".json"):
            rows = _json(file, _text(file), may_be_list=suffix == ".json")
        else:
            rows = read_delimited(file, _text(file), header=header, indented=indented, spaces=spaces)
    except MemoryError:
        raise UserError(f"{file} does not fit into the memory: use a smaller file") from None
    except UnicodeError as error:  # JSON can have half of a character
        raise UserError(f"{file} has a damaged text: {error}") from None
    if not len(rows) or not rows.columns:
        raise UserError(f"{file} has no rows of data")
    return rows


def rows_of_frame(frame: Any, name: str) -> Rows:
    """The rows of a DataFrame of pandas; ``name`` stands for it in messages."""

    def cells(column: Any) -> Any:
        try:
            return pa.array(column, from_pandas=True)
        except pa.ArrowException, OverflowError, TypeError:  # such as numbers and words in one column
            return pa.array(list(map(str, column)), mask=np.asarray(column.isna()))

    if frame.empty:
        raise UserError(f"{name} is empty: it must have at least one sample")
    table = pa.table([cells(column) for _, column in frame.items()], list(map(str, frame.columns)))
    return replace(_typed(Path(name), table), lines=np.arange(len(frame)))


def has_only_cells(file: Path) -> bool:
    """False for a Parquet file with images or other objects."""
    if split_name(file)[1] not in PARQUET:
        return True
    from pyarrow import parquet

    with _reading(file, "Parquet"):
        return not any(map(pa.types.is_struct, parquet.read_schema(file).types))


@contextmanager
def _reading(file: Path, kind: str) -> Iterator[None]:
    try:
        yield
    except UserError, MemoryError:
        raise
    except Exception as error:  # each library has its own errors
        raise UserError(f"{file} is damaged or not {kind}: {shortened(error)}") from None


def _content(file: Path) -> bytes:
    """The bytes of a file, unpacked if it is compressed.

    What grows more than tables do is first unpacked only to count it, so that refusing it takes no memory.
    """
    check_size(file)
    content = read_bytes(file)
    if file.suffix.lower() not in COMPRESSIONS:
        return content
    with _unpacking(file, content) as packed:
        unpacked, size = io.BytesIO(), 0
        while piece := packed.read(2**22):
            size += len(piece)
            megabytes = ceil(size / 10**6)
            FILE_SIZE.check(megabytes, f"{file} has at least {megabytes:,} MB when unpacked", "use a part of it")
            if size <= max(_GROWTH * len(content), 2**24):
                unpacked.write(piece)
    if unpacked.tell() == size:
        return unpacked.getvalue()
    unpacked.close()
    with _unpacking(file, content) as packed:
        return bytes(packed.read(size))


@contextmanager
def _unpacking(file: Path, content: bytes) -> Iterator[Any]:
    """Yield the unpacked content of a compressed file as a stream."""
    suffix = file.suffix.lower()
    openers: dict[str, Any] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
    with _reading(file, f"a {suffix} file"), ExitStack() as stack:
        if suffix == ".zip":
            archive = stack.enter_context(zipfile.ZipFile(io.BytesIO(content)))
            names = [name for name in archive.namelist() if not re.search(r"/$|(^|/)(\.|__)", name)]
            if len(names) != 1:
                raise UserError(f"{file} has {len(names):,} files: unpack it, and name the table")
            packed = archive.open(names[0])
        elif suffix == ".zst":
            packed = pa.input_stream(pa.py_buffer(content), compression="zstd")
        else:
            packed = openers[suffix](io.BytesIO(content))
        yield stack.enter_context(packed)


def _text(file: Path) -> bytes:
    content = as_utf8(file, _content(file), warn)
    sample = content[: 2**16]
    cells = (sample.count(b"\n") + max(map(sample.count, b",;\t|"))) * len(content) / max(1, len(sample))
    check_memory(2 * len(content) + _BYTES_OF_A_CELL * cells, f"the cells of {file} need", "file")
    return content


def _typed(file: Path, table: pa.Table) -> Rows:
    """The rows of a table whose columns have types."""
    columns, nested = {}, {}
    for name, cells in each_once(file, list(zip(table.column_names, table.columns, strict=True))).items():
        try:
            columns[name] = _simple(cells)
        except pa.ArrowException:
            columns[name] = pa.chunked_array([pa.nulls(len(table), pa.string())])
            nested[name] = int(cells.is_valid().to_numpy().argmax())
    index = columns.get("__index_level_0__")
    columns = {name: cells for name, cells in columns.items() if not name.startswith("__index_level_")}
    return Rows(file=file, columns=columns, lines=np.arange(len(table)) + 1, unit="row", index=index, nested=nested)


def _simple(cells: Cells) -> Cells:
    """Numbers and times as they are, durations in seconds, and all else as text."""
    kind = cells.type
    if pa.types.is_duration(kind):
        return pa.chunked_array([cells.to_numpy() / np.timedelta64(1, "s")])
    if pa.types.is_float16(kind) or pa.types.is_decimal(kind):
        return cells.cast(pa.float64())
    is_kept = pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_timestamp(kind)
    return cells if is_kept else cells.cast(pa.string())


def _parquet(file: Path) -> Rows:
    from pyarrow import parquet

    with _reading(file, "Parquet"):
        opened = parquet.ParquetFile(pa.BufferReader(_content(file)))
        cells = opened.metadata.num_rows * opened.metadata.num_columns
        check_memory(_BYTES_OF_A_CELL * cells, f"the cells of {file} need", "file")
        table = opened.read(use_threads=False)
        described = (table.schema.pandas_metadata or {}).get("columns", ())
        stated = {one.get("field_name") for one in described if one.get("pandas_type") == "categorical"}
        rows = _typed(file, table)
    integers = {name for name, cells in rows.columns.items() if pa.types.is_integer(cells.type)}
    return replace(rows, categorical=frozenset(stated & integers))


def _workbook(file: Path, header: StatedHeader, sheet: str) -> Rows:
    """The sheet with this name; by default, the largest one that is not hidden."""
    from python_calamine import CalamineWorkbook, MergedCellsNotSupported, SheetVisibleEnum

    with _reading(file, "a workbook"), CalamineWorkbook.from_filelike(io.BytesIO(content := _content(file))) as book:
        if sheet and sheet not in book.sheet_names:
            raise UserError(f"{file} has no sheet '{sheet}': choose one of {listed(book.sheet_names)}")
        shown = [one.name for one in book.sheets_metadata if one.visible == SheetVisibleEnum.Visible]
        names, is_ods = [sheet] if sheet else shown, False
        try:
            sheets = [book.get_sheet_by_name(name, load_merged_cells=True) for name in names]
        except MergedCellsNotSupported:
            sheets, is_ods = [book.get_sheet_by_name(name, load_merged_cells=False) for name in names], True
        if not (sheets := [one for one in sheets if one.height]):
            raise UserError(f"{file} has no rows of data")
        chosen = max(sheets, key=lambda one: one.height * one.width)
        if others := [one.name for one in sheets if one is not chosen]:
            warn([f"{file}: only the sheet '{chosen.name}' is read; for {listed(others)}, add the option sheet=NAME"])
        spans = spans_in_ods(content, chosen.name) if is_ods else chosen.merged_cell_ranges
        texts = (list(map(_written, row)) for row in unmerged(chosen, spans))
        first = (chosen.start or (0, 0))[0] + 1
        records = [(line, cells) for line, cells in enumerate(texts, first) if any(map(str.strip, cells))]
    top = header_of(file, records[:SNIFFED], header)
    return replace(named(file, top.names, grid_of(file, records[top.rows :], top.names)), unit="row")


def _written(value: object) -> str:
    """The text of a workbook's cell. 1.234 gets another zero, so that it cannot be taken for 1,234."""
    value = value.total_seconds() if isinstance(value, timedelta) else value
    if not isinstance(value, float):
        return str(value)
    return text + "0" if (text := repr(value))[-4:-3] == "." else text.removesuffix(".0")


def _json(file: Path, content: bytes, may_be_list: bool) -> Rows:
    """One object on each line, a list of objects, or one of the `json_documents`."""
    from pyarrow import json as arrow_json

    if may_be_list and content.lstrip().startswith(b"["):
        found = _decoded(content.decode(), str(file))
        return _of_objects(file, dict(enumerate(found, 1)), "row")
    if may_be_list and (document := _document(file, content.decode())):
        if not json_documents.is_leaf(document):
            rows = rows_of_frame(json_documents.frame_of(file, strict(content.decode()), document), str(file))
            return replace(rows, lines=rows.lines + 1)
        rows = _of_objects(file, dict(enumerate(json_documents.leaf_rows(file, document), 1)), "sample")
        return replace(rows, is_leaf=True)
    with suppress(pa.ArrowException):  # comments, mixed types and mistakes need the slow way
        if not re.search(rb"[\[{][^\n]*[\[{]", re.sub(rb'"(?:[^"\\\n]|\\.)*+"', b"", content[: 2**16])):  # not nested
            table = arrow_json.read_json(pa.BufferReader(content), arrow_json.ReadOptions(use_threads=False))
            is_literal = not any(map(pa.types.is_timestamp, table.schema.types))
            if is_literal and len(table) == content.count(b"\n", 0, -1) + 1:
                quoted = frozenset(name for name in table.column_names if is_text(table[name]))
                return replace(_typed(file, table), unit="line", quoted=quoted)
    check_memory(10 * len(content), f"the cells of {file} need", "file")
    lines = enumerate(map(str.strip, io.StringIO(content.decode())), start=1)
    objects = {
        line: _decoded(text, f"{file}, line {line}")
        for line, text in lines
        if text and not text.startswith(("#", "//"))
    }
    return _of_objects(file, objects, "line")


def _document(file: Path, text: str) -> dict[str, Any] | None:
    """The object that fills a file, unless that has one object on each line, or just a single row."""
    text = text.lstrip()
    with suppress(ValueError, KeyError, RecursionError):
        if text[_DECODER.raw_decode(text)[1] :].lstrip(", \t\r\n").startswith("{"):
            return None
    check_memory(10 * len(text), f"the cells of {file} need", "file")
    try:
        document = _decoded(text, str(file))
    except UserError:
        if re.match(r"\{\s*\n|.*\n?\Z", text):  # it is indented, or has only one line
            raise
        return None  # the reader of lines names the one that is wrong
    is_table = isinstance(document, dict) and any(isinstance(part, list | dict) for part in document.values())
    return document if is_table else None


class _Digits(str):
    """A number of JSON, as it is written."""

    __slots__ = ()


_DECODER = json.JSONDecoder(object_pairs_hook=unique, parse_int=_Digits, parse_float=_Digits, parse_constant=_Digits)


def _decoded(text: str, where: str) -> Any:
    try:
        try:
            return _DECODER.decode(text)
        except json.JSONDecodeError:
            return _DECODER.decode(strict(text).strip().removesuffix(","))
    except KeyError as error:
        raise UserError(f"{where} has {error.args[0]!r:.40} twice: write it once") from None
    except (ValueError, RecursionError) as error:
        reason = getattr(error, "msg", "nested too deeply")
        raise UserError(f"{where} is not JSON ({reason}): write one object on each line") from None


def _of_objects(file: Path, objects: Mapping[int, Any], unit: str) -> Rows:
    for line, one in objects.items():
        if not isinstance(one, dict):
            raise UserError(f"{file}, {unit} {line} is not a JSON object: write one object on each line")
    columns, nested, quoted = {}, {}, set()
    for name in dict.fromkeys(name for one in objects.values() for name in one):
        values = [one.get(name) for one in objects.values()]
        kinds = set(map(type, values))
        if kinds & {list, dict}:
            nested[name] = next(row for row, value in enumerate(values) if isinstance(value, list | dict))
        if kinds <= {str, NoneType}:
            quoted.add(name)
        texts = [value if isinstance(value, str | None) else json.dumps(value) for value in values]
        columns[name] = pa.chunked_array([texts], pa.string())
    lines = np.array(list(objects), np.int64)
    return Rows(file=file, columns=columns, lines=lines, unit=unit, quoted=frozenset(quoted), nested=nested)
