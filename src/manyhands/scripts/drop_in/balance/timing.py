"""Times one rank's steps, with and without its waits for the others."""

from collections.abc import Sequence
from functools import partial
from statistics import fmean

from manyhands.clusters.processes.account import Timer, Timestamp
from manyhands.scripts.distribute.worker import Worker

FEWEST_STEPS = 4


def usual_seconds(nanoseconds: Sequence[int]) -> float:
    """Return the mean without the slowest fifth, in which the script may have evaluated or saved."""
    return max(1.0, fmean(sorted(nanoseconds)[: len(nanoseconds) * 4 // 5])) / 1e9


class StepClock:
    """Reads the ledgers of the runs, so no step waits for a GPU."""

    def __init__(self) -> None:
        self._busy_times: list[int] = []
        self._step_times: list[int] = []
        self._busy = self._wall = self._hidden_waits = 0
        """nanoseconds since the start"""

    def note_wait(self, timer: Timer, began: Timestamp) -> None:
        """Note that this rank has waited for others until now, although its ledger books that as computing."""
        timer.later(partial(self._book_wait, began, timer.timestamp()))

    def _book_wait(self, began: Timestamp, ended: Timestamp, now: Timestamp) -> None:
        self._hidden_waits += ended.before(now) - began.before(now)

    def end_step(self, leader: Worker, workers: Sequence[Worker], *, counts: bool) -> None:
        """End a step of the ``leader``, which books the exchanges of the other ``workers`` as computing."""

        def book(_: Timestamp) -> None:
            ledger = leader.node.account.ledger
            others = [worker.node.account.ledger for worker in workers if worker is not leader]
            busy = ledger.compute - self._hidden_waits - sum(other.exposed + other.waiting for other in others)
            if counts and busy > self._busy:
                self._busy_times.append(busy - self._busy)
                self._step_times.append(ledger.wall - self._wall)
            self._busy, self._wall = busy, ledger.wall

        leader.node.timer.lap("compute", "gradient")
        leader.node.timer.later(book)

    def read(self) -> tuple[float, float] | None:
        """Return the usual seconds of computing and of the whole step; None after too few steps."""
        if len(self._busy_times) < FEWEST_STEPS:
            return None
        return usual_seconds(self._busy_times), usual_seconds(self._step_times)

    def restart(self) -> None:
        self._busy_times, self._step_times = [], []
