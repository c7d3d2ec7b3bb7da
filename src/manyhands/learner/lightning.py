"""Trains a LightningModule with its own ``training_step`` and ``configure_optimizers``, without a Trainer."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Task
from manyhands.tasks.wrappers import inner_model
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import training_mode
from manyhands.utils.user_code.own_code import blaming
from manyhands.utils.user_code.signatures import signature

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
    return all(hasattr(inner_model(module), name) for name in ("training_step", "configure_optimizers"))


def as_lightning(task: Task, model: nn.Module) -> tuple[Task, nn.Module]:
    """The task with the step, optimizer and scheduler of its model, unless it has its own; and that model, set up."""
    module: Any = inner_model(model)
    name = type(module).__name__
    if not (getattr(module, "automatic_optimization", True) or task.update):
        raise UserError(
            f"{name} sets automatic_optimization=False, which needs a Trainer: give the task its update as update=, "
            "and its optimizers as optimizer="
        )
    with blaming(f"setup of {name} fails without a Trainer"):
        _set_up(module)
    changes: dict[str, Any] = {"notes": task.notes}
    if task.step is None and task.loss is None:
        changes["step"] = step
    if task.optimizer is None and _is_own(module, "configure_optimizers"):
        advice = "; give the task optimizer= and scheduler="
        with blaming(f"configure_optimizers of {name} fails without a Trainer", advice=advice):
            _, scheduler, interval = _configured(module)
        changes["optimizer"] = configure_optimizers
        if scheduler:
            changes |= {"scheduler": configured_scheduler, "scheduler_interval": interval}
        if isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            followed = "loss" if scheduler.mode == "min" else "first metric"
            changes["notes"] += (f"ReduceLROnPlateau follows the validation's {followed}, whatever {name} monitors",)
    if hooks := [hook for hook in dir(type(module)) if hook.startswith(_HOOKS) and _is_own(module, hook)]:
        changes["notes"] += (f"the run has no Trainer, so it does not call {', '.join(hooks)} of {name}",)
    before = {path: layer for path, layer in module.named_modules() if module.training and not layer.training}
    training_mode(module)
    if changed := [path for path, layer in before.items() if layer.training]:
        changes["notes"] += (
            f"unlike a Trainer, the run puts '{changed[0]}' of {name} into training mode, because it is not frozen",
        )
    return replace(task, **changes).with_model(_set_up), model


def _is_own(module: nn.Module, method: str) -> bool:
    found = getattr(type(module), method)
    return inspect.isfunction(found) and found.__module__.partition(".")[0] not in _PACKAGES


@dataclass(eq=False)
class TrainerStandIn:
    """What a module finds as ``self.trainer``: how far the training is, and what its last step has logged."""

    max_epochs: int = 10
    estimated_stepping_batches: int = 1000
    """the numbers of a run replace these two, with which a module is tried"""
    current_epoch: int = 0
    global_step: int = 0
    batch_idx: int = 0
    logged: dict[str, Any] = field(default_factory=dict)
    global_rank: int = 0
    is_global_zero: bool = True
    sanity_checking: bool = False
    logger: None = None
    loggers: tuple[()] = ()

    def move_to(self, batch: Batch | None) -> None:
        """To the time of a batch. Evaluations all happen at the end, so that their losses can be compared."""
        end = self.max_epochs - 1, self.estimated_stepping_batches, 0
        steps = self.estimated_stepping_batches // self.max_epochs
        self.current_epoch, self.global_step, self.batch_idx = (
            (batch.epoch, batch.tick.position(steps), batch.place) if batch else end
        )

    def log(self, name: str, value: Any, *_: Any, **__: Any) -> None:
        if isinstance(of_batch := getattr(value, "_forward_cache", None), Tensor):  # an object of torchmetrics
            value._forward_cache = None  # the next step may only update it
            value = of_batch.clone()
        if isinstance(value, Tensor):
            self.logged[name] = value.detach() if value.requires_grad else value

    def log_dict(self, dictionary: Mapping[str, Any], *_: Any, **__: Any) -> None:
        for name, value in dictionary.items():
            self.log(name, value)


def trainer_of(module: nn.Module) -> TrainerStandIn | None:
    """None unless the model is a LightningModule."""
    module = inner_model(module)
    if not isinstance(trainer := getattr(vars(module).get("log"), "__self__", None), TrainerStandIn):
        return None
    vars(module)["_trainer"] = trainer  # Lightning leaves it out of a copy
    return trainer


def planned(module: nn.Module, epochs: int, steps: int) -> nn.Module:
    """The model, after its trainer has learned the length of the training, if it has one."""
    if trainer := trainer_of(module):
        trainer.max_epochs, trainer.estimated_stepping_batches = epochs, steps
    return module


def _set_up(model: nn.Module) -> nn.Module:
    module: Any = inner_model(model)
    module._trainer = trainer = TrainerStandIn()
    module.log, module.log_dict = trainer.log, trainer.log_dict
    module.setup("fit")
    module.configure_model()
    return model


def step(model: nn.Module, batch: Any) -> Any:
    """In evaluation mode, ``validation_step`` or ``test_step`` if it returns or logs a loss; else ``training_step``."""
    results = (attempt(model, batch) for attempt in steps_of(model))
    return next((result for result in results if result is not None), None)


def steps_of(model: nn.Module) -> list[Callable[[nn.Module, Any], Any]]:
    """Return the functions that `step` tries, until one returns something."""
    module = inner_model(model)
    names = [name for name in ("validation_step", "test_step") if not module.training and _is_own(module, name)]
    return [*(partial(_evaluation_loss, name) for name in names), _training_step]


def _evaluation_loss(method: str, model: nn.Module, batch: Any) -> Tensor | None:
    trainer = trainer_of(model)
    assert trainer
    trainer.logged.clear()
    returned = _call(getattr(inner_model(model), method), batch, trainer.batch_idx)
    named = trainer.logged | (dict(returned) if isinstance(returned, Mapping) else {})
    losses = [named[key] for key in sorted(named, key=len) if "loss" in key.lower()]
    return next((one for one in (*losses, returned) if isinstance(one, Tensor) and one.numel() == 1), None)


def _training_step(model: nn.Module, batch: Any) -> Any:
    module: Any = inner_model(model)
    trainer = trainer_of(module)
    assert trainer
    return _call(module.training_step, batch, trainer.batch_idx)


def _call(method: Callable[..., Any], batch: Any, number: int) -> Any:
    return method(batch, number) if len(signature(method).parameters) > 1 else method(batch)


def configure_optimizers(module: Any) -> torch.optim.Optimizer:
    optimizer, scheduler, _ = _configured(inner_model(module))
    optimizer.configured_scheduler = scheduler
    return optimizer  # type: ignore[no-any-return]


def configured_scheduler(optimizer: Any) -> Any:
    return optimizer.configured_scheduler


def _configured(module: Any) -> tuple[Any, Any, str]:
    """The optimizer, the scheduler or None, and when that steps, from any of the forms that Lightning allows."""
    trainer_of(module)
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
