"""The part of the learning curves that decides a comparison: around the target, and where the lines end."""

from collections.abc import Sequence
from dataclasses import replace

from manyhands.report import numbers
from manyhands.report.charts.adjusting import with_axis
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import layer
from manyhands.report.charts.learning import TIME, curves, judged
from manyhands.report.document import Figure
from manyhands.report.results.rows import Row
from manyhands.utils.grouping import group_by
from manyhands.utils.measures import Measure

APPROACH = 0.12
"""how much of the way from the worst to the best value is shown before the deciding values"""
MARGIN = 0.08
"""room beyond the best value, as a share of the region"""
FEWEST = 3
"""evaluations that some line must have in the region. With fewer, a close-up shows only stubs"""


def deciding_region(
    lines: Sequence[Sequence[float]], target: float | None, metric: Measure
) -> tuple[float, float] | None:
    """The ends of an axis that has the target, and the end of each curve that came at least half of the way.

    None if the curves are flat, or if they end too far apart to gain much.
    """
    sign = 1 if metric.higher_is_better else -1
    merits = [[sign * value for value in curve] for curve in lines if curve]
    if not merits:
        return None
    goals = [] if target is None else [sign * target]
    worst, best = min(map(min, merits)), max([*map(max, merits), *goals])
    halfway = (worst + best) / 2
    ends = [curve[-1] for curve in merits if curve[-1] > halfway]
    if not ends or (least := min(ends + goals)) <= halfway:
        return None
    approach = APPROACH * (best - worst)
    if metric.share and 0 < least < 1:  # near 100 %, single points decide
        approach = min(approach, 2 * (1 - least))
    near = least - approach
    far = best + MARGIN * (best - near)
    if best < 0:  # a logarithmic axis has no zero
        far = min(far, best / 2)
    low, high = sorted([sign * near, sign * far])
    return (max(low, 0.0), min(high, 1.0)) if metric.share else (low, high)


@or_note("The way to the target")
def on_the_way(rows: Sequence[Row]) -> list[Figure]:
    """The learning curves by time, for each clock. They are close-ups if several race to a target that was given."""
    figures = []
    for own in group_by(rows, lambda row: row.series.clock).values():
        series = [row.series for row in own]
        for figure in curves(series, judged(series), TIME, own[0].target):
            if len(own) > 1 and own[0].target_leads and not figure.has_failed:
                figures.append(_with_arrivals(_in_region(figure, own[0].target, series[0].headline), own))
            else:
                figures.append(figure)
    return figures


def _with_arrivals(figure: Figure, rows: Sequence[Row]) -> Figure:
    """With a dot at each time to the target. The mean of several curves crosses it at another time."""
    dots = [
        {"series": row.series.label, "colour": row.series.colour, "x": row.seconds_to_target.mean, "y": row.target}
        for row in rows
        if row.seconds_to_target
    ]
    if not dots:
        return figure
    marks = layer("point", {}, data="arrivals", filled=True, size=70, opacity=1, clip=True)
    caption = f"{figure.caption} Dots: the times in the table."
    return replace(figure, caption=caption, chart=figure.chart.with_layers([marks], {"arrivals": dots}))


def _in_region(figure: Figure, target: float | None, metric: Measure) -> Figure:
    """With only the `deciding_region`. The caption names the lines that end outside it."""
    drawn = [line for line in figure.chart.spec["datasets"]["lines"] if line["width"] > 1]
    values = {line["series"]: [value for value in line["y"] if value is not None] for line in drawn}
    if (region := deciding_region(list(values.values()), target, metric)) is None:
        return figure
    low, high = region
    if all(sum(low <= value <= high for value in curve) < FEWEST for curve in values.values()):
        return figure
    if low <= 0 and figure.chart.spec["encoding"]["y"]["scale"]["type"] == "log":
        return figure
    sentences = [figure.caption, "The axis shows only a part of the values."]
    sentences += [
        f"{name} ends outside it, at {numbers.measured(metric, curve[-1])}."
        for name, curve in values.items()
        if curve and not low <= curve[-1] <= high
    ]
    return replace(with_axis(figure, "y", region, None), caption=" ".join(sentences))
