"""All quantities by which runs are compared.

To add one, add an entry to `QUANTITIES`. `Study.table` then offers it, and JSON and CSV have it. With ``tables``, it is
also a column in every view of a report. A terminal leaves out the columns that do not fit into 80 characters.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean
from typing import Literal, NamedTuple

from manyhands.report import numbers
from manyhands.report.cells import Cell
from manyhands.report.document import Priority
from manyhands.report.results import length
from manyhands.report.results.series import Series
from manyhands.report.results.target import Needed, goal, last_judged, missed, speedup, speedups, time_needed
from manyhands.runs import reading
from manyhands.runs.files import finite
from manyhands.runs.guessing import AUC, BALANCED_ACCURACY
from manyhands.runs.quantities import noted
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import Estimate, estimate
from manyhands.runs.targets import Crossing, bytes_crossing, crossing, score_at_target
from manyhands.utils.config.json_files import Json
from manyhands.utils.measures import ACCURACY, Measure

Question = Literal["training", "target", "federated training", "federated target"]
"""what a table is about: the whole training, or the way to a target; and whether all methods are federated"""
SCREEN, OVERVIEW = Priority.SCREEN, Priority.OVERVIEW
OWN = "*"
OWN_WORDS = f"{OWN} Each client tests its own model on its own part of the test set."
MEASURED = (
    "A run reaches the target between two evaluations, so a number is an estimate, with an error of at most about "
    "20\u00a0%. Both evaluations follow in brackets if one is more than 10\u00a0% away, and outside the ± interval. "
    "If they are too far apart for an estimate, the table has only these two."
)
_SENT = (
    "Workers receive as much, unless a column says otherwise. These are algorithmic bytes, without protocol headers "
    "and retransmission. 1 MB = 10⁶ bytes."
)
_SELECTS_NOTHING = (
    "It is never the best of several evaluations, because that would flatter the model. With several seeds: mean ± "
    "95 % interval, t(0.975; n − 1) · s / √n for n seeds with standard deviation s. An interval that rounds to zero "
    f"is not shown. With two seeds, both values follow the mean. {OWN_WORDS}"
)
_METRICS = {
    ACCURACY: "Share of test samples that are classified correctly",
    BALANCED_ACCURACY: "Mean of the accuracies of the classes",
    AUC: "Area under the ROC curve (0.5 is guessing, 1 is perfect)",
}


class Seed(NamedTuple):
    """One run, with all that a quantity may need besides."""

    run: RunView
    baseline: RunView | None
    target: float | None
    metric: Measure


@dataclass(frozen=True, kw_only=True)
class Quantity:
    """Keys and texts may contain ``{metric}``. Texts may also contain ``{goal}`` and ``{about_metric}``."""

    key: str
    old_keys: Sequence[str] = ()
    """under which the summary's JSON and CSV also have it"""
    heading: str
    old_heading: str = ""
    """by which the differences in JSON name it"""
    short: str = ""
    """its heading in a terminal"""
    unit: str
    """one of `numbers.in_unit`, or ``metric`` for that of the task's metric"""
    meaning: str = ""
    read: Callable[[Seed], float | Crossing | None]
    tables: Mapping[Question, Priority] = field(default_factory=dict)
    """those that have it as a column, with the smallest view that shows it"""
    applies: Callable[[Sequence[Series]], bool] = lambda _: True
    """whether these series need that column"""
    better: Literal["more", "less", ""] = ""
    """a metric knows this itself"""
    needs_target: bool = False
    is_result: bool = True
    """a run that has not finished has no results, but it has settings"""
    chooses_round: bool = False
    is_timed: bool = False
    needs_own_network: bool = False
    """whether it is from the times of the ledger, which a run does not have for other networks"""
    is_exported: bool = True
    own_cell: Callable[[Series, float | None], str] | None = None
    """for a cell that says more than the mean and its interval; empty if it need not"""
    metric: Measure | None = None
    """another one than the task's first"""

    def named(self, metric: Measure, target: float | None) -> "Quantity":
        """With its key and its texts filled in."""
        metric = self.metric or metric
        words = {
            "metric": metric.name,
            "goal": "target" if target is None else goal(target, metric),
            "about_metric": _METRICS.get(metric, "Mean over the test samples or episodes"),
        }
        key, heading, short, meaning = (
            text.format_map(words) for text in (self.key, self.heading, self.short, self.meaning)
        )
        return replace(self, key=key, heading=heading, short=short, meaning=meaning)

    def sign(self, series: Series) -> int:
        """1 if more is better, -1 if less is, and 0 if neither."""
        if self.unit == "metric":
            return 1 if (self.metric or series.headline).higher_is_better else -1
        return {"more": 1, "less": -1, "": 0}[self.better]

    def of_run(self, run: RunView, baseline: RunView | None = None, target: float | None = None) -> float | None:
        value = self._read(run, baseline, target)
        return value.value if isinstance(value, Crossing) else value

    def _read(self, run: RunView, baseline: RunView | None, target: float | None) -> float | Crossing | None:
        if self.is_result and not run.finished:
            return None
        return self.read(Seed(run, baseline, target, self.metric or run.headline))

    def by_seed(self, series: Series, target: float | None = None) -> dict[int, float]:
        """Empty unless it is known for all seeds."""
        values = {}
        for run, baseline in zip(series.runs, series.baselines, strict=True):
            if (value := self.of_run(run, baseline, target)) is None:
                return {}
            values[run.seed] = value
        return values

    def estimate(self, series: Series, target: float | None = None) -> Estimate | None:
        return estimate(list(self.by_seed(series, target).values()))

    def needed(self, series: Series, target: float | None) -> Needed | None:
        """For a quantity on the way to a target: with the evaluations between which it lies."""

        def reached(run: RunView) -> Crossing | None:
            value = self._read(run, None, target)
            return value if isinstance(value, Crossing) else None

        return Needed.of(series, reached) if self.needs_target else None

    def write(self, series: Series, value: numbers.Number) -> Cell:
        if self.unit == "metric":
            return numbers.measured(self.metric or series.headline, value)
        return numbers.in_unit(value, self.unit)

    def cell(self, series: Series, target: float | None) -> Cell:
        if self.own_cell and (text := self.own_cell(series, target)):
            return Cell.of(text)
        if needed := self.needed(series, target):
            return needed.text(partial(self.write, series))
        cell = self.write(series, self.estimate(series, target))
        if self.unit == "metric" and series.runs[0].has_own_models:
            return cell.framed(after=OWN)
        return cell


# ---- how to read them


def _of_run(read: Callable[[RunView], float | None]) -> Callable[[Seed], float | None]:
    return lambda seed: read(seed.run)


def _final(key: str) -> Callable[[Seed], float | None]:
    return lambda seed: reading.final(seed.run, key)


def _against_baseline(read: Callable[[RunView, RunView], float | None]) -> Callable[[Seed], float | None]:
    return lambda seed: read(seed.run, seed.baseline) if seed.baseline else None


def _to_target(read: Callable[[RunView, float], Crossing | None]) -> Callable[[Seed], Crossing | None]:
    return lambda seed: None if seed.target is None else read(seed.run, seed.target)


def _score_at_target(seed: Seed) -> float | None:
    return None if seed.target is None else score_at_target(seed.run, seed.target, seed.metric.key)


def _evaluations(seed: Seed, key: str) -> list[Json]:
    """Those after some training that have this value."""
    return [row for row in seed.run.history if (row.get("completed") or row["epoch"]) and row.get(key) is not None]


def _best_evaluation(seed: Seed) -> Json:
    """On the validation data if the run has any, and else on the test data. The earliest wins a tie."""
    key = seed.metric.validation_key if reading.is_validated(seed.run) else seed.metric.key
    best = max if seed.metric.higher_is_better else min
    return best(_evaluations(seed, key), key=lambda row: row[key], default={})


def _differ_in_rounds(series: Sequence[Series]) -> bool:
    return len({reading.final(one.runs[0], "round") for one in series if one.has_rounds and one.has_results}) > 1


def _count_in_rounds(series: Sequence[Series]) -> bool:
    methods = [one for one in series if not one.is_baseline and one.runs[0].history]
    are_federated = bool(methods) and all(one.has_rounds for one in methods)
    return are_federated or any(one.is_given_in_rounds for one in series)


def _receive_other_amounts(series: Sequence[Series]) -> bool:
    """Whether a column of the received bytes would not just repeat that of the sent ones."""

    def written(run: RunView, direction: Literal["sent", "received"]) -> str:
        return numbers.size(reading.bytes_per_worker(run, direction))

    return any(written(run, "sent") != written(run, "received") for one in series for run in one.runs)


def _in_communication(run: RunView) -> float | None:
    if run.pace:  # the ledger of a script does not see all waits
        return run.pace.waiting
    shares = reading.time_shares(run)
    return shares.in_communication if shares else None


def seconds_of_worker(run: RunView, activities: Sequence[str]) -> float | None:
    """The mean over the workers of the time for these activities."""
    workers = [node["seconds"] for node in reading.worker_accounts(run)]
    return fmean(sum(seconds.get(name, 0.0) for name in activities) for seconds in workers) if workers else None


def _time_per_epoch(key: str, heading: str, *activities: str) -> Quantity:
    """Of an average worker for these activities, or without any of the whole run."""

    def read(seed: Seed) -> float | None:
        seconds = seconds_of_worker(seed.run, activities) if activities else reading.seconds(seed.run)
        epochs = reading.final(seed.run, "epoch")
        return seconds / epochs if seconds is not None and epochs else None

    return Quantity(
        key=key,
        heading=heading,
        unit="s",
        better="less",
        read=read,
        is_timed=True,
        needs_own_network=bool(activities),
        is_exported=False,
    )


# ---- cells that say more


def how_far(series: Series) -> str:
    """``84.60 % after 350 ms``: the last result on the data that decide about the target; empty if it is unknown."""
    if (score := last_judged(series)) is None:
        return ""
    seconds = numbers.mean(series.estimate(reading.seconds))
    return f"{numbers.measured(series.headline, score)} after {numbers.duration(seconds)}"


def _miss(series: Series, target: float | None) -> str:
    if time_needed(series, target):
        return ""
    cell = Cell(missed(series, target))
    if ending := how_far(series):
        return cell.with_remark(ending)
    return cell


def _speedup_with_range(series: Series, target: float | None) -> str:
    """``3.02× (2.3–4.1)``"""
    if not (values := speedups(series, target)):
        return numbers.NONE
    cell = numbers.times(estimate(values)).without_interval()
    low, high = numbers.ends(values)
    return cell if low == high else cell.with_remark(f"{low}–{high}")


def _speedup_of_script(series: Series, _: float | None) -> str:
    """Without a baseline, a script is compared with what its fastest host would do alone."""
    alone = series.estimate(lambda run: run.pace.speedup if run.pace else None)
    if alone is None or BY_KEY["speedup_per_epoch"].estimate(series):
        return ""
    sign = "≤" if _hides_waits(series) else "≈"
    return numbers.times(alone).framed(f"{sign}\u00a0")


def _least_waiting(series: Series, _: float | None) -> str:
    if not _hides_waits(series):
        return ""
    return numbers.percent(series.estimate(_in_communication), 0).framed("≥\u00a0")


def _hides_waits(series: Series) -> bool:
    return any(run.pace and run.pace.hides_waits for run in series.runs)


def _mean_throughput(series: Series, _: float | None) -> str:
    return numbers.in_unit(series.estimate(reading.samples_per_second), "1/s").without_interval()


def _epochs(series: Series, _: float | None = None) -> str:
    epochs = series.estimate(length.epochs)
    return numbers.general(epochs and round(epochs.mean, 1))


# ---- the table, in the order of the columns

QUANTITIES = (
    Quantity(
        key="seconds_to_target",
        heading="Time to {goal}",
        short="time to\n{goal}",
        unit="s",
        meaning="Simulated or measured time until the test {metric} first reached {goal}. If a run stops at the "
        f"target and has validation data, these count instead of the test set. {MEASURED} Simulated times follow a "
        "model of devices and network.",
        better="less",
        read=_to_target(crossing),
        tables={"target": SCREEN, "federated target": SCREEN},
        needs_target=True,
        is_timed=True,
        own_cell=_miss,
    ),
    Quantity(
        key="speedup_to_target",
        old_keys=["speedup"],
        heading="Speedup to {goal}",
        short="speedup\nto {goal}",
        unit="×",
        meaning="How many times as fast as one worker a strategy reached {goal}: the mean over the seeds, and in "
        "brackets their range. There is none if one of the two times is only an interval.",
        better="more",
        read=lambda seed: speedup(seed.run, seed.baseline, seed.target),
        tables={"target": SCREEN},
        needs_target=True,
        is_timed=True,
        own_cell=_speedup_with_range,
    ),
    Quantity(
        key="bytes_to_target",
        heading="Sent per worker to {goal}",
        old_heading="Bytes per worker to {goal}",
        short="sent/worker\nto {goal}",
        unit="B",
        meaning="Mean of the bytes that each worker sent until it reached {goal}. " + _SENT,
        better="less",
        read=_to_target(bytes_crossing),
        tables={"target": SCREEN, "federated target": SCREEN},
        needs_target=True,
    ),
    Quantity(
        key="bytes_received_to_target",
        heading="Received per worker to {goal}",
        short="received\nto {goal}",
        unit="B",
        meaning="Mean of the bytes that each worker received until it reached {goal}.",
        better="less",
        read=_to_target(partial(bytes_crossing, direction="received")),
        tables={"target": OVERVIEW, "federated target": SCREEN},
        applies=_receive_other_amounts,
        needs_target=True,
    ),
    Quantity(
        key="rounds_to_target",
        heading="Rounds to {goal}",
        short="rounds\nto {goal}",
        unit="count",
        meaning="Rounds until the {metric} first reached {goal}. If you gave no target, the report has chosen one.",
        better="less",
        read=_to_target(partial(crossing, quantity="round")),
        tables={"target": SCREEN, "federated training": SCREEN, "federated target": SCREEN},
        applies=_count_in_rounds,
        own_cell=lambda series, target: missed(series, target) if series.has_rounds else numbers.NONE,
        needs_target=True,
        is_exported=False,
    ),
    Quantity(
        key="epochs_to_target",
        heading="Epochs to {goal}",
        unit="number",
        better="less",
        read=_to_target(partial(crossing, quantity="epoch")),
        needs_target=True,
        is_exported=False,
    ),
    Quantity(
        key="rounds",
        heading="Rounds",
        unit="count",
        read=_final("round"),
        tables={"federated training": SCREEN},
        applies=_differ_in_rounds,
        is_exported=False,
    ),
    Quantity(
        key="epochs",
        heading="Epochs",
        unit="count",
        meaning="Passes over the training data. Rows with different epochs have done different work: compare their "
        "speedup and throughput, but not their training time or final result.",
        read=_final("epoch"),
        tables={"training": SCREEN, "federated training": SCREEN},
        applies=lambda series: len({_epochs(one) for one in series if one.has_results}) > 1,
        is_exported=False,
        own_cell=_epochs,
    ),
    Quantity(
        key="seconds",
        heading="Training time",
        old_heading="Time",
        short="training\ntime",
        unit="s",
        meaning="Simulated or measured time of the whole training, without the evaluations.",
        better="less",
        read=_of_run(reading.seconds),
        tables={"training": SCREEN, "federated training": SCREEN},
        is_timed=True,
    ),
    Quantity(
        key="speedup_per_epoch",
        heading="Speedup",
        unit="×",
        meaning="T₁ / Tₙ: the training time of one worker divided by that of n workers, for the same number of "
        "samples. With ≈ or ≤: estimated from the steps of a script, against its fastest host alone. It does not say "
        "how soon a target is reached: with more workers, most strategies need more samples.",
        better="more",
        read=_against_baseline(reading.throughput),
        tables={"training": SCREEN},
        is_timed=True,
        own_cell=_speedup_of_script,
    ),
    Quantity(
        key="efficiency",
        heading="Scaling efficiency",
        short="scaling\nefficiency",
        unit="%",
        meaning="T₁ / (n · Tₙ): the speedup divided by the number of workers. 100\u00a0% is ideal.",
        better="more",
        read=_against_baseline(reading.efficiency),
        tables={"training": SCREEN},
        is_timed=True,
    ),
    Quantity(
        key="{metric}",
        heading="Final test {metric}",
        short="final\n{metric}",
        unit="metric",
        meaning="{about_metric} at the last evaluation. " + _SELECTS_NOTHING,
        read=lambda seed: reading.final(seed.run, seed.metric.key),
        tables={"training": SCREEN, "target": SCREEN, "federated training": SCREEN, "federated target": SCREEN},
    ),
    Quantity(
        key="{metric}_at_target",
        heading="Test {metric} at the target",
        unit="metric",
        meaning="{about_metric} at the first evaluation that reached the target. " + _SELECTS_NOTHING,
        read=_score_at_target,
        needs_target=True,
    ),
    Quantity(key="loss", heading="Test loss", unit="number", better="less", read=_final("test_loss")),
    Quantity(
        key="samples_per_second",
        old_keys=["throughput"],
        heading="Throughput",
        unit="1/s",
        meaning="The samples, or steps in environments, of all workers together, divided by the training time.",
        better="more",
        read=_of_run(reading.samples_per_second),
        tables={"training": SCREEN, "target": SCREEN},
        is_timed=True,
        own_cell=_mean_throughput,
    ),
    Quantity(
        key="in_communication",
        heading="Communication share",
        short="comm.\nshare",
        unit="%",
        meaning="(exposed communication + waiting) / the training time, added up over the workers. Communication "
        "that computation hides costs no time and does not count. For a script: of the host that waits most.",
        better="less",
        read=_of_run(_in_communication),
        tables={"training": SCREEN, "target": SCREEN},
        is_timed=True,
        needs_own_network=True,
        own_cell=_least_waiting,
    ),
    Quantity(
        key="bytes_per_worker",
        heading="Sent per worker",
        old_heading="Bytes per worker",
        short="sent per\nworker",
        unit="B",
        meaning=f"Mean of the bytes that each worker sent. {_SENT}",
        better="less",
        read=_of_run(reading.bytes_per_worker),
        tables={"training": OVERVIEW, "federated training": SCREEN},
    ),
    Quantity(
        key="bytes_received_per_worker",
        heading="Received per worker",
        short="received\nper worker",
        unit="B",
        meaning="Mean of the bytes that each worker received.",
        better="less",
        read=_of_run(partial(reading.bytes_per_worker, direction="received")),
        tables={"training": OVERVIEW, "federated training": SCREEN},
        applies=_receive_other_amounts,
    ),
    Quantity(
        key="total_bytes_to_target",
        heading="Sent by all nodes to {goal}",
        unit="B",
        better="less",
        read=_to_target(partial(crossing, quantity="bytes")),
        needs_target=True,
        is_exported=False,
    ),
    _time_per_epoch("seconds_per_epoch", "Time per epoch"),
    _time_per_epoch("compute_per_epoch", "Compute per epoch", "compute", "acting", "compression"),
    _time_per_epoch("communication_per_epoch", "Communication per epoch", "exposed_communication"),
    _time_per_epoch("waiting_per_epoch", "Waiting per epoch", "waiting"),
    Quantity(key="train_loss", heading="Training loss", unit="number", read=_final("train_loss"), is_exported=False),
    Quantity(
        key="lr",
        heading="Learning rate",
        unit="setting",
        read=lambda seed: finite(seed.run.specification.get("lr")),
        is_result=False,
        is_exported=False,
    ),
    Quantity(
        key="best",
        heading="Test {metric} in the best round",
        unit="metric",
        read=lambda seed: _best_evaluation(seed).get(seed.metric.key),
        chooses_round=True,
        is_exported=False,
    ),
    Quantity(
        key="best_round",
        heading="Best round",
        unit="count",
        read=lambda seed: _best_evaluation(seed).get("round"),
        chooses_round=True,
        is_exported=False,
    ),
    Quantity(
        key="worst_decile",
        heading="Worst tenth of the clients",
        unit="share",
        better="more",
        read=_final("worst_decile"),
        is_exported=False,
    ),
)
BY_KEY = {key: quantity for quantity in QUANTITIES for key in (quantity.key, *quantity.old_keys)}
SCORE, SCORE_AT_TARGET = BY_KEY["{metric}"], BY_KEY["{metric}_at_target"]
RELATIVE_THROUGHPUT = "Throughput against one worker"
"""the heading of the speedup for the same samples, in a report whose speedup is that to a target"""
LAST = re.compile(r"last_([1-9]\d{0,8})")
"""the keys of `mean_of_last`"""


def offered_quantities(series: Sequence[Series], metric: Measure, target: float | None) -> dict[str, Quantity]:
    """Return the columns that these series can have, by name. A logged value wins its name from a rarer quantity."""
    runs = [run for one in series for run in one.runs]
    metrics = [run.headline for run in runs]
    metrics += [Measure.from_json(stored) for run in runs for stored in run.record.get("metrics") or ()]
    scores = [replace(SCORE, heading="Test {metric}", metric=measure) for measure in metrics]
    named = [quantity.named(metric, target) for quantity in (*scores, *QUANTITIES) if quantity is not SCORE]
    columns = {quantity.key: quantity for quantity in named}
    common = {quantity.key for quantity in named if quantity.is_exported or quantity.tables or quantity.needs_target}
    for name in dict.fromkeys(name for run in runs for row in run.history for name in noted(row, "logged")):
        if name not in common:
            columns[name] = logged_quantity(name)
    return columns


def logged_quantity(name: str) -> Quantity:
    """The last value that a strategy has passed to ``node.log`` under this name. It needs no `Quantity.named`."""

    def read(seed: Seed) -> float | None:
        logged = (noted(row, "logged") for row in reversed(seed.run.history))
        return next((values[name] for values in logged if name in values), None)

    return Quantity(key=name, heading=name, unit="number", read=read)


def mean_of_last(count: int) -> Quantity:
    """The metric, averaged over so many evaluations at the end. It is unknown for a run that has fewer."""

    def read(seed: Seed) -> float | None:
        scores = [row[seed.metric.key] for row in _evaluations(seed, seed.metric.key)]
        return fmean(scores[-count:]) if len(scores) >= count else None

    heading = f"Test {{metric}}, mean of the last {count:,} evaluations"
    return Quantity(key=f"last_{count}", heading=heading, unit="metric", read=read)
