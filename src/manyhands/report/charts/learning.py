"""Learning curves: accuracy, loss and other values of the history against rounds, steps, epochs, time and bytes.

A line is the mean over the seeds of a series, with a band that shows how much they differ.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from math import log
from statistics import fmean, median, stdev

from manyhands.report import numbers
from manyhands.report.cells import Label
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.coinciding import coinciding
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import Line, Point, layer, lines, without_remarks
from manyhands.report.colours import INK
from manyhands.report.document import Figure
from manyhands.report.results.clients import GAIN_WORDS, TESTED, has_tenths
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Bands, Series, as_key
from manyhands.report.results.target import data_of, goal
from manyhands.runs.quantities import noted, quantities
from manyhands.runs.reading import RunView, final
from manyhands.runs.statistics import estimate
from manyhands.utils import measures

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
    about="Mean over the samples that were used for training since the point before.",
)
TRAIN_SET_ACCURACY = replace(ACCURACY, key="train_set_accuracy", title="Training accuracy")
TRAIN_SET_LOSS = replace(LOSS, key="train_set_loss", title="Loss on the training samples")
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
    about="Root mean square distance of the nodes’ parameters from their mean. Buffers, such as the statistics of "
    "batch norm, do not count. Strategies whose nodes always agree are not shown.",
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
ROUND = Axis(key="round", title="round", whole=True)
STEP = Axis(key="step", title="step", write=numbers.exact, about="Steps of one worker.", whole=True)
TIME = Axis(key="seconds", title="time", unit="s", write=numbers.duration, about="Evaluations do not count as time.")
BYTES = Axis(
    key="bytes",
    title="bytes sent by all nodes",
    unit="B",
    scale="log",
    write=numbers.size,
    about="Algorithmic bytes, without protocol headers.",
)
SCALES = {"round": ROUND, "step": STEP, "epoch": EPOCH, "time": TIME, "bytes": BYTES, "environment_steps": STEPS}
"""what any quantity can be drawn against, by the end of the figure's name"""
SPREADS: dict[Bands, str] = {
    "interval": "95 % interval over the seeds",
    "std": "± one standard deviation over the seeds",
    "range": "lowest to highest value of the seeds",
    "none": "",
}
SENT = replace(BYTES, title="Bytes sent by all nodes", scale="linear")
_KNOWN = {
    axis.key: axis for axis in (LOSS, TRAIN_LOSS, TRAIN_SET_ACCURACY, TRAIN_SET_LOSS, LENGTH, CONSENSUS, WORST, GAIN)
}
_SHARES = ("spread", "personal_accuracy")
_LOGGED = "Logged by the strategy: the mean over all its nodes since the last evaluation."
_COUNTED = "Counted by the strategy: the total so far."


def given_target(rows: Sequence[Row]) -> float | None:
    """The target that curves mark. One that the report has chosen by itself stays out of them."""
    return rows[0].target if rows[0].target_leads else None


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


def worst(series: Sequence[Series]) -> Axis:
    """The accuracy at the worst clients."""
    if has_tenths(run for one in series for run in one.runs):
        return WORST
    return replace(WORST, title="Accuracy at the worst client", about=TESTED)


def judged(series: Sequence[Series]) -> Axis:
    """The headline on the data on which these series reach their target."""
    test = tested(series)[0]
    on_validation = data_of(series) == "validation"
    return _axis(series[0].headline.validation_key, {test.key: test}, "") if on_validation else test


def recorded(series: Sequence[Series]) -> dict[str, Axis]:
    """All quantities of which some run has a value, by the beginning of a figure's name: ``accuracy``, ``drift``."""
    rows = [row for one in series for run in one.runs for row in run.evaluations]
    keys = dict.fromkeys(key for row in rows for key, value in quantities(row).items() if value is not None)
    known = _KNOWN | {axis.key: axis for axis in (*tested(series), worst(series))}
    about = {key: _COUNTED for row in rows for key in noted(row, "figures")}
    about |= {key: _LOGGED for row in rows for key in noted(row, "logged")}
    axes = [known.get(key) or _axis(key, known, about.get(key, "")) for key in keys]
    axes += [SENT, replace(TIME, title="Time")] if rows else []
    return {figure_name(axis): axis for axis in axes}


def logged(series: Sequence[Series]) -> list[Axis]:
    """The quantities that the strategies have passed to ``node.log``."""
    return [axis for axis in recorded(series).values() if axis.about == _LOGGED]


def _axis(key: str, known: dict[str, Axis], about: str) -> Axis:
    """The axis of a quantity without one of its own. Validation data have the same scale as test data."""
    title = key[:1].upper() + key[1:].replace("_", " ")
    if like := known.get(key.replace("validation_", "test_", 1)):
        return replace(like, key=key, title=title)
    if key in _SHARES:
        return Axis(key=key, title=title, unit="share", write=numbers.percent)
    return Axis(key=key, title=title, about=about)


def figure_name(y: Axis) -> str:
    """What the names of its figures begin with."""
    return as_key(y.key.removeprefix("test_"))


def scaled(y: Axis, series: Sequence[Series]) -> Axis:
    """The axis, but linear if some of its values are zero or negative, such as the loss of a probability density."""
    if y.scale == "linear":
        return y
    values = (row.get(y.key) for one in series for run in one.runs for row in run.evaluations)
    return replace(y, scale="linear") if any(value is not None and value <= 0 for value in values) else y


def learning_figures(series: Sequence[Series], target: float | None = None) -> list[Figure]:
    """The headline and the loss by round, epoch, time and bytes, then training loss, logged values and consensus.

    If the workers act in environments, their steps replace the epochs.
    """
    first, loss = training(series)
    rounds = [ROUND] if in_rounds(series) else []
    pairs = [(y, x) for x in (*rounds, first, TIME, BYTES) for y in tested(series)]
    pairs += [(LENGTH, first), (loss, first)]
    pairs += [(y, [*rounds, first][0]) for y in (TRAIN_SET_ACCURACY, *logged(series))]
    return [figure for y, x in pairs for figure in curves(series, y, x, target)] + consensus_figures(series)


def whole_curves(series: Sequence[Series]) -> list[Figure]:
    """The loss and the headline from the beginning to the end of the training.

    Two training losses are no curve, so the test loss then takes their place. The loss of a policy says too little.
    """
    x, (score, *test_loss) = progress(series), tested(series)
    if x is STEPS:
        return curves(series, score, x)
    losses = curves(series, TRAIN_LOSS, x)
    if test_loss and all(len(figure.chart.rows) <= 2 * len(series) for figure in losses):
        losses = curves(series, test_loss[0], x)
    return [*losses, *curves(series, score, x)]


def federated_curves(rows: Sequence[Row]) -> list[Figure]:
    """The quality of the model by round: first the headline, and then the test loss.

    The training loss would mislead, because clients that drift towards their own data have the lowest.
    """
    series = [row.series for row in rows]
    score, *test_loss = tested(series)
    axes = [judged(series) if rows[0].target_leads else score, *test_loss]
    return [figure for y in axes for figure in curves(series, y, ROUND, given_target(rows))]


def asked_curves(series: Sequence[Series], name: str, target: float | None = None) -> list[Figure]:
    """The figures that a name or key such as ``drift_by_step`` can mean: any recorded quantity, by any scale."""
    plain = "_" + name.replace("_by_simulated_time", "_by_time").replace("_by_real_time", "_by_time")
    return [
        figure
        for what, y in recorded(series).items()
        for scale, x in SCALES.items()
        if plain.endswith(f"_{what}_by_{scale}")
        for figure in curves(_drifting(series) if y is CONSENSUS else series, y, x, target)
    ]


def in_rounds(series: Sequence[Series]) -> bool:
    """Whether all distributed strategies among the series have rounds."""
    runs = [one.runs[0] for one in series if not one.is_baseline and (one.has_results or one.runs[0].history[1:])]
    return bool(runs) and all(any(row["round"] for row in run.history) for run in runs)


def progress(series: Sequence[Series]) -> Axis:
    """The rounds if the length of all runs was given in rounds, and otherwise the epochs or steps in environments."""
    x, _ = training(series)
    return ROUND if x is EPOCH and all(one.is_given_in_rounds for one in series) else x


def training(series: Sequence[Series]) -> tuple[Axis, Axis]:
    """What measures the progress of the training, and its loss."""
    if not any(run.acts for one in series for run in one.runs):
        return EPOCH, TRAIN_LOSS
    about = "A lower loss does not mean a better policy. Losses of different algorithms cannot be compared."
    return STEPS, replace(TRAIN_LOSS, about=about)


def consensus_figures(series: Sequence[Series]) -> list[Figure]:
    """How far apart the nodes' parameters are, for strategies whose nodes do not always agree."""
    return curves(_drifting(series), CONSENSUS, EPOCH)


def _drifting(series: Sequence[Series]) -> list[Series]:
    """Never all-reduce, whose runs of release 0.3.0 and earlier have stored the distance of their buffers."""
    return [
        one
        for one in series
        if not one.is_plain_all_reduce
        and any((row["consensus"] or 0.0) > ROUNDING for run in one.runs for row in run.history)
    ]


@or_note("Learning curves")
def curves(series: Sequence[Series], y: Axis, x: Axis, target: float | None = None) -> list[Figure]:
    """The series in one chart, or for `TIME` in one chart for each clock; nothing where no run has the numbers.

    A dotted line marks the ``target`` of the headline.
    """
    y = replace(scaled(y, series), crops=True)
    most = max(20, MOST_POINTS // max(1, len(series)))
    scale = next(name for name, one in SCALES.items() if one.key == x.key)
    figures = []
    for clock in dict.fromkeys(one.clock if x is TIME else "" for one in series):
        lines_of = {one: _curve(one, y, x, most) for one in series if clock in ("", one.clock)}
        drawn = {one: line for one, line in lines_of.items() if line.points}
        if not drawn:
            continue
        whole = list(drawn.values())
        across = replace(x, title=f"{numbers.timing(clock)} time") if clock else x
        chart, note = lines(whole, x, y), ""
        end = _end(whole) if x is TIME else None
        shown = [_cut(line, end) for line in whole] if end else whole
        pooled = _pooled_levels(series, y, whole) if x is ROUND else {}
        if pooled:
            shown = [*shown, *pooled.values()]
            names = numbers.listed([one.label.in_text for one in pooled])
            note = f" The flat line of {names} is the final result of training on the pooled data."
        target_remark = ""
        if target is not None and y.key in ((headline := series[0].headline).key, headline.validation_key):
            shown.append(_level(target, shown))
            data = data_of(series)
            other = "" if y.key.startswith(f"{data}_") else f", the target on {data} data"
            target_remark = f" Thin horizontal line: {goal(target, headline)}{other}."
            note += target_remark
        if end:
            longer = [f"{line.name} (until {x.write(last)})" for line in whole if (last := line.points[-1].x) > end]
            note += f" Not shown to the end: {', '.join(longer)}."
        absent = [one for one in lines_of if one not in drawn and one not in pooled and _has(one, y)]
        said = [y.about or x.about, spread_words(list(drawn), "Bands"), _ragged(list(drawn)), _absent(absent, scale)]
        said += [timing_words(list(drawn))] if y.unit == "s" else []
        said += coinciding(lines(shown[: len(whole)], x, y) if end else chart)
        figures.append(
            Figure(
                key=f"{figure_name(y)}_by_{f'{clock}_' if clock else ''}{scale}",
                name=f"{figure_name(y)}_by_{scale}",
                title=f"{y.title} by {scale.replace('_', ' ')}{f', {numbers.timing(clock)}' if clock else ''}",
                caption=(" ".join(filter(None, said)) + note).strip(),
                remarks=[*said, target_remark.strip()],
                target_remark=target_remark.strip(),
                chart=replace(chart, spec=lines(shown, across, y).spec) if note or clock else chart,
            )
        )
    return figures


def timing_words(series: Sequence[Series]) -> str:
    """For captions: which times are simulated, and which are measured."""
    measured = [one.label.in_text for one in series if one.timing == "measured"]
    if 0 < len(measured) < len(series):
        return f"Times are measured for {numbers.listed(measured)}, and otherwise simulated."
    return f"Times are {series[0].timing}."


def spread_words(series: Sequence[Series], marks: str) -> str:
    """For captions: what the ``marks``, such as bands, show of the seeds. Empty if no series has several."""
    counts = sorted({len(one.runs) for one in series})
    if counts[-1] == 1:
        return ""
    seeds = f"{counts[0]} to {counts[-1]}" if len(counts) > 1 else counts[0]
    spread = SPREADS[series[0].bands]
    return f"Mean of {seeds} seeds." + (f" {marks}: {spread}." if spread else "")


def over_seeds(x: float, values: Sequence[float], bands: Bands) -> Point:
    """The mean of the seeds' values, with the ends of its band."""
    mean = fmean(values)
    if len(values) < 2 or bands == "interval":
        return Point(x, estimate(values))
    if bands == "none":
        return Point(x, mean)
    low, high = (min(values), max(values)) if bands == "range" else (mean - stdev(values), mean + stdev(values))
    return Point(x, estimate(values), low, high)


def _has(series: Series, y: Axis) -> bool:
    return any((row | quantities(row)).get(y.key) is not None for row in series.runs[0].history)


def _absent(series: Sequence[Series], scale: str) -> str:
    """Which series have the quantity, but no place on the horizontal axis."""
    if not series:
        return ""
    what = {"round": "rounds", "step": "recorded steps", "bytes": "bytes sent"}.get(scale, scale.replace("_", " "))
    return f"Not shown, without {what}: {', '.join(one.label.in_text for one in series)}."


def _ragged(series: Sequence[Series]) -> str:
    uneven = any(len({len(run.history) for run in one.runs}) > 1 for one in series)
    return "A line ends where its first seed stops." if uneven else ""


def _pooled_levels(series: Sequence[Series], y: Axis, drawn: Sequence[Line]) -> dict[Series, Line]:
    """Return a flat line at the final test result of each baseline, which has no rounds, as long as the other lines."""
    if not y.key.startswith("test_"):
        return {}
    places = [point.x for line in drawn for point in line.points]
    levels = {}
    for one in series:
        # The last result says nothing if the runs stop at a target.
        if one.is_baseline and not one.stops_at_target and (result := one.estimate(partial(final, quantity=y.key))):
            points = [Point(place, result.mean) for place in (min(places), max(places))]
            levels[one] = Line(name=one.label, points=points, colour=one.colour, dash=one.dash + 1)
    return levels


def _level(target: float, drawn: Sequence[Line]) -> Line:
    """A thin line at the target, as long as the others."""
    places = [point.x for line in drawn for point in line.points]
    points = [Point(place, target) for place in (min(places), max(places))]
    return Line(name="target", points=points, colour=INK, dash=2, thin=True)


def with_target(figure: Figure, *, shown: bool) -> Figure:
    """For a figure that stands without its report: write "target" at the line of the target, or remove that line."""
    chart, caption = figure.chart, figure.caption
    rows = chart.spec.get("datasets", {}).get("lines", [])
    level = next((row for row in rows if (row.get("series"), row.get("width")) == ("target", 1)), None)
    if level and shown:
        at = {"x": {"value": 4}, "y": {"datum": level["y"][0]}, "text": {"value": "target"}, "color": {"value": INK}}
        chart = chart.with_layers([layer("text", at, data="once", align="left", dy=8, clip=True)], {})
    elif level:
        chart = chart.with_layers([], {"lines": [row for row in rows if row is not level]})
    if not shown:
        caption = without_remarks(caption, [one.target_remark for one in (figure, *figure.more)])
    more = [with_target(one, shown=shown) for one in figure.more]
    return replace(figure, caption=caption, chart=chart, more=more)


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
    label = Label.of(line.name)
    return replace(line, name=Label(f"{label.bare} →", status=label.status), points=points)


def _curve(series: Series, y: Axis, x: Axis, most: int) -> Line:
    """The evaluations that all runs of the series have, the first with the first: they share one schedule.

    Their epochs can differ slightly: clients chosen by other seeds have other numbers of samples.
    """
    epochs = min(sum(row["train_loss"] is not None for row in run.history) for run in series.runs)
    first, *others = by_seed = [_values(run, y, x, whole=x is EPOCH and epochs > 1) for run in series.runs]
    points: list[Point] = []
    for turn in [turn for turn in first if all(turn in other for other in others)]:
        place = fmean(own[turn][0] for own in by_seed)
        values = [value for own in by_seed if (value := own[turn][1]) is not None]
        known = len(values) == len(by_seed) and (y.scale == "linear" or fmean(values) > 0)
        if (place > 0 or x.scale == "linear") and (known or points):
            points.append(over_seeds(place, values, series.bands) if known else Point(place, None))
    return Line(name=series.label, points=_spaced(points, x, most), colour=series.colour, dash=series.dash)


def _spaced(points: Sequence[Point], x: Axis, most: int) -> list[Point]:
    """At most ``most`` points: the first, and the last in each equal part of the axis. Early evaluations are dense."""
    if len(points) <= most:
        return list(points)
    places = [point.x if x.scale == "linear" else log(point.x) for point in points]
    start = min(places)
    part = (max(places) - start) / (3 * most // 4) or 1.0
    last = {int((place - start) / part): point for place, point in zip(places[1:], points[1:], strict=True)}
    return [points[0], *last.values()]


def _values(run: RunView, y: Axis, x: Axis, *, whole: bool) -> dict[tuple[int, int], tuple[float, float | None]]:
    """Place and value of the evaluations, by the number of history rows so far and of evaluations since the last.

    None is a gap in the line: the value was not a number. Evaluations that do not measure the quantity are left out.
    """
    found: dict[tuple[int, int], tuple[float, float | None]] = {}
    in_history, rows, since = {id(row) for row in run.history}, 0, 0
    left_out = _overlapping(run, whole=whole) if y.key == TRAIN_LOSS.key else set()
    for row in run.evaluations:
        rows, since = (rows + 1, 0) if id(row) in in_history else (rows, since + 1)
        known = row if y.key in row else quantities(row)
        is_measured = y.key in known and (known[y.key] is not None or not since)
        if is_measured and row.get(x.key) is not None and id(row) not in left_out:
            found[rows, since] = row[x.key], known[y.key]
    return found


def _overlapping(run: RunView, *, whole: bool) -> set[int]:
    """The identities of the rows that a curve of the training loss leaves out, because others cover the same samples.

    A row of the history has the mean over a whole epoch. After the means over parts of that epoch, it would look like
    a jump. So a curve shows either the ``whole`` epochs, or the parts where there are some.
    """
    parts = {id(row) for row in run.early if row["train_loss"] is not None}
    if whole:
        return parts
    return {id(row) for before, row in pairwise(run.evaluations) if id(before) in parts and id(row) not in parts}
