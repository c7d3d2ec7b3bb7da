"""A cluster of your own: each node is a task of asyncio, and messages go through queues.

    manyhands train --cluster examples/own_cluster.py:Asyncio --strategy fedavg --workers 4 --rounds 3

Replace the queues with your own transport, and the strategies run over it. This interface is unstable: any
release may change it.

`Backend.run` starts the nodes, and calls a `RunWriter` after each epoch or round. If your nodes are in several
processes, send a `NodeReport` from each node to one process, and call ``end_round`` there.

A node implements the eight abstract methods of `Node`, as `AsyncioNode` does below. A message must carry its tag, the
sender's progress, and copies of the tensors. Messages between two nodes must arrive in the order in which they were
sent. `Node` builds all-reduce and the other collective operations from your methods. If your transport has faster
versions of these operations, override them.

In `Backend.offers`, list the optional calls that you implement:

    offer         implement                                   needed by
    poll          poll, and ``until`` in _next_message        deadlines, ad-psgd, decoupled-diloco
    halt          halt                                        deadlines, over-selection, dd-ppo
    next_number   next_number                                 workers that share the steps of an epoch
    forward       _pass, _add_up                              zero, pipeline, tensor-parallel, --mesh
    outputs       _outputs                                    ape-x
    act           _act                                        reinforcement learning
    crash         _stop_for_change                            --faults crash

Benchmarks and predictions of time work only with the built-in clusters.
"""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from torch import Tensor

from manyhands import Backend, Batch, Cluster, Message, Node, Tensors, UserError
from manyhands.unstable import Contrast, Experiment, Objective, Run, Runtime, RunWriter


class Room:
    """What the nodes of one run share."""

    def __init__(self, runtime: Runtime, run: Run) -> None:
        self.experiment, self.learner = runtime.experiment, runtime.make_learner()
        self.writer = RunWriter(runtime, run, self.learner)
        make = runtime.make_nodes(self.learner, partial(AsyncioNode, room=self))
        self.nodes = [make(rank) for rank in range(self.experiment.specification.nodes)]
        self.barrier = asyncio.Barrier(len(self.experiment.coordinators))
        self.start = time.perf_counter_ns()
        if run.resume:
            checkpoint = self.writer.resume()
            self.start -= checkpoint.now
            for node in self.nodes:
                checkpoint.restore(node)

    def now(self) -> int:
        return time.perf_counter_ns() - self.start

    async def train(self) -> None:
        """Run the strategy at every node, until the coordinators have finished or a node fails."""
        strategy = self.experiment.specification.strategy
        tasks = [asyncio.create_task(getattr(strategy, node.role)(node)) for node in self.nodes]
        while not all(tasks[rank].done() for rank in self.experiment.coordinators):
            done, _ = await asyncio.wait([one for one in tasks if not one.done()], return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()

    async def end_round(self) -> None:
        while any(node.inbox and node.has_mail.is_set() for node in self.nodes):  # a checkpoint has no messages
            await asyncio.sleep(0)
        now = self.now()
        for node in self.nodes:
            node.account.ledger.fill(now)  # a node that does not compute is waiting
        self.writer.end_round_of(self.nodes, now)
        self.start += self.now() - now  # evaluations do not count


@dataclass(eq=False, kw_only=True)
class AsyncioNode(Node):
    """The calls that every cluster has. `Node` builds all-reduce and the others from them."""

    room: Room
    inbox: list[tuple[Message, float]] = field(default_factory=list)
    """each message with the progress of its sender, from which workers know the learning rate"""
    has_mail: asyncio.Event = field(default_factory=asyncio.Event)

    async def send(self, to: int, *tensors: Tensor, tag: int = 0) -> None:
        receiver, size = self.room.nodes[to], sum(tensor.nbytes for tensor in tensors)
        receiver.inbox.append((Message(self.rank, tuple(tensor.clone() for tensor in tensors), tag), self.progress))
        receiver.has_mail.set()
        self.account.ledger.note_sent(size, to)
        receiver.account.ledger.note_received(size)

    async def _next_message(self, source: int | None, until: float | None = None) -> Message | None:
        while True:
            for place, (message, progress) in enumerate(self.inbox):
                if source in (None, message.source):
                    del self.inbox[place]
                    self.progress = max(self.progress, progress)
                    return message
            self.has_mail.clear()
            await self.has_mail.wait()

    async def _gradient(self, batch: Batch) -> Tensor:
        with self._computing():
            gradient, loss = self.room.learner.gradient(self.weights, batch, self.rank)
        self.meter.note_loss(loss, len(batch), batch.number)
        return gradient

    async def _train(self, batches: Sequence[Batch], objective: Objective, contrast: Contrast | None) -> bool:
        with self._computing():
            losses = self.room.learner.train(
                self.weights, batches, self.rank, self.optimizer, self.lr, self.setup.decay_mask, objective, contrast
            )
        for batch, loss in zip(batches, losses, strict=False):
            self.meter.note_loss(loss, len(batch), batch.number)
        return True

    async def _load(self, batch: Batch) -> Tensors:
        return self.room.learner.loader.tensors(batch, self.place)

    async def _end_round(self) -> None:
        if self.timeline.evaluates_after(self.completed):
            if await self.room.barrier.wait() == 0:
                await self.room.end_round()
            await self.room.barrier.wait()

    async def now(self) -> float:
        return self.room.now() / 1e9

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @contextmanager
    def _computing(self) -> Iterator[None]:
        start = self.room.now()
        yield
        self.account.book("compute", start, self.room.now())


class AsyncioBackend(Backend):
    def check(self, experiment: Experiment) -> None:
        super().check(experiment)
        if (strategy := experiment.specification.strategy).evaluates_while_training:
            raise UserError(f"this cluster evaluates between rounds, but the workers of {strategy.name} never pause")

    def run(self, runtime: Runtime, run: Run) -> None:
        asyncio.run(Room(runtime, run).train())


@dataclass(frozen=True, kw_only=True)
class Asyncio(Cluster):
    """All nodes take turns in one thread."""

    backend = AsyncioBackend
