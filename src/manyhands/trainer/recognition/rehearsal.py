"""Trains the miniature of a run with the real simulation, and observes what it does.

The arithmetic is fixed: one thread of the processor, float32 and PyTorch's kernels. So on one machine, the same code
gives the same bits. Other machines round differently, and a deep network amplifies that within a few steps. For them,
there is a second, *gentle* rehearsal at a tiny learning rate, and disturbed ones show how much rounding matters.
"""

import io
import logging
import os
import sys
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from pkgutil import resolve_name
from typing import Any

import torch
from torch import Tensor, nn

from manyhands import __version__
from manyhands._compat.revisions import REVISIONS
from manyhands.learner.counting import uncompiled
from manyhands.learner.inspection.behaviour import dropout_mask, scheduled_rates
from manyhands.learner.inspection.models import borrowed
from manyhands.learner.inspection.sketches import Sketch
from manyhands.runs.environment import versions
from manyhands.runs.format import MiniatureRecord, RehearsalRecord
from manyhands.tasks.metrics import Metric
from manyhands.tasks.sources import digest_of
from manyhands.tasks.task import Guess
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.hardware import PLAIN_CPU
from manyhands.trainer.recognition.miniature import miniature
from manyhands.trainer.recognition.own_parts import roots_of
from manyhands.trainer.runtime import Runtime
from manyhands.utils import seeds
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.own_code import in_one_line, is_of_package
from manyhands.utils.config.own_state import keeping_state, leads_to_iterator
from manyhands.utils.errors import DivergedError, RunError, UserError
from manyhands.utils.observations import Observation, Observations, short_digest
from manyhands.utils.system import terminal
from manyhands.utils.system.cores import processor_name
from manyhands.utils.system.defaults import exact_products, plain_modes
from manyhands.utils.system.device import CPU, torch_threads
from manyhands.utils.system.model_context import model_context
from manyhands.utils.system.network import system_name
from manyhands.utils.system.output import quietly
from manyhands.utils.system.time_limit import TimeLimitError, limited_to

SIMULATE = "manyhands.clusters.simulated.unrecorded:simulate"
GENTLE = 1e-3
"""the factor on the learning rate in a gentle rehearsal"""
MOST_SECONDS = 60
"""of computing or sleeping. A method may wait for ever for more clients than a miniature has"""
LOSSES, MOVEMENT = 1e-5, 0.05
"""relative distances up to which another machine may have rounded, even if a disturbance shows no such effect"""
TIME = 0.1
"""the relative change of the simulated time from which it counts"""
SCHEDULED_STEPS = 1000
INITIAL_WEIGHTS, GENTLE_LOSSES = "the initial weights", "the losses at a tiny learning rate"
_CHOOSE_KERNELS = ("ONEDNN_MAX_CPU_ISA", "DNNL_MAX_CPU_ISA", "MKL_CBWR", "MKL_ENABLE_INSTRUCTIONS", "OPENBLAS_CORETYPE")
"""environment variables that change how libraries round"""


def machine_of(model: nn.Module) -> str:
    """Return a digest of all that decides how a rehearsal rounds: the processor, and the versions of libraries."""
    packages = sorted({kind.__module__.partition(".")[0] for layer in model.modules() for kind in type(layer).__mro__})
    installed = [sys.modules.get(name) for name in packages]
    libraries = [
        getattr(one, "__version__", "") for one in installed if "-packages" in str(getattr(one, "__file__", ""))
    ]
    return short_digest(_arithmetic(), *map(str, libraries))


@cache
def _arithmetic() -> str:
    """Besides the names, take the bits of a few operations, in case that something else chooses their kernels."""
    with seeds.seeded(0), torch_threads(1), exact_products(), torch.no_grad():
        images, filters = (torch.randn(8, 8, side, side, dtype=torch.float32, device="cpu") for side in (16, 3))
        matrix = images.reshape(128, 128)
        bits = digest_of([torch.conv2d(images, filters), (matrix @ matrix).softmax(1), matrix.tanh().sum()])
    names = __version__, max(REVISIONS), versions(), system_name(), processor_name()
    settings = torch.backends.cpu.get_cpu_capability(), [os.environ.get(name) for name in _CHOOSE_KERNELS]
    return repr((bits, names, settings))


@dataclass
class Outcome:
    """What a miniature has done until its end, or until it failed."""

    exact: Observations = field(default_factory=dict)
    """for the same machine; causes come before their effects"""
    logged: Observations = field(default_factory=dict)
    """the values of `Node.log`, which are no part of the training"""
    losses: list[float] = field(default_factory=list)
    """of each worker, and on the test samples, in each round"""
    movement: Sketch | None = None
    """of the weights, from their start to their end"""
    has_diverged: bool = False
    problem: str = ""
    """why it has failed"""


class Rehearsal:
    """The rehearsals of a run in one size, each trained when it is first needed. ``prepare`` gives its experiment."""

    def __init__(self, prepare: Callable[[], Experiment], size: MiniatureRecord) -> None:
        self._prepare, self.size = prepare, size

    @cached_property
    def outcome(self) -> Outcome:
        """At the run's own learning rate."""
        return self._train()

    @cached_property
    def gentle(self) -> Outcome:
        return self._train(rate=GENTLE)

    @cached_property
    def repeated(self) -> Outcome:
        """The `outcome` once more, directly after another rehearsal. It shows any state that your code keeps."""
        return self._train(times=2)

    @property
    def exact(self) -> Observations:
        """The bits. Those of a miniature that diverges say little, so it also has those of the gentle rehearsal."""
        if not self.outcome.has_diverged:
            return self.outcome.exact
        return self.outcome.exact | {f"{name} at a tiny learning rate": one for name, one in self.gentle.exact.items()}

    def rough(self, disturbance: float = 0.0) -> Observations:
        """Return the numbers for other machines. A ``disturbance`` changes each initial weight by such a share."""
        usual, gentle = self.outcome, self.gentle
        if disturbance:
            usual, gentle = (self._train(rate=rate, disturbance=disturbance) for rate in (1.0, GENTLE))
        losses = Sketch.of([torch.tensor(gentle.losses, dtype=torch.float64, device="cpu")])
        observations = {GENTLE_LOSSES: losses.observation(least=LOSSES)}
        for name, outcome in {"the weights at a tiny learning rate": gentle, "the trained weights": usual}.items():
            if outcome.movement and not outcome.has_diverged:
                observations[name] = outcome.movement.observation(least=MOVEMENT)
        return observations

    def to_json(self) -> RehearsalRecord:
        if problem := self.outcome.problem:
            return {"problem": problem}
        return {
            "size": self.size,
            "exact": self.exact,
            "rough": self.rough(),
            "logged": self.outcome.logged,
            "dropout": dropout_mask(),
        }

    def _train(self, *, rate: float = 1.0, disturbance: float = 0.0, times: int = 1) -> Outcome:
        experiment = self._prepare()
        roots = roots_of(experiment)
        if leads_to_iterator(*roots):
            return Outcome(problem="it would use up items of an iterator that your code keeps")
        with unnoticed(), keeping_state(*roots) as generators:
            for _ in range(times):
                with seeds.seeded(0), seeds.borrowed(generators):
                    outcome = _observe(experiment, self.size, rate, disturbance)
        return outcome


_PROCESS_SETTINGS = threading.RLock()
"""Two threads that hide the output at the same time could each restore the other's stream, and so hide it for good."""


@contextmanager
def unnoticed() -> Iterator[None]:
    """Fix the arithmetic, and hide all that is printed, logged or warned of."""
    with _PROCESS_SETTINGS, ExitStack() as contexts:
        hidden = terminal.muted(), redirect_stdout(io.StringIO()), quietly(logging.CRITICAL)
        fixed = plain_modes(), exact_products(), torch_threads(1), uncompiled(), model_context(CPU)
        for context in (*hidden, warnings.catch_warnings(action="ignore"), *fixed):
            contexts.enter_context(context)
        yield


class _EndlessRehearsalError(TimeLimitError):
    """Ends only the rehearsal, unlike the limit of a check whose file starts a training."""


def _observe(experiment: Experiment, size: MiniatureRecord, rate: float, disturbance: float) -> Outcome:
    collector = _OutcomeCollector()
    try:
        with limited_to(MOST_SECONDS, _EndlessRehearsalError):
            small = miniature(experiment, size, rate)
            task = small.task.with_model(partial(_disturbed, share=disturbance))
            resolve_name(SIMULATE)(
                Runtime(replace(small, task=task), PLAIN_CPU), collector.on_weights, collector.rows.append
            )
    except DivergedError:
        return replace(collector.outcome(experiment), has_diverged=True)
    except _EndlessRehearsalError:
        return Outcome(problem=f"it takes more than {MOST_SECONDS} s")
    except Exception as error:  # your code may fail in any way
        return Outcome(problem=str(error) if isinstance(error, UserError | RunError) else in_one_line(error))
    return collector.outcome(experiment)


def observe_schedule(experiment: Experiment) -> Observation:
    """Observe the learning rates of a long run, because a miniature is too short for most milestones."""
    task, schedule = experiment.task, experiment.specification.schedule
    with unnoticed(), keeping_state(task.scheduler, task.optimizer, schedule), seeds.seeded(0):
        rates = list(scheduled_rates(task, borrowed(task), SCHEDULED_STEPS)) if task.scheduler else []
        if not is_of_package(type(schedule)):
            with suppress(Exception):
                rates += [
                    schedule.factor_in(SCHEDULED_STEPS, step / SCHEDULED_STEPS) for step in range(SCHEDULED_STEPS)
                ]
    return Sketch.of([torch.tensor(rates, dtype=torch.float64, device="cpu")]).observation(least=1e-6)


def _disturbed(model: nn.Module, share: float) -> nn.Module:
    for number, parameter in enumerate(model.parameters() if share else ()):
        if parameter.is_floating_point():
            noise = seeds.normal(parameter, "disturbance", number, str(share), std=share)
            parameter.data = (parameter.data * (1 + noise)).to(parameter.dtype)
    return model


class _OutcomeCollector:
    """Collects what a simulation reports at each evaluation."""

    def __init__(self) -> None:
        self.rows: list[Json] = []
        self._losses: list[float] = []
        self._initial = torch.empty(0, dtype=torch.float32, device="cpu")
        self._tested: list[Tensor] = []

    def on_weights(self, initial: Tensor, tested: list[Tensor], losses: Sequence[float]) -> None:
        self._initial, self._tested = initial, tested
        self._losses += losses

    def outcome(self, experiment: Experiment) -> Outcome:
        def column(*keys: str) -> list[Any]:
            return [row.get(key) for row in self.rows for key in keys]

        facts = {
            INITIAL_WEIGHTS: self._initial,
            "the training loss": self._losses,
            "the trained weights": self._tested,
            "the test loss": column("test_loss", "validation_loss"),
            "the number of samples and bytes": column("samples", "bytes"),
        }
        if isinstance(loss := experiment.task.loss, nn.Module):  # a miniature may lack the class of a changed weight
            facts["the tensors of the loss"] = list(loss.buffers(recurse=False))
        for metric in experiment.task.metrics:
            if isinstance(metric, Metric) and not isinstance(experiment.task.metrics, Guess):
                facts[f"the metric '{metric.name}'"] = column(metric.key, metric.validation_key)
        exact = {name: Observation(digest=digest_of(fact)) for name, fact in facts.items()}
        seconds = max(column("seconds"), default=0.0)
        exact["the simulated time"] = Observation(values=[seconds], tolerance=TIME * seconds)

        logs = [row.get("logged", {}) for row in self.rows]
        names = sorted({name for log in logs for name in log})
        whole = [weights - self._initial for weights in self._tested if weights.shape == self._initial.shape]
        return Outcome(
            exact=exact,
            logged={name: Observation(digest=digest_of([log.get(name) for log in logs])) for name in names},
            losses=[*self._losses, *filter(None, column("test_loss"))],
            movement=Sketch.of(whole) if whole else None,
        )
