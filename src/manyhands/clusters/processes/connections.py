"""All connections of one process to the others."""

from collections.abc import Iterable
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import Store

from manyhands.clusters.processes.exchanges import nccl_groups
from manyhands.clusters.processes.heartbeat import FOREVER
from manyhands.clusters.processes.shared.group import SharedGroup, shared_group
from manyhands.clusters.processes.store import StoreChannel
from manyhands.clusters.processes.wire import Wire
from manyhands.learner.mesh import Ranks
from manyhands.utils.machine.plain import wants_gloo


class Connections:
    """All processes of a run must make theirs together."""

    def __init__(
        self,
        workers: Ranks,
        groups: Iterable[Ranks],
        device: torch.device,
        rank: int,
        store: Store,
        one_host: bool,
        *,
        allows_nccl: bool = True,
        allows_shared_memory: bool = True,
    ) -> None:
        """``groups``: all other nodes that have collective operations together."""
        self._workers = workers
        self.channel = StoreChannel(store, rank)
        may_share = allows_shared_memory and device.type == "cpu" and not wants_gloo()
        self.wire = Wire(rank, device, FOREVER, one_host=one_host, may_share=may_share)
        # All processes must take part in making each group, including those outside it.
        self.groups: dict[Ranks, dist.ProcessGroup | None] = {}
        """of workers that add up tensors, and of the coordinators; None if this process is alone, or not in it"""
        for ranks in dict.fromkeys([workers, *groups]):
            group = dist.new_group(list(ranks), timeout=FOREVER, backend="gloo") if len(ranks) > 1 else None
            self.groups[ranks] = cast(dist.ProcessGroup | None, group) if rank in ranks else None
        for group in filter(None, self.groups.values()):
            SharedGroup.attach(group, is_wanted=may_share)
        of_workers = [ranks for ranks in self.groups if set(ranks) <= set(workers)]
        self._nccl = nccl_groups(device, of_workers, FOREVER) if allows_nccl else {}

    @property
    def nccl(self) -> dist.ProcessGroup | None:
        """The NCCL group of all workers, if each has a GPU of its own."""
        return self._nccl.get(self._workers)

    @property
    def transport(self) -> str | None:
        """What carries the tensors between the workers, as ``run.json`` names it; None for a single process."""
        if self.nccl:
            return "nccl"
        if self.wire.mailbox or self.shares_memory(self._workers):
            return "shared-memory"
        return "gloo" if dist.is_initialized() and dist.get_world_size() > 1 else None

    def shares_memory(self, ranks: Ranks) -> bool:
        """Whether the collective operations of these nodes go through shared memory."""
        return shared_group(self.groups[ranks]) is not None

    def group_for(self, ranks: Ranks, tensor: Tensor) -> dist.ProcessGroup | None:
        """The fastest connection of these nodes for a tensor."""
        return self._nccl[ranks] if tensor.is_cuda and ranks in self._nccl else self.groups[ranks]

    def close(self) -> None:
        """Free them while the default group goes on. All processes must call this together."""
        self.wire.close()
        self.drop()

    def drop(self) -> None:
        """Free them without a word to the other processes, which must not use them any more."""
        self.wire.drop()
        for group in filter(None, self.groups.values()):
            SharedGroup.detach(group)
        for group in filter(None, (*self.groups.values(), *self._nccl.values())):
            dist.destroy_process_group(group)
        self.groups, self._nccl = {}, {}
