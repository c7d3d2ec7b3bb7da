"""One worker's computing: gradients, local steps and evaluations of a task's model, at any vector of weights."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass
from math import isfinite
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands import seeds
from manyhands.optim.optimizers import Optimizer, shapes_of
from manyhands.system.redirection import redirected
from manyhands.system.spill import rest
from manyhands.system.tensors import dense_layers, depends_on_all, evaluation_mode, training_mode
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.profile import Feature, Traits
from manyhands.tasks.sampler import Batch
from manyhands.tasks.shapes import moved
from manyhands.tasks.sources import Samples, Source
from manyhands.tasks.task import Task
from manyhands.training.evaluation import Evaluation, evaluate
from manyhands.training.evaluation_step import EvaluationStep
from manyhands.training.fallback import Fallbacks
from manyhands.training.known_layers import codes_of, is_of_library
from manyhands.training.lightning import trainer_of
from manyhands.training.loader import BatchLoader
from manyhands.training.loss import PLAIN, Contrast, Objective, inputs_of
from manyhands.training.precision import Precision
from manyhands.training.state import Constants, ModelState, counts_batches
from manyhands.training.step import Stepping, TaskStep, naming_faults
from manyhands.training.tally import Tallies

if TYPE_CHECKING:
    from manyhands.tasks.acting.actor import Actor

UNEXAMINED = Traits(known=True, direct=True, overlaps=True)
"""what is assumed of a task without a profile"""


@dataclass(frozen=True, eq=False, slots=True)
class ClientSteps:
    """The local steps of one client: the arguments of `Learner.train` that differ between clients."""

    rank: int
    weights: Tensor
    """float32 [P], changed in place"""
    batches: Sequence[Batch]
    lr: float
    objective: Objective = PLAIN
    contrast: Contrast | None = None


class Learner:
    """One instance of a task's model, which computes with any node's weights.

    Weights are float32 [P], as `manyhands.training.state` defines them. Gradients are float32 [T]. PyTorch
    computes them, unless a subclass has a faster way (`manyhands.training.fast.learners`).
    """

    def __init__(
        self,
        task: Task,
        *,
        loss: Callable[[Any, Tensor], Tensor],
        precision: Precision,
        device: torch.device,
        seed: int,
        micro_batch: int | None = None,
        fallbacks: Fallbacks | None = None,
    ) -> None:
        self.fallbacks = fallbacks or Fallbacks()
        """of its run"""
        self.task, self.loss, self.precision, self.device, self.seed = task, loss, precision, device, seed
        with seeds.seeded(seeds.of_weights(seed)):
            module = task.model()
            self.home = self._home_of(module)
            """where the module and its vectors of weights are"""
            self.module = training_mode(moved(module, self.home))
        self.traits = task.traits or UNEXAMINED
        self.state = ModelState(self.module, own_gradients=self.traits.touches_gradients)
        self._trainer = trainer_of(self.module)
        self.step = TaskStep(task, loss)
        self.stepping = Stepping(self.module, self.step)
        """the module and its step as one module"""
        self._constants = None if self.traits.known else Constants(self.module)
        self._counters = {
            f"{path}.{name}".lstrip("."): buffer.clone()
            for path, layer in self.module.named_modules(remove_duplicate=False)
            for name, buffer in layer.named_buffers(recurse=False)
            if counts_batches(layer, name)
        }
        self.shapes = shapes_of(self.module)
        """shapes of the trainable tensors, in their order in the vector"""
        self.initial_weights = self.state.read()
        self.parameters = self.state.trained
        """T, the number of trainable parameters"""
        self.buffers = len(self.initial_weights) - self.parameters
        """P − T, the number of values in statistics"""
        self.stochastic = self.traits.draws
        """whether it may use the global random generators, so that no other learner can compute meanwhile"""
        self._dropouts = [m for m in self.module.modules() if isinstance(m, Dropout)]
        self.loader = BatchLoader(
            task=task,
            traits=self.traits,
            module=self.module,
            precision=precision,
            device=device,
            seed=seed,
            micro_batch=micro_batch,
        )
        self._reads = not isinstance(task.train, Samples)
        self._on_gpu = device.type != "cpu"
        self._output_shapes: dict[tuple[torch.Size, ...], torch.Size] = {}
        """by the shapes in a batch"""
        self._always_backward = False
        """whether other workers wait in each backward pass"""
        self.eager = False
        """whether `autograd` must leave every layer to PyTorch, as the reference for a fast path"""
        self._prepare()

    def _home_of(self, module: nn.Module) -> torch.device:
        return self.device

    def _prepare(self) -> None:
        """Make what a subclass computes with."""

    def _computing(self) -> AbstractContextManager[Any]:
        """The context of forward passes in `autograd` and `evaluate`, in which a subclass can compute single layers."""
        return nullcontext()

    @property
    def overlaps(self) -> bool:
        """Whether DistributedDataParallel should average the gradient during `autograd`."""
        return self.traits.overlaps

    def bind(self, weights: Tensor) -> None:
        """Let the module compute with ``weights``, float32 [P]."""
        self.state.bind(weights)

    def share(self, other: "Learner") -> None:
        """Use the initial weights of another learner of the same run, and its frozen ones if that is safe.

        Your own code could change a frozen weight for a moment. So it shares them only if it is `stochastic`: then no
        two learners compute at the same time.
        """
        self.initial_weights = other.initial_weights
        if self.stochastic or all(map(is_of_library, codes_of(self.module))):
            for own, theirs in zip(self.state.frozen(), other.state.frozen(), strict=True):
                if own.equal(theirs):
                    own.data = theirs.data

    def collect(self, gradient: Tensor) -> None:
        """Let backward passes add to ``gradient``, float32 [T]."""
        self.state.collect(gradient)

    def clear(self, gradient: Tensor) -> Tensor:
        """Make a gradient zero, such that `tensors.without_gradient` finds the tensors that a step does not use."""
        return gradient.fill_(0.0 if self.traits.known else -0.0)

    def act(self, actor: "Actor", number: int, pieces: Iterable[int]) -> int:
        """Act with the weights that are bound now, as `Actor.act` does."""
        with redirected(self.device, self.traits.devices), self.precision.autocast(self.device):
            return actor.act(self.module, number, pieces)

    # ---- gradients

    def batch_loss(self, batch: Batch, rank: int) -> Tensor:
        """The loss of a batch, not split, ready for the backward pass."""
        data = self.loader.inputs(batch, rank)
        with self._seeded(batch, rank), self.precision.autocast(self.device):
            return self.step(self.module, data, look=False).loss

    def _seeded(self, batch: Batch, rank: int) -> AbstractContextManager[None]:
        """The context in which a batch has random numbers of its own."""
        self._seed_dropouts(batch, rank)
        return seeds.seeded(batch.seed(self.seed, rank, "dropout"), self.device) if self.traits.draws else nullcontext()

    def _seed_dropouts(self, batch: Batch, rank: int) -> None:
        for place, dropout in enumerate(self._dropouts):
            dropout.seed = batch.seed(self.seed, rank, f"dropout {place}")

    def backward(self, batch: Batch, rank: int) -> Tensor:
        """Compute the gradient of a batch in the collected one, which is zero (`collect`, `clear`); return the loss.

        The loss is a mean, also if the task's is a sum. It is a scalar on the device, because reading it would wait for
        the device. Micro-batches are computed one after another, and batch norm sees each by itself. Each counts with
        what its loss is a mean over, such as its tokens.
        """
        return self.autograd(batch, rank)

    def autograd(
        self,
        batch: Batch,
        rank: int,
        module: nn.parallel.DistributedDataParallel | None = None,
        contrast: Contrast | None = None,
    ) -> Tensor:
        """As `backward`, and always with PyTorch's backward pass.

        If a ``module`` wraps ``stepping``, it synchronises in the last micro-batch. A ``contrast`` adds to the
        gradient, but not to the loss that is returned. The hook of a ``module`` must undo the loss scale itself.
        """
        parts = self.loader.micro_batches(batch)
        self.loader.read_ahead(parts, rank)
        look = self.traits.weighs or (len(parts) > 1 and not self.traits.per_sample)
        losses: list[Tensor] = []
        whole, weighed, scale = float(len(batch)), 0.0, batch.scaler.scale if batch.scaler else 1.0
        for place, part in enumerate(parts, 1):
            last, data = place == len(parts), self._data(part, rank)
            self.state.refresh()
            if self._trainer:
                self._trainer.move_to(batch)
            if self.traits.touches_gradients:
                self.module.zero_grad()  # an evaluation may have left some
            with nullcontext() if last or module is None else module.no_sync(), self._seeded(part, rank):
                with naming_faults(batch, rank):
                    with self._computing():
                        (loss, weight, summed), term = self._forward(module, data, look, contrast)
                    weight = len(part) if weight is None else weight
                    weighed += weight
                    if last and look and not summed and 0 < weighed != whole:  # only now is the whole known
                        if losses:
                            self.state.gradient.mul_(whole / weighed)
                        losses, whole = [each * (whole / weighed) for each in losses], weighed
                    share = 1.0 if summed or (len(parts) == 1 and (weight or loss.isfinite())) else weight / whole
                    if share or self._always_backward:
                        self._differentiate((loss if term is None else loss + term) * (share * scale), batch)
                    elif last and (module or not weighed):
                        self._backward_of_nothing(loss)
                losses.append((loss.detach() if weight else loss.detach().nan_to_num()) * share)
            if self._reads and loss.is_cpu and weight and not loss.isfinite():
                self.loader.check_numbers(part, rank)
            if self._constants:
                self.state.gather()
                self.state.store()
                self._constants.check()
        if batch.scaler and module is None:
            self.state.gradient.div_(scale)
        batch.weight = weighed if self.traits.weighs else None
        return total_loss(losses) / len(batch) if self.traits.sums else total_loss(losses)

    def _differentiate(self, loss: Tensor, batch: Batch) -> None:
        """The backward pass of a part of a batch."""
        may_ask_graph = not (self.traits.known or Feature.CUSTOM_BACKWARD in self.traits.features)  # it may return None
        if self._on_gpu and may_ask_graph and not batch.uses_all:
            batch.uses_all = depends_on_all(loss, self.state.parameters)
        with redirected(self.device, self.traits.devices):
            loss.backward()  # type: ignore[no-untyped-call]

    def _backward_of_nothing(self, loss: Tensor) -> None:
        """Give the parameters of a mean over nothing the gradient 0, also where torch would give NaN."""
        with ExitStack() as hooks:
            for parameter in self.state.parameters:
                hooks.enter_context(parameter.register_hook(torch.zeros_like))  # type: ignore[no-untyped-call]
            if loss.requires_grad:
                (loss * 0).backward()  # type: ignore[no-untyped-call]

    def weigh(self, batch: Batch, rank: int) -> float:
        """`Batch.weight` without a backward pass, for kernels that do not report it. It changes no weights."""
        total = 0.0
        for part in self.loader.micro_batches(batch):
            data = self.loader.inputs(part, rank)
            shapes = tuple(tensor.shape for tensor in data) if self.traits.direct else ()
            with self._seeded(part, rank), torch.set_grad_enabled(not shapes):
                if (shape := self._output_shapes.get(shapes)) is not None:  # the weight depends only on the targets
                    outcome = self.step.compare(torch.zeros(shape, device=self.device), data[-1])
                else:
                    self.bind(self.initial_weights.clone())
                    outcome = self.step(self.module, data)
            if shapes and isinstance(outcome.outputs, Tensor):
                self._output_shapes[shapes] = outcome.outputs.shape
            total += len(part) if outcome.weight is None else outcome.weight
        return total

    def _data(self, part: Batch, rank: int) -> Any:
        return self.loader.inputs(part, rank)

    def _forward(
        self, module: nn.Module | None, data: Any, look: bool, contrast: Contrast | None
    ) -> tuple[tuple[Tensor, float | None, bool], Tensor | None]:
        """What `Stepping` returns, and the contrastive term if there is one."""
        if contrast is None:
            with self.precision.autocast(self.device):
                return (module or self.stepping.forward)(data, look), None
        like, unlike = (self.representation(weights, data) for weights in (contrast.like, contrast.unlike))
        with inputs_of(dense_layers(self.module)[-1]) as own, self.precision.autocast(self.device):
            found = self.stepping.forward(data, look)
        return found, contrast.term(own[-1], like, unlike)

    def representation(self, weights: Tensor, data: Any) -> Tensor:
        """The inputs of the last linear layer [b, …] with these weights, in evaluation mode; training can go on."""
        bound = self.state.weights
        assert bound is not None
        self.bind(weights)
        with (
            torch.set_grad_enabled(self.traits.differentiates),
            evaluation_mode(self.module),
            self.precision.autocast(self.device),
            inputs_of(dense_layers(self.module)[-1]) as found,
        ):
            step = EvaluationStep(self.task, self.loss) if self.task.update else self.step
            step(self.module, data, look=False)
        self.bind(bound)
        return found[-1].detach()

    def outputs(self, weights: Tensor, *inputs: Tensor) -> Tensor:
        """What the model returns for inputs [b, …] with these weights, in evaluation mode."""
        self.bind(weights)
        with (
            torch.no_grad(),
            evaluation_mode(self.module),
            redirected(self.device, self.traits.devices),
            self.precision.autocast(self.device),
        ):
            found: Tensor = self.module(*inputs)
        return found

    def gradient(self, weights: Tensor, batch: Batch, rank: int) -> tuple[Tensor, Tensor]:
        """The gradient of a batch at ``weights``, float32 [T], and its loss, a scalar; updates the batch statistics."""
        gradient = self._new_gradient()
        self.bind(weights)
        self.collect(gradient)
        return gradient, self.backward(batch, rank)

    def _new_gradient(self) -> Tensor:
        return self.clear(torch.empty(self.parameters, device=self.device))

    def leaves_unused(self, batch: Batch, rank: int) -> bool:
        """Whether the loss does not depend on some trainable parameters; updates batch statistics."""
        loss = self.batch_loss(self.loader.micro_batches(batch)[0], rank)
        gradients = torch.autograd.grad(loss, self.state.parameters, allow_unused=True)
        return any(gradient is None for gradient in gradients)

    # ---- local steps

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
        """Make one step per batch with a new optimizer, change ``weights`` in place and return the losses.

        They end with the first loss that is not finite. The processor stops there; a GPU takes all steps, because its
        losses are read only at the end.
        """
        step = self.stepper(weights, optimizer, lr, mask, objective)
        self.bind(weights)
        gradient = torch.zeros(self.parameters, device=self.device)
        self.collect(gradient)
        losses: list[Tensor] = []
        for batch in batches:
            self.clear(gradient)
            losses.append(self.autograd(batch, rank, contrast=contrast) if contrast else self.backward(batch, rank))
            if not self._on_gpu and not isfinite(losses[-1]):
                break
            if batch.scaler is None or batch.scaler.accepts(gradient.sum()):
                step(gradient, batch)
        return read_losses(losses)

    def stepper(
        self, weights: Tensor, optimizer: Optimizer, lr: float, mask: Tensor | None, objective: Objective
    ) -> Callable[[Tensor, Batch], None]:
        """A function that takes the local steps of a new optimizer. Each changes ``weights`` and the given gradient."""
        parameters = weights[: self.parameters]
        state = optimizer.init(parameters)
        before = parameters.clone() if objective.fixed else parameters

        def step(gradient: Tensor, batch: Batch) -> None:
            objective.add_gradient(gradient, parameters)
            now = optimizer.at(batch.tick)
            descend = now.step_all if self.traits.known or batch.uses_all else now.step_used
            descend(parameters, gradient, state, lr, mask, self.shapes)
            objective.restore(parameters, before)

        return step

    def train_many(
        self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> list[list[float]]:
        """As `train`, for several clients; returns the losses of each."""
        losses = []
        for one in clients:
            steps = one.weights, one.batches, one.rank, optimizer, one.lr, mask, one.objective, one.contrast
            losses.append(self.train(*steps))
            rest()
        return losses

    # ---- evaluating and saving

    def evaluate(
        self,
        weights: Tensor,
        samples: Source,
        owners: np.ndarray | None = None,
        clients: int = 0,
        first: int | None = None,
        measured: bool = True,
        *,
        batch: int | None = None,
        tallies: Tallies | None = None,
    ) -> Evaluation:
        """Evaluate the model with these weights on the samples, as `training.evaluation.evaluate` does."""
        is_own = not self.traits.known or self.task.test_step is not None
        self.state.bind(weights, protect=is_own and self.buffers > 0)
        if self._trainer:
            self._trainer.move_to(None)
        seed = seeds.entropy(self.seed, "test", first or 0) % 2**63
        draws = self.stochastic and is_own
        with seeds.seeded(seed, self.device) if draws else nullcontext(), self._computing():
            return evaluate(
                self.module,
                self.task,
                samples,
                self.precision,
                batch=batch or self.task.batch_size_of("test") or self.traits.evaluation_batch,
                owners=owners,
                clients=clients,
                first=first,
                measured=measured,
                tallies=tallies,
            )

    def named_tensors(self, weights: Tensor) -> dict[str, Tensor]:
        """The module's named tensors, with these weights and the initial counters. Most are views of the weights."""
        self.bind(weights)
        return {name: self._counters.get(name, tensor) for name, tensor in self.module.state_dict().items()}

    def state_dict(self, weights: Tensor) -> dict[str, Tensor]:
        """Contiguous copies of the `named_tensors` on the CPU."""
        named = self.named_tensors(weights)
        return {name: tensor.detach().cpu().clone().contiguous() for name, tensor in named.items()}

    def flatten(self, state: dict[str, Tensor]) -> Tensor:
        """The vector of weights from named tensors; raises KeyError or RuntimeError if they do not fit the module."""
        self.bind(self.initial_weights.clone())
        self.module.load_state_dict(state)
        return self.state.read()


def read_losses(losses: list[Tensor]) -> list[float]:
    """The losses of some steps, up to the first that is not finite."""
    read = torch.stack(losses).tolist() if losses else []
    return read[: 1 + next((place for place, loss in enumerate(read) if not isfinite(loss)), len(read))]


def total_loss(losses: Sequence[Tensor]) -> Tensor:
    """The sum of the losses of the parts of a batch."""
    if len(losses) == 1:
        return losses[0]
    if losses[0].is_cpu:  # MPS has no float64
        losses = [loss.double() for loss in losses]
    return sum(losses[1:], losses[0])
