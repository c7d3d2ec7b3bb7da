"""The kernels of a run: eager PyTorch, or a faster way to compute gradients.

All faster ways are in `manyhands.kernels`, behind a `KernelProvider`. A run that asks for PyTorch does not load them.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from pkgutil import resolve_name
from typing import Self

import torch

from manyhands.learner.learner import Learner
from manyhands.learner.precision import FP32, Precision
from manyhands.tasks.task import Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.record_privacy import record_privacy
from manyhands.utils.machine.plain import IS_PLAIN, wants_plain
from manyhands.utils.pytorch.device import CPU
from manyhands.utils.terminal import terminal

PROVIDER = "manyhands.kernels.choice:FastKernels"
"""the `KernelProvider` of the kernels"""
ON_PROCESSOR = ("native", "winograd", "dense", "channels-last", "compiled")
"""the kernels that cannot use a GPU"""


@dataclass(frozen=True, kw_only=True)
class Kernels:
    """What computes the gradients of a run, and the reason for it."""

    name: str
    """native, winograd, dense, channels-last, compiled, cuda-graph or torch"""
    why: str
    """one line"""

    def to_json(self) -> dict[str, str]:
        """The entry ``kernels`` of ``run.json``."""
        return {"chosen": self.name, "why": self.why}

    @classmethod
    def from_json(cls, data: Mapping[str, str]) -> Self:
        """Read the entry ``kernels`` of ``run.json``."""
        return cls(name=data["chosen"], why=data["why"])


class KernelProvider(ABC):
    """Offers faster ways to compute gradients than eager PyTorch."""

    @abstractmethod
    def choose(
        self, experiment: Experiment, precision: Precision, device: torch.device, threads: int, *, may_compile: bool
    ) -> Kernels:
        """Try the kernels that a specification asks for, or with ``auto`` those that would pay. See `kernels_for`."""

    @abstractmethod
    def would_be_native(self, experiment: Experiment) -> bool:
        """Whether ``auto`` would give several real workers with one core each the native kernels, on any machine."""

    @abstractmethod
    def learner_class(self, kernels: Kernels, task: Task) -> type[Learner]:
        """The class of the learners that compute a task with kernels that `choose` has returned."""

    @abstractmethod
    def gradient_seconds(
        self, experiment: Experiment, kernels: Kernels, precision: Precision, device: torch.device, samples: int
    ) -> float:
        """Measure the time of a gradient of so many samples, with kernels that `choose` has returned.

        Raises Unsupported if they fail.
        """


def kernel_provider() -> KernelProvider:
    """Load the kernels."""
    provider: KernelProvider = resolve_name(PROVIDER)()
    return provider


def kernels_for(
    experiment: Experiment,
    precision: Precision = FP32,
    device: torch.device = CPU,
    threads: int = 1,
    *,
    may_compile: bool = False,
) -> Kernels:
    """Choose the kernels of an experiment. Compiled kernels are compiled now.

    ``threads``: how many PyTorch would use for a gradient.
    ``may_compile``: whether ``auto`` may compile the step if the run is long enough.

    Raises UserError if the specification asks for native kernels that cannot train the task, or for CUDA graphs without
    a GPU. If other kernels cannot be used, a line says why, and PyTorch computes eagerly.
    """
    if experiment.specification.kernels == "torch":
        return Kernels(name="torch", why="asked for")
    if wants_plain():
        if experiment.specification.kernels != "auto":
            terminal.warn([f"--kernels {experiment.specification.kernels} has no effect, because {IS_PLAIN}"])
        return Kernels(name="torch", why=IS_PLAIN)
    if record_privacy(experiment.specification):
        return Kernels(name="torch", why="auto: DP-SGD needs the gradient of each record")
    return kernel_provider().choose(experiment, precision, device, threads, may_compile=may_compile)


def learner_class(kernels: Kernels, task: Task) -> type[Learner]:
    """The class of the learners that compute a task with these kernels."""
    if kernels.name == "torch":
        return Learner
    return kernel_provider().learner_class(kernels, task)
