"""Chooses the device, the precision and the kernels of a run; ``auto`` finds out which are faster."""

from functools import partial

import torch

from manyhands.experiment.experiment import Experiment
from manyhands.system.device import faster_device, read_device, repeatable
from manyhands.training.precision import Precision, choose, time_step
from manyhands.training.specimen import Specimen

_FASTER: dict[tuple[object, ...], tuple[torch.device, str]] = {}
"""what ``--device auto`` has measured, so that runs of a comparison do not measure it again"""


def choose_hardware(experiment: Experiment, *, at_once: int = 1, nodes: int = 1) -> None:
    """Give an experiment the device, precision and kernels of its specification; ``auto`` measures in this process.

    ``at_once``: the training steps that the processor computes at the same time, each on one core.
    ``nodes``: the nodes on this machine, which would share its GPUs.

    Raises UserError if this machine does not have the device.
    """
    task, specification = experiment.task, experiment.specification
    specimen = _specimen(experiment)
    batch = specimen.batch

    def precision(device: torch.device) -> Precision:
        with repeatable(device):  # as in the run
            return choose(specification.precision, partial(specimen.build, task), batch, specimen.loss, device)

    if specification.device != "auto":
        experiment.device, experiment.device_why = read_device(specification.device), "asked for"
    else:
        key = task.name, *(tensor.shape for tensor in batch), specification.precision, at_once, nodes
        if key not in _FASTER:
            _FASTER[key] = faster_device(
                lambda device: step_seconds(experiment, precision(device), device), at_once, nodes
            )
        experiment.device, experiment.device_why = _FASTER[key]
    experiment.precision = precision(experiment.device)
    experiment.kernels = experiment.choose_kernels()


def step_seconds(experiment: Experiment, precision: Precision, device: torch.device) -> float:
    """Seconds of a training step on a device. The first call in a process also loads what a GPU needs for it."""
    specimen = _specimen(experiment)
    with repeatable(device):
        return time_step(precision, partial(specimen.build, experiment.task), specimen.batch, specimen.loss, device)


def _specimen(experiment: Experiment) -> Specimen:
    """With the first training samples."""
    task = experiment.task
    return Specimen.of(task, min(experiment.specification.batch_size, len(task.train)), experiment.loss)
