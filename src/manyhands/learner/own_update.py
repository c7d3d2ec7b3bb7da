"""Steps that your own code takes: a task's ``update``, or the ``local_step`` of a federated method."""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, MutableMapping
from contextlib import contextmanager, nullcontext
from functools import cached_property, partial
from math import isfinite
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.counting import counting_step, not_counting
from manyhands.learner.learner import Learner, read_losses
from manyhands.learner.loss import PLAIN, Contrast, Objective, head_of
from manyhands.learner.model_copies import model_with
from manyhands.learner.optimizers.optimizer_state import OptimizerState, innermost, parameters_in
from manyhands.learner.optimizers.scheduler import as_list
from manyhands.learner.optimizers.torch_optimizer import TorchOptimizer, optimizer_for, replace_state
from manyhands.learner.state import as_vector
from manyhands.learner.step import naming_faults
from manyhands.optim.optimizers import Optimizer, State
from manyhands.tasks.sampler import Batch
from manyhands.utils import seeds
from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.tensors import cut, mark_unused

_GRADIENT = "gradient of "
"""in the state of a worker's optimizer: what its last update has left in ``.grad``"""


class LocalRound:
    """Information about a client's round, for the hooks ``local_loss`` and ``local_step`` of a federated method."""

    def __init__(
        self,
        learner: Learner,
        weights: Tensor,
        rank: int,
        kept: MutableMapping[str, Any],
        log: Callable[..., None] | None = None,
    ) -> None:
        self._learner, self._weights, self._log = learner, weights.clone(), log
        self._weight: float | None = None
        """of the last `task_loss`"""
        self._has_used_task_loss = False
        self.rank = rank
        """the number of the client"""
        self.number = 0
        """the number of the round, from 0"""
        self.step = 0
        """the number of the step in this call of `Node.train`, from 0"""
        self.received: tuple[Tensor, ...] = ()
        """the tensors that the server has sent for this round; do not change them"""
        self.random: np.random.Generator = seeds.stream(learner.seed, rank, "local")
        """a NumPy generator with its own seed for each client and step. PyTorch's random numbers have one, too"""
        self.kept = kept
        """the client's tensors, modules and optimizers from `Node.kept`, by name. You can change them, and add tensors.
        They are saved in checkpoints"""

    def _move_to(self, step: int, batch: Batch) -> None:
        self.number, self.step, self._weight = batch.epoch, step, None
        self.random = seeds.stream(batch.seed(self._learner.seed, self.rank, "local"))

    def task_loss(self, model: nn.Module, batch: Any) -> Tensor:
        """The loss that the task defines for a batch."""
        outcome = self._learner.step(model, batch, look=self._learner.traits.weighs)
        self._weight, self._has_used_task_loss = outcome.weight, True
        return outcome.loss

    def log(self, **values: float | Tensor) -> None:
        """Record numbers by name, such as the terms of a loss. This works like `Node.log`."""
        if self._log:
            self._log(**values)

    @cached_property
    def start(self) -> nn.Module:
        """A frozen copy of the model with which the local steps began. This is usually the server's model."""
        return self.frozen(self._weights)

    def frozen(self, weights: Tensor) -> nn.Module:
        """A copy of the model with these weights [P], in evaluation mode and without gradients."""
        return model_with(self._learner, weights).requires_grad_(False)


LocalStep = Callable[[nn.Module, Any, Any, LocalRound], Any]


class UpdatingLearner(Learner):
    """Leaves each local step to a function of the model, an optimizer of torch and the batch."""

    local_step: LocalStep | None = None
    """that of the strategy; None: the task's update"""

    def _prepare(self) -> None:
        self.stochastic = True  # any step may draw random numbers
        self._lasting: dict[int, _Optimizers] = {}
        """by rank, because they may remember more than `OptimizerState` sees"""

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
        self.bind(weights)
        self.state.stop_collecting()
        if (state := objective.optimizer_state) is None:
            optimizers, state = _Optimizers(self, optimizer, mask, objective), {}
        else:
            plain = Objective(note_use=objective.note_use)
            optimizers = self._lasting[rank] = self._lasting.get(rank) or _Optimizers(self, optimizer, mask, plain)
        parameters = weights[: self.parameters]
        before = parameters.clone() if objective.traffic else parameters
        local = LocalRound(self, weights, rank, {} if objective.kept is None else objective.kept, objective.log)
        local.received = objective.received
        losses: list[Tensor] = []
        for step, batch in enumerate(batches):
            local._move_to(step, batch)
            with optimizers.holding(state, batch, lr):
                losses.append(self._update(optimizers.made, batch, local, objective, contrast))
            objective.restore(parameters, before)
            if not self._on_gpu and not isfinite(losses[-1]):
                self.loader.check_numbers(batch, rank)
                break
        if (objective.pull or objective.offset is not None) and not (optimizers.stepped or before.equal(parameters)):
            raise RunError(
                "the strategy adds a term to the gradient in optimizer.step(), but the update never calls it"
            )
        uses = {"optimizer": optimizers.stepped, "lr": optimizers.has_used_lr, "loss": local._has_used_task_loss}
        for option, is_used in uses.items():
            if objective.note_use and (is_used or not self.local_step):
                objective.note_use(option)
        return read_losses(losses)

    def _update(
        self, optimizer: Any, batch: Batch, local: LocalRound, objective: Objective, contrast: Contrast | None
    ) -> Tensor:
        def update(model: nn.Module, data: Any) -> Any:
            if self.local_step:
                return self.local_step(model, optimizer, data, local)
            assert self.task.update
            return self.task.update(model, optimizer, data)

        rank = local.rank
        self.loader.read_ahead([batch], rank)
        data = self.loader.inputs(batch, rank)
        self.state.refresh()
        self._seed_dropouts(batch, rank)
        if self._trainer:
            self._trainer.move_to(batch)
        with (
            seeds.seeded(batch.seed(self.seed, rank, "dropout"), self.device),
            naming_faults(batch, rank),
            self._contrasting(contrast, data) if contrast else nullcontext(),
            self.precision.autocast(self.device),
            nullcontext() if objective.measured is None else counting_step() as products,
        ):
            if torch.is_autocast_enabled(self.device.type):
                torch.set_autocast_cache_enabled(False)  # a second pass would get the weights of the first
            outcome = self.step.of_update(update, self.module, data, look=self.traits.weighs)
        if products and objective.measured is not None:
            objective.measured.append(products)
        self.state.store(stepped=True)
        if self._constants:
            self._constants.check()
        batch.weight = next(weight for weight in (local._weight, outcome.weight, len(batch)) if weight is not None)
        loss = outcome.loss if batch.weight else outcome.loss.nan_to_num()
        divisor = len(batch) if self.traits.sums else 1
        return loss.to(self.device) / divisor

    @contextmanager
    def _contrasting(self, contrast: Contrast, data: Any) -> Iterator[None]:
        """Let each backward pass through the model's head add the gradient of the contrastive term."""
        like, unlike = self._contrasted(contrast, data)

        def attach(_: nn.Module, arguments: tuple[Tensor, ...]) -> None:
            if arguments[0].requires_grad and torch.is_grad_enabled():
                own = arguments[0].detach().requires_grad_()
                (more,) = torch.autograd.grad(contrast.term(own, like, unlike), own)
                arguments[0].register_hook(more.add)  # type: ignore[no-untyped-call]

        with head_of(self.module, contrast.head).register_forward_pre_hook(attach):
            yield


class _Optimizers:
    """New optimizers for a learner's module. Their steps add the terms of an objective, and clip as the run does."""

    def __init__(self, learner: Learner, optimizer: Optimizer, mask: Tensor | None, objective: Objective) -> None:
        self._parameters, self._objective = learner.state.parameters, objective
        self._own = optimizer if isinstance(optimizer, TorchOptimizer) else None
        self.made = optimizer_for(learner.task, learner.module) if self._own else _BuiltIn(learner, optimizer, mask)
        """what the update gets"""
        self.stepped = False
        """whether the update has called a step, which adds the terms"""
        self.has_used_lr = self._own is not None
        """whether the update has read the learning rate. With the task's optimizer, we assume so"""
        self._state = OptimizerState(as_list(self.made), self._parameters)
        self._initial = self._state.read()
        self._noted = Counter[Tensor]()
        """how many gradients of each parameter are in `Objective.mean_gradient`"""
        self._clip_norm = self._own.clip_norm if self._own else None
        self._open_steps = 0
        """the steps that have begun and not ended. Torch calls the hooks again for the ``step`` of a parent class"""
        if objective.traffic or self._clip_norm or objective.note_use:
            for inner in innermost(as_list(self.made)):
                self._watch(inner)

    def _watch(self, optimizer: torch.optim.Optimizer) -> None:
        if not hasattr(optimizer, "_optimizer_step_pre_hooks"):  # its class has skipped torch's __init__
            torch.optim.Optimizer.__setstate__(optimizer, {"defaults": getattr(optimizer, "defaults", {})})
        handle = optimizer.register_step_pre_hook(self._before_step)
        hooks: Any = optimizer._optimizer_step_pre_hooks
        hooks.move_to_end(handle.id, last=False)  # your hooks see the whole gradient
        optimizer.register_step_post_hook(self._after_step)

    @contextmanager
    def holding(self, state: State, batch: Batch, lr: float) -> Iterator[None]:
        """The context in which the optimizers have a worker's state; an empty one is that before the first step."""
        settings = self._own.flat.settings(lr, batch.tick) if self._own else [{"lr": lr}]
        self._state.write(state or {name: one.clone() for name, one in self._initial.items()}, settings)
        self._open_steps = 0  # an error may have ended a step
        for place, parameter in enumerate(self._parameters):
            parameter.grad = state.get(f"{_GRADIENT}{place}")
        if self._own:
            yield
        else:
            self.made.group.is_lr_read = False
            yield
            self.has_used_lr |= self.stepped or self.made.group.is_lr_read
        after = self._state.read()
        for place, parameter in enumerate(self._parameters):
            if parameter.grad is not None and not parameter.grad.is_sparse:
                after[f"{_GRADIENT}{place}"] = parameter.grad.detach()
            parameter.grad = None
        replace_state(state, after)

    def _before_step(
        self, optimizer: torch.optim.Optimizer, arguments: tuple[Any, ...], options: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Adjust the gradients, or return arguments whose closure does that. The first argument is the optimizer."""
        self.stepped = True
        self._open_steps += 1
        if self._open_steps > 1 or not (self._objective.traffic or self._clip_norm):
            return None
        if callable(closure := options.get("closure")):
            return arguments, options | {"closure": partial(self._adjusted_loss, optimizer, closure)}
        if len(arguments) > 1 and callable(arguments[1]):
            return (optimizer, partial(self._adjusted_loss, optimizer, arguments[1]), *arguments[2:]), options
        self._adjust(optimizer)
        return None

    def _after_step(self, *_: Any) -> None:
        self._open_steps -= 1

    def _adjusted_loss(self, optimizer: torch.optim.Optimizer, closure: Callable[[], Any]) -> Any:
        loss, terms = closure(), self._adjust(optimizer)
        return None if loss is None else loss + terms

    @torch.no_grad()
    @not_counting()
    def _adjust(self, optimizer: torch.optim.Optimizer) -> Tensor:
        """Change the gradients of an optimizer's parameters. Returns the value of the terms, for a line search."""
        own = dict.fromkeys(parameters_in([optimizer]))
        objective, values = self._objective, as_vector(self._parameters)
        if objective.traffic:
            gradient = _gradient_of(self._parameters)
            self._note_gradient(gradient, own)
            objective.add_gradient(gradient, values)
            for parameter, part in cut(gradient, self._parameters):
                if parameter in own:
                    parameter.grad = part.to(parameter.dtype)
        if self._clip_norm:
            nn.utils.clip_grad_norm_(own, self._clip_norm)
        terms = values.new_zeros(()) if objective.offset is None else objective.offset.dot(values)
        if objective.anchor is not None:
            terms += objective.pull / 2 * (values - objective.anchor).square().sum()
        return terms

    def _note_gradient(self, gradient: Tensor, stepped: Container[Tensor]) -> None:
        """Do `Objective.note_gradient` for the ``stepped`` parameters. An update may step some more often."""
        if (mean := self._objective.mean_gradient) is None:
            return
        parts = zip(cut(gradient, self._parameters), cut(mean, self._parameters), strict=True)
        for (parameter, part), (_, mean_part) in parts:
            if parameter in stepped:
                self._noted[parameter] += 1
                mean_part.lerp_(part, 1 / self._noted[parameter])


class _Group(dict[str, Any]):
    """An entry of ``param_groups`` that notices when its learning rate is read or copied."""

    is_lr_read = False

    def __getitem__(self, key: str) -> Any:
        self.is_lr_read |= key == "lr"
        return super().__getitem__(key)

    def __iter__(self) -> Iterator[str]:
        return super().__iter__()  # with this, dict(group) calls __getitem__

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default

    def items(self) -> Any:
        return dict(self).items()


class _BuiltIn(torch.optim.Optimizer):
    """An optimizer of this package as one of torch."""

    def __init__(self, learner: Learner, optimizer: Optimizer, mask: Tensor | None) -> None:
        self.group = _Group(params=list(learner.state.parameters))
        super().__init__([self.group], {"lr": optimizer.default_lr})
        self._init, self._descend = optimizer.init, partial(optimizer.step_used, decay_mask=mask, shapes=learner.shapes)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        loss, (group,) = closure() if closure else None, self.param_groups
        parameters = group["params"]
        with not_counting(), torch.no_grad(), torch.autocast(parameters[0].device.type, enabled=False):
            values = as_vector(parameters)
            state = self.state[parameters[0]] = self.state[parameters[0]] or self._init(values)
            self._descend(values, _gradient_of(parameters), state, group["lr"])
            for parameter, part in cut(values, parameters):
                parameter.copy_(part)
        return loss


def _gradient_of(parameters: Iterable[Tensor]) -> Tensor:
    """The gradients of some parameters as a vector, in which `tensors.without_gradient` finds the missing ones."""
    return as_vector(
        mark_unused(torch.empty_like(parameter)) if parameter.grad is None else parameter.grad.to_dense() + 0.0
        for parameter in parameters
    )
