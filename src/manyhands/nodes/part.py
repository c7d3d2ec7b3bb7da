"""The calls of a node that holds only a part of the model. It computes this part layer by layer.

The layers are in chunks. Each layer is called with the micro-batch that it computes, first forward and later backward.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from manyhands.nodes.layout import Layout
from manyhands.nodes.message import Tensors
from manyhands.nodes.state import NodeState, note_loss
from manyhands.system.tensors import shard
from manyhands.tasks.sampler import Batch
from manyhands.training.mesh import Axis
from manyhands.training.step import Outcome, naming_faults

if TYPE_CHECKING:
    from torch import nn

    from manyhands.training.division import Chunk, Tie
    from manyhands.training.stage import Of, Stage


@dataclass
class Weighing:
    """Gives the micro-batches of a batch the shares that they have in its loss, for example by their tokens."""

    samples: int
    """in the batch"""
    parts: int
    weights: dict[int, float] = field(default_factory=dict)
    """what the loss of each micro-batch is a mean over"""
    whole: float | None = None
    """what the shares are relative to: the sum of all weights, or the samples if that was not known in time"""
    losses: list[Tensor] = field(default_factory=list)
    """each times its share"""

    def note(self, part: Batch, outcome: Outcome) -> None:
        if not outcome.summed:
            self.weights.setdefault(part.part, len(part) if outcome.weight is None else outcome.weight)

    def share(self, part: Batch, outcome: Outcome) -> float:
        self.note(part, outcome)
        if self.whole is None:
            self.whole = (len(self.weights) == self.parts and sum(self.weights.values())) or self.samples
        share = 1.0 if outcome.summed else self.weights[part.part] / self.whole
        reported = 1 / self.samples if outcome.summed else share  # a mean, also of a loss that is a sum
        self.losses.append(outcome.loss.detach() * reported if share else outcome.loss.new_zeros(()))
        return share

    @property
    def correction(self) -> float:
        """The factor that makes the shares add up to 1."""
        total = sum(self.weights.values())
        return self.whole / total if self.whole and total else 1.0


class PartNode(NodeState):
    """The calls of `Node` for a part of a model."""

    held: "Stage"
    """computes this node's part of the model"""
    part_gradient: Callable[[Batch], Awaitable[Tensor]]
    """the gradient of a batch for this part, float32 [T]; the workers that hold the copy must all call it"""
    ties: "Sequence[Tie]" = ()
    """the parameters that other workers of its pipeline have too"""
    weighing: Weighing | None = None
    """of the current batch, unless each of its samples counts the same"""

    def hold(self, stage: "Stage", initial_weights: Tensor) -> None:
        """Hold a part of the model, in place of all of it, and begin with its weights, float32 [P] of this part."""
        self.held, self.initial_weights, self.layout = stage, initial_weights, Layout.of(stage.modules)
        if stage.gathers:  # the weights with which it computes are gathered from all workers
            shapes = tuple((size,) for size in stage.pieces)
            self.layout = replace(self.layout, parameters=stage.shares[-1].stop, shapes=shapes)
        else:
            for number, weights in enumerate(self.by_chunk(self.parameters)):
                stage.bind(number, weights)
        self.layout = replace(self.layout, shapes=self.layout.shapes or ((0,),))
        stage.bind_buffers(self.buffers)

    @property
    def chunks(self) -> "Sequence[Chunk]":
        """The layers of this node, in the chunks that its strategy wants."""
        return self.held.chunks

    def micro_batches(self, batch: Batch, count: int | None = None) -> list[Batch]:
        """Cut a batch into ``count`` micro-batches (default: one per accumulated batch) of at least one sample each."""
        parts = batch.split(count or self.accumulated)
        self.held.weighs = len(parts) > 1 and not self.held.traits.per_sample
        self.weighing = Weighing(len(batch), len(parts)) if self.held.weighs else None
        return parts

    async def inputs_and_targets(self, part: Batch) -> Tensors:
        """What the first layer of the model takes for a micro-batch, and what `compare` takes."""
        return self.held.data(part) or await self.load(part)

    def no_gradient(self, size: int) -> Tensor:
        """A vector of zeros to add gradients to, float32. The optimizer skips tensors to which nothing is added."""
        return self.initial_weights.new_full((size,), self.held.zero)

    def collect(self, number: int | None = None) -> Tensor:
        """A vector of zeros, float32, to which backward passes will add the gradients of all chunks, or of one."""
        numbers = range(len(self.chunks)) if number is None else [number]
        sizes = [self.held.sizes[each] for each in numbers]
        self.held.release()
        gradient = self.no_gradient(sum(sizes))
        for each, part in zip(numbers, torch.split(gradient, sizes), strict=True):
            self.held.collect(each, part)
        more = 0 if number is None else len(self.parameters) + (self.held.outer if number else 0)
        self.account.ledger.hold("gradients", gradient.nbytes + more * gradient.element_size())
        return gradient

    def by_chunk(self, gradient: Tensor) -> Sequence[Tensor]:
        """Split a gradient into one part for each chunk: views."""
        return torch.split(gradient, self.held.sizes)

    def share(self, number: int) -> slice:
        """Where this node's share of a chunk is in the node's own parameters."""
        return self.held.shares[number]

    async def gather_weights(self, number: int) -> None:
        """Gather the weights of a chunk from the workers, which own a share each, unless this node has them already."""
        if not self.held.has_weights(number):
            size, workers = self.held.sizes[number], len(self.workers)
            sizes = [each.stop - each.start for each in (shard(size, place, workers) for place in range(workers))]
            self.held.set_weights(number, await self.all_gather(self.parameters[self.share(number)], sizes))
            self.account.ledger.hold("weights", self.model_bytes + self.held.weights_held)

    def free_weights(self, number: int) -> None:
        """Free the gathered weights of a chunk, unless others still need them. This node keeps its own share."""
        if not self.held.needs(number):
            self.held.free_weights(number)

    async def forward(self, layer: "nn.Module", part: Batch, inputs: Tensor) -> Tensor:
        """The outputs of a layer for a micro-batch. The node keeps what the backward pass needs."""
        compute = partial(self.held.forward, layer, part, inputs, partial(part.seed, self.seed, self.place))
        outputs = await self._pass("F", layer, part, naming_faults(part, self.rank)(compute))
        self.account.ledger.hold("activations", self.held.peak)
        assert outputs is not None
        return outputs

    async def backward(
        self, layer: "nn.Module", part: Batch, gradient: Tensor | None = None, of: "Of" = "all"
    ) -> Tensor | None:
        """The gradient for a layer's inputs, from the gradient for its outputs. None if the inputs are training data.

        With ``of="inputs"``, a later call with ``of="weights"`` computes the gradients of dense weights.
        """
        compute = naming_faults(part, self.rank)(partial(self.held.backward, layer, part.part, gradient, of))
        return await self._pass("W" if of == "weights" else "B", layer, part, compute, of != "all")

    async def _pass(
        self, kind: str, layer: "nn.Module", part: Batch, compute: Callable[[], Tensor | None], half: bool = False
    ) -> Tensor | None:
        """Run a pass through a layer, and account for its time. ``half``: it is only half of the backward pass."""
        raise NotImplementedError

    def compare(self, part: Batch, outputs: Tensor, targets: Tensor, whole: Batch) -> Tensor:
        """The gradient of the loss for the model's outputs on a part of a batch. Notes the loss."""
        outcome, gradient = self._compare(part, outputs, targets)
        notes = self.rank == self.groups["tensor"][0]  # all that share the layers have the same loss
        if outcome is None:  # in a dry run
            self.account.samples += len(part) * notes
            return gradient(1.0)
        if self.weighing is None:
            if notes:
                note_loss(self, outcome.loss.detach(), len(part), part.number)
            return gradient(len(part) / len(whole))
        share, losses = self.weighing.share(part, outcome), self.weighing.losses
        if notes and len(losses) == self.weighing.parts:
            note_loss(self, torch.stack(losses).sum() * self.weighing.correction, len(whole), part.number)
        return gradient(share)

    def _compare(
        self, part: Batch, outputs: Tensor, targets: Tensor
    ) -> tuple[Outcome | None, Callable[[float], Tensor]]:
        with naming_faults(part, self.rank):
            return self.held.compare(outputs, targets, partial(part.seed, self.seed, self.place))

    async def weigh(self, part: Batch, forward: Callable[[Batch], Awaitable[Tensors]]) -> None:
        """Find out in advance how much a micro-batch counts, by a forward pass that changes nothing.

        ``forward`` returns the outputs of the model, and the targets.
        """
        statistics = self.buffers.clone()
        outcome, _ = self._compare(part, *await forward(part))
        self.held.forget()
        self.buffers = statistics
        if outcome and self.weighing:
            self.weighing.note(part, outcome)

    @property
    def correction(self) -> float:
        """What to multiply the gradient of all micro-batches by. Only the workers that `compare` know it."""
        return self.weighing.correction if self.weighing else 1.0

    async def clip(self, gradient: Tensor) -> Tensor:
        """The gradient of this part, scaled down if that of the whole model is longer than the optimizer allows."""
        if self.optimizer.clip_norm is None or not self.groups:
            return gradient  # of the whole model: the optimizer does it
        squares = gradient.square()
        squares = squares if self.counted is None else squares * self.counted
        total = await self.add_up(squares.sum()[None], "model")
        return gradient if total.is_meta else gradient * self.optimizer.clipping(float(total) ** 0.5)

    async def load(self, batch: Batch) -> Tensors:
        """See `Node`."""
        raise NotImplementedError

    async def add_up(self, tensor: Tensor, axis: Axis) -> Tensor:
        """The sum over the workers along an axis of the mesh, all of which call this."""
        raise NotImplementedError

    async def all_gather(self, tensor: Tensor, sizes: Sequence[int] | None = None) -> list[Tensor]:
        """See `Node`."""
        raise NotImplementedError
