"""Reads a list with a name for each sample, such as its writer: lines of text, or a column of a table."""

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from itertools import islice
from pathlib import Path

from manyhands.plugins.tabular.reading.layout import Record, read_records
from manyhands.plugins.tabular.reading.words import doubts, is_number, loose, names_of
from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import read_text
from manyhands.utils.terminal.terminal import warn

TITLES = ("group", "client", "writer", "user", "speaker", "author", "subject", "patient", "site", "hospital", "worker")
"""the usual names of the column, which can also end in s or _id"""


def read_names(file: Path, samples: int) -> Sequence[int | str]:
    """The names in the order of their samples, whole numbers if all are. The caller checks how many there are.

    ``samples`` helps to tell a title from a name. Raises UserError if a name is missing or the file is ambiguous.
    """
    return _names(file, samples, hash(read_text(file)))


@lru_cache(maxsize=1)
def _names(file: Path, samples: int, content: int) -> Sequence[int | str]:
    """A run asks several times, and a million lines take seconds."""
    records, whole_lines = read_records(file)
    body, title = _without_titles(file, records, samples)
    if not body:
        return []
    lines = [line for line, _ in body]
    if len(lines) < samples <= lines[-1] - (lines[0] - 1) * (len(body) < len(records)):
        gaps = set(range(lines[0] if len(body) < len(records) else 1, lines[-1])) - set(lines)
        raise UserError(f"{file}, line {min(gaps)} is empty: give each of the {samples:,} samples a group")
    cells, order = _column(file, body, title, whole_lines)
    names = names_of(cells, ignores_zeros=True)
    for odd, doubt in islice(doubts(Counter(name for name in names if isinstance(name, str)), classes=False), 3):
        warn([f"{file}, line {lines[names.index(odd)]}: {odd!r:.40} {doubt}"])
    if None in names:
        raise UserError(f"{file}, line {lines[names.index(None)]} has no group: give each sample one")
    if len(set(names)) == samples > 10:
        warn([f"{file}: no two samples have the same group; line {lines[0]} has the group {cells[0]!r:.40}"])
    if all(cell.isdecimal() and len(cell) < 100 for cell in cells):
        return [int(cells[place]) for place in order]  # also those that do not fit into 64 bits
    return [name for place in order if (name := names[place]) is not None]


def _is_title(cell: str) -> bool:
    return loose(cell).removesuffix("id").rstrip("_").removesuffix("s") in TITLES


def _without_titles(file: Path, records: list[Record], samples: int) -> tuple[list[Record], list[str]]:
    """The rows of the samples, and the names of the columns if the file has them."""
    if len(records) > samples:
        comments = {line for line, cells in records if cells[0].startswith(("# ", "// "))}
        records = [record for record in records if record[0] not in comments]
    counts = Counter(tuple(cells) for _, cells in records)
    for place, (_, cells) in enumerate(records[: min(10, max(1, len(records) - samples))]):
        if any(map(_is_title, cells)) and (counts[tuple(cells)] == 1 or len(records) > samples):
            return [record for record in records[place:] if record[1] != cells], cells
    if len(records) == samples + 1 and records[0][1] == ["", "0"]:  # pandas, for a series without a name
        return records[1:], records[0][1]
    above = max(1, len(records) - samples)
    top, body = records[:above], records[above:]
    if not body or above > 10 or any(counts[tuple(cells)] > 1 or any(map(is_number, cells)) for _, cells in top):
        return records, []
    over_numbers = any(all(map(is_number, column)) for column in zip(*(cells for _, cells in body), strict=False))
    if over_numbers or (len(body) == samples and all(counts[tuple(cells)] > 1 for _, cells in body)):
        warn([f"{file}: the groups begin in line {body[0][0]}, so the lines above are skipped"])
        return body, top[-1][1]
    return records, []


def _column(
    file: Path, body: Sequence[Record], title: Sequence[str], whole_lines: Sequence[str]
) -> tuple[list[str], list[int]]:
    """The cell with the name in each row, and the rows in the order of their samples."""
    order, width = list(range(len(body))), max(len(title), *(len(cells) for _, cells in body))
    if width == 1:
        return [cells[0] for _, cells in body], order
    columns = [[cells[place] if place < len(cells) else "" for _, cells in body] for place in range(width)]
    distinct = [place for place, column in enumerate(columns) if len(set(column)) == len(body) or _counts(column)]
    titled = [place for place, name in enumerate(title) if _is_title(name)]
    titled = [place for place in titled if loose(title[place]) == "group"] or titled
    left = titled or [place for place in range(width) if place not in distinct and any(columns[place])]
    lines = [whole_lines[line - 1].strip() for line, _ in body]
    if len(title) < 2 and ((len(set(lines)) < len(lines) and not _counts(columns[0])) or not left):
        return lines, order  # names such as Smith, Anna
    usual = Counter(len(cells) for _, cells in body).most_common(1)[0][0]
    for line, cells in body:
        if len(cells) > max(usual, len(title)):
            raise UserError(f"{file}, line {line} has {len(cells)} cells, not {usual}: put quotes around the name")
    if len(left) != 1:
        raise UserError(
            f"{file}, line {body[0][0]} has {width} cells, and it is unclear which is the group: add a first line "
            "that calls only this column 'group'"
        )
    for place in range(width):
        if place not in left and _counts(columns[place]):
            numbered = _in_order(file, body, columns[place])
            if numbered != order:  # it can also be an index that pandas has shuffled together with the samples
                warn([f"{file}: the numbers in column {place + 1} decide the order of the samples, not the lines"])
            return columns[left[0]], numbered
    return columns[left[0]], order


def _counts(cells: Sequence[str]) -> bool:
    """Whether a column has the numbers of the samples, perhaps with a few mistakes."""
    numbers = {int(cell) for cell in cells if cell.isdecimal() and len(cell) < 20}
    return sum(number <= len(cells) for number in numbers) >= max(0.75 * len(cells), 3)


def _in_order(file: Path, body: Sequence[Record], cells: Sequence[str]) -> list[int]:
    """The rows by the numbers of their samples, which begin with 0 or 1: a spreadsheet can be sorted by name."""
    numbers = [int(cell) if cell.isdecimal() and len(cell) < 20 else -1 for cell in cells]
    first = 0 if 0 in numbers else 1
    unseen = set(range(first, first + len(numbers)))
    for (line, _), cell, number in zip(body, cells, numbers, strict=True):
        if number not in unseen:
            raise UserError(
                f"{file}, line {line}: {cell!r:.30} does not fit: number the samples from {first} to "
                f"{first + len(numbers) - 1}, each once"
            )
        unseen.remove(number)
    return sorted(range(len(numbers)), key=numbers.__getitem__)
