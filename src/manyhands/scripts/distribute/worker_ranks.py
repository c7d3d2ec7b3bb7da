"""The connections within a worker of several ranks, which are fast, and those between such workers."""

import torch
from torch import Tensor

from manyhands.clusters.processes.connections import Connections
from manyhands.clusters.processes.exchanges import add_up, broadcast
from manyhands.learner.mesh import Ranks
from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.job import ScriptJob


class WorkerRanks:
    """The ranks of this process's worker. All processes must make theirs together, and a worker's ranks each call."""

    def __init__(
        self, grid: RankGrid, job: ScriptJob, device: torch.device, *, allows_nccl: bool, allows_shared_memory: bool
    ) -> None:
        self.grid, self._job = grid, job
        groups = [*grid.rows, *grid.columns]
        self.links = Connections(
            range(grid.world),
            groups,
            device,
            grid.rank,
            job.store,
            job.place.one_host,
            allows_nccl=allows_nccl,
            allows_shared_memory=allows_shared_memory,
        )

    def any(self, flag: bool) -> bool:
        """Whether the flag is true at any rank of this worker."""
        if self.grid.ranks_per_worker == 1:
            return flag
        count = torch.tensor([int(flag)], dtype=torch.int64, device="cpu")
        add_up(count, self.links.groups[self.grid.row])
        return bool(count)

    def add_up(self, numbers: Tensor, ranks: Ranks) -> None:
        """An all-reduce outside of the strategy. Its bytes count as those of a ring."""
        add_up(numbers, self.links.group_for(ranks, numbers))
        for source, target in zip(ranks, [*ranks[1:], ranks[0]], strict=True):
            self._job.count(2 * (len(ranks) - 1) * numbers.nbytes // len(ranks), source, target)

    def spread(self, tensor: Tensor, position: int) -> None:
        """Give a tensor the values that it has at the rank with this position in the worker."""
        self._broadcast(tensor, self.grid.row[position], self.grid.row)

    def take_from_worker(self, tensor: Tensor, worker: int) -> None:
        """Give a tensor the values that it has at this position in a worker. All ranks of a column must call this."""
        source = self.grid.column[worker]
        self._broadcast(tensor, source, self.grid.column)
        for target in self.grid.column:
            self._job.count(tensor.nbytes, source, target)

    def _broadcast(self, tensor: Tensor, source: int, ranks: range) -> None:
        if len(ranks) > 1 and tensor.numel():
            broadcast(tensor, source, self.links.group_for(ranks, tensor))
