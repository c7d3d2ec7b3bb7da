"""The cells of a workbook that span several rows or columns."""

import io
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import IO, TYPE_CHECKING, Any
from xml.etree import ElementTree
from zipfile import ZipFile

if TYPE_CHECKING:
    from python_calamine import CalamineSheet

Span = tuple[tuple[int, int], tuple[int, int]]
"""the row and column of the first cell, and those of the last, counted from 0"""
_TABLE = "{urn:oasis:names:tc:opendocument:xmlns:table:1.0}"


def unmerged(sheet: CalamineSheet, spans: Iterable[Span]) -> list[list[Any]]:
    """The rows of a sheet. A cell that spans several rows of one column has its value in each."""
    rows, (first_row, first_column) = sheet.to_python(), sheet.start or (0, 0)
    for (top, left), (bottom, right) in spans:
        if left == right and top >= first_row and 0 <= (place := left - first_column) < sheet.width:
            for above, row in pairwise(rows[top - first_row : bottom - first_row + 1]):
                if any(cell != "" for cell in row):
                    row[place] = above[place]
    return list(rows)


def spans_in_ods(content: bytes, sheet: str) -> Iterator[Span]:
    """The merged cells of a sheet in the format OpenDocument, for which calamine does not give them.

    pandas writes spans that are too long, so each one ends at the next value in its column.
    """
    if not _has_spans(content):  # parsing would take longer than all the rest
        return
    latest: dict[int, Span] = {}  # by column
    for top, left, cell in _visible_values(content, sheet):
        if left in latest:
            first, (bottom, right) = latest.pop(left)
            yield first, (min(bottom, top - 1), right)
        if (height := _count(cell, "rows-spanned")) > 1:
            latest[left] = (top, left), (top + height - 1, left + _count(cell, "columns-spanned") - 1)
    yield from latest.values()


def _visible_values(content: bytes, sheet: str) -> Iterator[tuple[int, int, ElementTree.Element]]:
    """The cells that are neither empty nor covered, with their row and column. Repeated rows come only once."""
    top = 0
    for row in _rows_in_ods(content, sheet):
        left = 0
        for cell in row:
            columns = range(left, left + _count(cell, "columns-repeated"))
            if cell.tag == f"{_TABLE}table-cell" and len(cell):
                yield from ((top, column, cell) for column in columns)
            left = columns.stop
        top += _count(row, "rows-repeated")


def _has_spans(content: bytes) -> bool:
    with _document(content) as document:
        before = b""
        while piece := document.read(2**22):
            if b"rows-spanned" in before + piece:
                return True
            before = piece[-20:]
    return False


def _document(content: bytes) -> IO[bytes]:
    return ZipFile(io.BytesIO(content)).open("content.xml")


def _rows_in_ods(content: bytes, sheet: str) -> Iterator[ElementTree.Element]:
    with _document(content) as document:
        is_inside = False
        for event, element in ElementTree.iterparse(document, ("start", "end")):
            if event == "start" and element.tag == f"{_TABLE}table":
                is_inside = element.get(f"{_TABLE}name") == sheet
            elif event == "end" and element.tag == f"{_TABLE}table-row":
                if is_inside:
                    yield element
                element.clear()


def _count(element: ElementTree.Element, of: str) -> int:
    return max(1, int(element.get(f"{_TABLE}number-{of}", 1)))  # pandas writes 0 for a single column
