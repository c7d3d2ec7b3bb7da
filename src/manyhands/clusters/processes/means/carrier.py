"""Carries the parts of a mean between processes, while the node works on other parts."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes import exchanges, wire
from manyhands.clusters.processes.account import Timer
from manyhands.clusters.processes.means.ddp import count_numbers
from manyhands.clusters.processes.memory import ReusedVectors
from manyhands.clusters.processes.shared.group import shared_group
from manyhands.nodes.collectives import ALL_GATHER, NATIVE, REDUCE_SCATTER, HalfRing, Native
from manyhands.nodes.node import Node
from manyhands.updates.chunks import Piece
from manyhands.updates.exchange import Combine, Started, part_length


@dataclass(frozen=True)
class ProcessCarrier:
    """A `Carrier` over the ``group`` of a node's workers. ``book`` books the time of a wait that has just ended."""

    node: Node
    group: dist.ProcessGroup | None
    messages: wire.Wire
    reused: ReusedVectors
    timer: Timer
    book: Callable[[], None]

    def part_length(self, size: int) -> int:
        return part_length(size, len(self.node.workers))

    def empty(self, size: int, like: Tensor) -> Tensor:
        return self.reused.empty(size, like)

    async def start_all_reduce(self, vector: Tensor) -> Started[Tensor]:
        self._count(vector, len(vector), NATIVE)
        is_over_sockets = vector.is_cpu and not shared_group(self.group)
        if is_over_sockets and len(self.node.workers) == 2:  # a ring would send the same bytes, but pause in between
            exchange = self._swap([vector] * 2)
        else:
            exchange = exchanges.start_sum(vector, self.group)

        async def finish() -> Tensor:
            total, *others = self._wait(exchange)
            for term in others:
                total += term
            return total.div_(len(self.node.workers))

        return finish

    async def start_all_to_all(self, rows: Tensor) -> Started[Sequence[Tensor]]:
        self._count(rows, rows.numel(), REDUCE_SCATTER)
        if rows.is_cpu:
            exchange = self._swap(rows.unbind())
        else:
            exchange = exchanges.start_rows(rows, self.node.place, self.group, self.reused)

        async def finish() -> Sequence[Tensor]:
            return self._wait(exchange)

        return finish

    async def start_all_combine(self, message: Tensor, combine: Combine, size: int) -> Started[Iterable[Piece]]:
        sizes = [len(message)] * len(self.node.workers)
        self._count(message, sum(sizes), ALL_GATHER)
        if message.is_cpu:
            exchange = self._swap([message] * len(sizes))
        else:
            exchange = exchanges.start_all_gather(message, sizes, self.node.place, self.group, self.reused)

        async def finish() -> Iterable[Piece]:
            return combine(self._wait(exchange))

        return finish

    def _swap(self, parts: Sequence[Tensor]) -> exchanges.Exchange:
        """Gloo writes to its sockets in this call, as far as their buffers allow, which is no computing."""
        self.timer.arithmetic()
        exchange = self.messages.start_swap(dict(zip(self.node.workers, parts, strict=True)), self.group, self.reused)
        self.timer.lap("exposed", "all-reduce")
        return exchange

    def _count(self, like: Tensor, numbers: int, collective: Native | HalfRing) -> None:
        count_numbers(self.node, numbers, like.itemsize, self.node.workers, collective)

    def _wait(self, exchange: exchanges.Exchange) -> list[Tensor]:
        self.timer.arithmetic()
        result = exchange.result()
        self.book()
        return result
