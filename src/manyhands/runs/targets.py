"""When a run reached a target, in seconds or bytes, and how well its evaluations tell that."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from math import sqrt
from statistics import fmean
from typing import Literal

from manyhands.runs.files import finite
from manyhands.runs.reading import RunView, bytes_per_worker, final, is_validated, staleness
from manyhands.utils.config.json_files import Json
from manyhands.utils.measures import LOSS, Measure, is_a_loss

TOLERANCE = 0.2
"""how far a time to a target may be from the true one, as a share of that"""
WIDEST = 1.55
"""the largest ratio of the times of two evaluations that allows this: 1.2 / 0.8, and a little for uneven epochs"""


@dataclass(frozen=True)
class Crossing:
    """How large a growing quantity, such as seconds or bytes, was when a run reached a target."""

    low: float
    """at the last evaluation that missed the target"""
    high: float
    """at the first evaluation that met it"""
    value: float | None
    """within about `TOLERANCE` of every number between these; None if they are too far apart for that"""

    def times(self, factor: float) -> "Crossing":
        return Crossing(factor * self.low, factor * self.high, None if self.value is None else factor * self.value)


def judged_on(run: RunView) -> Literal["validation", "test"]:
    """The data on which a run reaches a target: if it stops at one and has validation data, these."""
    return "validation" if run.specification.get("until") is not None and is_validated(run) else "test"


def judged_key(run: RunView, measure: Measure | None = None) -> str:
    """Return the key in a run's history with which it reaches a target. The default ``measure`` is its headline."""
    measure = measure or run.headline
    return measure.validation_key if judged_on(run) == "validation" else measure.key


def crossing(
    run: RunView, target: float, quantity: str = "seconds", *, measure: Measure | None = None
) -> Crossing | None:
    """When the run's headline first reached ``target``; None if no evaluation did.

    ``measure``: another one than the headline.

    Between two consecutive steps, exchanges or rounds the model does not change, so such a crossing is exact. Between
    other evaluations that are close enough, it is interpolated on the curve of the best value so far (McMahan et al.
    2017, https://arxiv.org/abs/1602.05629), but never so far that the truth could be more than `TOLERANCE` away.
    """
    headline = measure or run.headline
    key = judged_key(run, headline)
    better = max if headline.higher_is_better else min
    before: Json = {quantity: 0.0, "step": 0, "exchange": 0, "round": 0}
    best = None
    for row in run.evaluations:
        found = row.get(key)
        if found is None or row.get(quantity) is None or row.get("unpaid"):
            continue
        if not headline.is_reached(found, target):
            before, best = row, found if best is None else better(found, best)
            continue
        low, high = float(before[quantity]), float(row[quantity])
        if low >= high or _are_consecutive(run, before, row):
            return Crossing(high, high, high)
        if best is None or high > WIDEST * low:
            return Crossing(low, high, None)
        line = low + (high - low) * (target - best) / (found - best)
        return Crossing(low, high, min(max(line, (1 - TOLERANCE) * high), (1 + TOLERANCE) * low))
    return None


def score_at_target(run: RunView, target: float, key: str = "") -> float | None:
    """A test metric at the first evaluation that reached ``target``; by default the headline. None if none did."""
    headline = run.headline
    judged = judged_key(run)
    for row in run.evaluations:
        if row.get(judged) is not None and not row.get("unpaid") and headline.is_reached(row[judged], target):
            return finite(row.get(key or headline.key))
    return None


def _are_consecutive(run: RunView, before: Json, row: Json) -> bool:
    """Whether the shared model has changed only once between two evaluations. Stale updates arrive one by one."""
    if row.get("round") is not None:
        key = "round"
    elif "exchange" in row:
        key = "exchange"
    else:
        key = "step"
    first, second = finite(before.get(key)), finite(row.get(key))
    return first is not None and second == first + 1 and not staleness(run)


def may_have_touched(run: RunView, target: float) -> bool:
    """Whether a step without an evaluation may have reached ``target`` more than `TOLERANCE` before the known time.

    It may if an evaluation beside it came within twice the noise of the curve. The noise is taken from how far the
    nearest seven evaluations lie from the mean of their neighbours, and there is none if all of them improve.
    """
    seconds, headline = seconds_to_target(run, target), run.headline
    if not seconds:
        return False
    key = judged_key(run)
    rows = [row for row in run.evaluations if None not in (row.get(key), row.get("seconds")) and not row.get("unpaid")]
    if (exchanges := [row["exchange"] for row in rows if row.get("exchange")]) and len(exchanges) == exchanges[-1]:
        seen = max(place for place, row in enumerate(rows) if "exchange" in row)  # until here, no exchange is unseen
        rows = [row for place, row in enumerate(rows) if "exchange" in row or place > seen]
    sign = 1 if headline.higher_is_better else -1
    rises = [sign * (after[key] - before[key]) for before, after in pairwise(rows)]
    bends = [((first - second) / 2) ** 2 for first, second in pairwise(rises)]
    for place, (before, row) in enumerate(pairwise(rows)):
        if (1 + TOLERANCE) * row["seconds"] >= seconds or not bends:
            break
        first, last = max(0, place - 3), place + 4
        if _are_consecutive(run, before, row) or min(rises[first : last + 1]) >= 0:
            continue
        noise = sqrt(fmean(bends[first:last]) / 1.5)  # independent errors give 1.5 variances
        if min(abs(target - one[key]) for one in (before, row)) <= 2 * noise:
            return True
    return False


def seconds_to_target(run: RunView, target: float) -> float | None:
    """Seconds on the cluster's clock until ``target``; None unless it was reached at a known time, see `crossing`."""
    found = crossing(run, target)
    return None if found is None else found.value


def bytes_crossing(run: RunView, target: float, direction: Literal["sent", "received"] = "sent") -> Crossing | None:
    """Mean of the bytes that a worker sent or received until the headline reached ``target``, see `crossing`.

    The history has the bytes of all nodes, servers included. The workers' share of them hardly changes during a run.
    """
    whole, every, part = bytes_per_worker(run, direction), final(run, "bytes"), crossing(run, target, "bytes")
    if whole is None or part is None:
        return None
    return part.times(whole / every if every else 0.0)


def with_headline_for(target: float | None, runs: Sequence[RunView]) -> list[RunView]:
    """Return the runs with the loss as their headline, if their tasks leave that open and the target `is_a_loss`."""
    is_open = all(run.record.get("has_default_metrics") or run.headline == LOSS for run in runs)
    first_losses = [loss for run in runs if run.history and (loss := run.history[0].get("test_loss")) is not None]
    if target is None or not (is_open and is_a_loss(target, max(first_losses, default=None))):
        return list(runs)
    return [replace(run, record=run.record | {"metrics": [LOSS.to_json()]}) for run in runs]
