"""Tables: the summary with one row for each series, written once for the terminal, the page and files."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, fields, replace
from math import inf
from typing import TYPE_CHECKING

from manyhands.measures import ACCURACY, Measure
from manyhands.report import numbers
from manyhands.report.series import Series, collect_series, conditions, styled
from manyhands.report.target import common_target, goal, missed
from manyhands.runs import reading
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import Estimate
from manyhands.system.terminal import COLUMNS as WIDTH
from manyhands.system.terminal import wrapped

if TYPE_CHECKING:
    import rich.console
    import rich.table
    import rich.text


@dataclass(frozen=True, kw_only=True)
class Table:
    """Cells as they are written, with a title and an explanation. ``key`` is unique on a page and names the files."""

    key: str
    title: str
    words: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    plain: tuple[Sequence[str], Sequence[Sequence[object]]] | None = None
    """header and rows for programs: numbers in SI units, without words"""


def for_terminal(
    header: Sequence[str],
    rows: Iterable[Sequence["str | rich.text.Text"]],
    title: str = "",
    *,
    left: int = 1,
    gap: int = 1,
) -> "rich.console.Group":
    """A table for ``rich``, below its title. The first ``left`` columns are aligned left."""
    from rich.console import Group

    return Group(*_title(title), _table(header, rows, left=left, gap=gap))


def _title(text: str) -> list["rich.text.Text"]:
    """Its own lines: the title of a table in ``rich`` is never wider than the table."""
    from rich.text import Text

    return [Text(wrapped(text), style="table.title")] if text else []


def _table(
    header: Sequence[str], rows: Iterable[Sequence["str | rich.text.Text"]], *, left: int = 1, gap: int = 1
) -> "rich.table.Table":
    """Names are text, never markup."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    table = Table(box=box.SIMPLE_HEAD, show_edge=False, padding=(0, gap, 0, 0))
    for place, name in enumerate(header):
        table.add_column(Text(name), justify="left" if place < left else "right", no_wrap=place > 0, overflow="fold")
    for row in rows:
        table.add_row(*(Text(cell) if isinstance(cell, str) else cell for cell in row))
    return table


# ---- the summary


_NAMES = ("series", "target")


@dataclass(frozen=True, kw_only=True)
class Row:
    """One row of the summary. Each quantity is a mean over the seeds, or None if it is unknown.

    ``target`` is the value of the headline to which the report measures time and bytes; None if there is none.
    """

    series: Series
    target: float | None
    seconds_to_target: Estimate | None
    speedup: Estimate | None
    """T₁ / Tₙ, both to the target"""
    bytes_to_target: Estimate | None
    """per worker"""
    score: Estimate | None
    """the headline at the last evaluation"""
    loss: Estimate | None
    seconds: Estimate | None
    throughput: Estimate | None
    """samples per second, relative to one worker"""
    efficiency: Estimate | None
    bytes_per_worker: Estimate | None
    in_communication: Estimate | None

    @property
    def quantities(self) -> dict[str, Estimate | None]:
        """All quantities by name; the score has the name of its metric, such as accuracy."""
        names = {field.name: field.name for field in fields(self) if field.name not in _NAMES}
        names["score"] = self.series.headline.name
        if self.series.runs[0].acts:
            del names["loss"]
        return {told: getattr(self, name) for name, told in names.items()}

    @property
    def merit(self) -> float:
        """The score, so that more is better; negative infinity if it is unknown."""
        if self.score is None:
            return -inf
        return self.score.mean if self.series.headline.higher_is_better else -self.score.mean

    @property
    def missed(self) -> str:
        """Why there is no time to the target: ``not reached``."""
        return missed(self.series, self.target)

    @property
    def status(self) -> str:
        """Empty for finished runs, otherwise how far they are: ``running at epoch 3``."""
        run = next((run for run in self.series.runs if not run.finished), None)
        if run is None:
            return ""
        epoch = reading.final(run, "epoch")
        return run.status if epoch is None else f"{run.status} at epoch {epoch:.3g}"


@dataclass(frozen=True)
class Column:
    """A column: ``heading`` on the page, ``short`` in a terminal of 80 columns, and ``meaning`` with the formula."""

    heading: str
    short: str
    text: Callable[[Row], str]
    meaning: str = ""


SCORE = Measure(name="score")
"""heads the column of tasks with different metrics"""
OWN = "*"
OWN_WORDS = "* Each client has its own model, tested only on its own samples. Do not compare this with the others."
STRATEGY = Column("Strategy", "strategy", lambda row: row.series.variant)
CLOCK = Column("Clock", "clock", lambda row: row.series.clock)
WORKERS = Column("Workers", "workers", lambda row: f"{row.series.workers:,}")


def columns(target: float | None, headline: Measure) -> tuple[Column, ...]:
    """The columns of the ranking. Without a target, they have the whole time and all bytes."""
    times = _TOTALS if target is None else _to_target(goal(target, headline), headline.name)
    return (STRATEGY, *times, _final(headline), *_ALWAYS)


def columns_of(rows: Sequence[Row]) -> tuple[Column, ...]:
    """The columns of a table of all rows, whether they can be compared or not."""
    targets, headlines = {row.target for row in rows}, {row.series.headline for row in rows}
    same = len(headlines) == 1
    _, *others = columns(targets.pop() if same and len(targets) == 1 else None, headlines.pop() if same else SCORE)
    return Column("Strategy", "strategy", lambda row: row.series.name), CLOCK, WORKERS, *others


def _to_target(goal: str, name: str) -> tuple[Column, ...]:
    return (
        Column(
            f"Time to {goal}",
            f"time to\n{goal}",
            lambda row: numbers.duration(row.seconds_to_target) if row.seconds_to_target else row.missed,
            f"Time on the cluster’s clock until the test {name} reached {goal}, interpolated; for a run that stops "
            "there and has validation data, on these. "
            "A simulated clock follows a model of devices and network; a real clock is measured.",
        ),
        Column(
            f"Speedup to {goal}",
            f"speedup\nto {goal}",
            lambda row: numbers.times(row.speedup),
            f"How many times as fast as one worker a strategy reached {goal}, on the same clock.",
        ),
        Column(
            f"Bytes per worker to {goal}",
            f"bytes to\n{goal}",
            lambda row: numbers.size(row.bytes_to_target),
            f"Mean of the bytes that each worker sent until the test {name} reached {goal}. {_ALGORITHMIC}",
        ),
    )


_ALGORITHMIC = "These are algorithmic bytes, without protocol headers and retransmission. 1 MB = 10⁶ bytes."
_TOTALS = (
    Column("Time", "time", lambda row: numbers.duration(row.seconds), "Time on the cluster’s clock until the end."),
    Column(
        "Bytes per worker",
        "bytes/\nworker",
        lambda row: numbers.size(row.bytes_per_worker),
        f"Mean of the bytes that each worker sent. {_ALGORITHMIC}",
    ),
)
_ALWAYS = (
    Column(
        "Throughput",
        "through-\nput",
        lambda row: numbers.times(row.throughput),
        "Samples, or steps in environments, per second, relative to one worker on the same clock. It does not say how "
        "soon a target is reached: with more workers, most strategies need more samples. There is no number if the one "
        "worker learns by another algorithm of reinforcement learning, which computes more or less for each step.",
    ),
    Column(
        "Time communicating or waiting",
        "comm.\ntime",
        lambda row: numbers.percent(row.in_communication, 0),
        "(exposed communication + waiting) / all time on the run’s clock, added up over the workers. Communication "
        "that computation hides costs no time and does not count.",
    ),
)


def _final(headline: Measure) -> Column:
    what = (
        "Share of test samples that are classified correctly"
        if headline == ACCURACY
        else "Mean over the test samples or episodes"
    )
    return Column(
        f"Final test {headline.name}",
        f"final\n{headline.name}",
        lambda row: numbers.measured(row.series.headline, row.score) + OWN * row.series.runs[0].has_own_models,
        f"{what} at the last evaluation. It is never the best of several evaluations: tests select nothing. "
        "With several seeds: mean ± 95 % interval, t(0.975; n − 1) · s / √n for n seeds with standard deviation s. An "
        "interval that rounds to zero is not shown. " + OWN_WORDS,
    )


def summary_rows(runs: Sequence[RunView], target: float | None = None) -> list[Row]:
    """One row for each series of the runs. Without a ``target``, each task has its `common_target`."""
    series = collect_series(runs)
    tasks = dict.fromkeys(one.data_and_model for one in series)
    targets = dict.fromkeys(tasks, target)
    if target is None:
        targets = {task: common_target([one for one in series if one.data_and_model == task]) for task in tasks}
    return [_row(one, targets[one.data_and_model]) for one in series]


def _row(series: Series, target: float | None) -> Row:
    def to_target(run: RunView) -> float | None:
        return None if target is None else reading.seconds_to_target(run, target)

    def speedup(run: RunView, baseline: RunView) -> float | None:
        single, many = to_target(baseline), to_target(run)
        return single / many if single and many else None

    return Row(
        series=series,
        target=target,
        seconds_to_target=series.estimate(to_target),
        speedup=series.against_baseline(speedup),
        bytes_to_target=series.estimate(lambda run: None if target is None else reading.bytes_to_target(run, target)),
        score=series.estimate(lambda run: reading.final(run, series.headline.key)),
        loss=series.estimate(lambda run: reading.final(run, "test_loss")),
        seconds=series.estimate(reading.seconds),
        throughput=series.against_baseline(reading.throughput),
        efficiency=series.against_baseline(reading.efficiency),
        bytes_per_worker=series.estimate(reading.bytes_per_worker),
        in_communication=series.estimate(
            lambda run: shares.in_communication if (shares := reading.time_shares(run)) else None
        ),
    )


def summary_table(rows: Sequence[Row]) -> Table:
    """The summary for files. For programs, each quantity has three columns: mean, half of its 95 % interval, seeds."""
    names, chosen = list(dict.fromkeys(name for row in rows for name in row.quantities)), columns_of(rows)
    header = ["strategy", "label", "task", "clock", "workers", "partition", "stragglers", "faults", "target"]
    header += [f"{name}{part}" for name in names for part in ("", "_half", "_n")]
    plain: list[list[object]] = []
    for row in rows:
        run = row.series.runs[0]
        line: list[object] = [run.strategy, row.series.label, row.series.task, run.clock, run.workers]
        line += [run.partition_text, run.stragglers, run.faults, row.target]
        for value in map(row.quantities.get, names):
            line += [None, None, None] if value is None else [value.mean, value.half, value.n]
        plain.append(line)
    return Table(
        key="performance_comparison",
        title="Performance comparison",
        words=" ".join(f"{column.heading}: {column.meaning}" for column in chosen if column.meaning),
        header=[chosen[0].heading, "Details", *(column.heading for column in chosen[1:])],
        rows=[
            [chosen[0].text(row), ", ".join(row.series.details), *(column.text(row) for column in chosen[1:])]
            for row in rows
        ],
        plain=(header, plain),
    )


def terminal_table(
    rows: Sequence[Row], apart: Sequence[tuple[str, Sequence[Row]]] = (), title: str = ""
) -> "rich.console.Group":
    """The ranking for ``rich``, for terminals with 80 columns; below it the groups ``apart``, each with its reason."""
    from rich.console import Group, RenderableType
    from rich.text import Text

    groups = [(title, rows), *((f"Not ranked: {reason}", own) for reason, own in apart)]
    shown = [row for _, own in groups for row in own]
    chosen = columns(shown[0].target, shown[0].series.headline)
    cells = {row: [Text(column.text(row).replace(" ±", "\n±")) for column in chosen] for row in shown}
    for row, (strategy, *_) in cells.items():
        if row.status:
            strategy.append(f" ({row.status})", style="yellow")
    heads = [column.short for column in chosen]
    texts = [[head, *map(str, column)] for head, *column in zip(heads, *cells.values(), strict=True)]
    first, *widths = [max(len(line) for text in column for line in text.split("\n")) for column in texts]
    tables: list[RenderableType] = []
    for place, (name, own) in enumerate(groups):
        table = _table(heads, [cells[row] for row in own], gap=0)
        table.show_header = place == 0
        for column, width in zip(table.columns, [min(first, WIDTH - sum(widths) - len(widths)), *widths], strict=True):
            column.min_width = width
        tables += [*_title(name), table]
    notes = [Text(OWN_WORDS)] if any(row.series.runs[0].has_own_models for row in shown) else []
    return Group(*tables, *notes)


# ---- conditions: partitions, faults and slow workers


def by_condition(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """The rows of each condition and the baselines, with labels that do not repeat the condition.

    Without several conditions, there is one entry with an empty name, and the rows stay as they are.
    """
    names = conditions([row.series for row in rows])
    if not names:
        return {"": list(rows)}
    groups = {}
    for name in names:
        own = [row for row in rows if row.series.is_baseline or row.series.condition == name]
        series = styled([replace(row.series, label=row.series.subject) for row in own])
        groups[name] = [replace(row, series=one) for row, one in zip(own, series, strict=True)]
    return groups
