"""Sweeps: runs of one strategy that differ in a number, such as the workers or the batch size, drawn against it."""

import json
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial

from manyhands.report import numbers
from manyhands.report.cells import Label
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.coinciding import coinciding
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import Line, lines
from manyhands.report.charts.learning import (
    curves,
    given_target,
    over_seeds,
    scaled,
    spread_words,
    tested,
    timing_words,
    training,
)
from manyhands.report.charts.time import WORKERS, speedup_figures, time_figures
from manyhands.report.document import Figure, Priority, Table
from manyhands.report.results.columns import RowColumn, baseline_column, column_of, table_of
from manyhands.report.results.grid import GridPlace, grid
from manyhands.report.results.quantities import BY_KEY, SCORE
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series, as_key, factors_of, styled, styles
from manyhands.runs import reading
from manyhands.runs.files import finite
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import estimate
from manyhands.utils.config.json_files import Json, flatten
from manyhands.utils.config.units import bytes_per_second
from manyhands.utils.errors import UserError

Lines = list[dict[float, Series]]
"""for each line of a chart, its series by the value of the option"""

BANDWIDTH = "cluster.bandwidth"
EPOCH_SECONDS = BY_KEY["seconds_per_epoch"]
EPOCH_TIME = Axis(
    key="epoch_time",
    title=EPOCH_SECONDS.heading,
    unit="s",
    write=numbers.duration,
    about="Time of the run, without evaluations, divided by its epochs.",
)
EFFECTIVE = Axis(
    key="bandwidth",
    title="Bandwidth",
    unit="B/s",
    write=partial(numbers.in_unit, unit="B/s"),
    about=f"Of an average worker: {reading.BANDWIDTH_WORDS}.",
)
WORDS = (
    "Compute, communication and waiting for others: means over the workers, per epoch, without communication that "
    "computation hides. Training loss: mean over the last epoch or round that was evaluated."
)
_PARTS = {"compute_per_epoch": "Compute", "communication_per_epoch": "Communication", "waiting_per_epoch": "Waiting"}
_TITLES = {"lr": "learning rate", "samples": "training samples", BANDWIDTH: "bandwidth"}
_FOLLOWING = ("workers", "batch_size", "total_batch", "lr")
"""each of them is often adapted to those before it, and the learning rate to any option"""


@dataclass(frozen=True, kw_only=True, eq=False)
class Sweep:
    """The finished series of one task, condition and clock, and the ``options`` that they vary."""

    rows: Sequence[Row]
    options: dict[str, Lines]
    on_any_clock: Sequence[Series]
    """for the figures without times"""

    @classmethod
    def of(cls, rows: Sequence[Row]) -> "Sweep | None":
        """For the rows of one task and condition; None unless some of them differ in nothing but a number."""
        rows = [row for row in rows if row.series.finished and row.series.runs[0].history]
        clock = next((clock for clock, _ in Counter(row.series.clock for row in rows).most_common()), None)
        every = [row.series for row in rows]
        rows = [row for row in rows if row.series.clock == clock]
        series = [row.series for row in rows]
        keys = dict.fromkeys(["workers", *(key for one in series for key in _options(one))])
        options = {key: found for key in keys if (found := _lines(series, key))}
        return cls(rows=rows, options=options, on_any_clock=every) if options else None

    @property
    def title(self) -> str:
        return f"Sweep over {numbers.listed([_title(key) for key in self.options])}"

    @cached_property
    def figures(self) -> list[Figure]:
        """The learning curves of all series, the results against each option, and where the time goes."""
        series = self.on_any_clock
        (progress, loss), score = training(series), tested(series)[0]
        figures = [*curves(series, loss, progress), *curves(series, score, progress, given_target(self.rows))]
        figures += self.losses_by_option
        for key in self.options:
            figures += self.final_score(key) + self.epoch_time(key)
        if "workers" in self.options:
            figures += [one for one in speedup_figures(self.rows) if one.key in ("throughput", "efficiency")]
        return figures + self.bandwidth + time_figures(series)

    @property
    def losses_by_option(self) -> list[Figure]:
        """If several options vary: the training loss for the values of each, with the others at their largest."""
        if len(self.options) < 2:
            return []
        figures = []
        for key, found in self.options.items():
            line = max(found, key=lambda line: (len(line), self._others(line, key)))
            shared = _shared_name([one for one in line.values() if not one.is_baseline] or list(line.values()))
            series = styled([replace(one, label=_own_name(one, shared)) for one in line.values()])
            progress, loss = training(series)
            name = f"{loss.key}_for_each_{_name(key)}"
            title = f"{loss.title} by {_title(key)}: {shared.in_text}"
            figures += [replace(one, key=name, name=name, title=title) for one in curves(series, loss, progress)]
        return figures

    def _others(self, line: dict[float, Series], key: str) -> tuple[bool, list[float]]:
        """What tells a line from the others, to sort them: a baseline comes first, then small values."""
        *_, last = line.values()
        return not last.is_baseline, [_value(last, other) or 0.0 for other in self.options if other != key]

    def final_score(self, key: str) -> list[Figure]:
        """The headline at the end against an option."""
        score = scaled(tested(self.on_any_clock)[0], self.on_any_clock)
        final = replace(score, title=f"Final {score.title.lower()}", about="At the end of the training.")
        return self._against(key, final, SCORE.of_run)

    def epoch_time(self, key: str) -> list[Figure]:
        """The time per epoch against an option; nothing if it stays the same."""
        if any(_differ([EPOCH_SECONDS.of_run(one.runs[0]) for one in line.values()]) for line in self.options[key]):
            return self._against(key, EPOCH_TIME, EPOCH_SECONDS.of_run)
        return []

    @property
    def bandwidth(self) -> list[Figure]:
        """The bandwidth against the workers, if they vary."""
        return self._against("workers", EFFECTIVE, _bandwidth) if "workers" in self.options else []

    @or_note("Sweep")
    def _against(self, key: str, y: Axis, quantity: Callable[[RunView], float | None]) -> list[Figure]:
        """A quantity against an option; nothing unless some line has two points."""
        needs_clock = y.unit in ("s", "B/s")
        found = self.options[key] if needs_clock else _lines(self.on_any_clock, key) or self.options[key]
        own = [[one for one in line.values() if key != "workers" or not one.is_baseline] for line in found]
        drawn = []
        for line, named, (colour, dash) in zip(found, own, styles([one[0].strategy for one in own]), strict=True):
            values = {place: list(one.by_seed(quantity).values()) for place, one in line.items()}
            points = [
                over_seeds(place, values[place], one.bands)
                for place, one in line.items()
                if len(values[place]) == len(one.runs)
            ]
            drawn += [Line(name=_shared_name(named), points=points, colour=colour, dash=dash)] if points else []
        if all(len(line.points) < 2 for line in drawn):
            return []
        series = [one for line in found for one in line.values()]
        said = [y.about, timing_words(series) if needs_clock else ""]
        if key == "workers" and y is not EFFECTIVE and any(one.is_baseline for one in series):
            said.append("One worker is the baseline single.")
        said += [
            f"The {_title(other)} changes too."
            for other in _following(key)
            if any(len({_options(one).get(other) for one in line}) > 1 for line in own)
        ]
        x = _axis(key, min(place for line in found for place in line))
        name = as_key(f"{y.key.removeprefix('test_')} by {_name(key)}")
        chart = lines(drawn, x, y)
        caption = " ".join(filter(None, [*said, spread_words(series, "Bars"), *coinciding(chart)]))
        return [Figure(key=name, name=name, title=f"{y.title} by {x.title}", caption=caption, chart=chart)]

    @property
    def table(self) -> Table:
        """What each series took per epoch, and what it learned. Only the page repeats the columns of the ranking."""
        repeated = Priority.OVERVIEW if self.rows[0].target_leads else Priority.DETAIL
        columns = [
            RowColumn("Strategy", lambda row: row.series.label),
            column_of(EPOCH_SECONDS, self.rows),
            column_of(BY_KEY["speedup_per_epoch"], self.rows, repeated),
            *baseline_column(self.rows),
            column_of(BY_KEY["efficiency"], self.rows, repeated),
            *(column_of(replace(BY_KEY[key], heading=heading), self.rows) for key, heading in _PARTS.items()),
            column_of(BY_KEY["train_loss"], self.rows),
            column_of(SCORE, self.rows, repeated),
        ]
        words = f"Times are {self.rows[0].series.timing}. {WORDS}"
        return self._grid(columns[1:], words) or table_of(
            self.rows, columns, key="sweep", title=self.title, words=words
        )

    def _grid(self, columns: Sequence[RowColumn], words: str) -> Table | None:
        """The table with the batch sizes down and the workers across, if these tell the series of a strategy apart."""
        if self.options.keys() - {"workers"} != {"batch_size"} or all(row.series.workers == 1 for row in self.rows):
            return None
        columns, cells = [*columns, RowColumn(EFFECTIVE.title, _bandwidth_text)], {}
        for row in self.rows:
            batch, workers = _value(row.series, "batch_size"), row.series.workers
            place = GridPlace(row.series.strategy if workers > 1 else "", int(batch or 0), workers)
            if batch is None or place in cells:
                return None
            cells[place] = [column.text(row) for column in columns]
        return grid(
            cells,
            [column.heading for column in columns],
            corner="Batch per worker",
            key="sweep",
            title=self.title,
            words=f"{words} {EFFECTIVE.title}: {EFFECTIVE.about}",
            priority=Priority.OVERVIEW,
        )


# ---- what is varied


def _options(series: Series) -> Json:
    return flatten(factors_of(series.runs[0]))


def _value(series: Series, key: str) -> float | None:
    """The option as a number, if it is one; a bandwidth in bits per second."""
    value = _options(series).get(key)
    if key == BANDWIDTH and isinstance(value, str):
        with suppress(UserError):
            value = 8 * bytes_per_second(value)
    return finite(value)


def _following(key: str) -> tuple[str, ...]:
    return _FOLLOWING[_FOLLOWING.index(key) + 1 :] if key in _FOLLOWING else _FOLLOWING[-1:]


def _lines(series: Sequence[Series], key: str) -> Lines:
    """The series that differ only in this option, or in what is adapted to it; nothing if no two do.

    A line over the workers begins with the baseline.
    """
    values = {one: value for one in series if (value := _value(one, key)) is not None}
    values = {one: value for one, value in values.items() if key != "workers" or not one.is_baseline}
    if len(set(values.values())) < 2:
        return []
    following = _following(key)
    for first in range(len(following) + 1):  # an option is adapted unless it has several values at one place
        groups: dict[str, list[Series]] = {}
        for one in sorted(values, key=values.__getitem__):
            rest = {name: value for name, value in _options(one).items() if name not in (key, *following[first:])}
            groups.setdefault(json.dumps(rest, sort_keys=True), []).append(one)
        found = [{values[one]: one for one in group} for group in groups.values()]
        if sum(map(len, found)) == len(values):
            break
    else:
        return []
    swept = [one for line in found if len(line) > 1 for one in line.values()]
    # Baselines also differ if each was made to match another strategy.
    if not swept or (all(one.is_baseline for one in swept) and not all(one.is_baseline for one in series)):
        return []
    return [_from_one_worker(line, series) for line in found] if key == "workers" else found


def _from_one_worker(line: dict[float, Series], series: Sequence[Series]) -> dict[float, Series]:
    baseline = next(iter(line.values())).baselines[0]
    alone = [one for one in series if any(run is baseline for run in one.runs)]
    return {1: alone[0]} | line if alone else line


def _shared_name(series: Sequence[Series]) -> Label:
    """The parts that all their labels have: "gossip · ring" for "gossip · ring · 2 workers" and "… · 4 workers"."""
    first, *others = (one.label.parts for one in series)
    return Label(*(part for part in first if all(part in other for other in others)))


def _own_name(series: Series, shared: Label) -> Label:
    """The rest of a label after the parts that it shares with others: "2 workers" for "gossip · 2 workers"."""
    return series.label.only(lambda part: part not in shared.parts) or series.label


def _name(key: str) -> str:
    """An option in the name of a figure."""
    return key.rpartition(".")[2]


def _title(key: str) -> str:
    return _TITLES.get(key) or _name(key).replace("_", " ")


def _axis(key: str, least: float) -> Axis:
    if key == "workers":
        return WORKERS
    unit = "bit/s" if key == BANDWIDTH else ""
    return Axis(key=key, title=_title(key), unit=unit, scale="steps" if least > 0 else "linear")


# ---- what is measured


def _bandwidth(run: RunView) -> float | None:
    return reading.bandwidth(reading.worker_accounts(run))


def _bandwidth_text(row: Row) -> str:
    return EFFECTIVE.write(estimate(map(_bandwidth, row.series.runs)))


def _differ(values: Sequence[float | None]) -> bool:
    known = [value for value in values if value is not None]
    return bool(known) and max(known) > 1.001 * min(known)
