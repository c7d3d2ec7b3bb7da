"""How soon each strategy reaches an accuracy: in time under each condition, and in rounds, time and bytes."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass

from manyhands.report import numbers
from manyhands.report.document import Table
from manyhands.report.results.quantities import BY_KEY, MEASURED
from manyhands.report.results.rows import Row
from manyhands.report.results.series import UNDISTURBED, Series, conditions
from manyhands.report.results.target import Needed, aim, data_of, goal, missed, needed_as_json
from manyhands.runs.statistics import Estimate, TwoSeeds, estimate
from manyhands.utils.config.json_files import Json
from manyhands.utils.measures import Measure

ALL = "all"
"""the only condition, if no strategy ran under several"""
_RULE = (
    "Unless you choose a target, it is that of --until, or the best round value that half of the strategies reached, "
    "under each condition if there are several."
)


# ---- time, under each condition


@dataclass(frozen=True, kw_only=True)
class TargetTime:
    """When a strategy reached the target under one condition."""

    text: str  # the time, or why there is none
    needed: Needed | None
    factor: Estimate | None  # the time divided by the time under the reference
    status: str = ""  # that of the series, if it has not finished

    @property
    def seconds(self) -> Estimate | None:
        """None also if only an interval is known."""
        return self.needed.value if self.needed else None


@dataclass(frozen=True, kw_only=True)
class StrategyTimes:
    """One strategy, with an arrival for each condition; None if it did not run under that condition."""

    series: Series
    cells: tuple[TargetTime | None, ...]


@dataclass(frozen=True, kw_only=True)
class Times:
    """The times of one task and clock. ``reference`` is a condition.

    With several conditions, the baseline is apart from the lines, as it has none.
    """

    task: str
    clock: str
    target: float
    headline: Measure
    conditions: tuple[str, ...]
    reference: str | None
    lines: tuple[StrategyTimes, ...]
    baseline: TargetTime | None

    @property
    def crossed(self) -> bool:
        """Whether there are several conditions."""
        return self.conditions != (ALL,)

    @property
    def timing(self) -> str:
        return numbers.timing(self.clock)

    @property
    def goal(self) -> str:
        return goal(self.target, self.headline)

    @property
    def aim(self) -> str:
        return aim(self.target, self.headline, self.data)

    @property
    def data(self) -> str:
        """On which the target is reached."""
        return data_of(line.series for line in self.lines)

    @property
    def words(self) -> str:
        """What the numbers mean."""
        until = f"until the {self.data} {self.headline.name} reached {self.goal}"
        said = [f"{self.timing.capitalize()} time {until}.", MEASURED, _RULE]
        if self.reference is not None:
            said.append(f"A factor is the time relative to {self.reference}, seed by seed.")
        if self.baseline is not None:
            said.append(f"The baseline single, one worker with all the data: {self.baseline.text}.")
        return " ".join(said)

    def as_table(self, key: str) -> Table:
        """Two columns for each condition, time and factor."""
        names = [name if self.crossed else "Time" for name in self.conditions]
        header = ["Strategy"]
        for name in names:
            header += [name, *([f"{name}: factor"] if self._has_factor(name) else [])]
        rows = []
        for line in self.lines:
            row: list[str] = [line.series.subject if self.crossed else line.series.label]
            for name, cell in zip(names, line.cells, strict=True):
                row.append(cell.text if cell else numbers.NONE)
                row += [numbers.times(cell.factor if cell else None)] if self._has_factor(name) else []
            rows.append(row)
        title = f"Time to {self.goal}, {self.task}, {self.timing}"
        return Table(key=key, title=title, words=self.words, header=header, rows=rows)

    def _has_factor(self, name: str) -> bool:
        return self.reference not in (None, name)

    def to_json(self) -> Json:
        """For programs: seconds, see `needed_as_json`, and factors as {"mean", "half", "n"} or null."""
        return {
            "task": self.task,
            "clock": self.clock,
            "target": self.target,
            "reference": self.reference,
            "times": [
                {
                    "strategy": line.series.subject,
                    "condition": condition if self.crossed else line.series.condition,
                    **needed_as_json("seconds", cell.needed),
                    "factor": cell.factor and asdict(cell.factor),
                    "status": cell.status or "finished",
                }
                for line in self.lines
                for condition, cell in zip(self.conditions, line.cells, strict=True)
                if cell is not None
            ],
        }


def times_tables(rows: Sequence[Row]) -> list[Times]:
    """A table for each task and clock whose rows have a target."""
    return [_table(*key, group) for key, group in _by_task_clock_and_target(rows).items()]


def _by_task_clock_and_target(rows: Sequence[Row]) -> dict[tuple[str, str, float], list[Row]]:
    groups: dict[tuple[str, str, float], list[Row]] = {}
    for row in rows:
        if row.target is not None:
            groups.setdefault((row.series.task, row.series.clock, row.target), []).append(row)
    return groups


def _table(task: str, clock: str, target: float, rows: Sequence[Row]) -> Times:
    names = conditions([row.series for row in rows])
    singles = [row.series for row in rows if row.series.is_baseline]
    slowed = {row.series.condition for row in rows if row.series.runs[0].stragglers}
    reference = next((name for name in (UNDISTURBED, *names) if name in names and name not in slowed), None)
    strategies: dict[str, dict[str, Series]] = {}
    for row in rows:
        if not names:
            strategies[row.series.label] = {ALL: row.series}
        elif not row.series.is_baseline:
            strategies.setdefault(row.series.subject, {})[row.series.condition] = row.series
    return Times(
        task=task,
        clock=clock,
        target=target,
        headline=rows[0].series.headline,
        conditions=names or (ALL,),
        reference=reference,
        lines=tuple(
            StrategyTimes(
                series=next(iter(own.values())),
                cells=tuple(_time(own.get(name), own.get(reference or ""), target) for name in names or (ALL,)),
            )
            for own in strategies.values()
        ),
        baseline=_time(singles[0], None, target) if len(singles) == 1 and names else None,
    )


def _time(series: Series | None, reference: Series | None, target: float) -> TargetTime | None:
    if series is None:
        return None
    if not series.finished:
        return TargetTime(text=series.status, needed=None, factor=None, status=series.status)
    quantity = BY_KEY["seconds_to_target"]
    seconds = quantity.by_seed(series, target)
    needed = quantity.needed(series, target)
    factor = None
    if needed and needed.value and reference is not None and reference is not series and reference.finished:
        usual = reference.by_seed(lambda run: quantity.of_run(run, target=target))
        if all(value and usual.get(seed) for seed, value in seconds.items()):
            factor = estimate([value / usual[seed] for seed, value in seconds.items()])
    text = needed.text(numbers.duration) if needed else missed(series, target)
    return TargetTime(text=text, needed=needed, factor=factor)


# ---- rounds, time and bytes


def _costs(row: Row) -> dict[str, Needed | None]:
    """What a series needed, by the names in JSON; None unless all its seeds have finished and reached the target."""
    keys = {"rounds": "rounds_to_target", "seconds": "seconds_to_target", "bytes": "total_bytes_to_target"}
    return {name: row.needed(key) for name, key in keys.items()}


def _cost_cells(row: Row) -> list[str]:
    rounds, seconds, size = _costs(row).values()
    return [
        row.series.label,
        rounds.text(_rounds) if rounds else row.missed,
        seconds.text(numbers.duration) if seconds else numbers.NONE,
        size.text(numbers.size) if size else numbers.NONE,
    ]


def _costs_as_json(row: Row) -> Json:
    series = row.series
    content: Json = {"series": series.label.bare, "strategy": series.strategy, "status": series.status or "finished"}
    for name, needed in _costs(row).items():
        content |= needed_as_json(name, needed)
    return content


def _rounds(value: numbers.Number) -> str:
    if isinstance(value, TwoSeeds) and value.half:
        return (
            f"{numbers.general(value)} ({numbers.listed([numbers.general(round(seed, 6)) for seed in value.values])})"
        )
    half = value.half if isinstance(value, Estimate) else None
    return numbers.plain(value, decimals=1) if half else numbers.general(value)


@dataclass(frozen=True, kw_only=True)
class RoundsTable:
    """The series of one task and clock whose length was given in rounds."""

    task: str
    clock: str
    target: float
    headline: Measure
    lines: Sequence[Row]

    def as_table(self, key: str = "") -> Table:
        """For the page and for files."""
        return Table(
            key=key,
            title=f"Rounds to {goal(self.target, self.headline)}, {self.task}, {numbers.timing(self.clock)} time",
            words=f"Rounds, {numbers.timing(self.clock)} time, and bytes that all nodes sent, including servers, until "
            f"the {data_of(line.series for line in self.lines)} {self.headline.name} reached "
            f"{goal(self.target, self.headline)}. {MEASURED} "
            "With several seeds: mean ± 95 % interval or, of two, both values, if all reached the target.",
            header=("Strategy", "Rounds", "Time", "Sent by all nodes"),
            rows=list(map(_cost_cells, self.lines)),
        )

    def to_json(self) -> Json:
        """For programs: each quantity as in `needed_as_json`; bytes are those of all nodes."""
        series = list(map(_costs_as_json, self.lines))
        return {"task": self.task, "clock": self.clock, "target": self.target, "series": series}


def rounds_tables(rows: Sequence[Row]) -> list[RoundsTable]:
    """A table for each task and clock whose rows have a target."""
    groups = _by_task_clock_and_target([row for row in rows if row.series.is_given_in_rounds])
    return [
        RoundsTable(task=task, clock=clock, target=target, headline=lines[0].series.headline, lines=lines)
        for (task, clock, target), lines in groups.items()
    ]
