"""Chooses the device, the precision and the kernels of a run; ``auto`` finds out which are faster."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn

from manyhands.learner.fallback import Unsupported
from manyhands.learner.inspection.models import borrowed
from manyhands.learner.loss import OwnLoss
from manyhands.learner.precision import FP32, Precision
from manyhands.learner.step import TaskStep
from manyhands.tasks.profile import EXAMPLES
from manyhands.tasks.samples.batches import is_flat, on_device
from manyhands.tasks.samples.sources import Samples
from manyhands.tasks.shapes import copy_of
from manyhands.tasks.task import Task
from manyhands.trainer.choices.hints import hints_for
from manyhands.trainer.choices.kernel_choice import ON_PROCESSOR, Kernels, kernel_provider, kernels_for
from manyhands.trainer.choices.precision_choice import STEP_SECONDS, choose, has_bf16, time_step
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.pytorch.device import CPU, cuda_settings, explaining_gpu_errors, faster_device, read_device
from manyhands.utils.pytorch.model_context import model_context


@dataclass(frozen=True)
class Hardware:
    """Where and how a process computes."""

    device: torch.device
    why: str
    """the reason for the device, in one line"""
    precision: Precision
    kernels: Kernels
    algorithms: str = "repeatable"
    """as ``--gpu-algorithms``"""
    hints: tuple[str, ...] = ()
    """what the run tells the user about its hardware when it starts"""
    threads: int | None = None
    """with which a real process computes on the processor; None elsewhere"""

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """The context in which a run computes."""
        with explaining_gpu_errors(), cuda_settings(self.device, self.algorithms, tf32=self.precision.name == "tf32"):
            yield

    def to_json(self) -> dict[str, Any]:
        """The entries ``device``, ``hints``, ``precision`` and ``kernels`` of ``run.json``."""
        device: dict[str, Any] = {"chosen": self.device.type, "why": self.why}
        if self.algorithms != Hardware.algorithms:
            device["algorithms"] = self.algorithms
        if self.threads:
            device["threads"] = self.threads
        entries: dict[str, Any] = {"device": device}
        if self.hints:
            entries["hints"] = list(self.hints)
        return entries | {"precision": self.precision.to_json(), "kernels": self.kernels.to_json()}

    @classmethod
    def from_json(cls, data: Mapping[str, Any], device: torch.device) -> Self:
        """What another process has chosen, on this one's ``device`` of that kind."""
        precision, kernels = Precision.from_json(data["precision"]), Kernels.from_json(data["kernels"])
        why, algorithms = data["device"]["why"], data["device"].get("algorithms", cls.algorithms)
        return cls(
            device, why, precision, kernels, algorithms, tuple(data.get("hints", ())), data["device"].get("threads")
        )


PLAIN_CPU = Hardware(CPU, "every machine has it", FP32, Kernels(name="torch", why="it computes every model"))
"""for work whose speed does not matter"""

_FASTER: dict[tuple[object, ...], tuple[torch.device, str]] = {}
"""what ``--device auto`` has measured, so that runs of a comparison do not measure it again"""


@explaining_gpu_errors()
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
    specification, threads = experiment.specification, threads or torch.get_num_threads()
    device, why = choose_device(experiment, at_once=at_once, nodes=nodes, threads=threads)
    precision = choose_precision(experiment, device)
    kernels = kernels_for(experiment, precision, device, threads, may_compile=may_compile)
    hints = tuple(hints_for(experiment, device, precision, why))
    is_timed = isinstance(specification.cluster, Processes) and device.type == "cpu"
    return Hardware(device, why, precision, kernels, specification.gpu_algorithms, hints, threads if is_timed else None)


@explaining_gpu_errors()
def choose_device(experiment: Experiment, *, at_once: int, nodes: int, threads: int) -> tuple[torch.device, str]:
    """Return only the device of `choose_hardware`, and the reason for it."""
    return _given_device(experiment) or _measured_device(experiment, at_once, nodes, threads)


def _given_device(experiment: Experiment) -> tuple[torch.device, str] | None:
    """The device and the reason for it, if the options or the task leave nothing to measure."""
    specification, traits = experiment.specification, experiment.task.traits
    if specification.device != "auto":
        return read_device(specification.device), "asked for"
    if specification.kernels in ON_PROCESSOR:
        return CPU, f"auto: --kernels {specification.kernels} is for the processor"
    if traits and traits.devices:
        named = max(traits.devices, key=str)
        is_shared = isinstance(specification.cluster, Processes)  # these take the GPUs of their machine in turn
        name = str(named) if named.index and not is_shared else named.type
        return read_device(name), "auto: the task's code uses it"
    reasons = {
        "--kernels cuda-graph is for a GPU": specification.kernels == "cuda-graph",
        f"--precision {specification.precision} is for a GPU": specification.precision in ("tf32", "fp16"),
        "a divided model is not timed": _holds_a_part(experiment),
    }
    reason = next((why for why, applies in reasons.items() if applies), "")
    if reason and torch.cuda.is_available():
        return torch.device("cuda"), f"auto: {reason}"
    return None


def _holds_a_part(experiment: Experiment) -> bool:
    """Whether the whole model may be too large for this process."""
    return bool(experiment.placement.divided) and isinstance(experiment.specification.cluster, Processes)


def _measured_device(experiment: Experiment, at_once: int, nodes: int, threads: int) -> tuple[torch.device, str]:
    specification, batch = experiment.specification, _Specimen.of(experiment).batch

    def seconds(device: torch.device) -> float:
        """The time of a step on a device, with the kernels that the run would use there."""
        precision, samples = choose_precision(experiment, device), len(batch[-1])
        eager = step_seconds(experiment, precision, device)
        kernels = kernels_for(experiment, precision, device, threads)
        if kernels.name == "torch":
            return eager
        timed = samples
        if device == CPU:  # a slow model is timed with fewer samples
            timed = min(samples, max(EXAMPLES, int(samples * STEP_SECONDS / eager)))
        with suppress(Unsupported), cuda_settings(device, specification.gpu_algorithms, tf32=False):
            return kernel_provider().gradient_seconds(experiment, kernels, precision, device, timed) * samples / timed
        return eager

    options = specification.precision, specification.kernels, specification.gpu_algorithms, specification.lora
    key = experiment.task.name, *(tensor.shape for tensor in batch), *options, specification.recompute, at_once, nodes
    if key not in _FASTER:
        _FASTER[key] = faster_device(seconds, at_once, nodes)
    return _FASTER[key]


@explaining_gpu_errors()
def choose_precision(experiment: Experiment, device: torch.device) -> Precision:
    """Return only the precision of `choose_hardware`."""
    name, specimen = experiment.specification.precision, _Specimen.of(experiment, device)
    if name != "auto":
        return choose(name, lambda: experiment.architecture.meta_module, specimen.batch, specimen.loss, device)
    if _holds_a_part(experiment):
        mixed = device.type == "cuda" and has_bf16(device)
        return Precision(
            name="bf16" if mixed else "fp32", why="auto: a divided model is not timed", channels_last=mixed
        )
    with _trying(experiment, device):
        return choose(name, partial(specimen.model, device), specimen.batch, specimen.loss, device)


def step_seconds(experiment: Experiment, precision: Precision, device: torch.device) -> float:
    """Seconds of an eager training step on a device. The first call in a process also loads what a GPU needs for it."""
    specimen = _Specimen.of(experiment, device)
    with _trying(experiment, device):
        return time_step(precision, partial(specimen.model, device), specimen.batch, specimen.loss, device)


@contextmanager
def _trying(experiment: Experiment, device: torch.device) -> Iterator[None]:
    """The context in which a trial computes as the run would."""
    specification, traits = experiment.specification, experiment.task.traits
    with (
        cuda_settings(device, specification.gpu_algorithms, tf32=specification.precision == "tf32"),
        model_context(device, traits.devices if traits else ()),
    ):
        yield


class _Specimen(NamedTuple):
    """Any task as a model of tensors: ``loss(model(*batch[:-1]), batch[-1])`` is a step, also with fewer samples."""

    task: Task
    batch: tuple[Tensor, ...]
    loss: Callable[[Any, Tensor], Tensor]
    step: TaskStep | None = None
    """the task's step, if it does not have that form"""

    @classmethod
    def of(cls, experiment: Experiment, device: torch.device = CPU) -> "_Specimen":
        """The specimen of a task with its first training samples: at most `EXAMPLES` unless they are in memory."""
        task, loss = experiment.task, experiment.loss
        if device != CPU and not experiment.placement.divided and (blocks := experiment.placement.recomputation()):
            task = task.with_model(blocks.apply)  # the step may not fit otherwise
        if isinstance(task.loss, nn.Module) and device != CPU:  # it may have class weights
            loss = OwnLoss(copy_of(task.loss).to(device))
        samples = min(experiment.specification.batch_size, len(task.train))
        samples = samples if isinstance(task.train, Samples) else min(samples, EXAMPLES)
        if is_flat(batch := task.example(samples)) and (task.traits is None or task.traits.direct):
            return cls(task, tuple(batch), loss)
        zeros = torch.zeros(samples, dtype=torch.float32, device="cpu")
        return cls(task, (zeros, zeros), lambda value, _: value, TaskStep(task, loss))

    def model(self, device: torch.device) -> nn.Module:
        """A model that can be moved to this device."""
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
