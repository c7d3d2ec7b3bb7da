"""Chooses the device, the precision and the kernels of a run; ``auto`` finds out which are faster."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn

from manyhands.experiment.experiment import Experiment
from manyhands.experiment.kernel_choice import Kernels, kernels_for
from manyhands.experiment.precision_choice import choose, time_step
from manyhands.system.device import CPU, faster_device, read_device, repeatable
from manyhands.tasks.batches import is_flat, on_device
from manyhands.tasks.profile import EXAMPLES
from manyhands.tasks.sources import Samples
from manyhands.tasks.task import Task
from manyhands.training.inspection.models import borrowed
from manyhands.training.precision import FP32, Precision
from manyhands.training.step import TaskStep


@dataclass(frozen=True)
class Hardware:
    """Where and how a process computes."""

    device: torch.device
    why: str
    """the reason for the device, in one line"""
    precision: Precision
    kernels: Kernels

    def to_json(self) -> dict[str, Any]:
        """The entries ``device``, ``precision`` and ``kernels`` of ``run.json``."""
        return {
            "device": {"chosen": self.device.type, "why": self.why},
            "precision": self.precision.to_json(),
            "kernels": self.kernels.to_json(),
        }

    @classmethod
    def from_json(cls, data: Mapping[str, Any], device: torch.device) -> Self:
        """What another process has chosen, on this one's ``device`` of that kind."""
        precision, kernels = Precision.from_json(data["precision"]), Kernels.from_json(data["kernels"])
        return cls(device, data["device"]["why"], precision, kernels)


PLAIN_CPU = Hardware(CPU, "every machine has it", FP32, Kernels(name="torch", why="it computes every model"))
"""for work whose speed does not matter"""

_FASTER: dict[tuple[object, ...], tuple[torch.device, str]] = {}
"""what ``--device auto`` has measured, so that runs of a comparison do not measure it again"""


def choose_hardware(
    experiment: Experiment, *, at_once: int = 1, nodes: int = 1, threads: int | None = None, may_compile: bool = False
) -> Hardware:
    """The device, precision and kernels of an experiment's specification; ``auto`` measures in this process.

    ``at_once``: the training steps that the processor computes at the same time, each on one core.
    ``nodes``: the nodes on this machine, which would share its GPUs.
    ``threads``: that compute one step; by default as many as this process has.
    ``may_compile``: whether ``auto`` may compile the step if the run is long enough.

    Raises UserError if this machine does not have the device.
    """
    task, specification = experiment.task, experiment.specification
    specimen = _Specimen.of(experiment)
    batch = specimen.batch

    def precision(device: torch.device) -> Precision:
        with repeatable(device):  # as in the run
            return choose(specification.precision, partial(specimen.model, device), batch, specimen.loss, device)

    if specification.device != "auto":
        device, why = read_device(specification.device), "asked for"
    else:
        key = task.name, *(tensor.shape for tensor in batch), specification.precision, at_once, nodes
        if key not in _FASTER:
            _FASTER[key] = faster_device(
                lambda device: step_seconds(experiment, precision(device), device), at_once, nodes
            )
        device, why = _FASTER[key]
    chosen = precision(device)
    kernels = kernels_for(experiment, chosen, device, threads or torch.get_num_threads(), may_compile=may_compile)
    return Hardware(device, why, chosen, kernels)


def step_seconds(experiment: Experiment, precision: Precision, device: torch.device) -> float:
    """Seconds of a training step on a device. The first call in a process also loads what a GPU needs for it."""
    specimen = _Specimen.of(experiment)
    build = partial(specimen.model, device)
    with repeatable(device):
        return time_step(precision, build, specimen.batch, specimen.loss, device)


class _Specimen(NamedTuple):
    """Any task as a model of tensors: ``loss(model(*batch[:-1]), batch[-1])`` is a step, also with fewer samples."""

    task: Task
    batch: tuple[Tensor, ...]
    loss: Callable[[Any, Tensor], Tensor]
    step: TaskStep | None = None
    """if the task's own is not of that form"""

    @classmethod
    def of(cls, experiment: Experiment) -> "_Specimen":
        """With the first training samples; with at most `EXAMPLES` unless they are in memory."""
        task = experiment.task
        samples = min(experiment.specification.batch_size, len(task.train))
        samples = samples if isinstance(task.train, Samples) else min(samples, EXAMPLES)
        if is_flat(batch := task.example(samples)) and (task.traits is None or task.traits.direct):
            return cls(task, tuple(batch), experiment.loss)
        return cls(task, (torch.zeros(samples),) * 2, lambda loss, _: loss, TaskStep(task, experiment.loss))

    def model(self, device: torch.device) -> nn.Module:
        """One that can be moved to this device."""
        model = borrowed(self.task) if device.type == "cpu" else self.task.model()
        return _ByRows(model, self.step) if self.step else model


class _ByRows(nn.Module):
    """Takes a step's forward pass on as many examples as its input has rows, and returns the loss."""

    def __init__(self, model: nn.Module, step: TaskStep) -> None:
        super().__init__()
        self.model, self.step, self.training = model, step, model.training

    def forward(self, rows: Tensor) -> Tensor:
        batch = on_device(self.step.task.example(len(rows)), next(self.parameters()).device)
        return self.step(self.model, batch, look=False).loss
