"""A node's part of a model that several workers divide: with ZeRO, in a pipeline, or by splitting layers."""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol

import torch
from torch import Tensor, nn

from manyhands.learner.mesh import Axis, Ranks
from manyhands.learner.parallel.loss_weighting import LossWeighting
from manyhands.learner.parallel.plan import Tie
from manyhands.learner.parallel.splitting import Chunk, blocks_in
from manyhands.learner.parallel.stage import Of, Stage
from manyhands.learner.step import StepOutput, naming_faults
from manyhands.nodes.compressor import Compressor
from manyhands.nodes.layout import Layout
from manyhands.nodes.message import Tensors
from manyhands.nodes.meter import WorkMeter
from manyhands.nodes.storage import Storage
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.sampler import Batch
from manyhands.updates.chunks import equal_parts
from manyhands.updates.exchange import Started


class MeshCalls(Protocol):
    """The calls of a cluster that a part of a model needs."""

    async def load(self, batch: Batch) -> Tensors: ...
    async def all_gather(self, tensor: Tensor, sizes: Sequence[int]) -> list[Tensor]: ...
    async def _gather_weights(
        self, share: Tensor, sizes: Sequence[int], room: Callable[[], Tensor]
    ) -> list[Tensor]: ...
    async def _add_up(self, tensor: Tensor, axis: Axis) -> Tensor: ...
    async def _add_up_positions(self, tensor: Tensor) -> Tensor: ...
    async def _gather_positions(self, tensor: Tensor) -> Tensor: ...
    async def _start_all_gather(self, tensor: Tensor, sizes: Sequence[int]) -> Started[list[Tensor]]: ...
    async def _start_reduce_scatter(self, vector: Tensor) -> Started[Tensor]: ...
    async def _pass(
        self, kind: str, layer: nn.Module, part: Batch, compute: Callable[[], Tensor | None], half: bool = False
    ) -> Tensor | None: ...
    def _new_gradient(self, size: int) -> Tensor: ...
    def _read_ahead(self, parts: Sequence[Batch], count: int) -> None: ...


@dataclass(eq=False, kw_only=True)
class ModelPart:
    """The layers of one worker. They are in chunks; each computes a micro-batch forward, and later backward."""

    cluster: MeshCalls
    storage: Storage
    meter: WorkMeter
    compressor: Compressor
    optimizer: Optimizer
    rank: int
    workers: Ranks
    """the workers that hold the same part"""
    groups: Mapping[Axis, Ranks]
    """the workers along each axis of the mesh, this one included"""
    seed: int
    accumulated: int
    """the number of batches whose gradients are accumulated for one step"""
    sums: bool
    """whether the loss is a sum over a batch"""
    gradient: Callable[[Batch], Awaitable[Tensor]]
    """the function that computes this part's gradient on a batch, float32 [T]. All holders of the copy must call it"""
    ties: Sequence[Tie]
    """the parameters that other workers of its pipeline have too"""
    recomputed_bytes: int
    """what the backward pass of a block that recomputes itself needs for each sample"""
    counted: Tensor | None = None
    """for each parameter, one over the number of workers that have it, float32 [T]; None: all 1"""
    stage: Stage = field(init=False)
    """what computes the layers"""
    weighing: LossWeighting | None = None
    """the loss normaliser of the current batch; None if each of its samples counts the same"""
    _prefetched: dict[int, list[Started[list[Tensor]]]] = field(default_factory=dict)

    def hold(self, stage: Stage, initial_weights: Tensor) -> None:
        """Let the node hold a ``stage`` in place of the whole model, and begin with its ``initial_weights``."""
        self.stage, storage, layout = stage, self.storage, Layout.of(stage.modules)
        if stage.gathers:  # the weights with which it computes are gathered from all workers
            shapes = tuple((size,) for size in stage.pieces)
            frozen = layout.frozen - sum(matrix.numel() for own in stage.frozen.matrices for matrix in own)
            frozen += sum(map(len, stage.frozen.shares)) // initial_weights.element_size()
            layout = replace(layout, parameters=stage.shares[-1].stop, shapes=shapes, frozen=frozen)
        storage.initial_weights, storage.layout = initial_weights, replace(layout, shapes=layout.shapes or ((0,),))
        if not stage.gathers:
            for number, weights in enumerate(self.by_chunk(storage.parameters)):
                stage.bind(number, weights)
        stage.bind_buffers(storage.buffers)

    @property
    def place(self) -> int:
        """The number of this part's copy of the model."""
        return self.workers.index(self.rank)

    # ---- Passes through the layers

    @property
    def chunks(self) -> Sequence[Chunk]:
        """The layers of this node, in the chunks that its strategy wants."""
        return self.stage.chunks

    def blocks(self, chunk: Chunk) -> Sequence[Chunk]:
        """The layers of a chunk, by the block of the model that they come from."""
        return blocks_in(chunk)

    def micro_batches(self, batch: Batch, count: int | None = None) -> list[Batch]:
        """Cut a batch into ``count`` micro-batches (default: one per accumulated batch) of at least one sample each."""
        parts = batch.split(count or self.accumulated)
        traits = self.stage.traits
        self.stage.weighs = traits.weighs or (len(parts) > 1 and not traits.per_sample)
        self.weighing = LossWeighting(len(batch), len(parts)) if self.stage.weighs else None
        self.cluster._read_ahead(parts, count or self.accumulated)
        return parts

    async def inputs_and_targets(self, part: Batch) -> Tensors:
        """What the first layer of the model takes for a micro-batch, and what `compare` takes."""
        return self.stage.data(part) or await self.cluster.load(part)

    async def forward(self, layer: nn.Module, part: Batch, inputs: Tensor, *more: Tensor) -> Tensor:
        """The outputs of a layer for a micro-batch. The node keeps what the backward pass needs.

        ``more``: further arguments of the layer, which need no gradient.
        """
        compute = partial(self.stage.forward, layer, part, inputs, partial(part.seed, self.seed, self.place), *more)
        outputs = await self.cluster._pass("F", layer, part, naming_faults(part, self.rank)(compute))
        self.meter.account.ledger.hold("activations", self.stage.peak + self.recomputed_bytes * len(part))
        assert outputs is not None
        return outputs

    def set_aside(self, block: Chunk, part: Batch, inputs: Tensor) -> None:
        """Stash the inputs of a block for a micro-batch, and free its other activations (activation checkpointing).

        Call it after the forward pass. `take_up` returns the inputs.
        """
        self.stage.set_aside(block, part.part, inputs)

    def take_up(self, block: Chunk, part: Batch) -> Tensor:
        """Pop the inputs that `set_aside` has stashed, to recompute the block's activations for the backward pass."""
        return self.stage.take_up(block, part.part)

    async def backward(
        self, layer: nn.Module, part: Batch, gradient: Tensor | None = None, of: Of = "all"
    ) -> Tensor | None:
        """The gradient for a layer's inputs, from the gradient for its outputs. None if the inputs are training data.

        With ``of="inputs"``, a later call with ``of="weights"`` computes the gradients of dense weights.
        """
        compute = naming_faults(part, self.rank)(partial(self.stage.backward, layer, part.part, gradient, of))
        return await self.cluster._pass("W" if of == "weights" else "B", layer, part, compute, of != "all")

    def compare(self, part: Batch, outputs: Tensor, targets: Tensor, whole: Batch) -> Tensor:
        """Compute the loss of a micro-batch and record it; returns the loss gradient for the model's outputs."""
        outcome, gradient = self._compare(part, outputs, targets)
        notes = self.rank == self.groups["tensor"][0]  # all that share the layers have the same loss
        if outcome is None:  # in a dry run
            self.meter.account.samples += len(part) if notes and whole.factor else 0
            return gradient(1.0)
        scale = whole.factor * (scaler.scale if (scaler := self.storage.scaler) else 1.0)
        if self.weighing is None:
            if notes:
                loss = outcome.loss.detach()
                self.meter.note_loss(loss / len(part) if self.sums else loss, len(part), part.number)
            return gradient(scale * len(part) / len(whole))
        share, losses = self.weighing.share(part, outcome), self.weighing.losses
        if len(losses) == self.weighing.parts:
            whole.weight = self.weighing.total if self.meter.weigh_batch else None
            self.meter.expect_losses([whole])
            if notes:
                self.meter.note_loss(torch.stack(losses).sum() * self.weighing.correction, len(whole), part.number)
        return gradient(scale * share)

    def _compare(
        self, part: Batch, outputs: Tensor, targets: Tensor
    ) -> tuple[StepOutput | None, Callable[[float], Tensor]]:
        with naming_faults(part, self.rank):
            return self.stage.compare(outputs, targets, partial(part.seed, self.seed, self.place))

    async def weigh(self, part: Batch, forward: Callable[[Batch], Awaitable[Tensors]]) -> None:
        """Find out in advance how much a micro-batch counts, by a forward pass that changes nothing.

        ``forward`` returns the outputs of the model, and the targets.
        """
        statistics = self.storage.buffers.clone()
        outcome, _ = self._compare(part, *await forward(part))
        self.stage.forget()
        self.storage.buffers = statistics
        if outcome and self.weighing:
            self.weighing.note(part, outcome)

    @property
    def correction(self) -> float:
        """What to multiply the gradient of all micro-batches by. Only the workers that `compare` know it."""
        return self.weighing.correction if self.weighing else 1.0

    # ---- Gradients

    def no_gradient(self, size: int) -> Tensor:
        """A vector of zeros to add gradients to, float32. The optimizer skips tensors to which nothing is added."""
        return self.stage.clear(self.cluster._new_gradient(size))

    def collect(self, number: int | None = None, travelling: int = 0) -> Tensor:
        """A vector of zeros, float32, to which backward passes will add the gradients of all chunks, or of one.

        ``travelling``: bytes of other gradients that the node holds meanwhile.
        """
        numbers = range(len(self.chunks)) if number is None else [number]
        sizes = [self.stage.sizes[chunk] for chunk in numbers]
        self.stage.release()
        gradient = self.no_gradient(sum(sizes))
        for chunk, part in zip(numbers, torch.split(gradient, sizes), strict=True):
            self.stage.collect(chunk, part)
        others = 0  # the numbers in the gradients that the node holds besides this one
        if number is not None:
            others = len(self.storage.parameters) + (self.stage.outer if number else 0)
        self.meter.account.ledger.hold("gradients", gradient.nbytes + others * gradient.element_size() + travelling)
        return gradient

    def by_chunk(self, gradient: Tensor) -> Sequence[Tensor]:
        """Split a gradient into one part for each chunk: views."""
        return torch.split(gradient, self.stage.sizes)

    async def add_up_norms(self, gradients: Mapping[int, Tensor]) -> None:
        """Complete the gradients of these chunks. With sequence parallelism, each norm sees only some positions."""
        if parts := [gradient[place] for number, gradient in gradients.items() for place in self.stage.norms[number]]:
            total = await self.add_up(torch.cat(parts), "tensor")
            for part, summed in zip(parts, torch.split(total, [len(part) for part in parts]), strict=True):
                part.copy_(summed)

    async def clip(self, gradient: Tensor) -> Tensor:
        """Clip the gradient of this node's part of the model, by the norm of the whole model's gradient.

        In fp16, this also undoes the loss scale of `compare`, so call it once for each step.
        """
        if scaler := self.storage.scaler:
            gradient = gradient / scaler.scale
            gradient = scaler.checked(gradient, await self.add_up(gradient.sum()[None], "model"))
        if self.optimizer.clip_norm is None:
            return gradient
        squares = (gradient.square() if self.counted is None else gradient.square().mul_(self.counted)).sum()
        total = await self.add_up(squares[None], "model")
        if total.is_meta:
            return gradient
        if total.is_cpu:
            return gradient * self.optimizer.clipping(float(total) ** 0.5)
        return gradient * (self.optimizer.clip_norm / (total.sqrt() + 1e-6)).clamp(max=1.0)  # reading it would wait

    # ---- Collective operations

    async def add_up(self, tensor: Tensor, axis: Axis) -> Tensor:
        """Sum a ``tensor`` over the workers along an ``axis`` of the mesh. All of them must call this."""
        return await self.cluster._add_up(tensor, axis)

    async def add_up_positions(self, tensor: Tensor) -> Tensor:
        """Reduce-scatter a ``tensor`` [b, t, …] over the tensor axis: return this worker's positions [b, t / n, …]."""
        return await self.cluster._add_up_positions(tensor)

    async def gather_positions(self, tensor: Tensor) -> Tensor:
        """All-gather each worker's positions, a ``tensor`` [b, t / n, …], over the tensor axis into [b, t, …]."""
        return await self.cluster._gather_positions(tensor)

    async def start_reduce_scatter(self, vector: Tensor) -> Started[Tensor]:
        """Start a `Node.reduce_scatter`. The ``vector`` must not change until it has ended.

        All workers must start their operations, and wait for them, in the same order.
        """
        return await self.cluster._start_reduce_scatter(vector)

    # ---- Weights of which each worker owns a shard, as in ZeRO

    def share(self, number: int) -> slice:
        """Where this node's shard of a chunk's weights is in the node's own parameters."""
        return self.stage.shares[number]

    async def gather_weights(self, number: int) -> None:
        """Gather the weights of a chunk from the workers, which own a shard each, unless this node has them already."""
        if not self.stage.has_weights(number):
            if not (results := self._prefetched.pop(number, None)):
                trained, *frozen = self._shares(number)
                results = [partial(self.cluster._gather_weights, *trained, partial(self.stage.room_for, number))]
                results += [partial(self.cluster.all_gather, *share) for share in frozen]
            self.stage.set_weights(number, *[await result() for result in results])
            self._note_weights()

    async def prefetch_weights(self, number: int) -> None:
        """Start to gather the weights of a chunk while this node computes. `gather_weights` must follow."""
        if not (self.stage.has_weights(number) or number in self._prefetched):
            self._prefetched[number] = [await self.cluster._start_all_gather(*share) for share in self._shares(number)]
            self._note_weights()

    def _shares(self, number: int) -> Iterator[tuple[Tensor, list[int]]]:
        """This node's shard of a chunk as it travels, with the sizes of all shards; then that of its frozen weights."""
        stage, workers = self.stage, len(self.workers)
        own = self.compressor.rounded(self.storage.parameters[self.share(number)])
        yield own, equal_parts(stage.sizes[number], workers)
        if frozen := stage.frozen.sizes[number]:
            yield stage.frozen.shares[number], equal_parts(frozen, workers)

    def _note_weights(self) -> None:
        coming = self.stage.bytes_of(self._prefetched, (self.compressor.wire or self.storage.weights).itemsize)
        self.meter.account.ledger.hold("weights", self.storage.model_bytes + self.stage.weights_held + coming)

    def free_weights(self, number: int) -> None:
        """Free the gathered weights of a chunk, unless others still need them. This node keeps its own shard."""
        if not self.stage.needs(number):
            self.stage.free_weights(number)
