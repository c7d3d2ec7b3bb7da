"""Which series of a task can be compared with each other, the best first, and which cannot, with the reason."""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import inf
from operator import attrgetter

from manyhands.report import numbers
from manyhands.report.results.quantities import BY_KEY, SCORE, Quantity
from manyhands.report.results.rows import ONE_WORKER, Row
from manyhands.report.results.series import UNDISTURBED, Series
from manyhands.report.results.settings import device
from manyhands.report.results.status import UNFINISHED
from manyhands.runs.reading import RunView
from manyhands.utils.grouping import group_by

Groups = tuple[tuple[str, tuple[Row, ...]], ...]


@dataclass(frozen=True, kw_only=True)
class Ranking:
    """``rows`` can be compared: they have the same clock, data, faults and slow workers.

    They are sorted by `order`. In a ``sweep``, where a strategy ran with several numbers of workers, they begin with
    one worker, and each strategy is sorted by its workers. ``apart`` has the other series, each group with the reason
    why it cannot be compared. ``setting`` is the ``circumstances`` without the device, where room is short.
    """

    rows: tuple[Row, ...]
    apart: Groups
    circumstances: str = ""
    setting: str = ""
    sweep: bool = False

    @property
    def network(self) -> str:
        """The network of all rows, on which their order depends; empty if they differ or it is not known."""
        return _shared(self.rows, attrgetter("network"))

    @property
    def unranked(self) -> list[Row]:
        """The rows of all groups that stand apart."""
        return [row for _, group in self.apart for row in group]

    @property
    def shown(self) -> list[Row]:
        """All rows in the order of the table."""
        return [*self.rows, *self.unranked]

    @cached_property
    def rivals(self) -> tuple[Row, ...]:
        """The rows that have the most usual number of workers, the best first."""
        rows = [row for row in self.rows if row.series.workers > 1] or self.rows
        counts = [row.series.workers for row in rows if row.time and row.target_leads]
        counts = counts or [row.series.workers for row in rows]
        workers = _most(counts, max(counts)) if counts else 0
        return tuple(sorted((row for row in rows if row.series.workers == workers), key=order))


def rank(rows: Sequence[Row]) -> Ranking:
    """Divide the rows of one task. The largest group of comparable series competes."""
    rivals = _rivals([row.series for row in rows])
    if not rivals:
        return Ranking(rows=(), apart=_grouped(rows, lambda row: _problem(row.series)))
    clock = _most([one.clock for one in rivals], "simulated")
    rivals = [one for one in rivals if one.clock == clock]
    condition = _most([one.condition for one in rivals], UNDISTURBED)
    usual = next(one for one in rivals if one.condition == condition)
    reasons = {row.series: _reason(row, usual) for row in rows}
    alike = [row for row in rows if reasons[row.series] in ("", ONE_WORKER)]
    sweep = len({row.series.family for row in alike}) < len({(row.series.family, row.series.workers) for row in alike})
    sweep = sweep and not rows[0].is_federated
    competing = _in_sweep(alike) if sweep else sorted((row for row in alike if not reasons[row.series]), key=order)
    others = [row for row in rows if reasons[row.series] and not (sweep and row in alike)]
    counts = {row.series.workers for row in competing}
    for row in others:  # without a column for the workers, the reason must name them
        if len(counts) == 1 and row.series.workers not in (1, *counts) and not _problem(row.series):
            reasons[row.series] = f"{numbers.count(row.series.workers, 'worker')}, {reasons[row.series]}"
    others = [replace(row, other_clock=row.series.clock != clock) for row in others]
    before = [_workers(competing), conditions_of(usual.runs[0]), f"{usual.timing} time"]
    link = _shared(competing, attrgetter("network")) or _shared(competing, attrgetter("transport"))
    after = [link, _seeds(competing[0].series)]
    return Ranking(
        rows=tuple(competing),
        apart=_grouped(others, lambda row: reasons[row.series]),
        circumstances=", ".join(filter(None, [*before, device(competing), *after])),
        setting=", ".join(filter(None, [*before, *after])),
        sweep=sweep,
    )


def is_ranked(group: Sequence[Row]) -> bool:
    """Whether rows that stand apart have a ranking of their own, as federated methods have under each condition."""
    are_timed_alike = not any(_problem(row.series) or row.other_clock for row in group)
    return are_timed_alike and all(row.is_federated and row.series.workers > 1 for row in group)


def _in_sweep(rows: Sequence[Row]) -> list[Row]:
    """Each strategy by its workers. The baseline comes first, unless a strategy with one worker did just the same."""
    alone = [row for row in rows if row.series.workers == 1 and not row.series.is_baseline]

    def is_repeated(baseline: Row) -> bool:
        return any(row.series.baselines == baseline.series.runs and _cells(row) == _cells(baseline) for row in alone)

    families = list(dict.fromkeys(row.series.family for row in rows))
    shown = [row for row in rows if not (row.series.is_baseline and is_repeated(row))]
    return sorted(shown, key=lambda row: (families.index(row.series.family), row.series.workers))


def _cells(row: Row) -> list[str]:
    return [numbers.duration(row.seconds), numbers.measured(row.series.headline, row.score)]


def _workers(rows: Sequence[Row]) -> str:
    """``8 workers``, or ``1, 2 and 4 workers``."""
    *fewer, most = sorted({row.series.workers for row in rows})
    return numbers.listed([*(f"{count:,}" for count in fewer), numbers.count(most, "worker")])


def _rivals(series: Sequence[Series]) -> list[Series]:
    """Finished series with several workers and one model for all; if there are none, the next best kind."""
    done = [one for one in series if not _problem(one)]
    by_kind = group_by(done, lambda one: (one.workers == 1, one.runs[0].has_own_models))
    return by_kind[min(by_kind)] if by_kind else []


def _problem(series: Series) -> str:
    if not series.finished:
        return UNFINISHED
    return "" if series.runs[0].history else "not measured"


def _most[T: Hashable](values: Sequence[T], preferred: T) -> T:
    """The most frequent value, or the preferred one if it is as frequent."""
    return max([preferred, *values], key=values.count)


def ranked_by(row: Row) -> Quantity:
    """Return the quantity that comes first in the `order` of a row."""
    if row.is_federated:
        return BY_KEY["rounds_to_target"] if row.target_leads else SCORE
    return BY_KEY["seconds_to_target" if row.target_leads else "seconds"]


def order(row: Row) -> tuple[float, float, float]:
    """Less is better: the time to the target if that leads, and else the training time; then the headline.

    Federated methods go by their rounds to the target if that leads, and else by the headline.
    """
    training_time = row.seconds.mean if row.seconds else inf
    time_to_target = row.time.at_most if row.time else inf
    if row.is_federated:
        rounds = row.needed("rounds_to_target") if row.target_leads else None
        if rounds:
            return (rounds.at_most, time_to_target, -row.merit)
        return (inf, -row.merit, training_time)
    return (time_to_target if row.target_leads else training_time, -row.merit, training_time)


def _grouped(rows: Sequence[Row], reason: Callable[[Row], str]) -> Groups:
    return tuple((name, tuple(sorted(own, key=order))) for name, own in group_by(rows, reason).items())


def _reason(row: Row, usual: Series) -> str:
    """In which circumstances a series differs from those that compete; empty if it competes."""
    series, run, other = row.series, row.series.runs[0], usual.runs[0]
    if problem := _problem(series):
        return problem
    one = series.workers == 1
    differences = {
        ONE_WORKER: one and usual.workers > 1,
        "own models at the clients" if run.has_own_models else "one model for all clients": run.has_own_models
        != other.has_own_models,
        _real(run) if series.clock == "real" else "simulated": series.clock != usual.clock,
        _data(run): not one and run.partition_text != other.partition_text,
        f"slow {run.stragglers}" if run.stragglers else "no slow worker": not one
        and run.stragglers != other.stragglers,
        run.faults or "no faults": not one and run.faults != other.faults,
    }
    return ", ".join(text for text, differs in differences.items() if differs)


def _real(run: RunView) -> str:
    return "real sites" if run.sites else f"real processes{_cores(run)}"


def _cores(run: RunView) -> str:
    """Why a real run takes longer than in the simulation, where each worker has a processor of its own."""
    cores = (run.record.get("hardware") or {}).get("cores")
    return f" that share {numbers.count(cores, 'core')}" if cores and cores < run.workers else ""


def conditions_of(run: RunView) -> str:
    slow = f"slow {run.stragglers}" if run.stragglers else ""
    return ", ".join(filter(None, [_data(run), run.faults, slow]))


def _shared(rows: Sequence[Row], text_of: Callable[[Series], str]) -> str:
    """The text that all rows have besides the baselines; empty if they differ."""
    texts = {text_of(row.series) for row in rows if not row.series.is_baseline}
    return texts.pop() if len(texts) == 1 else ""


def _seeds(series: Series) -> str:
    return numbers.count(len(series.runs), "seed") if series.has_several_seeds else ""


def _data(run: RunView) -> str:
    text = run.partition_text
    if run.acts:
        return ""
    if run.is_script:
        return "the script’s data"
    if run.sites:
        return "each with its own data"
    return "iid data" if text == UNDISTURBED else f"skewed data ({text})"
