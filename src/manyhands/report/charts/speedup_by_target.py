"""How the speedup depends on the target: one number for one target can be luck, or a choice."""

from collections.abc import Sequence
from functools import partial

from manyhands.report import numbers
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import Line, Point, lines
from manyhands.report.colours import INK
from manyhands.report.document import Figure
from manyhands.report.results.rows import Row
from manyhands.report.results.target import data_of, speedups
from manyhands.runs.reading import RunView, guessed
from manyhands.runs.targets import judged_key

SPEEDUP = Axis(title="Speedup", unit="×", write=numbers.times)
TARGETS = 20


@or_note("Speedup by target")
def speedup_by_target(rows: Sequence[Row]) -> list[Figure]:
    """For the rows of one task; nothing unless one of them has a speedup for several targets."""
    rows = [row for row in rows if row.series.finished and not row.series.is_baseline and all(row.series.baselines)]
    if not rows:
        return []
    first = rows[0].series
    assert first.baselines[0]
    targets, drawn = _targets(first.baselines[0], rows[0].target), []
    for series in (row.series for row in rows):
        found = {target: speedups(series, target) for target in targets}
        if len(known := [target for target in targets if found[target]]) > 1:
            points = [_point(target, found[target]) for target in targets if known[0] <= target <= known[-1]]
            drawn.append(Line(name=series.label, points=points, colour=series.colour, dash=series.dash))
    if not drawn:
        return []
    places = [point.x for line in drawn for point in line.points]
    one = Line(name="one worker", points=[Point(min(places), 1.0), Point(max(places), 1.0)], colour=INK, thin=True)
    headline, name = first.headline, f"{data_of([first])} {first.headline.name}"
    write = partial(numbers.measured, headline, decimals=1)
    x = Axis(title=f"target: {name}", unit="share" if headline.share else "", write=write, zero=False)
    seeds = " Lines are means over the seeds, bands their range." if first.has_several_seeds else ""
    caption = (
        f"How many times as fast as one worker (thin line) each strategy first reached a {name}.{seeds} A point is "
        "missing if a run did not reach the target, or if its evaluations are too far apart."
    )
    return [
        Figure(
            key="speedup_by_target", title="Speedup by target", caption=caption, chart=lines([one, *drawn], x, SPEEDUP)
        )
    ]


def _point(target: float, values: Sequence[float]) -> Point:
    if len(values) < 2:
        return Point(target, values[0] if values else None)
    return Point(target, sum(values) / len(values), min(values), max(values))


def _targets(baseline: RunView, chosen: float | None) -> list[float]:
    """Round values in the second half of the way that one worker has come, and the target of the report."""
    headline = baseline.headline
    key = judged_key(baseline)
    values = [row[key] for row in baseline.evaluations if row.get(key) is not None]
    if not values:
        return []
    best = max(values) if headline.higher_is_better else min(values)
    start = (headline.share and headline.higher_is_better and guessed(baseline)) or values[0]
    # Most of a training is spent near its end, so the targets are denser there.
    spread = [best - (best - start) / 2 * (place / TARGETS) ** 2 for place in range(TARGETS + 1)]
    rounded = {round(200 * value) / 200 if headline.share else float(f"{value:.3g}") for value in spread}
    return sorted(rounded | ({chosen} if chosen is not None else set()))
