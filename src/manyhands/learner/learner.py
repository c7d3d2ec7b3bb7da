"""The learner computes for a worker: gradients, local steps and evaluations of a task's model.

A node keeps its weights as one flat vector. The learner binds the model to that vector, loads a batch, gets its loss
from `manyhands.learner.step`, and collects the gradient in another flat vector. It never communicates by itself.

In shapes, T is the number of trainable parameters. P also counts the buffers that change, such as batch statistics.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass
from math import isfinite
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.fallback import Fallbacks
from manyhands.learner.known_layers import codes_of, is_of_library
from manyhands.learner.lightning import trainer_of
from manyhands.learner.loader import BatchLoader
from manyhands.learner.loss import PLAIN, Contrast, Objective, head_of, inputs_of
from manyhands.learner.precision import Precision
from manyhands.learner.scores.evaluation import Evaluation, evaluate
from manyhands.learner.scores.evaluation_step import EvaluationStep
from manyhands.learner.scores.metric_state import MetricStates
from manyhands.learner.state import Constants, ModelState, counts_batches
from manyhands.learner.step import Stepping, TaskStep, inference_context, naming_faults
from manyhands.optim.optimizers import Optimizer, shapes_of
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.profile import Feature, Traits
from manyhands.tasks.sampler import Batch
from manyhands.tasks.samples.sources import Samples, Source
from manyhands.tasks.shapes import moved
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.model_context import model_context
from manyhands.utils.pytorch.spill import release_pages
from manyhands.utils.pytorch.tensors import depends_on_all, evaluation_mode, mark_unused, training_mode

if TYPE_CHECKING:
    from manyhands.tasks.rollouts import Actor

UNPROFILED = Traits(known=True, direct=True, overlaps=True)
"""the traits that a learner assumes if its task has not been profiled"""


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

    Weights are float32 [P], as `manyhands.learner.state` defines them. Gradients are float32 [T]. PyTorch
    computes them, unless a subclass has a faster way (see `manyhands.kernels`).

    Strategies reach it through their node, mostly for `gradient`, `train` and `evaluate`.
    """

    tested_at_once = 100
    """samples in a part of the test set: few, to show progress with large models; a fixed number, so that any number of
    threads gives the same sum"""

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
        """why its run has given up faster ways to compute, if it has"""
        self.task, self.loss, self.precision, self.device, self.seed = task, loss, precision, device, seed
        self._test_seed = seed
        self.home = self._home()
        """the device that holds the module and its vectors of weights"""
        with seeds.seeded(seeds.of_weights(seed)):
            self.module = training_mode(moved(task.model(), self.home))
        self.traits = task.traits or UNPROFILED
        self.state = ModelState(self.module, self.traits)
        self._trainer = trainer_of(self.module)
        """stands in for the trainer of a LightningModule; None for other models"""
        self.step = TaskStep(task, loss)
        self.stepping = Stepping(self.module, self.step)
        """the module and its step as one module"""
        self._constants = None if self.traits.known else Constants(self.module)
        self._counters = _batch_counters(self.module)
        self.shapes = shapes_of(self.module)
        """shapes of the trainable tensors, in their order in the vector"""
        self.initial_weights = self.state.read()
        self.parameters = self.state.trained
        """T, the number of trainable parameters"""
        self.buffers = len(self.initial_weights) - self.parameters
        """P − T, the number of values in buffers that change, such as batch statistics"""
        self.knows_initial_weights = True
        """false if a process has freed them, and `initial_weights` only stands in for them"""
        self.stochastic = self.traits.draws
        """whether it may use the global random generators, so that no other learner can compute meanwhile"""
        self._dropouts = [layer for layer in self.module.modules() if isinstance(layer, Dropout)]
        self.loader = BatchLoader(
            task=task,
            traits=self.traits,
            module=self.module,
            precision=precision,
            device=device,
            seed=seed,
            micro_batch=micro_batch,
        )
        self._explains_nan = not (isinstance(task.train, Samples) and self.traits.known)
        """whether a loss that is not finite can have another cause than a divergence"""
        self._on_gpu = device.type != "cpu"
        self._output_shapes: dict[tuple[torch.Size, ...], torch.Size] = {}
        """the shape of the model's outputs, by the shapes of the tensors in a batch"""
        self._always_backward = False
        """whether it must not skip a backward pass, because other workers wait in it"""
        self.eager = False
        """whether `autograd` must leave every layer to PyTorch, as the reference for a fast path"""
        self._prepare()

    def _home(self) -> torch.device:
        """The device that is to hold the module. A subclass can keep it elsewhere than where it computes."""
        return self.device

    def _prepare(self) -> None:
        """Called at the end of ``__init__``, so that a subclass can make what it computes with."""

    def _computing(self) -> AbstractContextManager[Any]:
        """The context of forward passes in `autograd` and `evaluate`, in which a subclass can compute single layers."""
        return nullcontext()

    def _evaluating(self) -> AbstractContextManager[Any]:
        """The context of `evaluate`, for a subclass that computes single layers only there."""
        return self._computing()

    def _evaluated(self) -> nn.Module:
        """What `evaluate` calls. A subclass can have a stand-in for the module."""
        return self.module

    @property
    def overlaps(self) -> bool:
        """Whether DistributedDataParallel should average the gradient during `autograd`."""
        return self.traits.overlaps

    def bind(self, weights: Tensor) -> None:
        """Let the module compute with ``weights``, float32 [P]."""
        self.state.bind(weights)

    def share(self, other: "Learner") -> None:
        """Share memory with another learner of the run: its initial weights, and its frozen ones if that is safe.

        Your own code could change a frozen weight for a moment. So it shares them only if it is `stochastic`: then no
        two learners compute at the same time.
        """
        self.initial_weights = other.initial_weights
        if self.stochastic or all(map(is_of_library, codes_of(self.module))):
            for weight, other_weight in zip(self.state.frozen(), other.state.frozen(), strict=True):
                if weight.equal(other_weight):
                    weight.data = other_weight.data

    def collect(self, gradient: Tensor) -> None:
        """Let backward passes add to ``gradient``, float32 [T]."""
        self.state.collect(gradient)

    def clear(self, gradient: Tensor) -> Tensor:
        """Make a gradient zero, such that `tensors.without_gradient` finds the tensors that a step does not use."""
        return gradient.zero_() if self.traits.known else mark_unused(gradient)

    def act(self, actor: "Actor", number: int, pieces: Iterable[int]) -> int:
        """Let an actor collect rollouts with the weights that are bound now; see `Actor.act`."""
        with inference_context(self.traits, self.precision, self.device):
            return actor.act(self.module, number, pieces)

    # ---- gradients

    def batch_loss(self, batch: Batch, rank: int) -> Tensor:
        """The loss of a whole batch, without micro-batches, ready for the backward pass."""
        data = self.loader.inputs(batch, rank)
        with self._seeded(batch, rank), self.precision.autocast(self.device):
            return self.step(self.module, data, look=False).loss

    def draw_from(self, seed: int) -> None:
        """Give the training its own seed. The initial weights and the evaluations keep theirs."""
        self.seed = self.loader.seed = seed

    def _seeded(self, batch: Batch, rank: int) -> AbstractContextManager[None]:
        """The context in which a batch has random numbers of its own."""
        self._seed_dropouts(batch, rank)
        if not self.traits.draws:
            return nullcontext()
        return seeds.seeded(batch.seed(self.seed, rank, "dropout"), self.device)

    def _seed_dropouts(self, batch: Batch, rank: int) -> None:
        for place, dropout in enumerate(self._dropouts):
            dropout.seed = batch.seed(self.seed, rank, f"dropout {place}")

    def backward(self, batch: Batch, rank: int) -> Tensor:
        """Compute the gradient of a batch, and return its loss. Call `bind`, `collect` and `clear` first.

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
        """Compute the gradient of a batch with PyTorch's backward pass, never with a fast path; return the loss.

        `backward` describes the loss. If a ``module`` wraps ``stepping``, it synchronises in the last micro-batch, and
        its hook must undo the loss scale. A ``contrast`` adds to the gradient, but not to the loss that is returned.
        """
        parts = self.loader.micro_batches(batch)
        self.loader.read_ahead(parts, rank)
        needs_weights = self.traits.weighs or (len(parts) > 1 and not self.traits.per_sample)
        loss_scale = batch.scaler.scale if batch.scaler else 1.0
        accumulated = _AccumulatedLoss(samples=len(batch), parts=len(parts))
        for number, part in enumerate(parts, 1):
            is_last = number == len(parts)
            data = self._data(part, rank)
            self._before_forward(batch)
            syncing = nullcontext() if is_last or module is None else module.no_sync()
            with syncing, self._seeded(part, rank), naming_faults(batch, rank):
                with self._computing():
                    (loss, weight, loss_is_sum), contrast_term = self._forward(module, data, needs_weights, contrast)
                if weight is None:
                    weight = len(part)
                accumulated.weight += weight
                if is_last and needs_weights and not loss_is_sum:
                    accumulated.renormalise(self.state)
                fraction = 1.0 if loss_is_sum else accumulated.fraction_of(loss, weight)
                if fraction or self._always_backward:
                    objective = loss if contrast_term is None else loss + contrast_term
                    self._differentiate(objective * (fraction * loss_scale), batch)
                elif is_last and (module or not accumulated.weight):
                    self._backward_of_nothing(loss)
            accumulated.add(loss, weight, fraction)
            if self._explains_nan and loss.is_cpu and weight and not loss.isfinite():
                self._check_other_causes(loss, part, rank)
            self._after_backward()
        if batch.scaler and module is None:
            self.state.gradient.div_(loss_scale)
        batch.weight = accumulated.weight if self.traits.weighs else None
        total = total_loss(accumulated.losses)
        return total / len(batch) if self.traits.sums else total

    def _check_other_causes(self, loss: Tensor, part: Batch, rank: int) -> None:
        """Raise an error if a loss is not finite because of the samples or of the code, and not of the steps."""
        if not isinstance(self.task.train, Samples):
            self.loader.check_numbers(part, rank)
        weights = self.state.weights if self.knows_initial_weights or part.number == 0 else None
        if weights is not None and weights[: self.parameters].equal(self.initial_weights[: self.parameters]):
            advice = "use --precision bf16" if self.precision.name == "fp16" else "check the model and the loss"
            raise RunError(f"the loss of worker {rank} is {float(loss.detach())} before the first step: {advice}")

    def _before_forward(self, batch: Batch) -> None:
        """Get the module ready for a micro-batch of this batch."""
        self.state.refresh()
        if self._trainer:
            self._trainer.move_to(batch)
        if self.traits.touches_gradients:
            self.module.zero_grad()  # an evaluation may have left some

    def _after_backward(self) -> None:
        """Bring the changes of the model into the vectors. If it has code of its own, check its constant tensors."""
        if self._constants:
            self.state.gather()
            self.state.store()
            self._constants.check()
        elif self.state.has_tensors_apart:
            self.state.store()

    def _differentiate(self, loss: Tensor, batch: Batch) -> None:
        """The backward pass of a micro-batch. On a GPU, it also notes whether the loss uses all parameters."""
        # A custom backward pass may return None for a parameter that is in the graph.
        may_ask_graph = not (self.traits.known or Feature.CUSTOM_BACKWARD in self.traits.features)
        if self._on_gpu and may_ask_graph and not batch.uses_all:
            batch.uses_all = depends_on_all(loss, self.state.parameters)
        with model_context(self.device, self.traits.devices):
            loss.backward()  # type: ignore[no-untyped-call]

    def _backward_of_nothing(self, loss: Tensor) -> None:
        """The backward pass of a mean over nothing, such as only padding: it adds 0, where torch could add NaN."""
        with ExitStack() as hooks:
            for parameter in self.state.parameters:
                hooks.enter_context(parameter.register_hook(torch.zeros_like))  # type: ignore[no-untyped-call]
            if loss.requires_grad:
                (loss * 0).backward()  # type: ignore[no-untyped-call]

    def weigh(self, batch: Batch, rank: int) -> float:
        """What the loss of a batch is a mean over (`Batch.weight`), for kernels that do not report it.

        It needs no backward pass, and changes no weights.
        """
        total = 0.0
        for part in self.loader.micro_batches(batch):
            data = self.loader.inputs(part, rank)
            shapes = tuple(tensor.shape for tensor in data) if self.traits.direct else ()
            with self._seeded(part, rank), torch.set_grad_enabled(not shapes):
                if (shape := self._output_shapes.get(shapes)) is not None:  # the weight depends only on the targets
                    outcome = self.step.compare(torch.zeros(shape, dtype=torch.float32, device=self.device), data[-1])
                else:
                    self.bind(self.initial_weights.clone())
                    outcome = self.step(self.module, data)
            if shapes and isinstance(outcome.outputs, Tensor):
                self._output_shapes[shapes] = outcome.outputs.shape
            total += len(part) if outcome.weight is None else outcome.weight
        return total

    def _data(self, part: Batch, rank: int) -> Any:
        """The data of a micro-batch, on the device."""
        return self.loader.inputs(part, rank)

    def _forward(
        self, module: nn.Module | None, data: Any, look: bool, contrast: Contrast | None
    ) -> tuple[tuple[Tensor, float | None, bool], Tensor | None]:
        """The forward pass of a micro-batch: what `Stepping` returns, and the contrastive term if there is one."""
        if contrast is None:
            with self.precision.autocast(self.device):
                return (module or self.stepping.forward)(data, look), None
        like, unlike = self._contrasted(contrast, data)
        with inputs_of(head_of(self.module, contrast.head)) as representations, self.precision.autocast(self.device):
            outcome = self.stepping.forward(data, look)
        return outcome, contrast.term(representations[-1], like, unlike)

    def _contrasted(self, contrast: Contrast, data: Any) -> list[Tensor]:
        """The representations of the model to get closer to, and of the model to move away from."""
        return [self.representation(weights, data, contrast.head) for weights in (contrast.like, contrast.unlike)]

    def representation(self, weights: Tensor, data: Any, head: str = "") -> Tensor:
        """The inputs of a `Contrast.head` [b, …] with these weights, in evaluation mode; training can go on."""
        bound = self.state.weights
        assert bound is not None
        self.bind(weights)
        with (
            torch.set_grad_enabled(self.traits.differentiates),
            evaluation_mode(self.module),
            self.precision.autocast(self.device),
            inputs_of(head_of(self.module, head)) as representations,
        ):
            step = EvaluationStep(self.task, self.loss) if self.task.update else self.step
            step(self.module, data, look=False)
        self.bind(bound)
        if not (representations and isinstance(representations[-1], Tensor)):
            raise RunError(
                f"the model never calls {head or 'its last layer'} with a tensor as the first argument, so there are "
                "no representations to compare: name another layer with --strategy.head"
            )
        return representations[-1].detach()

    def outputs(self, weights: Tensor, *inputs: Tensor) -> Tensor:
        """What the model returns for inputs [b, …] with these weights, in evaluation mode."""
        self.bind(weights)
        with inference_context(self.traits, self.precision, self.device), torch.no_grad(), evaluation_mode(self.module):
            outputs: Tensor = self.module(*inputs)
        return outputs

    def gradient(self, weights: Tensor, batch: Batch, rank: int) -> tuple[Tensor, Tensor]:
        """The gradient of a batch at ``weights``, float32 [T], and its loss, a scalar; updates the batch statistics."""
        gradient = self._new_gradient()
        self.bind(weights)
        self.collect(gradient)
        return gradient, self.backward(batch, rank)

    def _new_gradient(self) -> Tensor:
        return self.clear(torch.empty(self.parameters, dtype=torch.float32, device=self.device))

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

        The list ends with the first loss that is not finite. The processor stops there. A GPU takes all steps, because
        its losses are read only at the end.
        """
        step = self.stepper(weights, optimizer, lr, mask, objective)
        self.bind(weights)
        gradient = torch.zeros(self.parameters, dtype=torch.float32, device=self.device)
        self.collect(gradient)
        losses: list[Tensor] = []
        for batch in batches:
            self.clear(gradient)
            loss = self.autograd(batch, rank, contrast=contrast) if contrast else self.backward(batch, rank)
            losses.append(loss)
            if not self._on_gpu and not isfinite(loss):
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
        taken = 0

        def step(gradient: Tensor, batch: Batch) -> None:
            nonlocal taken
            taken += 1
            objective.note_gradient(gradient, taken)
            objective.add_gradient(gradient, parameters)
            scheduled = optimizer.at(batch.tick)
            uses_all_parameters = self.traits.known or batch.uses_all
            descend = scheduled.step_all if uses_all_parameters else scheduled.step_used
            descend(parameters, gradient, state, lr, mask, self.shapes)
            objective.restore(parameters, before)

        return step

    def train_many(
        self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> list[list[float]]:
        """Take the local steps of several clients with `train`, and return the losses of each client."""
        losses = []
        for client in clients:
            weights, batches, rank, lr = client.weights, client.batches, client.rank, client.lr
            losses.append(self.train(weights, batches, rank, optimizer, lr, mask, client.objective, client.contrast))
            release_pages()
        return losses

    # ---- evaluating and saving

    @property
    def evaluation_batch(self) -> int:
        """The samples that it evaluates at once, unless the task has a batch size for that."""
        if self._on_gpu:
            return self.traits.evaluation_batch
        return min(self.traits.evaluation_batch, self.traits.logits_batch)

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
        metric_states: MetricStates | None = None,
    ) -> Evaluation:
        """Evaluate the model with these weights on the samples. `evaluation.evaluate` describes the arguments."""
        has_own_code = not self.traits.known or self.task.test_step is not None
        self.state.bind(weights, protect=has_own_code and self.buffers > 0)
        if self._trainer:
            self._trainer.move_to(None)
        seed = seeds.entropy(self._test_seed, "test", first or 0) % 2**63
        may_draw = self.stochastic and (has_own_code or self.traits.draws_in_evaluation)
        with seeds.seeded(seed, self.device) if may_draw else nullcontext(), self._evaluating():
            return evaluate(
                self._evaluated(),
                self.task,
                samples,
                self.precision,
                batch=batch or self.task.batch_size_of("test") or self.evaluation_batch,
                owners=owners,
                clients=clients,
                first=first,
                measured=measured,
                metric_states=metric_states,
            )

    def named_tensors(self, weights: Tensor) -> dict[str, Tensor]:
        """The tensors that a run saves, with these weights and the initial counters. Most are views of the weights."""
        self.bind(weights)
        prefix = self.task.name_in_model("")
        named = self.module.state_dict().items()
        return {name.removeprefix(prefix): self._counters.get(name, tensor) for name, tensor in named}

    def state_dict(self, weights: Tensor) -> dict[str, Tensor]:
        """Contiguous copies of the `named_tensors` on the CPU."""
        named = self.named_tensors(weights)
        return {name: tensor.detach().cpu().clone().contiguous() for name, tensor in named.items()}

    def flatten(self, state: dict[str, Tensor]) -> Tensor:
        """The vector of weights from named tensors; raises KeyError or RuntimeError if they do not fit the module."""
        self.bind(self.initial_weights.clone())
        self.task.saved_part(self.module).load_state_dict(state)
        return self.state.read()


class _AccumulatedLoss:
    """Combines the losses of micro-batches into the loss of their batch.

    The weight of a loss is what it is a mean over: the samples, or for example the tokens that are not padding. The
    weight of the batch is known only after its last forward pass. Until then, its number of samples stands in for it.
    """

    def __init__(self, *, samples: int, parts: int) -> None:
        self.weight = 0.0
        """the sum of the weights of the micro-batches so far"""
        self.losses: list[Tensor] = []
        """the loss of each finished micro-batch, times its fraction"""
        self._normaliser = float(samples)
        self._parts = parts

    def renormalise(self, state: ModelState) -> None:
        """Once `weight` is that of the whole batch, correct the losses and the gradient of earlier micro-batches."""
        if self.weight > 0 and self.weight != self._normaliser:
            correction = self._normaliser / self.weight
            if self.losses:
                state.gradient.mul_(correction)
            self.losses = [loss * correction for loss in self.losses]
            self._normaliser = self.weight

    def fraction_of(self, loss: Tensor, weight: float) -> float:
        """How much the mean loss of a micro-batch counts in that of the batch."""
        is_whole_batch = self._parts == 1 and (weight != 0 or loss.isfinite())
        return 1.0 if is_whole_batch else weight / self._normaliser

    def add(self, loss: Tensor, weight: float, fraction: float) -> None:
        """Keep the loss of a micro-batch, without its graph."""
        loss = loss.detach()
        if not weight:
            loss = loss.nan_to_num()  # a mean over nothing is NaN
        self.losses.append(loss * fraction)


def _batch_counters(module: nn.Module) -> dict[str, Tensor]:
    """Copies of the buffers in which norm layers count their batches, by their names in the ``state_dict``."""
    return {
        f"{path}.{name}".lstrip("."): buffer.clone()
        for path, layer in module.named_modules(remove_duplicate=False)
        for name, buffer in layer.named_buffers(recurse=False)
        if counts_batches(layer, name)
    }


def read_losses(losses: list[Tensor]) -> list[float]:
    """The losses of some steps as numbers, up to and including the first that is not finite."""
    values: list[float] = torch.stack(losses).tolist() if losses else []
    for count, value in enumerate(values, 1):
        if not isfinite(value):
            return values[:count]
    return values


def total_loss(losses: Sequence[Tensor]) -> Tensor:
    """The sum of the losses of the micro-batches of a batch."""
    if len(losses) == 1:
        return losses[0]
    if losses[0].is_cpu:  # MPS has no float64
        losses = [loss.double() for loss in losses]
    return sum(losses[1:], losses[0])
