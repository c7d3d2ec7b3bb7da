"""Lets PyTorch's DistributedDataParallel exchange through shared memory, with its own buckets and arithmetic.

A communication hook would not do. It cannot be removed again, and DDP sends its buffers and its list of unused
parameters past it.
"""

from collections.abc import Sequence
from math import inf
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from manyhands.clusters.processes.exchanges import torch_future
from manyhands.clusters.processes.shared.group import SharedGroup, shared_group
from manyhands.scripts.distribute.torch_private import broadcast_coalesced, give_reducer, timeout_of, work_of


class SharedProcessGroup(dist.ProcessGroup):
    """Stands in for the group of a DDP, which keeps what shared memory cannot carry, and all once the run has ended.

    Whoever makes one must keep it as long as the DDP, whose reference from C++ does not keep the methods alive.
    """

    def __init__(self, own: dist.ProcessGroup, of_run: dist.ProcessGroup) -> None:
        super().__init__(own.rank(), own.size())
        self.own, self._of_run, self._timeout = own, of_run, timeout_of(own) or inf

    @classmethod
    def serve(cls, parallel: DistributedDataParallel, of_run: dist.ProcessGroup | None) -> "SharedProcessGroup | None":
        """Take over the gradients of a DDP if the run's group has the same ranks, and these share memory."""
        own, shared = parallel.process_group, shared_group(of_run)
        if not (of_run and shared) or dist.get_process_group_ranks(own) != shared.segment.ranks:
            return None
        give_reducer(parallel, group := cls(own, of_run))
        return group

    def leave(self, parallel: DistributedDataParallel) -> None:
        give_reducer(parallel, parallel.process_group)

    def broadcast_coalesced(self, tensors: list[Tensor], buffer_size: int, authoritative_rank: int = 0) -> None:
        """Send the buffers; DDP's own method has these arguments."""
        broadcast_coalesced(self, tensors, buffer_size, authoritative_rank)

    def _carrier_of(self, tensors: Sequence[Tensor]) -> SharedGroup | None:
        is_plain = len(tensors) == 1 and tensors[0].is_cpu and not tensors[0].is_sparse and tensors[0].is_contiguous()
        return shared_group(self._of_run) if is_plain else None

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def allreduce(self, tensors: list[Tensor], options: Any) -> dist.Work:
        if not (shared := self._carrier_of(tensors)):
            return self.own.allreduce(tensors, options)
        assert options.reduceOp == dist.ReduceOp.SUM
        return work_of(torch_future(shared.start_sum(tensors[0].detach().view(-1), self._timeout), tensors))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def broadcast(self, tensors: list[Tensor], options: Any) -> dist.Work:
        if not (shared := self._carrier_of(tensors)):
            return self.own.broadcast(tensors, options)
        pending = shared.start_broadcast(tensors[0].data.view(-1), options.rootRank, self._timeout)
        return work_of(torch_future(pending, tensors))

    def getBackendName(self) -> str:
        return "shared-memory"
