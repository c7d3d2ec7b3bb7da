"""Messages of fixed lengths that the ranks of a Gloo group send each other again and again.

Gloo sends nothing until the receiver has announced its buffer, which costs a trip. So each receive is posted a turn
early. Nobody waits for it until its turn, so it can simply be dropped.
"""

from collections.abc import Sequence
from itertools import count
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.exchanges import expecting
from manyhands.clusters.processes.heartbeat import waiting

FIRST_TAG = 2**30 + 1
"""far from the tags that a script would use"""
_tags: "WeakKeyDictionary[dist.ProcessGroup, count[int]]" = WeakKeyDictionary()
"""None is used twice, because Gloo remembers a receive that was dropped."""


class Turn:
    """One message from each rank to each other one. Those without bytes do not travel."""

    def __init__(self, group: dist.ProcessGroup, tag: int, lengths: Sequence[int]) -> None:
        self._group, self._tag, self._own = group, tag, group.rank()
        self._others = [(self._own + distance) % len(lengths) for distance in range(1, len(lengths))]
        self._arrived = torch.empty(sum(lengths), dtype=torch.uint8, device="cpu")
        self._rooms = self._arrived.split_with_sizes(lengths)
        self._transfers = [group.recv([self._rooms[rank]], rank, tag) for rank in self._others if lengths[rank]]

    def send(self, messages: Sequence[Tensor]) -> None:
        """Begin to send a message, uint8, to each rank."""
        others = (rank for rank in self._others if messages[rank].numel())
        self._transfers += [self._group.send([messages[rank]], rank, self._tag) for rank in others]
        self._rooms[self._own].copy_(messages[self._own])

    def result(self) -> Tensor:
        """Wait for the messages of all ranks, and return them one after another."""
        for transfer in self._transfers:
            transfer.wait()
        return self._arrived


class Channel:
    """Gets messages of these ``lengths`` from the ranks. All of them must make their channels in the same order."""

    def __init__(self, group: dist.ProcessGroup, lengths: Sequence[int]) -> None:
        self._group, self._lengths = group, lengths
        self._tag = next(_tags.setdefault(group, count(FIRST_TAG)))
        self._next: Turn | None = None

    def begin_turn(self) -> Turn:
        """Return the present turn, and post the receives of the next one. Call this before you send anything.

        Then no announcement reaches a rank that has all its messages. If that rank has exited, TCP would answer with a
        reset, and discard what the rank has still to send.
        """
        turn = self._next or Turn(self._group, self._tag, self._lengths)
        self._next = Turn(self._group, self._tag, self._lengths)
        return turn


class BackgroundGather:
    """Gives all ranks ``count`` numbers of each, while they go on. Keep it for as long as its group is in use.

    Gloo stops reading from a connection if a message arrives for a receive that was dropped.
    """

    def __init__(self, group: dist.ProcessGroup, count: int) -> None:
        self._group, self._channel = group, Channel(group, [8 * count] * group.size())
        self._turn: Turn | None = None

    def start(self, numbers: Sequence[float]) -> None:
        """Send this rank's numbers. All ranks must call this equally often."""
        self.result()
        with expecting():
            self._turn = self._channel.begin_turn()
            message = torch.tensor(numbers, dtype=torch.float64, device="cpu").view(torch.uint8)
            self._turn.send([message] * self._group.size())

    def result(self) -> list[list[float]]:
        """Wait for the numbers of all ranks. There are none if this has been called since the last `start`."""
        turn, self._turn = self._turn, None
        if not turn:
            return []
        with expecting(), waiting(group=self._group):
            return turn.result().view(torch.float64).view(self._group.size(), -1).tolist()
