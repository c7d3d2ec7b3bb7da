"""A task's own ``torch.optim`` optimizer and scheduler, as an optimizer of flat vectors."""

import threading
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Self

import torch
from torch import Tensor, nn

from manyhands.learner.optimizers.optimizer_state import (
    OptimizerState,
    Settings,
    collections_of,
    groups_of,
    innermost,
    parameters_in,
)
from manyhands.learner.optimizers.scheduler import SchedulerValues, as_list, rate_of
from manyhands.learner.state import as_vector
from manyhands.optim.optimizers import SGD, FromTask, Mask, Shapes, State
from manyhands.optim.schedule import Tick
from manyhands.tasks.task import Task
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.pytorch.tensors import cut, trainable, without_gradient
from manyhands.utils.user_code.own_code import blaming

POSITION = "position"
"""in the state: how many steps the optimizer has taken"""


def optimizers_for(task: Task, module: nn.Module) -> list[torch.optim.Optimizer]:
    """The task's optimizers for this model, as a list even if there is only one."""
    return as_list(optimizer_for(task, module))


def optimizer_for(task: Task, module: nn.Module) -> Any:
    """The task's optimizer for this model, or its list of them; raises UserError if there is none."""
    assert callable(task.optimizer)
    with blaming(f"optimizer= of {task.name} fails"):
        optimizer = task.optimizer(module)
    for each in as_list(optimizer) or [None]:
        kind = type(each).__name__
        if not isinstance(each, torch.optim.Optimizer):
            raise UserError(f"optimizer= must return an optimizer of torch.optim, or a list of them, not {kind}")
        if hasattr(each, "eval") and "train_mode" in each.param_groups[0]:
            raise UserError(f"{kind} has other weights for evaluation, which a run cannot keep: use another optimizer")
    stepped = set(parameters_in(as_list(optimizer)))
    if not stepped <= set(module.parameters()):
        raise UserError("optimizer= must use the parameters of the model that it is given: lambda model: …")
    left_out = {name for name, one in module.named_parameters() if one.requires_grad and one not in stepped}
    if not any(one.requires_grad for one in stepped) or any(".adapter." in name for name in left_out):
        raise UserError(
            f"the optimizer of {task.name} lacks the parameters that the run trains, such as '{min(left_out)}': make "
            "it from model.parameters(), in optimizer=lambda model: …"
        )
    return optimizer


def base_lr(optimizer: Any) -> float:
    """The rate that ``--lr`` replaces: the largest of the groups; 1 if the optimizer finds its own."""
    return max(float(group.get("initial_lr", group.get("lr")) or 0) for group in groups_of(as_list(optimizer))) or 1.0


class FlatOptimizer:
    """The optimizers of a task. For each step they get the parameters and the state of some node.

    ``epochs`` and ``steps``: see `SchedulerValues`.
    """

    def __init__(self, task: Task, module: nn.Module, epochs: int, steps: int) -> None:
        self.optimizers, self._parameters = optimizers_for(task, module), trainable(module)
        self.base = base_lr(self.optimizers)
        self._state = OptimizerState(self.optimizers, self._parameters)
        self._stepping = innermost(self.optimizers) if task.update else self.optimizers
        self.scheduled = SchedulerValues(task, partial(optimizer_for, task, module), epochs, steps)
        self._lock = threading.Lock()
        weights = as_vector(self._parameters)
        for frozen in (parameter for parameter in module.parameters() if not parameter.requires_grad):
            frozen.data = frozen.new_empty(()).expand(frozen.shape)  # a group may have them
        before = collections_of(self.optimizers)
        try:
            self._initial = self._state.read()
            state = self.init(weights)
            with suppress(RunError) if task.update else nullcontext():  # an update may need more, such as a closure
                self.step(weights, torch.ones_like(weights), state, self.settings(self.base, None))
        except RunError as error:
            advice = "use another optimizer"
            if error.__cause__:
                advice = "if it needs more than gradients, call it in update="
            raise UserError(f"{error}; {advice}") from error
        self.untracked = [name for name, now in collections_of(self.optimizers).items() if now != before.get(name)]
        """attributes that a step has changed, and that are not in the state of a node"""
        self.full = {name: torch.empty_like(value, device="meta") for name, value in state.items()}
        """the state after a step, without values"""

    @property
    def name(self) -> str:
        return " and ".join(dict.fromkeys(type(one).__name__ for one in self.optimizers))

    def init(self, parameters: Tensor) -> State:
        state = {
            name: value.to(parameters.device if value.dim() else "cpu", copy=True)
            for name, value in self._initial.items()
        }
        return state | {POSITION: torch.zeros((), dtype=torch.int64, device="cpu")}

    def settings(self, lr: float, tick: Tick | None, taken: int = 0) -> Settings:
        """The settings of each group at a ``tick``, or else after ``taken`` steps. ``lr`` replaces `base`."""
        scheduled = self.scheduled
        position = 0 if scheduled.by_epoch else taken
        groups = scheduled.when(tick, taken) if tick else scheduled.at(position)
        if lr == self.base:
            return groups
        return [group if group.get("lr") is None else group | {"lr": group["lr"] * lr / self.base} for group in groups]

    def step(
        self, parameters: Tensor, gradient: Tensor, state: State, settings: Settings, all_used: bool = False
    ) -> None:
        shapes = [one.shape for one in self._parameters]
        unused = [False] * len(shapes) if all_used or gradient.is_meta else without_gradient(gradient, shapes)
        pairs = zip(cut(parameters, self._parameters), cut(gradient.clone(), self._parameters), unused, strict=True)
        with self._lock:
            for (parameter, values), (_, part), skipped in pairs:
                parameter.data = values
                parameter.grad = None if skipped else part
            self._state.write(state, settings)
            for optimizer in self._stepping:
                _step(optimizer)
            after = self._state.read() | {POSITION: state[POSITION] + 1}
            for parameter, values in cut(parameters, self._parameters):
                parameter.grad = None
                if parameter.data_ptr() != values.data_ptr():  # the optimizer has assigned it
                    values.copy_(parameter.data)
        replace_state(state, after)


def replace_state(state: State, new: State) -> None:
    """In place. What stays keeps its order."""
    for name in state.keys() - new.keys():
        del state[name]
    state.update(new)


def _is_sgd(optimizer: torch.optim.Optimizer) -> bool:
    return isinstance(optimizer, torch.optim.SGD) or getattr(optimizer, "acts_as_sgd", False)


def is_plain_sgd(optimizers: list[torch.optim.Optimizer]) -> bool:
    """Return whether the ``optimizers`` only subtract the gradient, times one learning rate for all parameters."""
    if any(type(optimizer) is not torch.optim.SGD for optimizer in optimizers):
        return False
    groups = groups_of(optimizers)
    does_more = any(group[setting] for group in groups for setting in ("momentum", "weight_decay", "maximize"))
    return not does_more and len({float(group["lr"]) for group in groups}) == 1


def _step(optimizer: torch.optim.Optimizer) -> None:
    if isinstance(optimizer, torch.optim.SparseAdam):
        for parameter in parameters_in([optimizer]):
            if parameter.grad is not None:
                parameter.grad = parameter.grad.to_sparse(1)
    with blaming(f"{type(optimizer).__name__} cannot take a step", RunError):
        optimizer.step()


@dataclass(frozen=True, kw_only=True)
class TorchOptimizer(FromTask):
    """``--optimizer torch`` with the optimizer of a task. The learning rate of a step scales those of all groups."""

    name = FromTask.name

    flat: FlatOptimizer
    tick: Tick | None = None
    """the time of its steps; None: it counts them"""
    all_used: bool = False
    """whether every tensor is known to have a gradient"""

    def __post_init__(self) -> None:
        pass  # `FromTask` has checked the options

    def init(self, parameters: Tensor) -> State:
        return dict(self.flat.full) if parameters.is_meta else self.flat.init(parameters)

    def state_like(self, parameters: Tensor) -> State:
        return self.flat.full

    def remembers(self, state: State) -> bool:
        return bool(state.keys() - {POSITION})

    def at(self, tick: Tick) -> Self:
        return replace(self, tick=tick)

    def _step(
        self, parameters: Tensor, gradient: Tensor, scale: float, state: State, lr: float, mask: Mask, shapes: Shapes
    ) -> None:
        settings = self.flat.settings(lr, self.tick, int(state[POSITION]))
        self.flat.step(parameters, gradient if scale == 1.0 else gradient * scale, state, settings, self.all_used)

    def step_all(
        self, parameters: Tensor, gradient: Tensor, state: State, lr: float, decay_mask: Mask, shapes: Shapes
    ) -> None:
        replace(self, all_used=not gradient.is_cpu).step(parameters, gradient, state, lr, decay_mask, shapes)

    @property
    def skips_unused(self) -> bool:
        return True

    def rate(self, lr: float) -> float:
        return rate_of(self.flat.settings(lr, self.tick)) if self.flat.scheduled.has_scheduler else lr

    @property
    def is_plain_sgd(self) -> bool:
        return not (self.clip_norm or self.flat.scheduled.has_scheduler) and is_plain_sgd(self.flat.optimizers)

    def reach(self, steps: int, shrink: float = 0.0) -> float:
        group = self.flat.settings(self.flat.base, self.tick)[0]
        if not all(map(_is_sgd, innermost(self.flat.optimizers))):
            return float(steps)
        return SGD(momentum=group["momentum"], nesterov=group["nesterov"]).reach(steps, shrink)

    @property
    def has_one_rate(self) -> bool:
        """Whether all parameters have the same learning rate and momentum, in each epoch or round."""
        return all(
            len({(group.get("lr"), group.get("momentum"), group.get("nesterov")) for group in groups}) == 1
            for groups in self.flat.scheduled.of_each_epoch()
        )
