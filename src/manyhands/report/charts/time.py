"""Where time goes, what more workers gain, how soon an accuracy is reached, and how old updates are."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from manyhands.report import numbers
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.coinciding import coinciding
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import ACTING, ACTIVITIES, BarSegment, Bin, Line, Point, bars, histogram, lines
from manyhands.report.charts.learning import TIME, timing_words
from manyhands.report.colours import INK
from manyhands.report.document import Chart, Figure
from manyhands.report.results.quantities import BY_KEY, RELATIVE_THROUGHPUT
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series, styles
from manyhands.report.results.target import data_of, goal
from manyhands.report.results.time_to_accuracy import Times
from manyhands.runs.reading import RunView, seconds, staleness, time_shares, worker_accounts
from manyhands.runs.statistics import Estimate
from manyhands.utils.grouping import group_by

SHARE = Axis(title="share of the time", unit="share", write=lambda share: numbers.percent(share, 1))
EFFICIENCY = Axis(title=BY_KEY["efficiency"].heading, unit="share", write=lambda share: numbers.percent(share, 1))
WORKERS = Axis(key="workers", title="workers", scale="steps", write=numbers.exact)
MOST_BINS = 40
PURPOSES = {
    "weights": "#2c7a2c",
    "optimizer": "#93cb8a",
    "gradients": "#e3c04f",
    "activations": "#8fb8de",
    "messages": "#e3a0c0",
    "kept": "#8c6d4f",
}
"""what a node needs memory for, and its colour. Users' copies of the lessons import it from here"""


@or_note("Where the workers’ time goes")
def time_figures(series: Sequence[Series]) -> list[Figure]:
    """Shares of the workers' time; nothing without a ledger."""
    if not (drawn := _shares(series)):
        return []
    caption = f"Shares of {_parts(drawn)}, added up over the workers.{_about_acting(drawn)} {timing_words(series)}"
    return [Figure(key="time_shares", title="Where the workers’ time goes", caption=caption, chart=bars(drawn, SHARE))]


@or_note("Training time")
def training_time_figures(series: Sequence[Series]) -> list[Figure]:
    """The whole time of each series, divided into what its workers did; a figure for each clock."""
    figures = []
    for clock, own in group_by(series, lambda one: one.clock).items():
        totals: dict[str, float] = {one.label: time.mean for one in own if (time := one.estimate(seconds))}
        shares = [share for share in _shares(own) if share.name in totals]
        if not shares:
            continue
        drawn = [replace(share, value=(numbers.mean(share.value) or 0.0) * totals[share.name]) for share in shares]
        figures.append(
            Figure(
                key=f"{clock}_training_time",
                name="training_time",
                title=f"Training time, {numbers.timing(clock)}",
                caption=f"The time of an average worker: {_parts(drawn)}. Communication is exposed if computation "
                f"does not hide it.{_about_acting(drawn)}",
                chart=bars(drawn, TIME, totals=True),
            )
        )
    return figures


def _parts(drawn: Sequence[BarSegment]) -> str:
    return " + ".join(dict.fromkeys(one.part for one in drawn))


def _about_acting(drawn: Sequence[BarSegment]) -> str:
    return f" {ACTING}" if any(one.part == "acting" for one in drawn) else ""


def _shares(series: Sequence[Series]) -> list[BarSegment]:
    drawn = []
    for one in series:
        shares = [share for run in one.runs if (share := time_shares(run)) is not None]
        if len(shares) == len(one.runs):
            for part in ("compute", "acting", "compression", "communication", "waiting"):
                mean = sum(getattr(share, part) for share in shares) / len(shares)
                name = "exposed communication" if part == "communication" else part
                drawn.append(BarSegment(name=one.label, value=mean, part=name, colour=ACTIVITIES[name]))
    for rare in ("acting", "compression"):
        if not any(one.value for one in drawn if one.part == rare):
            drawn = [one for one in drawn if one.part != rare]
    return drawn


@or_note("Speedup")
def speedup_figures(rows: Sequence[Row]) -> list[Figure]:
    """What more workers gain, as bars; if a strategy ran with several numbers of workers, as lines."""
    headline, data = rows[0].series.headline, data_of(row.series for row in rows)
    target = goal(rows[0].target or 0.0, headline)
    work = "steps in environments" if rows[0].series.runs[0].acts else "samples"
    captions = {
        "speedup": f"How many times as fast as one worker a strategy reached a {data} {headline.name} of {target}.",
        "throughput": "T₁ / Tₙ: the time of one worker divided by that of n workers, for the same number of "
        f"{work}; ideal: n.",
        "efficiency": "The speedup divided by the number of workers; ideal: 100 %.",
    }
    methods = [row for row in rows if row.series.finished and not row.series.is_baseline]
    figures = []
    for key, caption in captions.items():
        quantity = "speedup_per_epoch" if key == "throughput" else key  # the column of that name is no ratio
        title = BY_KEY[quantity].named(headline, rows[0].target).heading
        if key == "throughput" and rows[0].target_leads:
            title = RELATIVE_THROUGHPUT
        if gains := {row: gain for row in methods if (gain := row.estimate(quantity))}:
            chart = _gain(gains, key, title)
            said = [caption, timing_words([row.series for row in gains])]
            if any(gain.half for gain in gains.values()):
                said.append("Thin lines: 95 % interval over the seeds, or both values of two.")
            figures.append(Figure(key=key, title=title, caption=" ".join(said + coinciding(chart)), chart=chart))
    return figures


def _gain(gains: Mapping[Row, Estimate], key: str, title: str) -> Chart:
    """A chart of a quantity of rows."""
    families = group_by(gains, lambda row: row.series.family)
    metric = EFFICIENCY if key == "efficiency" else Axis(title=title, unit="×", write=numbers.times)
    if len(families) < len(gains):
        looks = styles([own[0].series.strategy for own in families.values()])
        counts = sorted({row.series.workers for row in gains})
        ideal = [Point(workers, 1.0 if metric is EFFICIENCY else workers) for workers in counts]
        drawn = [Line(name="ideal", points=ideal, colour=INK, dash=2)]
        for (family, own), (colour, dash) in zip(families.items(), looks, strict=True):
            points = [Point(row.series.workers, gains[row]) for row in own]
            drawn.append(Line(name=family, points=points, colour=colour, dash=dash))
        # The ideal is a straight line, as the number of workers is logarithmic too.
        chart = lines(drawn, WORKERS, metric if metric is EFFICIENCY else replace(metric, scale="log"))
    else:
        chart = bars([_bar(row.series, gain, metric) for row, gain in gains.items()], metric)
    table = [
        [row.series.label, row.series.timing, f"{row.series.workers:,}", metric.write(gain)]
        for row, gain in gains.items()
    ]
    return replace(chart, header=("Series", "Timing", "Workers", title), rows=table)


def _bar(series: Series, gain: Estimate, metric: Axis) -> BarSegment:
    ideal, of = (1, "") if metric is EFFICIENCY else (series.workers, f" of {series.workers}")
    text = f"{metric.write(gain.mean)}{of}"
    return BarSegment(name=series.label, value=gain, colour=series.colour, text=text, marks={"ideal": ideal})


@or_note("Time to the target")
def target_figures(table: Times) -> list[Figure]:
    """The time of each strategy under each condition; nothing without several conditions or times."""
    known = [
        (f"{line.series.subject} · {name}", line.series, name, cell)
        for line in table.lines
        for name, cell in zip(table.conditions, line.cells, strict=True)
        if cell is not None
    ]
    if not table.crossed or sum(cell.seconds is not None for *_, cell in known) < 2:
        return []
    drawn = [
        BarSegment(name=label, value=cell.seconds or 0.0, colour=series.colour, text=cell.text)
        for label, series, _, cell in known
    ]
    chart = replace(
        bars(drawn, TIME),
        header=("Strategy", "Condition", "Seconds", "Factor"),
        rows=[[series.subject, name, cell.text, numbers.times(cell.factor)] for _, series, name, cell in known],
    )
    what = f"{table.data} {table.headline.name}"
    caption = f"Time until the {what} reached {table.goal} under each condition. Shorter is better."
    title = f"Time to {table.goal}, {table.timing}"
    return [Figure(key="time_to_accuracy", title=title, caption=caption, chart=chart)]


@or_note("Staleness of the updates")
def staleness_figures(run: RunView, key: str) -> list[Figure]:
    """How old the updates were that the run used; nothing where the ledger does not count it."""
    counts = staleness(run)
    total = sum(counts.values())
    if not total:
        return []
    wide = 1 + max(counts) // MOST_BINS
    bins: dict[int, int] = defaultdict(int)
    for versions, count in counts.items():
        bins[versions // wide] += count
    drawn = [
        Bin(
            wide * place - 0.5,
            wide * (place + 1) - 0.5,
            count,
            f"{wide * place}" + (f" to {wide * (place + 1) - 1}" if wide > 1 else ""),
        )
        for place, count in bins.items()
    ]
    mean = sum(versions * count for versions, count in counts.items()) / total
    chart = replace(
        histogram(drawn, Axis(title="versions"), Axis(title="updates")),
        alt=f"Histogram of the staleness of {total:,} updates: mean {mean:.3g}, at most {max(counts)} versions.",
        header=("Versions", "Updates", "Share"),
        rows=[[f"{age:,}", f"{count:,}", numbers.percent(count / total, 1)] for age, count in counts.items()],
    )
    title, since = "Staleness of the updates", "an update was computed and sent"
    if run.acts and not _workers_learn(run):
        title, since = "Age of the weights that acted", "a worker acted with its copy and sent its experience"
    caption = f"How many versions the server’s weights advanced while {since}. Mean {mean:.3g}."
    return [Figure(key=f"{key}_staleness", title=title, caption=caption, chart=chart)]


def _workers_learn(run: RunView) -> bool:
    """Whether workers compute gradients themselves, instead of sending their experience to a learner."""
    return any("gradients" in node.get("memory", {}) for node in worker_accounts(run))
