"""What the hosts of a script gain together. The status line, the report and ``advise --run`` all ask this module."""

from collections.abc import Sequence
from pathlib import Path

from manyhands.runs.format import HostPaceRecord, PaceRecord, StepRecord
from manyhands.utils.config.json_files import check_type, read_json
from manyhands.utils.config.units import format_seconds
from manyhands.utils.errors import UserError

SLOW = 1.25
"""a host counts as slow if its step takes so many times as long as the shortest one"""
LINE = 100 - len("[host 0] manyhands: ")
GIVE_SHARES = "run launch with --balance, or give each its share as `weight`, and that share of the total batch"


class RunPace:
    """The speed of a run and of each of its hosts. If there is only one host, the ``hosts`` are its workers."""

    def __init__(self, record: PaceRecord) -> None:
        self._record = record
        self.hosts = record["hosts"]
        self.hides_waits = record["hides_waits"]
        """if so, `speedup` is an upper bound, and `waiting` a lower one"""
        self.rates = [host["share"] / host["seconds"] for host in self.hosts]
        """the total batches per second that each host computes at its present batch size"""

    @property
    def speedup(self) -> float:
        """The time that the fastest host alone would need for a step with the total batch, divided by the run's."""
        return min(map(_seconds_alone, self.hosts)) / self._record["seconds"]

    @property
    def worth(self) -> float | None:
        """The speedup at equal loss, if the hosts divide one host's batch; None if it is unknown.

        It is an upper bound, because one host needs less time for the whole batch than for all of its parts.
        """
        efficiency = self._record.get("efficiency")
        return None if efficiency is None else efficiency * self.speedup

    @property
    def samples_per_second(self) -> float | None:
        """None if the script has not told its batch size."""
        return self._record["batch"] / self._record["seconds"] or None

    def waiting_of(self, host: HostPaceRecord) -> float:
        """The share of the time in which a host exchanges or waits for others, from 0 to 1."""
        return max(0.0, 1 - host["seconds"] / self._record["seconds"])

    @property
    def waiting(self) -> float:
        """The greatest share of the time that a host waits."""
        return max(map(self.waiting_of, self.hosts))

    @property
    def balanced_shares(self) -> list[float]:
        """The shares of the total batch with which all hosts would take equally long."""
        return [rate / sum(self.rates) for rate in self.rates]

    def status(self) -> str:
        """A sentence with what was measured, and what that may be worth at equal loss."""
        return f"{self._measured()}; {self._expected()}"

    def _measured(self) -> str:
        unit = self._record["unit"]
        steps = ", ".join(format_seconds(host["seconds"]) for host in self.hosts)
        waiting = f"{100 * self.waiting:.0f} %"
        speed = f"{self.speedup:.2f} times the throughput of the fastest {unit} alone"
        if self.hides_waits:
            waiting, speed = f"at least {waiting}", f"at most {speed}"
        if self._rate:
            speed = f"{self._rate}, {speed}"
        return f"the {unit}s take {steps} per step; waiting {waiting}; {speed}"

    def line(self, step: int) -> str:
        """What was measured, as far as it fits into a line of the terminal."""
        speed = f"{self.speedup:.2f} times the fastest {self._record['unit']}'s throughput"
        if self.hides_waits:
            line = f"step {step:,}: at most {speed}"
        else:
            line = f"step {step:,}: {speed}; waiting {100 * self.waiting:.0f} %"
        if self._rate and len(longer := f"{line}; {self._rate}") <= LINE:
            return longer
        return line

    @property
    def _rate(self) -> str:
        if not (rate := self.samples_per_second):
            return ""
        return f"{rate:,.0f} samples/s" if rate >= 100 else f"{rate:.3g} samples/s"

    @property
    def condition(self) -> str:
        """The condition under which the `expectation` holds."""
        return f"if you use the same total batch and steps as on one {self._record['unit']}"

    def expectation(self) -> str:
        if self.worth is None:
            return "at equal loss, the speedup may be much smaller"
        return f"at equal loss, expect a speedup of at most {self.worth:.1f}"

    def _expected(self) -> str:
        return f"{self.expectation()}, {'even' if self.worth is None else 'but only'} {self.condition}"

    def slow_hosts(self) -> str:
        """Name the hosts for which the others wait, the slowest first. Empty if no host is `SLOW`."""
        shortest = min(host["seconds"] for host in self.hosts)
        slow = [host for host in self.hosts if host["seconds"] >= SLOW * shortest]
        if not slow:
            return ""
        slowest = max(slow, key=lambda host: host["seconds"])
        steps = f"{slowest['seconds'] / shortest:.1f} times as long per step"
        if len(slow) == 1:
            return f"{slowest['name']} slows the others: it takes {steps}"
        return f"{slowest['name']} and {len(slow) - 1} more slow the others: they take up to {steps}"

    def imbalance(self, give_shares: str = GIVE_SHARES) -> str:
        """The slowest host, and the shares that would balance it. Empty if no host is `SLOW`."""
        quickest, *_, slowest = sorted(self.hosts, key=lambda host: host["seconds"])
        if (factor := slowest["seconds"] / quickest["seconds"]) < SLOW:
            return ""
        shares = ", ".join(f"weight={share:.2g}" for share in self.balanced_shares)
        return (
            f"{slowest['name']} takes {factor:.1f} times as long per step as {quickest['name']}. These shares, in the "
            f"order of the {self._record['unit']}s, would balance them: {shares}. To apply them, {give_shares}"
        )

    def sentences(self) -> list[str]:
        """`status` and `imbalance`, for a page."""
        texts = filter(None, (f"in this run, {self._measured()}", self._expected(), self.imbalance()))
        return [f"{text[0].upper()}{text[1:]}." for text in texts]


def _seconds_alone(host: HostPaceRecord) -> float:
    """Return the time of a host's step with the total batch. It would still run its optimizer only once."""
    update = min(host.get("update", 0.0), host["seconds"])
    return update + (host["seconds"] - update) / host["share"]


def apportion(total: int, weights: Sequence[float]) -> list[int]:
    """Whole parts from 1. If the weights are speeds, no other parts let the last worker finish earlier."""
    parts = [max(1, int((total - len(weights)) * weight / sum(weights))) for weight in weights]
    for _ in range(total - sum(parts)):
        parts[min(range(len(parts)), key=lambda worker: (parts[worker] + 1) / weights[worker])] += 1
    return parts


def pace_in(step: StepRecord) -> RunPace | None:
    """None if the script had only one worker, or ran with a release that did not record the pace."""
    pace = step.get("pace")
    return RunPace(pace) if pace and len(pace["hosts"]) > 1 else None


def read_pace(folder: Path) -> RunPace | None:
    """The pace in a run folder; None if it has none that can be read."""
    try:
        check_type(StepRecord, step := read_json(folder / "step.json"))
    except UserError:
        return None
    return pace_in(step)
