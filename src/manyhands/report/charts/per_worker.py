"""One number for each worker or client during the training: a line for each, or for many of them bands of quantiles."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from manyhands.report import numbers
from manyhands.report.charts.axes import Axis, thinned
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import BLUE, RED, Line, Point, lines
from manyhands.report.charts.learning import (
    ACCURACY,
    EPOCH,
    LOSS,
    ROUND,
    TRAIN_LOSS,
    TRAIN_SET_ACCURACY,
    TRAIN_SET_LOSS,
)
from manyhands.report.colours import COLOURS, INK
from manyhands.report.document import Chart, Figure
from manyhands.report.results.clients import mean_of
from manyhands.runs.reading import RunView
from manyhands.utils.config.json_files import Json

MOST_NAMED = 10  # of more lines than this, only the best and the worst have their names in the chart
MOST_LINES = 100  # more workers than this are drawn as bands
MOST_VALUES = 1500  # in one chart of lines
LEVELS = (0.05, 0.25, 0.5, 0.75, 0.95)
"""of the quantiles that the bands and the table show"""


@or_note("Loss of each worker")
def worker_figures(run: RunView, key: str) -> list[Figure]:
    """The training loss of each worker by epoch or round; nothing unless several workers computed one."""
    rows = run.worker_losses or _losses_of_clients(run)
    rows = [row for row in rows if any(value is not None for value in row["train_loss"])]
    last = rows[-1]["train_loss"] if rows else []
    if sum(loss is not None for loss in last) < 2:
        return []
    negative = any((loss or 0.0) < 0 for row in rows for loss in row["train_loss"])
    scaled = replace(TRAIN_LOSS, scale="linear") if negative else TRAIN_LOSS
    chart, caption = per_worker(rows, "train_loss", scaled, EPOCH if run.worker_losses else ROUND, each="worker")
    if len(last) <= MOST_LINES:
        table = [[str(rank), numbers.plain(loss)] for rank, loss in enumerate(last) if loss is not None]
        chart = replace(chart, header=("Worker", "Loss at the end"), rows=table)
    caption = f"{caption} {TRAIN_LOSS.about}"
    return [Figure(key=f"{key}_workers_loss", title="Training loss of each worker", caption=caption, chart=chart)]


@or_note("Results on the training samples")
def training_set_figures(run: RunView, key: str) -> list[Figure]:
    """The accuracy and the loss on each worker's training samples, beside those on the test set."""
    each, x = ("client", ROUND) if run.clients else ("worker", EPOCH)
    history = [row for row in run.history if row.get("completed") is not None]
    figures = []
    for y, test in ((TRAIN_SET_ACCURACY, ACCURACY), (replace(TRAIN_SET_LOSS, scale="linear"), LOSS)):
        rows = [row for row in run.clients or run.worker_losses if any(row.get(y.key, ()))]
        if not rows:
            continue
        points = [Point(row["completed"], row[test.key]) for row in thinned(history, MOST_LINES)]
        tested = Line(name="test set", points=points, colour=INK, dash=1)
        chart, caption = per_worker(rows, y.key, y, x, each=each, beside=[tested])
        if (count := len(rows[-1][y.key])) <= MOST_NAMED:
            scores = {row["completed"]: row[test.key] for row in history}
            table = [
                [f"{row['completed']:,}", *map(y.write, [*row[y.key], scores.get(row["completed"])])] for row in rows
            ]
            names = [f"{each.capitalize()} {rank}" for rank in range(count)]
            chart = replace(chart, header=(x.title.capitalize(), *names, "Test set"), rows=table)
        caption += f" After each {x.title}, the run’s model is evaluated on the training samples of each {each}."
        figures.append(Figure(key=f"{key}_{y.key}", title=f"{y.title} of each {each}", caption=caption, chart=chart))
    return figures


def _losses_of_clients(run: RunView) -> list[Json]:
    """Rows like those of workers; nothing unless all clients train in each round, as lines need that."""
    rows = [row for row in run.clients if row["ranks"]]
    if any(len(row["ranks"]) < run.workers for row in rows[-1:]):
        return []
    losses = [dict(zip(row["ranks"], row["train_loss"], strict=True)) for row in rows]
    return [
        {"completed": row["completed"], "train_loss": [own.get(rank) for rank in range(run.workers)]}
        for row, own in zip(rows, losses, strict=True)
    ]


def per_worker(
    rows: Sequence[Json],
    key: str,
    y: Axis,
    x: Axis,
    *,
    each: str,
    beside: Sequence[Line] = (),
    names: Sequence[str] = (),
) -> tuple[Chart, str]:
    """The chart, and a caption that explains its lines. Each row has a list of numbers under ``key``.

    ``names`` are those of the lines by rank, if they have any besides their numbers.
    """
    count = len(rows[-1][key])
    rows = thinned([row for row in rows if len(row[key]) == count], MOST_VALUES // min(count, MOST_LINES))
    places, values = [row["completed"] for row in rows], [row[key] for row in rows]
    known = [[value for value in own if value is not None] for own in values]
    quantiles = [np.quantile(own, LEVELS).tolist() if own else [None] * len(LEVELS) for own in known]
    if count > MOST_LINES:
        caption = f"The line is the median. Half of the {each}s are in the inner band, 90 % in the outer one."
        points = list(zip(places, quantiles, strict=True))
        drawn = [
            Line(name="median", points=[Point(place, own[2], own[1], own[3]) for place, own in points]),
            Line(name="", points=[Point(place, own[2], own[0], own[4]) for place, own in points], thin=True),
        ]
    else:
        ranked = [rank for rank in range(count) if values[-1][rank] is not None]
        ranked.sort(key=lambda rank: values[-1][rank], reverse=y.unit != "share")  # the worst first
        curves = {rank: [Point(place, own[rank]) for place, own in zip(places, values, strict=True)] for rank in ranked}
        names = names if len(names) == count else [f"{each} {rank}" for rank in range(count)]
        drawn, caption = _named_lines(curves, each, names)
        means = [Point(place, mean_of(own)) for place, own in zip(places, known, strict=True)]
        drawn.append(Line(name="mean", points=means, colour=INK))
    low, high = (y.write(end(known[-1], default=None)) for end in (min, max))
    chart = replace(
        lines([*drawn, *beside], x, replace(y, zero=False), each=each),
        alt=f"{y.title} at {count:,} {each}s against {x.title}; at the end {low} to {high}, "
        f"median {y.write(quantiles[-1][2])}.",
        header=(x.title.capitalize(), *(f"{100 * level:.0f} %" for level in LEVELS)),
        rows=[[f"{place:,}", *map(y.write, own)] for place, own in zip(places, quantiles, strict=True)],
    )
    return chart, caption


def _named_lines(curves: dict[int, list[Point]], each: str, names: Sequence[str]) -> tuple[list[Line], str]:
    """The lines and their caption. ``curves`` are by rank, the worst first."""
    named = {rank: Line(name=names[rank], points=points) for rank, points in curves.items()}
    caption = f"One line for each {each}, and their mean."
    if len(named) <= MOST_NAMED:
        return [
            replace(named[rank], colour=COLOURS[place % len(COLOURS)], dash=place // len(COLOURS))
            for place, rank in enumerate(sorted(named))
        ], caption
    drawn = [
        replace(line, colour=RED if place < len(named) / 10 else BLUE, thin=0 < place < len(named) - 1)
        for place, line in enumerate(named.values())
    ]
    return drawn[::-1], f"{caption} Red: the worst tenth at the end. The best and the worst {each} are named."
