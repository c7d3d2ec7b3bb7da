"""Two ways in which hosts replace a part of their gradients by the mean of their codes.

Each begins with ``start``, which returns a function that completes it.
"""

from collections.abc import Callable
from concurrent.futures import Future
from itertools import count

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.heartbeat import FOREVER
from manyhands.clusters.processes.wire import in_thread
from manyhands.own_loop.grid import RankGrid
from manyhands.updates.compiled import code_kernels
from manyhands.updates.eden_columns import ScaledCode
from manyhands.utils import seeds

FIRST_TAG, TAGS = 2**30, 2**16
"""of messages in the script's group, far from those that a script would use"""
_tags = count()
"""for all models, because their messages can be under way together"""


class CollectiveExchange:
    """The ranks of a host average exactly. The first one encodes that mean, and gathers the messages of all hosts.

    It waits and decodes in autograd's thread, and not in callbacks. So all ranks make their collective operations in
    the same order, and with NCCL only the GPU waits. All ranks must make it together.
    """

    def __init__(self, grid: RankGrid, group: dist.ProcessGroup) -> None:
        self._grid, self._first_ranks = grid, group
        self._own_host: dist.ProcessGroup | None = None
        if grid.ranks_per_worker > 1:
            backend = None if group is dist.group.WORLD else dist.get_backend(group)
            self._own_host = [dist.new_group(list(row), FOREVER, backend) for row in grid.rows][grid.worker]
            self._first_ranks = dist.new_group(list(grid.columns[0]), FOREVER, backend)

    def start(self, gradient: Tensor, code: ScaledCode, number: int) -> Callable[[], None]:
        grid = self._grid
        if self._own_host:
            dist.all_reduce(gradient.div_(grid.ranks_per_worker), group=self._own_host)
        messages = gradient.new_empty(grid.workers, code.message_bytes, dtype=torch.uint8)
        gathering = None
        if grid.position == 0:
            own = messages[grid.worker]
            code.encode(gradient, _seed(grid, number), own)
            gathering = dist.all_gather(list(messages), own, self._first_ranks, async_op=True)

        def complete() -> None:
            if gathering:
                gathering.wait()
            if self._own_host:
                dist.broadcast(messages, grid.row[0], self._own_host)
            code.decode_mean(messages, gradient)

        return complete


class BackgroundExchange:
    """For hosts with one rank on the CPU: a thread codes each part, and sends it directly to all others.

    Gloo's all-gather would go round a ring with a round trip at each host, and only two can run at once.
    """

    def __init__(self, grid: RankGrid, group: dist.ProcessGroup) -> None:
        self._grid, self._group = grid, group
        self._others = [(grid.rank + distance) % grid.world for distance in range(1, grid.world)]

    def start(self, gradient: Tensor, code: ScaledCode, number: int) -> Callable[[], None]:
        code_kernels(gradient)  # so that no two threads load them
        future, tag = Future[None](), FIRST_TAG + next(_tags) % TAGS

        def run() -> None:
            try:
                self._exchange(gradient, code, _seed(self._grid, number), tag)
                future.set_result(None)
            except BaseException as error:  # whoever completes the exchange gets it
                future.set_exception(error)

        in_thread(run)
        return future.result

    def _exchange(self, gradient: Tensor, code: ScaledCode, seed: int, tag: int) -> None:
        messages = gradient.new_empty(self._grid.world, code.message_bytes, dtype=torch.uint8)
        own = messages[self._grid.rank]
        transfers = [dist.irecv(messages[rank], rank, self._group, tag) for rank in self._others]
        code.encode(gradient, seed, own)
        transfers += [dist.isend(own, rank, self._group, tag) for rank in self._others]
        for transfer in filter(None, transfers):
            transfer.wait()
        code.decode_mean(messages, gradient)


def _seed(grid: RankGrid, number: int) -> int:
    return seeds.entropy("eden", grid.worker, number)
