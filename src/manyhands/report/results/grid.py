"""Scaling results as a grid: batch sizes down, workers across, and a line for each quantity in each cell."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import NamedTuple

from manyhands.report import numbers
from manyhands.report.document import Priority, Table, TableColumn


class GridPlace(NamedTuple):
    """The ``strategy`` is empty for one worker, who stands in the rows of each strategy."""

    strategy: str
    batch: int
    workers: int


def grid(
    cells: Mapping[GridPlace, Sequence[str]],
    quantities: Sequence[str],
    *,
    corner: str,
    key: str,
    title: str,
    words: str,
    priority: Priority,
) -> Table:
    """The ``cells`` have a text for each quantity. ``corner`` says which batch size the rows have."""
    strategies = list(dict.fromkeys(place.strategy for place in cells if place.strategy)) or [""]
    rows: dict[str, dict[int, Sequence[str]]] = {}
    for strategy, place in product(strategies, sorted(cells, key=lambda place: place.batch)):
        if place.strategy in (strategy, ""):
            name = f"{place.batch:,} · {strategy}" if strategies[1:] else f"{place.batch:,}"
            rows.setdefault(name, {})[place.workers] = cells[place]
    counts = sorted({place.workers for place in cells})
    header = [corner, "Quantity", *(numbers.count(workers, "worker") for workers in counts)]
    lines = [
        [name, quantity, *(row[workers][place] if workers in row else numbers.NONE for workers in counts)]
        for name, row in rows.items()
        for place, quantity in enumerate(quantities)
    ]
    names, values = TableColumn(has_names=True), TableColumn(keeps_interval=True)
    return Table(
        key=key,
        title=f"{title}: {strategies[0]}" if len(strategies) == 1 and strategies[0] else title,
        words=words,
        header=header,
        columns=[replace(names, short="\n".join(corner.lower().rsplit(" ", 1))), names, *[values] * len(counts)],
        rows=[[name if quantity == quantities[0] else "", quantity, *texts] for name, quantity, *texts in lines],
        plain=(header, lines),
        priority=priority,
        is_grid=True,
    )
