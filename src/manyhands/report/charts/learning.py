"""Learning curves: accuracy, loss and other values of the history against epochs, rounds, time and bytes.

A line is the mean over the seeds of a series, with its 95 % interval.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from statistics import median

from manyhands import measures
from manyhands.report import numbers
from manyhands.report.charts.axes import Axis, thinned
from manyhands.report.charts.figure import Figure, Line, Point, lines
from manyhands.report.clients import GAIN_WORDS, TESTED
from manyhands.report.series import INK, Series
from manyhands.report.target import goal
from manyhands.runs.statistics import estimate

MOST_POINTS = 500  # in one chart, to keep the page small
SLOW = 3.0
"""An axis of time ends before lines that are more than this many times as long as the median."""
ROUNDING = 1e-4  # weights can differ by this much because sums are added up in another order

ACCURACY = Axis(key="test_accuracy", title="Test accuracy", unit="share", write=numbers.percent)
LOSS = Axis(key="test_loss", title="Test loss", scale="log", write=numbers.plain)
TRAIN_LOSS = Axis(
    key="train_loss",
    title="Training loss",
    scale="log",
    write=numbers.plain,
    about="Mean over the samples that were used for training since the last evaluation.",
)
LENGTH = Axis(
    key="test_episode_length",
    title="Test episode length",
    about="Mean number of steps until a test episode ends. Long episodes are good if steps are rewarded, and bad if "
    "they have a cost.",
)
CONSENSUS = Axis(
    key="consensus",
    title="Consensus distance",
    write=numbers.plain,
    about="Root mean square distance of the nodes’ weights from their mean. Strategies whose nodes always agree are "
    "not shown.",
)
WORST = Axis(
    key="worst_decile",
    title="Accuracy at the worst tenth of the clients",
    unit="share",
    write=numbers.percent,
    about=f"Mean over these clients. {TESTED}",
)
GAIN = Axis(
    key="personalisation_gain", title="Personalisation gain", unit="share", write=numbers.percent, about=GAIN_WORDS
)

EPOCH = Axis(key="epoch", title="epoch", about="In one epoch, the workers train on as many samples as the dataset has.")
STEPS = Axis(
    key="environment_steps",
    title="environment steps",
    write=numbers.exact,
    about="Steps that all workers together have taken in their environments.",
)
ROUND = Axis(key="round", title="round")
TIME = Axis(key="seconds", title="time", unit="s", write=numbers.duration, about="Time on the cluster’s clock.")
BYTES = Axis(
    key="bytes",
    title="bytes",
    unit="B",
    scale="log",
    write=numbers.size,
    about="Sent by all nodes. Strategies that send nothing are not shown.",
)


def tested(series: Sequence[Series]) -> list[Axis]:
    """What the test set measured: the headline of the first series, then the loss if that is another one."""
    headline = series[0].headline if series else measures.ACCURACY
    first = Axis(
        key=headline.key,
        title=f"Test {headline.name}",
        unit="share" if headline.share else "",
        # A linear axis has a zero, which hides differences between losses.
        scale="linear" if headline.share or headline.higher_is_better else "log",
        write=partial(numbers.measured, headline),
    )
    return [first] if headline == measures.LOSS else [first, LOSS]


def scaled(y: Axis, series: Sequence[Series]) -> Axis:
    """The axis, but linear if some of its values are negative, such as the loss of a probability density."""
    values = [row.get(y.key) or 0.0 for one in series for run in one.runs for row in run.history]
    return replace(y, scale="linear") if min(values, default=0.0) < 0 else y


def learning_figures(series: Sequence[Series], target: float | None = None) -> list[Figure]:
    """The headline and the loss by epoch, time and bytes, then training loss and consensus distance by epoch.

    If the workers act in environments, their steps replace the epochs.
    """
    first, loss = training(series)
    pairs = [(y, x) for x in (first, TIME, BYTES) for y in tested(series)]
    figures = [figure for y, x in [*pairs, (LENGTH, first), (loss, first)] for figure in curves(series, y, x, target)]
    return figures + consensus_figures(series)


def training(series: Sequence[Series]) -> tuple[Axis, Axis]:
    """What measures the progress of the training, and its loss."""
    if not any(run.acts for one in series for run in one.runs):
        return EPOCH, TRAIN_LOSS
    about = "A lower loss does not mean a better policy. Losses of different algorithms cannot be compared."
    return STEPS, replace(TRAIN_LOSS, about=about)


def consensus_figures(series: Sequence[Series]) -> list[Figure]:
    """How far apart the nodes' weights are, for strategies whose nodes do not always agree."""
    rows = {one: [row for run in one.runs for row in run.history] for one in series}
    return curves(
        [one for one in series if any((row["consensus"] or 0.0) > ROUNDING for row in rows[one])], CONSENSUS, EPOCH
    )


def curves(series: Sequence[Series], y: Axis, x: Axis, target: float | None = None) -> list[Figure]:
    """The series in one chart, or for `TIME` in one chart for each clock; nothing where no run has the numbers.

    A dotted line marks the ``target`` of the headline.
    """
    y, most = scaled(y, series), max(20, MOST_POINTS // max(1, len(series)))
    figures = []
    for clock in dict.fromkeys(one.clock if x is TIME else "" for one in series):
        lines_of = {one: _curve(one, y, x, most) for one in series if clock in ("", one.clock)}
        drawn = {one: line for one, line in lines_of.items() if line.points}
        if not drawn:
            continue
        several = any(len(one.runs) > 1 for one in drawn)
        whole = list(drawn.values())
        chart, note = lines(whole, x, y), ""
        end = _end(whole) if x is TIME else None
        shown = [_cut(line, end) for line in whole] if end else whole
        if target is not None and y.key == (headline := series[0].headline).key:
            shown.append(_level(target, shown))
            note = f" Dotted line: {goal(target, headline)}."
        if end:
            longer = [f"{line.name} (until {x.write(last)})" for line in whole if (last := line.points[-1].x) > end]
            note += f" Not shown to the end: {', '.join(longer)}."
        figures.append(
            Figure(
                key=f"{y.key.removeprefix('test_')}_by_{f'{clock}_' if clock else ''}{x.title.replace(' ', '_')}",
                title=f"{y.title} by {x.title}{f', {clock} clock' if clock else ''}",
                caption=(y.about or x.about) + (" Bands: 95 % interval over the seeds." if several else "") + note,
                chart=replace(chart, spec=lines(shown, x, y).spec) if note else chart,
            )
        )
    return figures


def _level(target: float, drawn: Sequence[Line]) -> Line:
    """A thin line at the target, as long as the others."""
    places = [point.x for line in drawn for point in line.points]
    points = [Point(place, target) for place in (min(places), max(places))]
    return Line(name="target", points=points, colour=INK, dash=2, thin=True)


def _end(drawn: Sequence[Line]) -> float | None:
    """Where the axis ends if a slow run would squeeze the others to its left edge; None: where the last line ends."""
    ends = [line.points[-1].x for line in drawn]
    usual = max(end for end in ends if end <= SLOW * median(ends))
    return usual if usual < max(ends) else None


def _cut(line: Line, end: float) -> Line:
    """The line as far as ``end``, with an arrow after its name if it goes on."""
    points = [point for point in line.points if point.x <= end]
    if len(points) == len(line.points):
        return line
    after = line.points[len(points)]
    if points and (before := numbers.mean(points[-1].y)) is not None and (value := numbers.mean(after.y)) is not None:
        share = (end - points[-1].x) / (after.x - points[-1].x)
        points.append(Point(end, before + share * (value - before)))
    return replace(line, name=f"{line.name} →", points=points)


def _curve(series: Series, y: Axis, x: Axis, most: int) -> Line:
    """The evaluations that all runs of the series have, the first with the first: they share one schedule.

    Their epochs can differ slightly: clients chosen by other seeds have other numbers of samples.
    """
    points: list[Point] = []
    for rows in zip(*(run.history for run in series.runs), strict=False):
        places, values = [row.get(x.key) for row in rows], [row.get(y.key) for row in rows]
        place = None if None in places else sum(places) / len(places)
        value = None if None in values else estimate(values)
        known = value is not None and (y.scale == "linear" or value.mean > 0)
        if place is not None and (place > 0 or x.scale == "linear") and (known or points):
            points.append(Point(place, value if known else None))
    return Line(name=series.label, points=thinned(points, most), colour=series.colour, dash=series.dash)
