"""Learners with a faster way to compute gradients than eager PyTorch. `gate` says which of them a run may use."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from math import isfinite, isnan, prod
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from manyhands.kernels.compiled import CompiledGradient
from manyhands.kernels.cuda_graph import CudaGraph
from manyhands.kernels.dense.linear import WholeLinears
from manyhands.kernels.dense.mode import DenseKernels
from manyhands.kernels.gate import Request, admit, probe
from manyhands.kernels.images import updates
from manyhands.kernels.images.layout import ChannelsLast
from manyhands.kernels.images.mode import ImageKernels
from manyhands.kernels.images.replay import Replays
from manyhands.kernels.native import NativeGradient, NativeModel
from manyhands.kernels.pure_step import SUPPORTED
from manyhands.kernels.team import Team
from manyhands.kernels.transformer import TransformerGradient
from manyhands.learner.fallback import Unsupported, failure, fall_back
from manyhands.learner.learner import Learner, total_loss
from manyhands.learner.loss import PLAIN, Contrast, CrossEntropy, Objective
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.profile import FEW, Feature
from manyhands.tasks.sampler import Batch
from manyhands.tasks.samples.batches import is_flat
from manyhands.tasks.samples.sources import Samples
from manyhands.tasks.task import Task
from manyhands.utils.pytorch.model_context import model_context
from manyhands.utils.pytorch.tensors import evaluation_mode, is_compiled

FETCHED = 2**20
"""the most numbers in the inputs of several batches that are fetched at once: they stay in the processor's cache"""


class FastLearner(Learner):
    """A learner that is a `gate.FastPath`."""

    supports: ClassVar[frozenset[Feature]] = frozenset()

    def gradients(self, requests: Sequence[Request]) -> list[tuple[Tensor, Tensor]]:
        return [self.gradient(*request) for request in requests]


class TeamLearner(FastLearner):
    """Has kernels that can use several threads, with the same bits on any number of them."""

    def _prepare(self) -> None:
        self.team = Team()
        self._gradients = updates.Recycling(self.parameters)

    def _new_gradient(self) -> Tensor:
        return updates.clear(self.team, self._gradients.empty(), 0.0 if self.traits.known else -0.0)


class VectorLearner(FastLearner, ABC):
    """Computes with kernels that need no module: they work on the vector of weights."""

    @property
    def overlaps(self) -> bool:
        return False

    def gradient(self, weights: Tensor, batch: Batch, rank: int) -> tuple[Tensor, Tensor]:
        gradient = self._new_gradient()
        add = self._add_eagerly if self.fallbacks.kernels else self._add
        return gradient, add(gradient, weights, batch, rank)

    def backward(self, batch: Batch, rank: int) -> Tensor:
        assert self.state.weights is not None
        if self.fallbacks.kernels:
            return self.autograd(batch, rank)
        return self._add(self.state.gradient, self.state.weights, batch, rank)

    def check_again(self) -> None:
        """Leave the rest of the run to PyTorch if the model has changed, for example with a global variable."""
        if not (self.traits.known or self.fallbacks.kernels):
            try:
                admit(self, self, [probe(self, self.loader.micro_batch or FEW)])
            except Unsupported as error:
                self.fallbacks.kernels = fall_back("the model has changed, so PyTorch computes from now on", error)

    @abstractmethod
    def _add(self, gradient: Tensor, weights: Tensor, batch: Batch, rank: int) -> Tensor:
        """Add the gradient of a batch at ``weights`` to ``gradient``, which is zero; returns the loss."""

    def _add_eagerly(self, gradient: Tensor, weights: Tensor, batch: Batch, rank: int) -> Tensor:
        """Add the gradient of a batch to ``gradient`` with PyTorch's backward pass; returns the loss."""
        self.bind(weights)
        self.collect(gradient)
        return self.autograd(batch, rank)


class NativeLearner(VectorLearner):
    """Computes with the native kernels for chains of layers."""

    supports = frozenset({Feature.SEEDED_DROPOUT, Feature.TORCH_RANDOM, Feature.SUMMED_LOSS})
    tested_at_once = 500

    def _prepare(self) -> None:
        self._native = NativeGradient(self.module, self.task, self.loss)
        self.stochastic = self.traits.draws_in_evaluation  # its dropouts have generators of their own
        self.loader.input_shape = self._native.input_shape
        state = self.state
        self._native_model = NativeModel(self.module, self._native, lambda: state.weights, known=self.traits.known)

    def _evaluated(self) -> nn.Module:
        needs_module = self.task.test_step or self.traits.draws_in_evaluation or self.traits.differentiates
        if needs_module or self.buffers or self.fallbacks.kernels:
            return self.module
        return self._native_model

    def _add(self, gradient: Tensor, weights: Tensor, batch: Batch, rank: int) -> Tensor:
        losses, parts = [], self.loader.micro_batches(batch)
        self.loader.read_ahead(parts, rank)
        whole = 1 if self.traits.sums else len(batch)
        for part in parts:
            inputs, targets = self.loader.inputs(part, rank)
            if self.task.loss is not None and not self._native.knows(targets):
                return self._add_eagerly(self.clear(gradient), weights, batch, rank)
            self._seed_dropouts(part, rank)
            seed = part.seed(self.seed, rank, "dropout") if self.traits.draws else 0
            losses.append(self._native.add(gradient, weights[: self.parameters], inputs, targets, whole, seed))
        return total_loss(losses) / len(batch) if self.traits.sums else total_loss(losses)

    def train(
        self,
        weights: Tensor,
        batches: Iterable[Batch],
        rank: int,
        optimizer: Optimizer,
        lr: float,
        mask: Tensor | None,
        objective: Objective = PLAIN,
        contrast: Contrast | None = None,
    ) -> list[float]:
        """Takes many steps in each call of the kernels, if they have the optimizer and the objective."""
        plain = not (contrast or objective.fixed or self.traits.sums or self.fallbacks.kernels)
        if not (plain and self._native.takes(optimizer, objective)):
            return super().train(weights, batches, rank, optimizer, lr, mask, objective, contrast)
        parameters, batches = weights[: self.parameters], list(batches)
        state, losses = optimizer.init(parameters), list[float]()
        begun = weights if self.task.loss is None else weights.clone()  # that loss may ignore some targets
        most = max(1, FETCHED // max(1, len(batches[0]) * prod(self._native.input_shape))) if batches else 1
        for start in range(0, len(batches), most):
            some = batches[start : start + most]
            (inputs, targets, rows), sizes = self.loader.joined(some, rank), [len(batch) for batch in some]
            if self.task.loss is not None and not self._native.knows(targets[rows]):
                weights.copy_(begun)
                return super().train(weights, batches, rank, optimizer, lr, mask, objective, contrast)
            losses += self._native.train(parameters, inputs, targets, rows, sizes, optimizer, state, lr, objective)
            if not isfinite(losses[-1]):
                break
        return losses


class TransformerLearner(VectorLearner, TeamLearner):
    """Computes with the native kernels for transformers. They take a few texts at a time, so no batch is split."""

    def _prepare(self) -> None:
        super()._prepare()
        self._native = TransformerGradient(self.module, self.task, self.loss, self.team)

    def gradients(self, requests: Sequence[Request]) -> list[tuple[Tensor, Tensor]]:
        found = super().gradients(requests)
        self.team.free_memory()  # the gate needs as much for PyTorch's pass
        return found

    def _evaluating(self) -> AbstractContextManager[Any]:
        self.team.free_memory()  # with a large vocabulary, the logits of an evaluation need even more
        return nullcontext() if self.fallbacks.kernels else DenseKernels(self.team)

    def _add(self, gradient: Tensor, weights: Tensor, batch: Batch, rank: int) -> Tensor:
        """PyTorch computes texts of another length and batches without targets, and reports unknown tokens."""
        parts = self.loader.micro_batches(batch)
        self.loader.read_ahead(parts, rank)
        loss = self._native.add(gradient, weights, [self.loader.inputs(part, rank) for part in parts])
        return self._add_eagerly(gradient.zero_(), weights, batch, rank) if loss is None or isnan(loss) else loss


class LayerLearner(FastLearner):
    """Runs the model's own code in every step and evaluation, inside a mode that computes single layers faster."""

    supports = frozenset(Feature) - {Feature.ACTING, Feature.IRREGULAR_GRADIENTS}
    _mode: AbstractContextManager[Any]

    def _prepare(self) -> None:
        if any(map(is_compiled, self.module.modules())):
            raise Unsupported("the model is compiled")
        super()._prepare()

    def _computing(self) -> AbstractContextManager[Any]:
        return nullcontext() if self.eager else self._mode

    def check_evaluation(self) -> None:
        """Raise Unsupported unless the loss is that of eager PyTorch in evaluation mode too, where code may differ."""
        losses, (weights, batch, rank) = [], probe(self, FEW)
        for context in (nullcontext(), self._mode):
            self.bind(weights.clone())
            with torch.set_grad_enabled(self.traits.differentiates), evaluation_mode(self.module), context:
                losses.append(self.batch_loss(batch, rank).detach())
        if not losses[1].allclose(losses[0], rtol=1e-3, atol=1e-5, equal_nan=True):
            raise failure("the loss of an evaluation would not be that of eager PyTorch")


class ChannelsLastLearner(LayerLearner):
    """Runs the model's own code, with images in PyTorch's faster layout."""

    def _prepare(self) -> None:
        super()._prepare()
        self._mode = ChannelsLast()


class WinogradLearner(LayerLearner, TeamLearner):
    """Has native kernels for the layers of convolutional networks. Only steps without your own code are replayed."""

    def _prepare(self) -> None:
        super()._prepare()
        self._mode = ImageKernels(self.team)
        self._replays = Replays(self.team) if self._can_replay() else None

    def _can_replay(self) -> bool:
        """Whether steps differ only in their numbers, so that the recording of one is right for all."""
        traits = self.traits
        if not (traits.known and traits.direct) or Feature.HOOKS in traits.features:
            return False  # your own code could do something else in a later step
        if traits.draws or self._dropouts or traits.weighs or not isinstance(self.task.train, Samples):
            return False
        # A recording writes the gradients of a norm instead of adding them, so they must have only one use.
        uses = [parameter for _, parameter in self.module.named_parameters(remove_duplicate=False)]
        return len(uses) == len(set(uses))

    def gradient(self, weights: Tensor, batch: Batch, rank: int) -> tuple[Tensor, Tensor]:
        gradient = self._new_gradient()
        return gradient, self._add(batch, rank, weights, gradient)

    def backward(self, batch: Batch, rank: int) -> Tensor:
        assert self.state.weights is not None
        return self._add(batch, rank, self.state.weights, self.state.gradient)

    def _add(self, batch: Batch, rank: int, weights: Tensor, gradient: Tensor) -> Tensor:
        """Add the gradient of a batch at ``weights`` to ``gradient``, which is zero; returns the loss."""

        def step(weights: Tensor, gradient: Tensor, *data: Tensor) -> Tensor:
            self.bind(weights)
            self.collect(gradient)
            return self.autograd(replace(batch, tensors=data) if data else batch, rank)

        if self._replays and len(self.loader.micro_batches(batch)) == 1:
            return self._replays(step, weights, gradient, *self.loader.inputs(batch, rank))
        return step(weights, gradient)


class DenseLearner(LayerLearner, TeamLearner):
    """Runs the model's own code, with native kernels for the layers of transformers, also in the backward pass."""

    def _prepare(self) -> None:
        super()._prepare()
        self._mode = DenseKernels(self.team)
        self._linears = WholeLinears(self.team)

    @contextmanager
    def _computing(self) -> Iterator[None]:
        with super()._computing(), nullcontext() if self.eager else self._linears:
            yield

    def _evaluating(self) -> AbstractContextManager[Any]:
        return self._mode  # `WholeLinears` pays only with a backward pass

    def _differentiate(self, loss: Tensor, batch: Batch) -> None:
        with super()._computing():
            super()._differentiate(loss, batch)


class CompiledLearner(VectorLearner):
    """Computes full batches with a compiled function, and all others eagerly: each shape would be compiled anew."""

    supports = SUPPORTED

    def _prepare(self) -> None:
        self.compiled = CompiledGradient(self)

    def _add(self, gradient: Tensor, weights: Tensor, batch: Batch, rank: int) -> Tensor:
        parts, step = self.loader.micro_batches(batch), self.compiled.step
        if any(len(part) != step.samples for part in parts) or (len(parts) > 1 and not self.averages_samples):
            return self._add_eagerly(gradient, weights, batch, rank)
        self.loader.read_ahead(parts, rank)
        tensors = [self.loader.inputs(part, rank) for part in parts]
        if not all(map(step.takes, tensors)):
            return self._add_eagerly(gradient, weights, batch, rank)
        losses, statistics = [], weights[self.parameters :].clone()
        for part, data in zip(parts, tensors, strict=True):
            with step.naming_faults([(weights, part, rank)]):
                own, loss, weights[self.parameters :] = self.compiled(weights, data)
            if self.traits.weighs and loss.isnan():  # perhaps a mean over nothing
                weights[self.parameters :] = statistics
                return self._add_eagerly(self.clear(gradient), weights, batch, rank)
            step.check_numbers(loss, part, rank)
            gradient.add_(own, alpha=1 / len(parts))
            losses.append(loss / len(parts))
        return total_loss(losses)

    @property
    def averages_samples(self) -> bool:
        """Whether the loss is known to be a mean in which all samples count the same."""
        targets, _ = self.compiled.step.shapes[-1]
        return _averages_samples(self, len(targets))


class GraphLearner(FastLearner):
    """Gives a GPU all the work of a gradient in one call, as a CUDA graph. Python runs only while that is recorded."""

    supports = frozenset({Feature.ADAPTERS, Feature.CUSTOM_BACKWARD, Feature.NAMES_DEVICE})

    @property
    def overlaps(self) -> bool:
        return False  # DistributedDataParallel would compute eagerly

    def _prepare(self) -> None:
        self._recorded = CudaGraph(self._compute, changes=slice(1), fallbacks=self.fallbacks)
        self._accumulates = _averages_samples(self, self.task.example(FEW)[-1].dim())

    def backward(self, batch: Batch, rank: int) -> Tensor:
        weights, total, parts = self.state.weights, self.state.gradient, self.loader.micro_batches(batch)
        assert weights is not None
        if len(parts) > 1 and not self._accumulates:
            return self.autograd(batch, rank)
        self.loader.read_ahead(parts, rank)
        losses, statistics = [], weights[self.parameters :].clone() if self.traits.weighs else None
        for part in parts:
            share = len(part) / len(batch)
            gradient, loss = self._recorded(weights, *self.loader.inputs(part, rank))
            total.add_(gradient, alpha=share)
            losses.append(loss * share)
            self.bind(weights)  # a recording has its own
            if statistics is not None and loss.isnan():  # perhaps a mean over nothing
                weights[self.parameters :] = statistics
                self.clear(total)
                return self.autograd(batch, rank)
        return total_loss(losses)

    def _compute(self, weights: Tensor, *data: Tensor) -> tuple[Tensor, Tensor]:
        """The gradient, float32 [T], and the loss of samples on the device; changes batch statistics in ``weights``."""
        self.bind(weights)
        with model_context(self.device, self.traits.devices), self.precision.autocast(self.device):
            loss = self.loss(self.module(*data[:-1]), data[-1])
        pieces = torch.autograd.grad(loss, self.state.parameters, materialize_grads=True)
        self.state.store()
        return torch.cat([piece.flatten() for piece in pieces]), loss.detach()


def _averages_samples(learner: Learner, dimensions: int) -> bool:
    """Whether the loss is known to be a mean in which all samples count the same. ``dimensions``: of the targets.

    Otherwise, only PyTorch's own pass finds out how much each micro-batch weighs.
    """
    return learner.traits.per_sample or (type(learner.loss) is CrossEntropy and dimensions == 1)


LEARNERS: dict[str, type[Learner]] = {
    "torch": Learner,
    "native": NativeLearner,
    "winograd": WinogradLearner,
    "dense": DenseLearner,
    "channels-last": ChannelsLastLearner,
    "compiled": CompiledLearner,
    "cuda-graph": GraphLearner,
}
"""by the name of their kernels"""


def takes_tokens(task: Task) -> bool:
    """Whether the inputs are sequences of whole numbers, so that only the kernels for transformers may suit."""
    batch = task.example(FEW)
    return is_flat(batch) and batch[0].dim() == 2 and not batch[0].is_floating_point()


def learner_for(kernels: str, task: Task) -> type[Learner]:
    """The kind of learner that computes a task with the kernels of this name."""
    return TransformerLearner if kernels == "native" and takes_tokens(task) else LEARNERS[kernels]
