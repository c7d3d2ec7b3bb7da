"""The partition: how many samples of each class each worker has, how many in total, and what they look like."""

import json
from collections.abc import Sequence
from dataclasses import replace

from manyhands.report import numbers
from manyhands.report.charts.axes import Axis, thinned
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import WIDTH, Bin, Line, Point, histogram, layer, lines
from manyhands.report.charts.heat_map import HeatMapAxis, heat_map
from manyhands.report.document import Chart, Figure
from manyhands.report.results.series import Series, prefixes, short
from manyhands.runs.reading import RunView
from manyhands.utils.config.json_files import Json

MOST_CELLS = 3000  # of the chart of classes
MOST_BARS, MOST_POINTS = 100, 200  # workers with a bar each; more are points of a curve
COLUMNS, TILE = 5, 44  # of the sample images, and pixels of one
SAMPLES = Axis(title="samples")


@or_note("Partition of the data")
def partition_figures(series: Sequence[Series]) -> list[Figure]:
    """Each different partition among several workers, as the first seed has it, with the series that use it.

    Nothing for workers that make their own data.
    """
    users: dict[str, list[Series]] = {}
    for one in series:
        partition, copies = one.runs[0].partition, one.runs[0].mesh[0]
        if partition is not None and copies > 1 and not one.runs[0].acts:
            same = json.dumps([partition["counts"], copies, partition.get("sample_images")])
            users.setdefault(same, []).append(one)
    figures = []
    names = prefixes([_title(own[0].runs[0]) for own in users.values()])
    for own, name in zip(users.values(), names, strict=True):
        run, labels = own[0].runs[0], ", ".join(one.label for one in own)
        figures += [*_classes(run, labels, name), *_sizes(run, name), *_sample_images(run, name)]
    return figures


def _classes(run: RunView, labels: str, name: str) -> list[Figure]:
    assert run.partition is not None
    together = run.workers // run.mesh[0]  # hold a copy of the model, and see the same samples
    classes, counts = [short(str(name)) for name in run.partition["classes"]], run.partition["counts"][::together]
    totals = [sum(row) for row in counts]
    rows = counts[: min(100, max(10, MOST_CELLS // len(classes)))]
    most = max(max(row) for row in rows) or 1
    texts = [[f"{count:,}" for count in row] for row in rows]
    ranks = range(0, len(rows) * together, together)
    workers = HeatMapAxis("worker", [str(rank) if together == 1 else f"{rank}–{rank + together - 1}" for rank in ranks])
    chart = heat_map(
        [[count / most or None for count in row] for row in rows], texts, workers, HeatMapAxis("class", classes)
    )
    caption = f"Number of samples of each worker (rows) and class (columns); seed {run.seed}. Used by {labels}."
    if together > 1:
        caption += " Workers that hold a copy of the model together see the same samples."
    if len(rows) < len(counts):
        caption += f" The chart shows the first {len(rows) * together} workers."
    return [
        Figure(
            key=f"{name}partition",
            title=_title(run),
            caption=f"{run.partition.get('about') or ''} {caption}".strip(),
            chart=replace(
                chart,
                alt=f"Heat map of samples: {numbers.count(run.workers, 'worker')} by {len(classes)} classes; "
                f"the smallest worker has {min(totals):,} samples, the largest {max(totals):,}.",
                header=("Worker", *classes, "All"),
                rows=[
                    [name, *row, f"{total:,}"] for name, row, total in zip(workers.names, texts, totals, strict=False)
                ],
            ),
        )
    ]


def _sizes(run: RunView, name: str) -> list[Figure]:
    """Samples of each worker as bars, or as a curve for many workers; nothing if all have the same number."""
    assert run.partition is not None
    totals = [sum(row) for row in run.partition["counts"]]
    if max(totals) - min(totals) < 2:
        return []
    ordered = sorted(totals, reverse=True)
    caption = (
        f"Training samples of each worker: {ordered[-1]:,} to {ordered[0]:,}, median {ordered[len(ordered) // 2]:,}."
    )
    if len(totals) > MOST_BARS:
        caption += " Workers are sorted by size."
        points = [Point(place, float(size)) for place, size in enumerate(ordered)]
        chart = lines([Line(name="", points=thinned(points, MOST_POINTS))], Axis(title="place"), SAMPLES)
    else:
        bins = [Bin(worker - 0.5, worker + 0.5, size, str(worker)) for worker, size in enumerate(totals)]
        chart = histogram(bins, Axis(title="worker"), SAMPLES)
    return [Figure(key=f"{name}sizes", title=f"Sizes: {_title(run)}", caption=caption, chart=chart)]


def _sample_images(run: RunView, name: str) -> list[Figure]:
    """One sample of each of some workers, where the partition changes what samples look like."""
    assert run.partition is not None
    shown, counts = run.partition.get("sample_images") or [], run.partition["counts"]
    if not shown:
        return []
    whose = "each worker" if len(shown) == len(counts) else f"{len(shown)} of {len(counts):,} workers"
    return [
        Figure(
            key=f"{name}sample_images",
            title=f"Sample images: {_title(run)}",
            caption=f"One training sample of {whose}, as changed by the partition, with the worker’s number. "
            "Where possible, all are of the same class.",
            chart=Chart(
                spec=_tiles([(f"{image['worker']:,}", f"data:image/png;base64,{image['png']}") for image in shown]),
                alt=f"One training sample of {numbers.count(len(shown), 'worker')} each, changed by {_title(run)}.",
                header=("Worker", "Samples"),
                rows=[[str(image["worker"]), f"{sum(counts[image['worker']]):,}"] for image in shown],
            ),
        )
    ]


def _tiles(images: Sequence[tuple[str, str]]) -> Json:
    tiles = [
        {
            "worker": worker,
            "url": url,
            "x": (place % COLUMNS + 0.5) * WIDTH / COLUMNS,
            "y": (place // COLUMNS) * (TILE + 24) + TILE / 2,
        }
        for place, (worker, url) in enumerate(images)
    ]
    place = {"type": "quantitative", "scale": None, "axis": None}
    return {
        "width": WIDTH,
        "height": -(-len(images) // COLUMNS) * (TILE + 24),
        "data": {"name": "tiles"},
        "encoding": {"x": {"field": "x"} | place, "y": {"field": "y"} | place},
        "layer": [
            layer("image", {"url": {"field": "url"}}, width=TILE, height=TILE),
            layer("text", {"text": {"field": "worker"}}, dy=TILE / 2 + 8, fontSize=10),
        ],
        "datasets": {"tiles": tiles},
    }


def _title(run: RunView) -> str:
    assert run.partition is not None
    if run.sites:
        return numbers.count(run.workers, "site")
    return f"{run.partition.get('partition', 'partition')}, {numbers.count(len(run.partition['counts']), 'worker')}"
