"""The calls with which a node in its own process communicates, whatever computes its gradients."""

import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import ClassVar

import torch
from torch import Tensor

from manyhands.clusters.processes import exchanges
from manyhands.clusters.processes.account import Stopwatch, Timer, Timestamp, Transfer
from manyhands.clusters.processes.connections import Connections
from manyhands.clusters.processes.exchanges import Exchange, add_up
from manyhands.clusters.processes.heartbeat import waiting
from manyhands.clusters.processes.means.background_swap import BackgroundSwaps
from manyhands.clusters.processes.means.carrier import ProcessCarrier
from manyhands.clusters.processes.means.ddp import count, count_numbers
from manyhands.clusters.processes.memory import ReusedVectors
from manyhands.clusters.processes.shared.group import SharedGroup, shared_group
from manyhands.clusters.processes.wire import Abandoned, Kind, MessageHeader
from manyhands.learner.mesh import Axis, Ranks
from manyhands.nodes.collectives import ALL_GATHER, NATIVE, REDUCE_SCATTER, Collective, HalfRing, Native, sum_of_parts
from manyhands.nodes.message import NOTHING, Message, Tensors
from manyhands.nodes.node import Node
from manyhands.updates.chunks import Piece
from manyhands.updates.compression import Coder, MeanOver
from manyhands.updates.exchange import Carrier, SoleCarrier, Started, Update, part_length


@dataclass(eq=False, kw_only=True, repr=False)
class ConnectedNode(Node):
    """A node that sends and receives in real time.

    A strategy's own arithmetic takes time as well. So each call first books the time since the last one as arithmetic,
    and at its end its own time as a lap.
    """

    is_in_lockstep: ClassVar[bool] = False
    """whether all workers wait for a swap at the same point. A script may need its result earlier at one rank"""
    links: Connections
    watch: Stopwatch
    polls: bool = False
    """whether nodes look for messages, which must then be announced"""
    reused: ReusedVectors = field(default_factory=ReusedVectors)
    reused_parts: ReusedVectors = field(default_factory=ReusedVectors)
    """the memory for the parts of means"""
    received: int = 0
    """messages that the strategy has received"""
    order: list[int] = field(default_factory=list)
    """what chance has decided since the last report, such as whose message came first, or who took which step"""

    def __post_init__(self) -> None:
        self.timer = Timer(self, self.watch, self.initial_weights.device)

    # ---- messages, collective operations and shared steps

    async def send(self, to: int, *tensors: Tensor, tag: int = 0) -> None:
        self.timer.arithmetic()
        size = self.links.wire.send(to, Kind.DATA, *tensors, progress=self.progress, tag=tag)
        if self.polls:
            self.links.channel.announce(to)
        self.timer.lap("exposed", f"to {to}")
        self.account.ledger.note_sent(size, to)

    async def ask(self, sources: Iterable[int]) -> None:
        self.timer.arithmetic()
        for source in sources:
            self.links.wire.ask(source, self.watch.wall)
        self.timer.lap("exposed", "asking for messages")

    async def _next_message(self, source: int | None, until: float | None = None) -> Message | None:
        self.timer.arithmetic()
        if until is not None and not self.links.channel.wait(self.received, until - self.watch.now() / 1e9):
            self.timer.lap("waiting", "for anybody")
            self.order.append(NOTHING)
            return None
        return self._take(source)

    async def poll(self) -> Message | None:
        self.timer.arithmetic()
        announced = self.links.channel.announced()
        self.timer.lap("exposed", "polling")
        if announced > self.received:
            return self._take(None)
        self.order.append(NOTHING)
        return None

    def _take(self, source: int | None) -> Message | None:
        """Wait for the next message. The time until its header is here counts as waiting, the rest as communication."""
        if arriving := self.links.wire.arriving(source):
            with waiting(source):
                header, tensors, travelled = arriving.result()
            self.timer.arrived(travelled)
            return self._message(header, tensors)
        while True:
            header = self.links.wire.receive_header(source)
            self.timer.lap("waiting", f"for {'anybody' if source is None else source}")
            if header.kind == Kind.CLOSE:
                if header.tag:
                    raise Abandoned(header)
                return None
            if header.kind == Kind.DATA:
                break
            self._answer(header)
        tensors = self.links.wire.receive_tensors(header)
        self.timer.lap("exposed", f"from {header.source}")
        if source is None:
            self.order.append(header.source)
        return self._message(header, tensors)

    def _answer(self, header: MessageHeader) -> None:
        """Handle a message of the cluster itself."""
        raise AssertionError(header.kind)

    def _message(self, header: MessageHeader, tensors: Tensors) -> Message:
        """A message that has arrived; it counts from now on."""
        self.received += 1
        self.account.ledger.note_received(sum(tensor.nbytes for tensor in tensors))
        self.progress = max(self.progress, header.progress)
        return Message(header.source, tensors, header.tag)

    async def next_number(self, pool: int, limit: int) -> int | None:
        self.timer.arithmetic()
        number = self.links.channel.next_number(pool)
        self.timer.lap("exposed", "next step")
        self.order.append(number if number < limit else NOTHING)
        return number if number < limit else None

    async def all_reduce(self, tensor: Tensor, collective: Collective = NATIVE) -> Tensor:
        factor = self.weighting.factor
        return await self._even_mean(tensor if factor == 1 else tensor * factor, collective)

    async def _even_mean(self, tensor: Tensor, collective: Collective) -> Tensor:
        if not isinstance(collective, Native):
            return await collective.mean(self, tensor)
        return self._average_in_place(tensor.clone(memory_format=torch.contiguous_format))

    def _average_in_place(self, tensor: Tensor) -> Tensor:
        if len(self.workers) > 1:
            self.timer.arithmetic()
            add_up(tensor, self.links.group_for(self.workers, tensor), len(self.workers))
            count(self, tensor, self.workers)
            self._book_collective()
        return tensor

    @property
    def _shares_memory(self) -> bool:
        """Whether the collective operations of its workers go through shared memory."""
        return self.links.shares_memory(self.workers)

    async def _mean_pieces(
        self, update: Update, collective: Collective, stream: str, decay: float, over: MeanOver
    ) -> AsyncIterator[Piece]:
        async for piece in super()._mean_pieces(update, collective, stream, decay, over):
            yield piece
        self.reused_parts.trim()

    def _carrier(self, coder: Coder, collective: Collective) -> Carrier:
        if len(self.workers) == 1:
            return SoleCarrier()
        if not isinstance(collective, Native):
            return super()._carrier(coder, collective)
        return self._native_carrier()

    async def _all_to_all(self, rows: Tensor) -> Sequence[Tensor]:
        finish = await self._native_carrier().start_all_to_all(rows)
        return await finish()

    def _native_carrier(self) -> ProcessCarrier:
        group = self.links.group_for(self.workers, self.initial_weights)
        return ProcessCarrier(self, group, self.links.wire, self.reused_parts, self.timer, self._book_collective)

    def _is_worth_cutting(self, vector: Tensor) -> bool:
        size, workers = vector.numel(), len(self.workers)
        over_sockets = workers > 1 and vector.is_cpu and self.initial_weights.is_cpu and not self._shares_memory
        return over_sockets and vector.dim() == 1 and size > part_length(size, workers)

    async def _add_up(self, tensor: Tensor, axis: Axis) -> Tensor:
        ranks = self.setup.groups[axis]
        if len(ranks) == 1:
            return tensor
        total = tensor.clone(memory_format=torch.contiguous_format)
        self.timer.arithmetic()
        add_up(total, self.links.group_for(ranks, total))
        count(self, total, ranks)
        self._book_collective()
        return total

    async def reduce_scatter(self, vector: Tensor) -> Tensor:
        parts = vector.tensor_split(len(self.workers))
        if self._shares_memory and vector.dim() == 1 and vector.is_floating_point():
            mean = self.reused.empty(len(parts[self.place]), vector)
            with self._in_shared_memory(vector, REDUCE_SCATTER) as shared:
                shared.reduce_scatter([part.detach() for part in parts], mean)
            return mean
        terms = self._exchange(vector, [len(parts[self.place])] * len(parts), REDUCE_SCATTER)
        return sum_of_parts(terms, self.place) / len(parts)

    async def all_gather(self, tensor: Tensor, sizes: Sequence[int] | None = None) -> list[Tensor]:
        count = len(self.workers)
        gathered = self._exchange(tensor.flatten(), sizes or [tensor.numel()] * count, ALL_GATHER)
        if self.setup.has_own_code or not (sizes and self.setup.groups):  # `gather_weights` makes its own copy
            gathered[self.place] = gathered[self.place].clone()
        return gathered if sizes else [each.view(tensor.shape) for each in gathered]

    async def _gather_weights(self, share: Tensor, sizes: Sequence[int], room: Callable[[], Tensor]) -> list[Tensor]:
        if not self._shares_memory or self.compressor.wire:
            return await super()._gather_weights(share, sizes, room)
        shares = list((vector := room()).split_with_sizes(list(sizes)))
        shares[self.place].copy_(share)
        with self._in_shared_memory(vector, ALL_GATHER) as shared:
            shared.all_gather(shares)
        return shares

    @contextmanager
    def _in_shared_memory(self, whole: Tensor, collective: HalfRing) -> Iterator[SharedGroup]:
        """Count and book an operation of all workers on a vector, which the block does without further copies."""
        group = self.links.groups[self.workers]
        shared = shared_group(group)
        assert shared
        self.timer.arithmetic()
        count(self, whole, self.workers, collective)
        with exchanges.expecting(), waiting(group=group):
            yield shared
        self._book_collective()

    async def _add_up_positions(self, tensor: Tensor) -> Tensor:
        ranks = self.setup.groups["tensor"]
        parts = tensor.chunk(len(ranks), dim=1)
        sizes = [part.numel() for part in parts]
        first, *others = self._exchange(torch.stack(parts).flatten(), sizes, REDUCE_SCATTER, ranks)
        return sum(others, first).view(parts[0].shape)

    async def _gather_positions(self, tensor: Tensor) -> Tensor:
        ranks = self.setup.groups["tensor"]
        parts = self._exchange(tensor.flatten(), [tensor.numel()] * len(ranks), ALL_GATHER, ranks)
        return torch.cat([part.view(tensor.shape) for part in parts], dim=1)

    async def _start_all_reduce(self, tensor: Tensor) -> Started[Tensor]:
        if len(self.workers) == 1:
            return await super()._start_all_reduce(tensor)
        vector, shape = tensor.detach().flatten() * self.weighting.factor, tensor.shape  # a copy, to add up in place
        received = self._in_background(vector, (), NATIVE, "all-reduce")

        async def mean() -> Tensor:
            (total,) = await received()
            return total.div_(len(self.workers)).view(shape)

        return mean

    async def _start_all_gather(self, tensor: Tensor, sizes: Sequence[int]) -> Started[list[Tensor]]:
        if len(self.workers) == 1:
            return await super()._start_all_gather(tensor, sizes)
        return self._in_background(tensor, sizes, ALL_GATHER, "all-gather")

    async def _start_reduce_scatter(self, vector: Tensor) -> Started[Tensor]:
        if len(self.workers) == 1:
            return await super()._start_reduce_scatter(vector)
        parts = vector.tensor_split(len(self.workers))
        received = self._in_background(vector, [len(parts[self.place])] * len(parts), REDUCE_SCATTER, "reduce-scatter")

        async def mean() -> Tensor:
            return sum_of_parts(await received(), self.place) / len(parts)

        return mean

    def _exchange(
        self, vector: Tensor, sizes: Sequence[int], collective: HalfRing, ranks: Ranks | None = None
    ) -> list[Tensor]:
        """All-gather vectors of these sizes among the workers or these ranks, or get the terms of a reduce-scatter."""
        if len(sizes) == 1:
            return [vector]
        received = self._start_exchange(vector, sizes, collective, ranks or self.workers).result()
        self._book_collective()
        return received

    def _start_exchange(
        self, vector: Tensor, sizes: Sequence[int], collective: Native | HalfRing, ranks: Ranks
    ) -> Exchange:
        self.timer.arithmetic()
        whole = sum(sizes) if collective == ALL_GATHER else len(vector)
        count_numbers(self, whole, vector.itemsize, ranks, collective)
        place, group = ranks.index(self.rank), self.links.group_for(ranks, vector)
        if collective == NATIVE:
            return exchanges.start_sum(vector, group)
        if collective == ALL_GATHER:
            return exchanges.start_all_gather(vector, sizes, place, group, self.reused)
        return exchanges.start_reduce_scatter(vector.tensor_split(len(ranks)), place, group, self.reused)

    def _in_background(
        self, vector: Tensor, sizes: Sequence[int], collective: Native | HalfRing, name: str
    ) -> Started[list[Tensor]]:
        """Start an exchange that runs while this node computes. Its time is hidden until the node waits for it."""
        timer, exchange = self.timer, self._start_exchange(vector, sizes, collective, self.workers)
        timer.lap("exposed", name)
        if not exchange.runs_in_background:

            async def exchange_now() -> list[Tensor]:
                timer.arithmetic()
                received = exchange.result()
                self._book_collective()
                return received

            return exchange_now
        start, ends = timer.timestamp(), list[Timestamp]()
        exchange.at_end(lambda: ends.append(timer.timestamp()))

        async def finish() -> list[Tensor]:
            timer.arithmetic()
            end = ends[0] if ends else None
            received = exchange.result()
            end = end or timer.timestamp()

            def book(now: Timestamp) -> None:
                timer.booked = self.account.book_transfer(timer.booked, start.before(now), end.before(now), name)

            timer.later(book)
            return received

        return finish

    @cached_property
    def swaps(self) -> BackgroundSwaps:
        return BackgroundSwaps(self.links.wire, self.watch.wall)

    async def _start_swap(self, messages: Sequence[Tensor]) -> Started[list[Tensor]]:
        timer, ledger = self.timer, self.account.ledger
        timer.arithmetic()
        start = self.swaps.defer if self._shares_memory and self.is_in_lockstep else self.swaps.start
        arrival, size = start(messages, self.workers, self.links.groups[self.workers]), len(messages[0])
        others = [rank for rank in self.workers if rank != self.rank]
        for rank in others:
            ledger.note_sent(size, rank)
        timer.lap("exposed", "to all")

        async def finish() -> list[Tensor]:
            timer.arithmetic()
            arrived, start, end = arrival()

            def book(_: Timestamp) -> None:
                timer.booked = self.account.book_transfer(timer.booked, start, end, "from all")

            timer.later(book)
            for _ in others:
                self.account.ledger.note_received(size)
            return arrived

        return finish

    def _book_collective(self) -> None:
        """Book a collective operation that has just ended, since the last lap."""
        timer, end = self.timer, self.timer.timestamp()

        def book(now: Timestamp) -> None:
            ready, done = timer.booked, end.before(now)
            timer.operate(ready, [Transfer("all-reduce", ready, done)], done)

        timer.later(book)

    # ---- time

    async def now(self) -> float:
        self.timer.arithmetic()
        self.order.append(self.watch.now())
        return self.order[-1] / 1e9

    async def sleep(self, seconds: float) -> None:
        self.timer.arithmetic()
        time.sleep(seconds)
        self.timer.lap("waiting", "asleep")
