"""Which series of a task can be compared with each other, the best first, and which cannot, with the reason."""

from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import TypeVar

from manyhands.config.units import bytes_per_second, format_rate
from manyhands.errors import UserError
from manyhands.report import numbers
from manyhands.report.series import UNDISTURBED, Series
from manyhands.report.tables import Row
from manyhands.runs.reading import RunView

T = TypeVar("T", bound=Hashable)
Groups = tuple[tuple[str, tuple[Row, ...]], ...]


@dataclass(frozen=True, kw_only=True)
class Ranking:
    """``rows`` compete: they have the same clock, number of workers, data, faults and slow workers.

    They are sorted by the time to the target, then by the headline. ``apart`` has the other series, each group with the
    reason why it does not compete. ``scaled`` is the first one with each number of workers, if there are several.
    """

    rows: tuple[Row, ...]
    apart: Groups
    circumstances: str = ""
    scaled: tuple[Row, ...] = ()


def rank(rows: Sequence[Row]) -> Ranking:
    """Divide the rows of one task. The largest group of comparable series competes."""
    rivals = _rivals([row.series for row in rows])
    if not rivals:
        return Ranking(rows=(), apart=_grouped(rows, _status))
    clock = _most([one.clock for one in rivals], "simulated")
    rivals = [one for one in rivals if one.clock == clock]
    reached = {row.series for row in rows if row.seconds_to_target}
    counts = [one.workers for one in rivals if one in reached] or [one.workers for one in rivals]
    workers = _most(counts, max(counts))
    rivals = [one for one in rivals if one.workers == workers]
    condition = _most([one.condition for one in rivals], UNDISTURBED)
    usual = next(one for one in rivals if one.condition == condition)
    reasons = {row.series: _reason(row, usual) for row in rows}
    competing = sorted((row for row in rows if not reasons[row.series]), key=_order)
    first = competing[0].series
    scaled = [
        row
        for row in rows
        if (row.series.family, row.series.condition, row.series.clock) == (first.family, condition, clock)
        and row.series.finished
        and row.series.workers > 1
    ]
    where = ", ".join(filter(None, [numbers.count(workers, "worker"), _conditions(usual.runs[0])]))
    return Ranking(
        rows=tuple(competing),
        apart=_grouped([row for row in rows if reasons[row.series]], lambda row: reasons[row.series]),
        circumstances=f"{where}, {clock} clock{_link(competing)}{_seeds(first)}",
        scaled=tuple(sorted(scaled, key=lambda row: row.series.workers)) if len(scaled) > 1 else (),
    )


def _rivals(series: Sequence[Series]) -> list[Series]:
    """Finished series with several workers and one model for all; if there are none, the next best kind."""
    done = [one for one in series if not _problem(one)]
    kinds = sorted({_kind(one) for one in done})
    return [one for one in done if _kind(one) == kinds[0]] if kinds else []


def _kind(series: Series) -> tuple[bool, bool]:
    return series.workers == 1, series.runs[0].has_own_models


def _problem(series: Series) -> str:
    return "not finished" if not series.finished else "" if series.runs[0].history else "not measured"


def _status(row: Row) -> str:
    return _problem(row.series)


def _most(values: Sequence[T], preferred: T) -> T:
    """The most frequent value, or the preferred one if it is as frequent."""
    counts = Counter(values)
    most = max(counts.values())
    return preferred if counts[preferred] == most else next(value for value in counts if counts[value] == most)


def _order(row: Row) -> tuple[float, float]:
    return (row.seconds_to_target.mean if row.seconds_to_target else inf, -row.merit)


def _grouped(rows: Sequence[Row], reason: Callable[[Row], str]) -> Groups:
    groups: dict[str, list[Row]] = {}
    for row in rows:
        groups.setdefault(reason(row), []).append(row)
    return tuple((name, tuple(sorted(own, key=_order))) for name, own in groups.items())


def _reason(row: Row, usual: Series) -> str:
    """In which circumstances a series differs from those that compete; empty if it competes."""
    series, run, other = row.series, row.series.runs[0], usual.runs[0]
    if problem := _problem(series):
        return problem
    one = series.workers == 1
    differences = {
        "one worker" if one else numbers.count(series.workers, "worker"): series.workers != usual.workers,
        "own models at the clients" if run.has_own_models else "one model for all clients": run.has_own_models
        != other.has_own_models,
        f"real processes{_cores(run)}" if series.clock == "real" else "simulated": series.clock != usual.clock,
        _data(run): not one and run.partition_text != other.partition_text,
        f"slow {run.stragglers}" if run.stragglers else "no slow worker": not one
        and run.stragglers != other.stragglers,
        run.faults or "no faults": not one and run.faults != other.faults,
    }
    return ", ".join(text for text, differs in differences.items() if differs)


def _cores(run: RunView) -> str:
    """Why a real run takes longer than in the simulation, where each worker has a processor of its own."""
    cores = (run.record.get("hardware") or {}).get("cores")
    return f" that share {numbers.count(cores, 'core')}" if cores and cores < run.workers else ""


def _conditions(run: RunView) -> str:
    slow = f"slow {run.stragglers}" if run.stragglers else ""
    return ", ".join(filter(None, [_data(run), run.faults, slow]))


def _link(rows: Sequence[Row]) -> str:
    """The bandwidth of all, on which their order depends: ``, 1 Gbit/s``; empty if they differ or it is not known."""
    bandwidths = {str(run.specification["cluster"].get("bandwidth")) for row in rows for run in row.series.runs}
    with suppress(UserError):
        if len(bandwidths) == 1:
            return ", " + format_rate(bytes_per_second(bandwidths.pop())).replace(" ", "\u00a0")
    return ""


def _seeds(series: Series) -> str:
    return f", {numbers.count(len(series.runs), 'seed')}" if len(series.runs) > 1 else ""


def _data(run: RunView) -> str:
    text = run.partition_text
    if run.acts:
        return ""
    return "iid data" if text == UNDISTURBED else f"skewed data ({text})"
