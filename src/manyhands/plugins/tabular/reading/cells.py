"""Converts whole columns to numbers and dates. In the results, NaN is a missing cell, and infinity a wrong one."""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, time, timedelta
from typing import Any, TypeAlias

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from manyhands.plugins.tabular.reading.words import MISSING, NUMBERS, THOUSANDS, plain

Cells: TypeAlias = Any
"""a column as a ``pyarrow.ChunkedArray``: of texts, or of the type that its file states"""
Numbers = NDArray[np.float64]
Places = NDArray[np.int64]

_USUAL_GAPS = sorted({spell(word) for word in MISSING for spell in (str.lower, str.upper, str.title)})
_UNITS = {"%": 100, "$": 1, "€": 1, "£": 1, "¥": 1, "₹": 1}
"""signs that all numbers of a column can have, and what the numbers are then divided by"""
_DATE_AND_TIME = r"^\s*(?P<date>.*?)(?:,?[T ]+(?P<time>\d\d?:\d\d.*?))?\s*$"
_DATES = ("%Y %m %d", "%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y", "%d %b %y", "%d%b%Y")
_MONTHS = ("%Y %m", "%m %Y", "%b %Y", "%B %Y")
_YEARS_OF_MONTHS = range(1800, 2101)
"""outside them, a cell such as 1/4000 is a ratio or a code"""
_WEEKDAY = re.compile(r"^(mon|tues?|wed(nes)?|thu(rs)?|fri|sat(ur)?|sun)(day)?[,.]* +", re.IGNORECASE)
ORDERS = {"dmy": ("%d %m %Y", "%d %m %y"), "mdy": ("%m %d %Y", "%m %d %y")}
_DAY = timedelta(days=1)


def is_text(cells: Cells) -> bool:
    return bool(pa.types.is_string(cells.type))


def as_text(cells: Cells) -> Cells:
    """The cells as texts; missing ones are empty."""
    texts = cells if is_text(cells) else cells.cast(pa.string())
    return texts.fill_null("") if texts.null_count else texts


def distinct(cells: Cells) -> tuple[Cells, NDArray[np.int32]]:
    """The different texts, and the place of each cell among them."""
    encoded = pc.dictionary_encode(cells, null_encoding="encode").combine_chunks()
    return pa.chunked_array([as_text(encoded.dictionary)]), encoded.indices.to_numpy()


def may_have(cells: Cells, character: bytes) -> bool:
    """False if no text has this character. It searches their memory, which is much faster than to search each."""
    return is_text(cells) and any(character in bytes(chunk.buffers()[2] or b"") for chunk in cells.chunks)


def without(cells: Cells, words: Sequence[str]) -> Cells:
    """The texts without spaces around them, and with these words as missing."""
    trimmed = pc.ascii_trim_whitespace(cells) if may_have(cells, b" ") else cells
    return pc.if_else(pc.is_in(trimmed, pa.array(words, pa.string())), None, trimmed)


def numbers(cells: Cells, decimal: str) -> Numbers:
    """The numbers in a column whose decimal mark is a ``point`` or a ``comma``."""
    if not is_text(cells):
        return numbers(as_text(cells), "point") if pa.types.is_temporal(cells.type) else _floats(cells)
    if decimal == "point" or not may_have(cells, b"."):
        pointed = cells if decimal == "point" else pa.chunked_array(map(_with_points, cells.chunks), pa.string())
        with suppress(pa.ArrowInvalid):
            return _floats(pointed)
        with suppress(pa.ArrowInvalid):
            return _floats(without(pointed, _USUAL_GAPS))
    texts, places = distinct(cells)
    return _spelled_numbers(texts, decimal)[places]


def plain_numbers(cells: Cells) -> Numbers | None:
    """The numbers in texts that are all empty or finite numbers as Python writes them; None for other cells."""
    if not is_text(cells):
        return None
    try:
        values = _floats(cells)
    except pa.ArrowInvalid:
        return None
    return None if np.isinf(values).any() or np.isnan(values).all() else values


def _floats(cells: Cells) -> Numbers:
    values, start = np.empty(len(cells)), 0
    for chunk in cells.chunks:  # one at a time, so that the column is not in memory twice
        values[start : start + len(chunk)] = chunk.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
        start += len(chunk)
    return values


def _with_points(texts: Any) -> Any:
    """An array with points for its commas. This takes a fifth of the time of ``replace_substring``."""
    valid, offsets, content = texts.buffers()
    buffers = [valid, offsets, pa.py_buffer(bytes(content or b"").replace(b",", b"."))]
    return pa.Array.from_buffers(texts.type, len(texts), buffers, offset=texts.offset)


def _spelled_numbers(texts: Cells, decimal: str) -> Numbers:
    """The numbers in cells that can have separators of thousands, a unit, and the digits of other scripts."""
    if not pc.all(pc.string_is_ascii(texts)).as_py():
        texts = pa.chunked_array([list(map(plain, texts.to_pylist()))], pa.string())
    texts, divisor = without(pc.ascii_lower(pc.ascii_trim_whitespace(texts)), _USUAL_GAPS), 1
    for unit in _UNITS:
        if may_have(texts, unit.encode()) and pc.all(pc.match_substring(texts, unit)).as_py():
            texts, divisor = pc.replace_substring_regex(texts, rf"^(-?)[{unit}] *| *[{unit}]$", r"\1"), _UNITS[unit]
    texts = pc.if_else(pc.match_substring_regex(texts, NUMBERS[decimal]), texts, "inf")
    return _floats(pc.replace_substring(pc.replace_substring_regex(texts, THOUSANDS[decimal], ""), ",", ".")) / divisor


def days(cells: Cells, order: str, dotted: str = "") -> Numbers:
    """The dates in a column, as days since 1970. ``order`` is one of `ORDERS`, for dates such as 01/02/2024.

    ``dotted`` can be another one for 01.02.2024.
    """
    cells = cells if pa.types.is_timestamp(cells.type) else without(as_text(cells), _USUAL_GAPS)
    for zone in (None, "UTC"):
        with suppress(pa.ArrowInvalid):  # it is not ISO 8601
            return _floats(cells.cast(pa.timestamp("us", zone), safe=False).cast(pa.int64())) / 86_400e6
    parts = pc.extract_regex(as_text(cells), f"(?s){_DATE_AND_TIME}")
    (dates, of_date), (times, of_time) = (distinct(pc.struct_field(parts, part)) for part in ("date", "time"))
    whole = np.array([_day(date, dotted if dotted and "." in date else order) for date in dates.to_pylist()])[of_date]
    return np.asarray(whole + np.array(list(map(_share_of_day, times.to_pylist())))[of_time])


def _day(date: str, order: str) -> float:
    if (date := plain(date)).lower() in MISSING:
        return np.nan
    date = re.sub(r"^(\d{4})[年년] ?(\d+)[月월] ?(\d+)[日일]$", r"\1-\2-\3", _WEEKDAY.sub("", date))
    if 6 <= len(date) <= 20 and date[-1].isdigit():
        words = re.sub(r"[-/., ]+", " ", re.sub(r"^(\d{4})(\d\d)(\d\d)$", r"\1 \2 \3", date))
        for form in (*ORDERS[order], *_DATES, *_MONTHS):
            with suppress(ValueError):
                found = datetime.strptime(words, form)
                if form not in _MONTHS or found.year in _YEARS_OF_MONTHS:
                    return (found - datetime(1970, 1, 1)) / _DAY
    return np.inf


def _share_of_day(text: str) -> float:
    clock, half = re.findall(r"(?s)^(.*?) ?(AM|PM|UTC|)$", plain(text).upper() or "00:00")[0]
    try:
        read = time.fromisoformat(re.sub(r"^(?=\d:)", "0", clock))
    except ValueError:
        return np.inf
    hours = read.hour % 12 + 12 * (half == "PM") if half in ("AM", "PM") else read.hour
    return (timedelta(hours=hours, minutes=read.minute, seconds=read.second) - (read.utcoffset() or 0 * _DAY)) / _DAY
