"""A task's own ``torch.optim`` optimizer and scheduler, as an optimizer of flat vectors."""

import inspect
import threading
import warnings
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from manyhands.config.own_code import blaming
from manyhands.errors import RunError, UserError
from manyhands.optim.optimizers import SGD, FromTask, Mask, Shapes, State
from manyhands.system.tensors import cut, trainable, without_gradient
from manyhands.tasks.task import Task

Settings = list[dict[str, Any]]
"""of each group of parameters: the learning rate, the momentum and so on"""
POSITION = "position"
"""in the state: how often the scheduler has stepped"""
_NUMBERS = {" (int)": int, " (float)": float, " (bool)": bool}
"""endings of the names of values in the state that the optimizer wants as Python's numbers"""


def optimizer_for(task: Task, module: nn.Module) -> torch.optim.Optimizer:
    """The task's optimizer for this model; raises UserError if there is none."""
    assert callable(task.optimizer)
    with blaming(f"optimizer= of {task.name} fails"):
        optimizer = task.optimizer(module)
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise UserError(f"optimizer= must return one optimizer of torch.optim, not {type(optimizer).__name__}")
    own = set(module.parameters())
    if not all(one in own for group in optimizer.param_groups for one in group["params"]):
        raise UserError("optimizer= must use the parameters of the model that it is given: lambda model: …")
    stepped = {one for group in optimizer.param_groups for one in group["params"]}
    left_out = {name for name, one in module.named_parameters() if one.requires_grad and one not in stepped}
    if not any(one.requires_grad for one in stepped) or any(".adapter." in name for name in left_out):
        raise UserError(
            f"the optimizer of {task.name} lacks the parameters that the run trains, such as '{min(left_out)}': make "
            "it from model.parameters(), in optimizer=lambda model: …"
        )
    return optimizer


def base_lr(optimizer: torch.optim.Optimizer) -> float:
    """The rate that ``--lr`` replaces: the largest of the groups; 1 if the optimizer finds its own."""
    return max(float(group.get("initial_lr", group.get("lr")) or 0) for group in optimizer.param_groups) or 1.0


class SchedulerValues:
    """The settings that a scheduler gives an optimizer, by the number of its steps.

    So that number is all the state that a worker needs, also a client that joins late. ``total``: how often it steps.
    """

    def __init__(self, task: Task, optimizer: torch.optim.Optimizer, total: int) -> None:
        self._optimizer, self._scheduler = optimizer, None
        self.scores: list[float] = []
        """for ReduceLROnPlateau: the result of each validation so far"""
        if make := task.scheduler:
            required = [one for one in inspect.signature(make).parameters.values() if one.default is one.empty]
            counts = len([one for one in required if one.kind == one.POSITIONAL_OR_KEYWORD]) > 1
            with blaming(f"scheduler= of {task.name} fails"):
                self._scheduler = make(optimizer, total) if counts else make(optimizer)
            if (
                not hasattr(self._scheduler, "step")
                or getattr(self._scheduler, "optimizer", optimizer) is not optimizer
            ):
                raise UserError("scheduler= must return a scheduler of torch for the optimizer that it is given")
        self.follows = getattr(self._scheduler, "mode", "") if isinstance(self._scheduler, ReduceLROnPlateau) else ""
        """if it steps after each validation: min for the loss, or max for the first metric"""
        self._settings = [self._read()]

    def _read(self) -> Settings:
        return [
            deepcopy({key: one for key, one in group.items() if key != "params"})
            for group in self._optimizer.param_groups
        ]

    def at(self, position: int) -> Settings:
        if self._scheduler is None:
            return self._settings[0]
        position = len(self.scores) if self.follows else position
        while (done := len(self._settings) - 1) < position:
            with blaming(f"the scheduler fails in its step {done + 1}", RunError), warnings.catch_warnings():
                warnings.simplefilter("ignore", UserWarning)  # that the optimizer has not stepped
                self._scheduler.step(*self.scores[done : done + 1])
            self._settings.append(self._read())
        return self._settings[position]


class FlatOptimizer:
    """One optimizer of torch. For each step it gets the parameters and the state of some node."""

    def __init__(self, task: Task, module: nn.Module, total: int) -> None:
        self.torch, self._parameters = optimizer_for(task, module), trainable(module)
        self.base = base_lr(self.torch)
        self._initial = self._read_state()
        self.scheduled = SchedulerValues(task, optimizer_for(task, module), total)
        self._lock = threading.Lock()
        weights = torch.cat([one.detach().flatten().float() for one in self._parameters])
        for frozen in (one for one in module.parameters() if not one.requires_grad):
            frozen.data = frozen.new_empty(0)  # a group may have them
        state = self.init(weights)
        try:
            self.step(weights, torch.ones_like(weights), state, self.base)
        except RunError as error:
            raise UserError(f"{error}; use another optimizer, such as the built-in --optimizer adamw") from error
        for group, settings in zip(self.torch.param_groups, self.scheduled.at(0), strict=True):
            if keys := [key for key in group if key != "params" and repr(group[key]) != repr(settings.get(key))]:
                raise UserError(
                    f"{type(self.torch).__name__} keeps '{keys[0]}' in its param_groups, which workers would share: "
                    "use another optimizer, such as the built-in --optimizer adamw"
                )
        self.full = {name: torch.empty_like(value, device="meta") for name, value in state.items()}
        """the state after a step, without values"""

    def init(self, parameters: Tensor) -> State:
        state = {
            name: value.to(parameters.device if value.dim() else "cpu", copy=True)
            for name, value in self._initial.items()
        }
        return state | {POSITION: torch.zeros((), dtype=torch.int64)}

    def step(self, parameters: Tensor, gradient: Tensor, state: State, lr: float) -> None:
        shapes = [one.shape for one in self._parameters]
        unused = [False] * len(shapes) if gradient.is_meta else without_gradient(gradient, shapes)
        pairs = zip(cut(parameters, self._parameters), cut(gradient.clone(), self._parameters), unused, strict=True)
        with self._lock:
            for (parameter, values), (_, part), skipped in pairs:
                parameter.data = values
                parameter.grad = None if skipped else part.to_sparse(1) if self._wants_sparse else part
            for group, settings in zip(self.torch.param_groups, self.scheduled.at(int(state[POSITION])), strict=True):
                group.update(settings)
                if lr != self.base and settings.get("lr") is not None:
                    group["lr"] = settings["lr"] * lr / self.base
            self._write_state(state)
            with blaming(f"{type(self.torch).__name__} cannot take a step", RunError):
                self.torch.step()
            state.update(self._read_state())
            for parameter, values in cut(parameters, self._parameters):
                parameter.grad = None
                if parameter.data_ptr() != values.data_ptr():  # the optimizer has assigned it
                    values.copy_(parameter.data)
        state[POSITION] += 1

    @property
    def _wants_sparse(self) -> bool:
        return isinstance(self.torch, torch.optim.SparseAdam)

    def _read_state(self) -> State:
        """Named PLACE/KEY, by the place of each parameter among the trainable ones."""
        state = {}
        for place, parameter in enumerate(self._parameters):
            for key, value in self.torch.state.get(parameter, {}).items():
                if isinstance(value, Tensor):
                    state[f"{place}/{key}"] = value
                elif (ending := f" ({type(value).__name__})") in _NUMBERS:
                    state[f"{place}/{key}{ending}"] = torch.tensor(value, dtype=torch.float64)
                elif value is not None:
                    raise RunError(
                        f"checkpoints cannot hold '{key}' of {type(self.torch).__name__}, a {type(value).__name__}"
                    )
        return state

    def _write_state(self, state: State) -> None:
        self.torch.state.clear()
        for name, value in state.items():
            place, _, key = name.partition("/")
            if key:
                number: Callable[[Tensor], Any] | None = _NUMBERS.get(key[key.rfind(" (") :])
                own = self.torch.state[self._parameters[int(place)]]
                own[key.rpartition(" (")[0] if number else key] = number(value) if number else value


@dataclass(frozen=True, kw_only=True)
class TorchOptimizer(FromTask):
    """``--optimizer torch`` with the optimizer of a task. The learning rate of a step scales those of all groups."""

    name = FromTask.name

    flat: FlatOptimizer
    by_epoch: bool
    """whether the scheduler steps after each epoch or round, instead of after each step"""

    def __post_init__(self) -> None:
        pass  # `FromTask` has checked the options

    def init(self, parameters: Tensor) -> State:
        return dict(self.flat.full) if parameters.is_meta else self.flat.init(parameters)

    def state_like(self, parameters: Tensor) -> State:
        return self.flat.full

    def position(self, epoch: int, step: int | None) -> int | None:
        return epoch if self.by_epoch else step

    def seek(self, state: State, position: int | None) -> None:
        if position is not None and not state[POSITION].is_meta:
            state[POSITION].fill_(position)

    def _step(
        self, parameters: Tensor, gradient: Tensor, scale: float, state: State, lr: float, mask: Mask, shapes: Shapes
    ) -> None:
        self.flat.step(parameters, gradient if scale == 1.0 else gradient * scale, state, lr)

    @property
    def skips_unused(self) -> bool:
        return True

    def reach(self, steps: int, shrink: float = 0.0) -> float:
        group = self.flat.torch.param_groups[0]
        if not isinstance(self.flat.torch, torch.optim.SGD):
            return float(steps)
        return SGD(momentum=group["momentum"], nesterov=group["nesterov"]).reach(steps, shrink)

    @property
    def has_one_rate(self) -> bool:
        """Whether all parameters move at the learning rate of the run, and with the same momentum."""
        groups = self.flat.scheduled.at(0)
        return len({(group.get("lr"), group.get("momentum"), group.get("nesterov")) for group in groups}) == 1
