"""The interface that strategies use; it is the same on every cluster.

Calls that can be built from others are written here, once. Calls that raise NotImplementedError belong to the cluster:
`simulated.node.SimulatedNode` answers them under a virtual clock, `processes.node.ProcessNode` in real time.

Shapes: a model has T trainable parameters and P numbers in all, with batch statistics and other float buffers.
"""

from collections.abc import AsyncIterator, Sequence
from copy import copy
from dataclasses import replace
from itertools import pairwise

import numpy as np
from torch import Tensor

from manyhands import seeds
from manyhands.nodes.collectives import NATIVE, Collective, Native
from manyhands.nodes.layout import Ranges
from manyhands.nodes.message import NOTHING, Message, Tensors
from manyhands.nodes.talking import TalkingNode
from manyhands.tasks.sampler import Batch, Sampler, TurnSampler
from manyhands.training.loss import Contrast, Objective
from manyhands.updates.compression import Uncompressed


class Node(TalkingNode):
    """One participant, as its strategy sees it. Workers have ranks 0 … W-1, servers the ranks after that."""

    # ---- what this node holds

    def shards(self, vector: Tensor) -> list[Tensor]:
        """Cut a vector over the parameters [T] into one part for each server: views."""
        count = len(self.servers)
        return [vector[self.layout.shard(place, count)] for place in range(count)]

    def kept(self, name: str, initial: Tensor | None = None) -> Tensor:
        """A tensor that outlives the epoch or round, and is saved in checkpoints.

        It starts as a copy of ``initial``, or of the weights that all nodes began with.
        """
        if name not in self.state:
            self.state[name] = (self.initial_weights if initial is None else initial).clone()
        return self.state[name]

    # ---- loops that drive the training; after each epoch or round the cluster evaluates and saves

    async def epochs(self) -> AsyncIterator[int]:
        """The numbers of the remaining epochs. They end early if the run has reached the accuracy to train for."""
        self.account.ledger.hold("weights", self.model_bytes)
        if not self.restored:
            await self._end_round()  # evaluates the untrained model
        while not self.over and self.completed < self.plan.total:
            if self.steps_done >= self.changes_at:
                await self._stop_for_change()
            yield self.completed
            await self._land_mean()
            self.completed += 1
            self.progress = self.completed / self.plan.total
            await self._end_round()

    rounds = epochs

    async def _stop_for_change(self) -> None:
        """Wait until all coordinators are here. Then workers crash or return, and the strategy starts again."""
        raise NotImplementedError

    async def stay_away(self) -> None:
        """What a worker does from its crash until its return, instead of the strategy: nothing."""
        async for _ in self.incoming(self.coordinators[0]):
            pass

    async def _end_round(self) -> None:
        """Wait until all coordinators are here and the cluster has evaluated and saved the run, off the clock."""
        raise NotImplementedError

    @property
    def steps_per_epoch(self) -> int:
        """Steps of each worker in an epoch: ceil(all samples / (workers · batch size))."""
        return self.plan.steps_per_epoch

    async def steps(self) -> AsyncIterator[int]:
        """The numbers of the remaining steps."""
        async for epoch in self.epochs():
            for place in range(self.begun, self.steps_per_epoch):
                step = epoch * self.steps_per_epoch + place
                if step >= self.changes_at:
                    self.begun = place
                    await self._land_mean()
                    await self._stop_for_change()
                self.advance(place / self.steps_per_epoch)
                await self._travel()
                yield step
            self.begun = 0

    def advance(self, share: float) -> None:
        """Set the share of the current epoch or round that is done, 0 to 1; the learning rate follows."""
        self.progress = (self.completed + share) / self.plan.total

    async def batches(self) -> AsyncIterator[Batch]:
        """A batch of the worker's own samples for each remaining step. The last one of an epoch may be smaller."""
        async for step in self.steps():
            yield self.next_batch(step)

    async def incoming(self, source: int) -> AsyncIterator[Message]:
        """The messages of a coordinator, until it has finished."""
        while True:
            message = await self._next_message(source)
            if message is None:
                return
            yield message
            del message  # thousands of clients wait here, and none should keep its last message in memory

    async def next_shared_step(self) -> int | None:
        """Take a step of those that all workers share in an epoch, with ``next_batch(number // workers)``, if any."""
        limit = self.steps_per_epoch * len(self.workers)
        number = await self.next_number(self.completed, limit)
        if number is not None:
            self.advance(number / limit)
        return number

    async def next_number(self, pool: int, limit: int) -> int | None:
        """The next of ``limit`` numbers from 0 that all workers share. Each pool has its own; None if none is left."""
        raise NotImplementedError

    # ---- batches and random choices

    def next_batch(self, step: int | None = None) -> Batch:
        """The next batch of this worker's samples. In the last step of an epoch, it has the rest of them.

        ``step``: counts from the start of the run; by default, the number of batches that this worker has drawn.
        """
        assert self.sampler is not None, "servers hold no samples"
        batch = self._draw(self.sampler, step)
        return replace(batch, upcoming=self._draw(copy(self.sampler), batch.step + 1)) if self.reads_ahead else batch

    def _draw(self, sampler: Sampler, step: int | None) -> Batch:
        number = sampler.drawn
        step = number if step is None else step
        ends_epoch = (step + 1) % self.plan.steps_per_epoch == 0
        indices = sampler.next_batch(self.plan.last_batch if ends_epoch else None)
        place = step % self.plan.steps_per_epoch
        return Batch(indices, number, step, ends_epoch, actor=sampler.actor, epoch=self._epoch, place=place)

    def local_batches(self, epochs: int, steps: int = 0) -> list[Batch]:
        """The batches of ``epochs`` whole passes over this worker's samples, or ``steps`` batches of the stream."""
        assert self.sampler is not None, "servers hold no samples"
        if steps:
            return [self.next_batch() for _ in range(steps)]
        batches: list[Batch] = []
        actor, epoch, first = self.sampler.actor, self._epoch, self.sampler.drawn
        for _ in range(epochs):
            number = self.sampler.drawn
            passed = enumerate(self.sampler.one_pass(), number)
            batches += [Batch(indices, each, actor=actor, epoch=epoch, place=each - first) for each, indices in passed]
        if self.reads_ahead:
            batches[:-1] = [replace(batch, upcoming=upcoming) for batch, upcoming in pairwise(batches)]
        return batches

    def whole_batch(self) -> Batch:
        """All samples of this worker in one batch."""
        assert self.sampler is not None, "servers hold no samples"
        number, indices = self.sampler.whole()
        return Batch(indices, number, actor=self.sampler.actor, epoch=self._epoch)

    def batch_of(self, tensors: Sequence[Tensor], number: int) -> Batch:
        """A batch of samples from a message, as `load` returns them; ``number``: the sender's count."""
        return Batch(np.empty(0, dtype=np.int64), number, tensors=tuple(tensors), epoch=self._epoch)

    def choose(
        self, candidates: Sequence[int], size: int, *purpose: int | str, shares: Sequence[float] | None = None
    ) -> list[int]:
        """Draw ``size`` candidates without replacement, in ascending order; every node draws the same.

        ``shares``: the probability of each to be drawn first, adding up to 1; uniform by default.
        """
        chosen = seeds.stream(self.seed, *purpose).choice(len(candidates), size, replace=False, p=shares)
        return [candidates[i] for i in sorted(chosen.tolist())]

    # ---- computing

    async def gradient(self, batch: Batch) -> Tensor:
        """The gradient of the loss on a batch at the node's weights, float32 [T]."""
        await self._act_for(batch)
        if self.groups:
            return await self.clip(await self.part_gradient(batch))
        self.note_memory()
        return await self._gradient(batch)

    async def _gradient(self, batch: Batch) -> Tensor:
        """The gradient if this node has the whole model."""
        raise NotImplementedError

    async def mean_gradient(self, batch: Batch, collective: Collective = NATIVE) -> Tensor:
        """The mean over all workers of their gradients on their batches, float32 [T].

        The cluster's own collective overlaps with the computation; others, and compression, start after it.
        """
        await self._act_for(batch)
        if self.groups:
            return await self.clip(await self.mean(await self.part_gradient(batch), collective))
        if isinstance(collective, Native) and isinstance(self.compression, Uncompressed):
            return await self._overlapped_mean_gradient(batch)
        return await self.mean(await self.gradient(batch), collective)

    async def _overlapped_mean_gradient(self, batch: Batch) -> Tensor:
        """The mean gradient; each part is averaged while the next one is computed."""
        raise NotImplementedError

    async def load(self, batch: Batch) -> Tensors:
        """The samples of a batch, prepared for the model: the inputs [b, …], and last the targets [b, …]."""
        await self._act_for(batch)
        return await self._load(batch)

    async def _load(self, batch: Batch) -> Tensors:
        raise NotImplementedError

    async def train(
        self,
        batches: Sequence[Batch],
        *,
        pull: float = 0.0,
        anchor: Tensor | None = None,
        offset: Tensor | None = None,
        fixed: Ranges = (),
        contrast: tuple[float, float, Tensor, Tensor] | None = None,
    ) -> bool:
        """Take one local step on each batch, with a fresh optimizer, on F(w) + ⟨offset, w⟩ + pull/2 · ‖w − anchor‖².

        ``anchor`` and ``offset``: float32 [T]. ``fixed``: positions of parameters that do not change; their gradients
        are computed all the same. ``contrast``: the fields of a `Contrast`, a further term of the loss.
        Returns False if the node was halted before the last step: a node that keeps weights then has its old ones.
        """
        await self._act_for(*batches)
        if "optimizer" not in self.account.ledger.memory:
            self.note_memory(self.optimizer.state_like(self.parameters))
        if self.optimizer.position(self._epoch, 0) is not None:  # as if this client had taken part in every round
            steps = enumerate(batches, self._epoch * len(batches))
            batches = [replace(batch, position=self.optimizer.position(self._epoch, step)) for step, batch in steps]
        before = self.weights.clone() if self.keeps_weights and self.job != NOTHING else None
        objective = Objective(pull, anchor, offset, fixed)
        done = await self._train(batches, objective, Contrast(*contrast) if contrast else None)
        if not done and isinstance(self.sampler, TurnSampler):
            self.sampler.skip()
        if before is not None and not done:
            self.weights = before
        return done

    async def _train(self, batches: Sequence[Batch], objective: Objective, contrast: Contrast | None) -> bool:
        """Take the steps, which change the node's weights. False if ``job`` was halted before the last."""
        raise NotImplementedError

    @property
    def _epoch(self) -> int:
        """The number of the current epoch or round, which workers know from the messages of their server."""
        return int(self.progress * self.plan.total + 1e-9)

    def reach(self, steps: int, pull: float = 0.0) -> float:
        """How far local steps go if every gradient is 1, in learning rates; with plain SGD, the number of steps."""
        return self.optimizer.reach(steps, self.lr * pull)

    def step(self, gradient: Tensor, scale: float = 1.0) -> None:
        """Take one step of the node's own optimizer; gradient float32 [T], learning rate times ``scale``."""
        parameters = self.parameters
        if not self.optimizer_state:
            self.optimizer_state = self.optimizer.init(parameters)
            self.note_memory(self.optimizer.state_like(parameters))
        mask = self.decay_mask[self.shard] if self.decay_mask is not None else None
        self.optimizer.seek(self.optimizer_state, self.optimizer.position(self._epoch, None))
        if self.uses_all:
            self.optimizer.step(parameters, gradient, self.optimizer_state, self.lr * scale, mask, self.layout.shapes)
        else:
            shapes = self.layout.pieces(self.shard)
            self.optimizer.step_used(parameters, gradient, self.optimizer_state, self.lr * scale, mask, shapes)
        self.vector_bytes += 3 * gradient.nbytes + 2 * sum(state.nbytes for state in self.optimizer_state.values())
        self.matrix_flops += self.optimizer.flops(self.layout.shapes)

    # ---- time and deadlines

    async def now(self) -> float:
        """The time on the cluster's clock, in seconds."""
        raise NotImplementedError

    async def sleep(self, seconds: float) -> None:
        """Do nothing for a while."""
        raise NotImplementedError

    async def halt(self, ranks: Sequence[int], job: int) -> None:
        """Tell nodes to stop the local steps of a job (``Node.job``) after their current batch, or not to start them.

        Does not wait for them. Messages on their way still arrive. The command takes one latency and no bytes.
        """
        raise NotImplementedError
