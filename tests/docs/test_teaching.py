"""The experiments for a class: each time in their tables is that of a dry run, which the page's script agrees with."""

import re
from dataclasses import replace
from typing import Any

import pytest
from pages import ROOT

from manyhands import lab
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification

SAMPLES = 128
UNITS = {"s": 1.0, "ms": 1e-3}


def setting(name: str) -> dict[str, Any]:
    """What the name of a row or column changes."""
    if name.endswith("bit/s"):
        return {"cluster": Simulated(bandwidth=name.replace(" ", ""))}
    if name.endswith(" workers"):
        workers = int(name.removesuffix(" workers"))
        return {"workers": workers, "batch_size": SAMPLES // workers}
    if name == "all workers equal":
        return {}
    if name == "worker 0 is 3× slower":
        return {"cluster": Simulated(slow=("0:3",))}
    return {"strategy": parse_strategy(name)}


def tables() -> list[tuple[str, str, str]]:
    """Row, column and time of each cell."""
    cells = []
    for table in re.findall(
        r"^\| one epoch takes .*?\n\n", (ROOT / "docs/tutorials/course.md").read_text(), re.M | re.S
    ):
        header, _, *rows = [
            [cell.strip() for cell in line.strip("| ").split("|")] for line in table.strip().split("\n")
        ]
        cells += [(row[0], column, cell) for row in rows for column, cell in zip(header[1:], row[1:], strict=True)]
    return cells


@pytest.mark.slow
@pytest.mark.parametrize(("row", "column", "time"), tables())
def test_an_epoch_takes_what_the_page_says(row: str, column: str, time: str) -> None:
    specification = Specification(workers=8, batch_size=SAMPLES // 8, epochs=1)
    number, unit = time.split()
    seconds = lab.dry_run(replace(specification, **setting(row), **setting(column))).seconds
    assert seconds == pytest.approx(float(number) * UNITS[unit], rel=0.01)


def test_the_tables_are_found() -> None:
    assert tables()
