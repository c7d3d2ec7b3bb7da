"""Finished runs on disk, the length that one host needs for their final losses, and the chart of their worths."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import vl_convert

from manyhands.report.charts.axes import Axis
from manyhands.report.charts.figure import THEME, BarSegment, bars


class Results:
    """A file with one line for each finished run, so that a benchmark continues where it was stopped."""

    def __init__(self, file: Path) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
        self.file, self.rows = file, [json.loads(line) for line in file.read_text().splitlines()]

    def where(self, **wanted: Any) -> list[dict]:
        return [row for row in self.rows if wanted.items() <= row.items()]

    def add(self, **row: Any) -> None:
        self.rows.append(row)
        with self.file.open("a") as stream:
            print(json.dumps(row), file=stream)


def steps_for_loss(loss: float, losses_by_steps: dict[int, float]) -> float:
    """The length of a whole training that ends with this loss, between the known ones on logarithmic axes.

    Outside of them, it is the shortest or the longest. A diverged training counts as the shortest.
    """
    lengths = sorted(losses_by_steps)
    if not np.isfinite(loss):
        return lengths[0]
    best_so_far = np.minimum.accumulate([losses_by_steps[steps] for steps in lengths])
    useful = np.diff(best_so_far, prepend=np.inf) < 0
    return float(np.exp(np.interp(-np.log(loss), -np.log(best_so_far[useful]), np.log(lengths)[useful])))


def draw_bars(worths: dict[str, float], upper_bounds: set[str], file: Path) -> None:
    """``upper_bounds`` names the ways whose true worth is below the given one."""
    drawn = []
    for name, worth in sorted({"one host": 1.0, **worths}.items(), key=lambda pair: -pair[1]):
        text = f"below {worth:.2f}×" if name in upper_bounds else f"{worth:.2f}×"
        drawn.append(BarSegment(name=name, value=worth, text=text))
    title = "Speed of two hosts on a slow link, at equal final loss"
    page = {"title": title, "width": 440, "background": "white", "padding": 12, "config": THEME}
    file.write_bytes(vl_convert.vegalite_to_png(bars(drawn, Axis(title="speedup", unit="×")).spec | page, scale=2))
