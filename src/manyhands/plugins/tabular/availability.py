"""Reads a table that says when clients are available, with the columns client, start and end."""

from math import isnan
from pathlib import Path

from manyhands.plugins.tabular.reading.readers import read_rows
from manyhands.tasks.plugins import OnlineInterval
from manyhands.utils.errors import UserError


def read_availability(file: Path) -> tuple[list[OnlineInterval], set[int]]:
    """The intervals in a table, and all its clients; a client without a start and an end is never available."""
    rows = read_rows(file)
    for name in ("client", "start", "end"):
        if not rows.find([name]):
            raise UserError(
                f"{file} has no column '{name}': its columns must be client, start and end, not "
                f"{', '.join(rows.columns):.200}"
            )
    client, start, end = (rows.column(name, [name]) for name in ("client", "start", "end"))
    clients = rows.numbers([client], "point", "clients are numbers from 0")[:, 0].tolist()
    advice = "write it without separators of thousands, and not with exactly three decimals"
    times = rows.numbers([start, end], rows.decimal([start, end], advice), "write the time in seconds").tolist()
    intervals = []
    for row, (number, both) in enumerate(zip(clients, times, strict=True)):
        if not number.is_integer() or not 0 <= number < 2**53:
            raise UserError(f"{rows.where(row)}: clients are numbers from 0, not {rows.text(client, row)!r:.30}")
        if missing := [name for name, time in zip((start, end), both, strict=True) if isnan(time)]:
            if len(missing) == 1:
                raise UserError(f"{rows.where(row)}: '{missing[0]}' is missing: fill it in, or remove the row")
        else:
            intervals.append(OnlineInterval(int(number), both[0], both[1], rows.lines[row]))
    return intervals, set(map(int, clients))
