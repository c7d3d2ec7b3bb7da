"""Chooses the device, the precision and the kernels of a run; ``auto`` finds out which are faster."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Self

import torch

from manyhands.experiment.experiment import Experiment
from manyhands.experiment.kernel_choice import Kernels, kernels_for
from manyhands.system.device import CPU, faster_device, read_device, repeatable
from manyhands.tasks.task import Task
from manyhands.training.inspection.models import borrowed
from manyhands.training.inspection.specimen import Specimen
from manyhands.training.precision import FP32, Precision, choose, time_step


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
    specimen = _specimen(experiment)
    batch = specimen.batch

    def precision(device: torch.device) -> Precision:
        with repeatable(device):  # as in the run
            return choose(
                specification.precision, partial(_model, specimen, task, device), batch, specimen.loss, device
            )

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
    specimen = _specimen(experiment)
    build = partial(_model, specimen, experiment.task, device)
    with repeatable(device):
        return time_step(precision, build, specimen.batch, specimen.loss, device)


def _model(specimen: Specimen, task: Task, device: torch.device) -> torch.nn.Module:
    """One that can be moved to the device."""
    return specimen.wrap(borrowed(task) if device.type == "cpu" else task.model())


def _specimen(experiment: Experiment) -> Specimen:
    """With the first training samples."""
    task = experiment.task
    return Specimen.of(task, min(experiment.specification.batch_size, len(task.train)), experiment.loss)
