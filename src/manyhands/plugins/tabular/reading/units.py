"""Numbers that are followed by their unit, such as 1248 CC or 23.4 km/l."""

import re
from collections import Counter

import pyarrow.compute as pc

from manyhands.plugins.tabular.reading.cells import Cells, is_text
from manyhands.plugins.tabular.reading.layout import SNIFFED
from manyhands.plugins.tabular.reading.words import MISSING, is_number

_WORD = r"(?:[^\W\d_]|°)(?:[^\W\d_]|[/.°]){0,11}[23]?"
WITH_UNIT = re.compile(rf"[-+−]?[.,]?\d(?:[\d.,'’ ]*\d)?\s*(?P<unit>{_WORD}(?: {_WORD})?)")
_LONGEST = 60
"""characters of a cell that can be a number with a unit"""


def usual_unit(cells: Cells) -> str:
    """The unit of most cells, or nothing. Case matters, because mW is not MW."""
    if not is_text(cells):
        return ""
    texts = (text.strip() for text in cells.drop_null()[: 100 * SNIFFED].unique()[:SNIFFED].to_pylist())
    sample = [text for text in texts if text.lower() not in MISSING]
    matches = (WITH_UNIT.fullmatch(text) for text in sample if len(text) <= _LONGEST and not is_number(text))
    units = Counter(match["unit"] for match in matches if match)
    return next((unit for unit, count in units.items() if 2 * count > len(sample)), "")


def without_unit(cells: Cells, unit: str) -> Cells:
    """The cells without this unit at their end. Those with another unit will not count as numbers."""
    return pc.replace_substring_regex(cells, rf"[\s\pZ]*\Q{unit}\E\s*$", "") if unit else cells
