"""What the ranks tell each other between two meetings, without waiting for each other in a step."""

import time
from collections.abc import Sequence
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.heartbeat import FOREVER, waiting
from manyhands.scripts.distribute.torch_private import PrefixStore, default_store


class Votes:
    """A vote travels during the next step. A posted answer waits in the store."""

    def __init__(self) -> None:
        self._world: dist.ProcessGroup | None = None
        self._under_way: tuple[dist.Work, Tensor] | None = None

    def connect(self) -> None:
        """Make a group, unless there is one for the script's present default group. All ranks must call this."""
        if self._world is dist.group.WORLD:
            return
        self._world, self._under_way = dist.group.WORLD, None
        self._group = cast(dist.ProcessGroup, dist.new_group(timeout=FOREVER, backend="gloo"))
        self._store = PrefixStore(f"balance {self._group.group_name}", default_store())
        self._rank, self._size = dist.get_rank(), dist.get_world_size()

    def cast(self, numbers: Sequence[int]) -> None:
        """Start to send a few numbers straight to each rank. All ranks must call this."""
        own = torch.tensor([numbers] * self._size, dtype=torch.int64, device="cpu")
        votes = torch.empty_like(own)
        work = dist.all_to_all_single(votes, own, group=self._group, async_op=True)
        self._under_way = work, votes  # type: ignore[assignment]

    def collect(self) -> list[list[int]]:
        """Return the numbers of each rank from the last `cast`; none if they have been collected."""
        if not self._under_way:
            return []
        (work, votes), self._under_way = self._under_way, None
        with waiting(group=self._group):
            work.wait()
        return votes.tolist()

    def post(self, topic: str, *, answer: bool) -> None:
        """Leave an answer for any rank that asks."""
        self._store.set(f"{topic} {self._rank}", str(answer))

    def read(self, topic: str, rank: int) -> bool:
        """Wait for this rank's answer, and return it."""
        return self._store.get(f"{topic} {rank}") == b"True"

    def arrives_within(self, seconds: float, topic: str, rank: int) -> bool:
        """Return whether this rank's answer comes in time. The store's own timeout would print a warning."""
        deadline = time.monotonic() + seconds
        while not (has_come := self._store.check([f"{topic} {rank}"])) and time.monotonic() < deadline:
            time.sleep(0.002)
        return has_come
