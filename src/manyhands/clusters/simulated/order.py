"""The recorded order of a run on processes or at sites, with which the simulation repeats it."""

from collections import deque
from collections.abc import Mapping, Sequence

from manyhands.nodes.message import ABSENT, PRESENT
from manyhands.utils.errors import RunError


class ReplayedOrder:
    """What chance decided in a run that is repeated, node by node.

    The outcomes are recorded in order: of receiving from any node (the sender's rank, or NOTHING after a time-out), of
    polling (the same), of taking a shared step (its number, or NOTHING), of local steps that could be halted (how many
    were done), of looking at the clock (ns), and of a message to a site (PRESENT or ABSENT).
    """

    def __init__(self, outcomes: Mapping[int, Sequence[int]]) -> None:
        self._left = {rank: deque(own) for rank, own in outcomes.items()}

    def has_more(self, rank: int) -> bool:
        return bool(self._left.get(rank))

    def next(self, rank: int) -> int:
        """The next outcome; raises RunError if the record has none."""
        if not self.has_more(rank):
            raise RunError(f"the recorded order does not fit this run: it ends before node {rank} has finished")
        return self._left[rank].popleft()

    def is_absent(self, rank: int) -> bool:
        """Whether a site has missed the message that its node has just received."""
        left = self._left.get(rank)
        return left is not None and bool(left) and left[0] in (PRESENT, ABSENT) and left.popleft() == ABSENT

    def finish(self) -> None:
        """Raise RunError if the run has ended before its record."""
        if unfinished := [rank for rank in self._left if self.has_more(rank)]:
            raise RunError(
                f"the recorded order does not fit this run: node {unfinished[0]} did more in the original run"
            )
