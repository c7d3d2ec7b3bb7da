"""Trains a LightningModule with its own ``training_step`` and ``configure_optimizers``, without a Trainer."""

import inspect
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from manyhands.errors import UserError
from manyhands.own_code import in_one_line
from manyhands.tasks.task import Task

_HOOKS = (
    "on_",
    "optimizer_step",
    "optimizer_zero_grad",
    "backward",
    "configure_gradient_clipping",
    "lr_scheduler_step",
)
"""beginnings of the names of methods with which a module can change how a Trainer trains it"""
_PACKAGES = ("lightning", "pytorch_lightning", "lightning_fabric")


def is_lightning(module: nn.Module) -> bool:
    return hasattr(module, "training_step") and hasattr(module, "configure_optimizers")


def as_lightning(task: Task, module: Any) -> Task:
    """The task with the step, optimizer and scheduler of its model, unless it has its own."""
    name = type(module).__name__
    if not getattr(module, "automatic_optimization", True):
        raise UserError(f"{name} optimises manually, but strategies need one loss for each batch: remove that setting")
    changes: dict[str, Any] = {}
    if task.step is None and task.loss is None:
        changes["step"] = training_step
    if task.optimizer is None and _is_own(module, "configure_optimizers"):
        try:
            _, scheduler, interval = _configured(module)
        except UserError:
            raise
        except Exception as error:
            raise UserError(
                f"configure_optimizers of {name} fails without a Trainer: {in_one_line(error)}; give the task "
                "optimizer= and scheduler="
            ) from error
        changes["optimizer"] = configure_optimizers
        if scheduler:
            changes |= {"scheduler": configured_scheduler, "scheduler_interval": interval}
    if hooks := [hook for hook in dir(type(module)) if hook.startswith(_HOOKS) and _is_own(module, hook)]:
        changes["notes"] = *task.notes, f"the run has no Trainer, so it does not call {', '.join(hooks)} of {name}"
    return replace(task, **changes).with_model(_without_logging)


def _is_own(module: nn.Module, method: str) -> bool:
    found = getattr(type(module), method)
    return inspect.isfunction(found) and found.__module__.partition(".")[0] not in _PACKAGES


def _without_logging(module: Any) -> nn.Module:
    module.log = module.log_dict = _ignore
    return module  # type: ignore[no-any-return]


def _ignore(*_: Any, **__: Any) -> None:
    pass


def training_step(module: Any, batch: Any) -> Any:
    """The number of the batch is always 0."""
    numbered = len(inspect.signature(module.training_step).parameters) > 1
    return module.training_step(batch, 0) if numbered else module.training_step(batch)


def configure_optimizers(module: Any) -> torch.optim.Optimizer:
    optimizer, scheduler, _ = _configured(module)
    optimizer.configured_scheduler = scheduler
    return optimizer  # type: ignore[no-any-return]


def configured_scheduler(optimizer: Any) -> Any:
    return optimizer.configured_scheduler


def _configured(module: Any) -> tuple[Any, Any, str]:
    """The optimizer, the scheduler or None, and when that steps, from any of the forms that Lightning allows."""
    found = module.configure_optimizers()
    if isinstance(found, list | tuple) and len(found) == 1:
        found = found[0]
    if isinstance(found, Mapping):
        optimizers, schedulers = [found["optimizer"]], [found["lr_scheduler"]] if "lr_scheduler" in found else []
    elif isinstance(found, list | tuple):
        optimizers, schedulers = found if isinstance(found[0], list | tuple) else (found, [])
    else:
        optimizers, schedulers = [found], []
    options = next((one if isinstance(one, Mapping) else {"scheduler": one} for one in schedulers), {})
    if len(optimizers) != 1 or len(schedulers) > 1 or options.get("frequency", 1) != 1:
        raise UserError(
            f"configure_optimizers of {type(module).__name__} must return one optimizer, and at most one scheduler "
            "with frequency 1"
        )
    return optimizers[0], options.get("scheduler"), options.get("interval", "epoch")
