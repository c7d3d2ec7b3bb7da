"""A node's part of a model that several workers divide: with ZeRO, in a pipeline, or by splitting layers.

Shapes: a block has C trainable parameters. A worker owns T of the model's, and a micro-batch has b samples.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol

import torch
from torch import Tensor, nn

from manyhands.learner.mesh import Axis, Ranks
from manyhands.learner.parallel.loss_weighting import LossWeighting
from manyhands.learner.parallel.plan import Tie
from manyhands.learner.parallel.splitting import Layer
from manyhands.learner.parallel.stage import Of, Stage
from manyhands.learner.step import StepOutput, naming_faults
from manyhands.nodes.accounts.meter import WorkMeter
from manyhands.nodes.compressor import Compressor
from manyhands.nodes.layout import Layout
from manyhands.nodes.message import Message, Tensors
from manyhands.nodes.pending import PendingCollective
from manyhands.nodes.storage import Storage
from manyhands.nodes.weighting import Weighting
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.sampler import Batch
from manyhands.updates.chunks import equal_parts
from manyhands.utils.errors import RunError


class MeshCalls(Protocol):
    """The calls of a cluster that a part of a model needs."""

    async def load(self, batch: Batch) -> Tensors: ...
    async def broadcast(self, to: Iterable[int], *tensors: Tensor) -> None: ...
    async def receive(self, source: int) -> Message: ...
    async def all_gather(self, tensor: Tensor, sizes: Sequence[int]) -> list[Tensor]: ...
    async def start_all_gather(self, tensor: Tensor, sizes: Sequence[int]) -> PendingCollective[list[Tensor]]: ...
    async def _gather_weights(
        self, share: Tensor, sizes: Sequence[int], room: Callable[[], Tensor]
    ) -> list[Tensor]: ...
    async def _add_up(self, tensor: Tensor, axis: Axis) -> Tensor: ...
    async def _add_up_positions(self, tensor: Tensor) -> Tensor: ...
    async def _gather_positions(self, tensor: Tensor) -> Tensor: ...
    async def _pass(
        self, kind: str, layer: nn.Module, part: Batch, compute: Callable[[], Tensor | None], half: bool = False
    ) -> Tensor | None: ...
    def _new_gradient(self, size: int) -> Tensor: ...
    def _read_ahead(self, parts: Sequence[Batch], count: int) -> None: ...


@dataclass(eq=False, kw_only=True)
class ModelPart:
    """The blocks of one worker, as ``node.model_part``. Each computes a micro-batch forward, and later backward."""

    cluster: MeshCalls
    storage: Storage
    meter: WorkMeter
    compressor: Compressor
    weighting: Weighting
    optimizer: Optimizer
    rank: int
    workers: Ranks
    """the workers that hold the same part"""
    groups: Mapping[Axis, Ranks]
    """the ranks along each axis of the mesh, in order and with this worker: ``"data"``, ``"pipeline"`` and
    ``"tensor"``. Those of ``"model"`` own one copy of the weights together"""
    seed: int
    accumulated: int
    """the number of batches whose gradients are accumulated for one step"""
    passes: Callable[[Batch], Awaitable[Tensor]]
    """the function behind `gradient`"""
    ties: Sequence[Tie]
    """the parameters that other workers of its pipeline have too"""
    recomputed_bytes: int
    """what the backward pass of a block that recomputes itself needs for each sample"""
    counted: Tensor | None = None
    """for each parameter, one over the number of workers that have it, float32 [T]; None: all 1"""
    stage: Stage = field(init=False)
    """what computes the layers"""
    _has_clipped: bool = False
    """whether `clip` was called since the last step"""
    _batch: Batch = field(init=False)
    _parts: Sequence[Batch] = ()
    """the micro-batches of that batch"""
    _weighing: LossWeighting | None = None
    """the loss normaliser of that batch; None if each of its samples counts the same"""
    _gradients: dict[int, Tensor] = field(default_factory=dict)
    """the vectors to which backward passes add, by block"""
    _flat: Tensor | None = None
    """the vector that has all of them, if they come from `flat_gradient`"""
    _own_bytes: int = 0
    """the size of `no_gradient`, once the strategy has asked for it"""
    _output_bytes: dict[nn.Module, int] = field(default_factory=dict)
    """of each module that has computed, for one sample"""
    _held_since: dict[int, float] = field(default_factory=dict)
    """the progress of the training at which each block has last got its weights"""
    _prefetched: dict[int, list[PendingCollective[list[Tensor]]]] = field(default_factory=dict)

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
            for number, weights in enumerate(storage.parameters.split_with_sizes(stage.sizes)):
                stage.bind(number, weights)
        stage.bind_buffers(storage.buffers)

    @property
    def place(self) -> int:
        """The number of this part's copy of the model."""
        return self.workers.index(self.rank)

    def _after_step(self) -> None:
        """Free the gathered weights, which a step has made out of date."""
        self._has_clipped = False
        for block in self.blocks:
            self.stage.free_weights(block)

    # ---- Passes through the blocks

    @property
    def blocks(self) -> range:
        """The numbers of this worker's blocks, from 0, in the order of the forward pass.

        In a pipeline, all consecutive layers of a worker form one block.
        """
        return range(len(self.stage.chunks))

    @property
    def sizes(self) -> list[int]:
        """For each block, the number C of its trainable parameters, with those that other workers own."""
        return self.stage.sizes

    def micro_batches(self, batch: Batch, count: int = 1) -> list[Batch]:
        """Cut a ``batch`` into ``count`` micro-batches, or fewer if it has fewer samples.

        Their gradients add up to that of the batch. ``--accumulate`` multiplies the count.
        """
        count *= self.accumulated
        self._begin(batch, parts := batch.split(count))
        self.cluster._read_ahead(parts, count)
        return parts

    def _begin(self, batch: Batch, parts: Sequence[Batch]) -> None:
        traits = self.stage.traits
        self.stage.weighs = traits.weighs or (len(parts) > 1 and not traits.per_sample)
        self._weighing = LossWeighting(len(batch), len(parts)) if self.stage.weighs else None
        self._batch, self._parts = batch, tuple(parts)

    async def load(self, batch: Batch) -> Tensors:
        """Return the inputs [b, …] of the model's first block for a ``batch`` or micro-batch, and its targets."""
        return self.stage.data(batch) or await self.cluster.load(batch)

    async def forward(self, block: int | nn.Module, batch: Batch, inputs: Tensor, *more: Tensor) -> Tensor:
        """Compute the outputs [b, …] of a ``block`` from its ``inputs`` [b, …], for a ``batch`` or micro-batch.

        The worker keeps the activations until the `backward` pass. If workers split the block, pass the modules of its
        `layers` one by one. ``more`` are further arguments of such a module, which need no gradient.
        """
        if batch not in self._parts:
            self._begin(batch, [batch])
        layer = self._module(block)
        compute = partial(self.stage.forward, layer, batch, inputs, partial(batch.seed, self.seed, self.place), *more)
        outputs = await self.cluster._pass("F", layer, batch, naming_faults(batch, self.rank)(compute))
        self.meter.account.ledger.hold("activations", self.stage.peak + self.recomputed_bytes * len(batch))
        assert outputs is not None
        if layer not in self._output_bytes:
            self._note_outputs(layer, outputs.nbytes // len(batch))
        return outputs

    def _note_outputs(self, module: nn.Module, size: int) -> None:
        """Record the sizes that the formulas for the bytes of a pipeline and of split layers need."""
        self._output_bytes[module], passed = size, self.meter.account.ledger.passed
        if self.rank != self.groups["pipeline"][-1] and self.stage.number_of(module) == 0:
            passed["pipeline"] = size
        if shares := [layer.share for chunk in self.stage.chunks for layer in chunk if layer.share]:
            passed["tensor"] = sum(self._output_bytes.get(share, 0) for share in shares)

    def loss_gradient(self, batch: Batch, outputs: Tensor, targets: Tensor) -> Tensor:
        """Record the loss of a ``batch`` or micro-batch, and return its gradient for the model's ``outputs`` [b, …].

        It has the shape of the outputs, and is already scaled by the micro-batch's share of its batch.
        """
        whole, weighing = self._batch, self._weighing
        outcome, gradient = self._compare(batch, outputs, targets)
        notes = self.rank == self.groups["tensor"][0]  # all that share the layers have the same loss
        if outcome is None:  # in a dry run
            self.meter.account.samples += len(batch) if notes and whole.factor else 0
            return gradient(1.0)
        scale = whole.factor * (scaler.scale if (scaler := self.storage.scaler) else 1.0)
        if weighing is None:
            if notes:
                loss = outcome.loss.detach()
                self.meter.note_loss(loss / len(batch) if self.weighting.sums else loss, len(batch), batch.number)
            return gradient(scale * len(batch) / len(whole))
        share, losses = weighing.share(batch, outcome), weighing.losses
        if len(losses) == weighing.parts:
            whole.weight = weighing.total if self.meter.weigh_batch else None
            self.meter.expect_losses([whole])
            if notes:
                self.meter.note_loss(torch.stack(losses).sum() * weighing.correction, len(whole), batch.number)
        return gradient(scale * share)

    async def backward(
        self, block: int | nn.Module, batch: Batch, gradient: Tensor | None = None, of: Of = "all"
    ) -> Tensor | None:
        """Return the gradient [b, …] for the inputs of a ``block``, from the ``gradient`` [b, …] for its outputs.

        The result is None if the inputs are training data. The pass also adds to the gradient of the block's weights,
        for `take_gradient`, and frees the activations. If the strategy's schedule splits backward passes,
        ``of="inputs"`` leaves the weights of dense layers to a later call with ``of="weights"``.
        """
        layer = self._module(block)
        if (number := self.stage.number_of(layer)) not in self._gradients:
            self._collect(number, self._zeros(self.sizes[number]))
            self._note_gradients(number)
        compute = naming_faults(batch, self.rank)(partial(self.stage.backward, layer, batch.part, gradient, of))
        return await self.cluster._pass("W" if of == "weights" else "B", layer, batch, compute, of != "all")

    def _module(self, block: int | nn.Module) -> nn.Module:
        if isinstance(block, nn.Module):
            return block
        layers = self.layers(block)
        if any(layer.share for layer in layers):
            raise RunError(
                f"the workers split block {block}: compute the modules of model_part.layers({block}) in turn"
            )
        assert layers[0].whole
        return layers[0].whole

    def _compare(
        self, part: Batch, outputs: Tensor, targets: Tensor
    ) -> tuple[StepOutput | None, Callable[[float], Tensor]]:
        with naming_faults(part, self.rank):
            return self.stage.compare(outputs, targets, partial(part.seed, self.seed, self.place))

    async def weigh(self, forward: Callable[[Batch], Awaitable[Tensors]]) -> None:
        """Find out how much each of the `micro_batches` counts, if that depends on its tokens or classes.

        Call this first if you take a block's gradient after each micro-batch. ``await forward(micro_batch)`` must
        return the model's outputs and the targets. These passes change nothing, and most losses need none.
        """
        if not (weighing := self._weighing):
            return
        for part in self._parts if self.weighting.global_mean else self._parts[1:]:
            statistics = self.storage.buffers.clone()
            outcome, _ = self._compare(part, *await forward(part))
            self.stage.forget()
            self.storage.buffers = statistics
            if outcome:
                weighing.note(part, outcome)
        self._batch.weight = weighing.total if self.weighting.global_mean and self.weighting.is_uneven else None

    # ---- Gradients

    async def gradient(self, batch: Batch) -> Tensor:
        """Compute all passes of a ``batch`` with `DividedModel.gradient`. The result is not clipped, float32 [ΣC]."""
        return await self.passes(batch)

    async def take_gradient(self, block: int | None = None) -> Tensor:
        """Return what backward passes have added up for a ``block``, float32 [C], or for all in order, float32 [ΣC].

        Later passes start from zero again. The result is that of this worker's samples. It includes what other workers
        of its pipeline or tensor group have for the same weights, such as tied embeddings, so all of them call this.
        """
        if block is None:
            gradient = self._flat if self._flat is not None else self._joined()
            parts = dict(enumerate(gradient.split_with_sizes(self.sizes)))
        else:
            gradient = self._gradients[block]
            parts = {block: gradient}
        for number in parts:
            del self._gradients[number]
            self.stage.release(number)
        self._flat = None
        await self._add_up_norms(parts)
        if block is None:
            await self._add_up_ties(gradient)
        return await self._corrected(gradient)

    def flat_gradient(self) -> Tensor:
        """Let the backward passes of all blocks add to one new vector of zeros, and return it, float32 [ΣC].

        `take_gradient` then returns this vector or a view of it, which saves a copy.
        """
        for block in self._gradients:
            self.stage.release(block)
        self._gradients, self._flat = {}, None
        self._flat = self._zeros(sum(self.sizes))
        for block, part in enumerate(self._flat.split_with_sizes(self.sizes)):
            self._collect(block, part)
        self.meter.account.ledger.hold("gradients", self._flat.nbytes)
        return self._flat

    def no_gradient(self) -> Tensor:
        """Return zeros to add the gradient of ``node.parameters`` to, float32 [T]. A step skips untouched tensors."""
        zeros = self._zeros(len(self.storage.parameters))
        self._own_bytes = zeros.nbytes
        return zeros

    async def clip(self, gradient: Tensor) -> Tensor:
        """Clip the ``gradient`` of ``node.parameters``, float32 [T], by the norm of the whole model's gradient.

        All workers call this once before each ``node.step``. In fp16, it also undoes the scale of the loss. Without
        clipping and fp16, it returns the gradient as it is.
        """
        self._has_clipped = True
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

    def _zeros(self, size: int) -> Tensor:
        return self.stage.clear(self.cluster._new_gradient(size))

    def _collect(self, block: int, gradient: Tensor) -> None:
        self._gradients[block] = gradient
        self.stage.collect(block, gradient)

    def _joined(self) -> Tensor:
        parts = [self._gradients[block] for block in self.blocks]
        return torch.cat(parts) if len(parts) > 1 else parts[0]

    def _note_gradients(self, block: int) -> None:
        lent = self.stage.outer * self._gradients[block].itemsize if block else 0
        travelling = sum(started.nbytes for started in self.storage.started if not started.gathers)
        held = sum(gradient.nbytes for gradient in self._gradients.values())
        self.meter.account.ledger.hold("gradients", held + self._own_bytes + lent + travelling)

    async def _add_up_norms(self, gradients: Mapping[int, Tensor]) -> None:
        """Complete the gradients of these blocks. With sequence parallelism, each norm sees only some positions."""
        if parts := [gradient[place] for block, gradient in gradients.items() for place in self.stage.norms[block]]:
            total = await self.add_up(torch.cat(parts))
            for part, summed in zip(parts, torch.split(total, [len(part) for part in parts]), strict=True):
                part.copy_(summed)

    async def _add_up_ties(self, gradient: Tensor) -> None:
        """Add up the gradients of tied weights over the stages that have a copy of them, so the copies stay equal."""
        for place, holders in self.ties:
            ranks, own = [self.groups["pipeline"][holder] for holder in holders], self.rounded(gradient[place])
            await self.cluster.broadcast([rank for rank in ranks if rank != self.rank], own)
            parts = [own if rank == self.rank else (await self.cluster.receive(rank)).tensors[0] for rank in ranks]
            gradient[place] = sum(parts[1:], parts[0])

    async def _corrected(self, gradient: Tensor) -> Tensor:
        """Make the shares of the micro-batches add up to 1. The last stage knows the factor, and tells the others."""
        if not self._weighing:
            return gradient
        (*others, last), correction = self.groups["pipeline"], self._weighing.correction
        if self.rank != last:
            return gradient.mul_((await self.cluster.receive(last)).tensors[0])
        if others:
            await self.cluster.broadcast(others, gradient.new_full((1,), correction))
        return gradient if correction == 1 else gradient.mul_(correction)

    # ---- Weights of which each worker owns a shard, as in ZeRO

    def shard(self, block: int) -> slice:
        """Return the place of this worker's shard of a ``block`` in ``node.parameters``, and in their gradient."""
        return self.stage.shares[block]

    def shard_sizes(self, block: int) -> list[int]:
        """Return the length of each worker's shard of a ``block``. They add up to C, as in `Tensor.tensor_split`."""
        return equal_parts(self.sizes[block], len(self.workers))

    def hold_weights(self, block: int, shards: Sequence[Tensor]) -> None:
        """Copy the ``shards`` of all workers into a ``block``, which holds them until `free_weights` or a step."""
        if self.stage.gathers:
            self._hold(block, shards)

    async def gather_weights(self, block: int) -> None:
        """All-gather the shards of a ``block`` and hold them, unless it has them from this step. All call this."""
        if self._has_current_weights(block):
            return
        if started := self._prefetched.pop(block, None):
            results = [await gathering.wait() for gathering in started]
        else:
            trained, *frozen = self._shards(block)
            results = [await self.cluster._gather_weights(*trained, partial(self.stage.room_for, block))]
            results += [await self.cluster.all_gather(*shard) for shard in frozen]
        self._hold(block, *results)

    async def prefetch_weights(self, block: int) -> None:
        """Start to gather the weights of a ``block`` while the worker computes. `gather_weights` waits for them."""
        if not (self._has_current_weights(block) or block in self._prefetched):
            self._prefetched[block] = [await self.cluster.start_all_gather(*shard) for shard in self._shards(block)]
            self._note_weights()

    def free_weights(self, block: int) -> None:
        """Free the gathered weights of a ``block``. The worker keeps its shard. ``node.step`` frees all blocks.

        If later blocks use the first one's weights, as with tied embeddings, these stay until its backward pass.
        """
        if not self.stage.needs(block):
            self.stage.free_weights(block)

    def _hold(self, block: int, *shards: Sequence[Tensor]) -> None:
        self.stage.set_weights(block, *shards)
        self._held_since[block] = self.meter.timeline.progress
        self._note_weights()

    def _has_current_weights(self, block: int) -> bool:
        """Those from an earlier step may be out of date: a strategy can change its shards without `Node.step`."""
        is_here = self.stage.has_weights(block)
        return is_here and (not self.stage.gathers or self._held_since[block] == self.meter.timeline.progress)

    def _shards(self, block: int) -> Iterator[tuple[Tensor, list[int]]]:
        """This node's shard of a block as it travels, with the sizes of all shards; then that of its frozen weights."""
        yield self.rounded(self.storage.parameters[self.shard(block)]), self.shard_sizes(block)
        if frozen := self.stage.frozen.sizes[block]:
            yield self.stage.frozen.shares[block], equal_parts(frozen, len(self.workers))

    def _note_weights(self) -> None:
        coming = self.stage.bytes_of(self._prefetched, (self.compressor.wire or self.storage.weights).itemsize)
        self.meter.account.ledger.hold("weights", self.storage.model_bytes + self.stage.weights_held + coming)

    # ---- Layers that workers split

    def layers(self, block: int) -> Sequence[Layer]:
        """Return this worker's part of each `Layer` in a ``block``, in the order of the forward pass."""
        return self.stage.chunks[block]

    async def add_up(self, tensor: Tensor, axis: Axis = "tensor") -> Tensor:
        """All-reduce a ``tensor`` of any shape among the `groups` of an ``axis``. Each worker gets the sum."""
        return await self.cluster._add_up(tensor, axis)

    async def add_up_positions(self, tensor: Tensor) -> Tensor:
        """Reduce-scatter a ``tensor`` [b, t, …] among n workers that split layers: return a sum [b, t / n, …]."""
        return await self.cluster._add_up_positions(tensor)

    async def gather_positions(self, tensor: Tensor) -> Tensor:
        """All-gather a ``tensor`` [b, t / n, …] among n workers that split layers: return all positions [b, t, …]."""
        return await self.cluster._gather_positions(tensor)

    def set_aside(self, layers: Sequence[Layer], batch: Batch, inputs: Tensor) -> None:
        """Free the activations that consecutive ``layers`` have kept for a ``batch``, and keep only the ``inputs``."""
        self.stage.set_aside(layers, batch.part, inputs)

    def take_up(self, layers: Sequence[Layer], batch: Batch) -> Tensor:
        """Return the inputs that `set_aside` has kept. Compute the ``layers`` again before their backward pass."""
        return self.stage.take_up(layers, batch.part)

    def rounded(self, tensor: Tensor) -> Tensor:
        """Return a ``tensor`` in the type of ``--wire``, for sending. `gather_weights` rounds by itself."""
        return self.compressor.rounded(tensor)
