"""Writes CSV that both spreadsheets and programs read rightly."""

import csv
import io
import re
from collections.abc import Callable, Iterable
from pathlib import Path

_FORMULA = re.compile(r"\s*[-=+@]")
_NUMBER = re.compile(r" *[-+][$€£¥₹]?[.,]?\d([\d.,'’]|[ \xa0]\d{3}(?!\d))*[ \xa0]?([eE][-+]?\d+)?[%$€£¥₹]?")
"""with a sign, as any country writes it: -1.234,5 or -$3"""
_SYLK = re.compile(r"\AID[^,\n]*")
"""Excel takes a file that begins with ID for another format, unless this cell has quotes"""


def csv_text(rows: Iterable[Iterable[object]]) -> str:
    """The rows as CSV, in which text stays text and numbers stay as they are.

    Spreadsheets run a cell that begins with =, +, - or @ as a formula, so such a text gets an apostrophe first:
    https://owasp.org/www-community/attacks/CSV_Injection
    """
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(map(_inert, row) for row in rows)
    return _SYLK.sub(r'"\g<0>"', text.getvalue())


def csv_bytes(text: str) -> bytes:
    """The content of a file with this CSV: UTF-8, with a byte order mark unless the text is ASCII.

    Without the mark, Excel reads the file in the system's old code page. But Python's `csv` module takes the mark for a
    part of the first column's name, so only files that need it get it.
    """
    return text.encode("ascii" if text.isascii() else "utf-8-sig", errors="replace")


def write_csv(file: Path, texts: Callable[[], Iterable[str]]) -> None:
    """Like `csv_bytes`, for a file that is too large to keep in memory. ``texts`` makes its parts, perhaps twice."""
    try:
        with file.open("w", encoding="ascii", newline="") as opened:
            opened.writelines(texts())
    except UnicodeEncodeError:
        with file.open("w", encoding="utf-8-sig", errors="replace", newline="") as opened:
            opened.writelines(texts())


def _inert(cell: object) -> object:
    return f"'{cell}" if isinstance(cell, str) and _FORMULA.match(cell) and not _NUMBER.fullmatch(cell) else cell
