"""Decides after which evaluations a simulation writes a checkpoint. No result depends on that."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from time import monotonic

from manyhands.trainer.experiment import Experiment
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.trainer.stored.growth_checkpoints import may_grow_from
from manyhands.utils.processes.signals import PostponedStop
from manyhands.utils.terminal import terminal

SMALL = 2**20
"""bytes up to which a checkpoint follows each evaluation"""
LEAST_SECONDS = 30.0
"""between two larger checkpoints"""
BYTES_PER_SECOND = 8e6
"""the most that checkpoints write on average. A usual disk needs a few percent of the time for that"""
MOST_SHARE = 0.025
"""of the time that checkpoints take on a slower disk"""


class CheckpointPace:
    """Spaces large checkpoints out by elapsed time, and lets a run that is stopped write one first."""

    def __init__(self, experiment: Experiment, *, is_resumed: bool) -> None:
        self._experiment = experiment
        self._written_at = monotonic() if is_resumed else None
        self._write_seconds = 0.0
        self.is_behind = False
        """whether the history has rows that no checkpoint has"""
        self._stop = PostponedStop(lambda: self.is_behind)

    @contextmanager
    def saving_before_stops(self) -> Iterator[None]:
        """In this block, Ctrl-C and SIGTERM wait for the next checkpoint, if the run would otherwise lose rows."""
        news = "saving a checkpoint at the next evaluation, and then stopping; press Ctrl-C again to stop without it"
        with self._stop.in_force(announce=partial(terminal.tell, news)):
            yield

    def offer(self, checkpoint: Checkpoint, write: Callable[[], None], *, is_required: bool) -> None:
        """Call ``write`` if the ``checkpoint`` of an evaluation is due, or ``is_required``."""
        if not (is_required or self._is_due(checkpoint)):
            self.is_behind = True
            return
        start = monotonic()
        write()
        self._written_at = monotonic()
        self._write_seconds = self._written_at - start
        self.is_behind = False
        self._stop.carry_out()

    def _is_due(self, checkpoint: Checkpoint) -> bool:
        size, members = checkpoint.size, self._experiment.members
        if self._written_at is None or size <= SMALL or self._stop.is_requested:
            return True
        if members.crashes and members.needed:  # such a crash takes the run back to its last evaluation
            return True
        if may_grow_from(self._experiment, checkpoint.completed):
            return True
        pause = max(LEAST_SECONDS, size / BYTES_PER_SECOND, self._write_seconds / MOST_SHARE)
        return monotonic() - self._written_at >= pause
