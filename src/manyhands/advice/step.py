"""Measures a model's training step in this process, at several moments. ``manyhands calibrate`` is the thorough way."""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from statistics import NormalDist, fmean, median, pstdev
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.advice.searching.budget import Budget
from manyhands.advice.searching.settings import Setting
from manyhands.advice.timing import Range
from manyhands.clusters.simulated.hardware.gpus import PAYLOAD
from manyhands.clusters.simulated.hardware.profile import BackendCosts, DeviceProfile, TransferCosts
from manyhands.learner.inspection.profiling import profile_of
from manyhands.learner.optimizers.torch_optimizer import TorchOptimizer, optimizers_for
from manyhands.nodes.accounts.ledger import HEADERS, SEGMENT
from manyhands.optim.optimizers import SGD, AdamW
from manyhands.runs.environment import hardware
from manyhands.strategies import AllReduce, Strategy, StreamingSGD
from manyhands.studies.bench.timed_steps import TimedSteps
from manyhands.trainer.choices.hardware import choose_hardware
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.runtime import Runtime
from manyhands.utils.machine.cores import available_cores, thread_seconds
from manyhands.utils.pytorch.device import synchronize, torch_threads
from manyhands.utils.pytorch.tensors import trainable

SECONDS, MOST_STEPS = 0.5, 200
"""for which each batch size is measured at first, at most"""
LATER_SHARE = 1 / 600
"""of the budget, for which each later measurement lasts, up to the same"""
LOOP_SECONDS = 8e-4
"""that `manyhands.distribute` adds to a step on a core of an AMD EPYC (Zen 3); a GPU computes meanwhile"""
EXCHANGE_SECONDS = 3e-3
"""that an exchange of a script's strategy takes there besides its messages: its code has left the caches by then"""
GLOO = BackendCosts(
    send_seconds=5.8e-4,
    receive_seconds=7.4e-4,
    transfer=TransferCosts(collective_seconds=7.4e-4, small_bytes=2**14),
    collective_processor_seconds=1.6e-4,
    wrapper_seconds=1.3e-3,
    efficiency=SEGMENT / (SEGMENT + HEADERS),
    rendezvous=True,
)
"""from a calibration of an AMD EPYC, see ``docs/evidence/predictions.md``; measuring it needs a second process.
``wrapper_seconds`` is the processor time that DDP adds to the steps of ``benchmarks/advice_scripts.py``."""


def exchange_seconds(strategy: Strategy, workers: int) -> float:
    """The share of `EXCHANGE_SECONDS` in each step of a script on a CPU. DDP runs none of a strategy's code."""
    if workers == 1 or strategy == AllReduce():
        return 0.0
    return EXCHANGE_SECONDS / steps_between_exchanges(strategy, workers)


def steps_between_exchanges(strategy: Strategy, workers: int) -> int:
    """Streaming SGD exchanges a slice in every step of its period."""
    return 1 if isinstance(strategy, StreamingSGD) else traits_of(strategy).cycle(workers)


def lag_of_slowest(workers: int) -> float:
    """How many standard deviations the slowest of some workers is behind their mean, for normal errors (Blom 1958)."""
    return NormalDist().inv_cdf((workers - 0.375) / (workers + 0.25))


class _StepMeasurement(NamedTuple):
    """The seconds of a step, and the work of its optimizer as the simulation counts it."""

    batch: int
    gradient: float
    optimizer: float
    cost: float
    vector_bytes: int
    matrix_flops: int


class MeasuredStep:
    """The step of one worker on this machine, with one thread or on the GPU. On a CPU, other programs do not count.

    A machine has fast and slow moments, and a core is slower while its neighbours are busy. So call `measure_again`
    now and then, and take the `profiles`. ``workers``: the most that will compute at once. ``in_script``: whether
    the step is that of a script's own loop, with an optimizer of torch.
    """

    def __init__(
        self,
        experiment: Experiment,
        budget: Budget,
        batch_sizes: Sequence[int],
        workers: int = 1,
        *,
        in_script: bool = False,
    ) -> None:
        runtime = Runtime(experiment, choose_hardware(experiment, threads=1))
        self.device, self._budget, self._steps = runtime.device, budget, TimedSteps.alone(runtime)
        self._hardware = runtime.hardware
        on_cpu = self.device.type == "cpu"
        self._neighbours = min(workers, available_cores()) - 1 if on_cpu else 0
        self._script_update = _script_update(experiment, self.device) if in_script else None
        self._is_cpu_script = in_script and on_cpu
        least, most = min(batch_sizes), max(batch_sizes)
        with torch_threads(1), self._hardware.in_use():
            large = self._time(most, SECONDS)
            if least == most and large.gradient > SECONDS:  # the part that does not grow is not worth two more steps
                small = large._replace(batch=0, gradient=0.0)
            else:
                small = self._time(least if least < most else max(min(2, most), most // 2), SECONDS)

        self.kernels = runtime.hardware.kernels.name
        self.first = large
        """the first measurement of the largest batch"""
        similar = DeviceProfile.load("nominal" if on_cpu else "a100")  # measuring all compressions would take long
        self.profile = DeviceProfile(
            name="measured",
            **_fit(small, large, experiment)._asdict(),
            overlaps=self._steps.learner.overlaps,
            backend=GLOO if on_cpu else BackendCosts(efficiency=PAYLOAD),
            compression=similar.compression,
            compression_overlaps=similar.compression_overlaps,
            task=experiment.task.name,
            hardware=hardware(),
            measured={"steps": [one._asdict() for one in (small, large) if one.batch], "kernels": self.kernels},
            description="one core of this machine" if on_cpu else "the GPU of this machine",
            source="manyhands advise",
        )
        """of the first measurements"""
        self._alone = [1.0]
        """the times of the largest batch, as factors of the first"""
        self._crowded: list[float] = []
        """the same while other cores were busy; each was measured after the next one of those"""

    @property
    def sample_cost(self) -> float:
        """The seconds of the budget that a sample takes, with all else that the machine is doing."""
        return self.first.cost / self.first.batch

    def measure_again(self) -> None:
        with torch_threads(1), self._hardware.in_use():
            self._alone.append(self._factor())
            if self._neighbours:
                with busy_cores(self._neighbours):
                    self._crowded.append(self._factor())

    def profiles(self, setting: Setting) -> list[DeviceProfile]:
        """For the mean step of a setting, its fastest and its slowest.

        Several workers keep each other's cores busy, and wait for the one that has a slow moment.
        """
        ratios = [busy / alone for busy, alone in zip(self._crowded, self._alone[1:], strict=False)]
        crowding = max(1.0, median(ratios or [1.0]))
        factors = [*self._alone, *(factor / crowding for factor in self._crowded)]
        spread, profile = Range(fmean(factors), min(factors), max(factors)), self.profile
        if not setting.is_single:
            waiting = lag_of_slowest(setting.workers) * pstdev(factors) / spread.value
            spread = spread.times(crowding * (1 + waiting))
            if self._is_cpu_script:
                added = LOOP_SECONDS + exchange_seconds(setting.strategy, setting.workers)
                profile = replace(profile, overhead_seconds=profile.overhead_seconds + added)
        return [profile.scaled(compute=factor) for factor in spread]

    def _factor(self) -> float:
        now = self._time(self.first.batch, min(SECONDS, LATER_SHARE * self._budget.seconds))
        return (now.gradient + now.optimizer) / (self.first.gradient + self.first.optimizer)

    def _time(self, size: int, seconds: float) -> _StepMeasurement:
        """The means of some steps, without the first one. A training has slow steps too, which medians would hide."""
        size, meter = self._steps.use_batch(size), self._steps.node.meter
        self._steps.time(self._clock, 0.0)
        work = meter.vector_bytes, meter.matrix_flops
        begun, start = self._budget.spent, self._clock()
        steps = self._steps.time(self._clock, seconds, most=MOST_STEPS, update=self._script_update)
        steps = sorted(steps, key=sum)[: max(2, len(steps) - 1)]  # the slowest may have met the garbage collector
        gradient, optimizer = (max(1e-7, fmean(part)) for part in zip(*steps, strict=True))
        cost = (gradient + optimizer) * (self._budget.spent - begun) / (self._clock() - start)
        return _StepMeasurement(size, gradient, optimizer, cost, *work)

    def _clock(self) -> float:
        synchronize(self.device)
        return thread_seconds() if self.device.type == "cpu" else time.perf_counter()


def _script_update(experiment: Experiment, device: torch.device) -> Callable[[Tensor], object] | None:
    """A step of the optimizer that a script would have, which treats each tensor apart; None if that is unknown."""
    task, ours = experiment.task, experiment.optimizer
    if task.update:
        return None
    module = task.model().to(device)
    parameters = trainable(module)
    for parameter in parameters:
        parameter.grad = torch.full_like(parameter, 1e-3)
    if isinstance(ours, SGD):
        optimizers: list[torch.optim.Optimizer] = [
            torch.optim.SGD(parameters, 1e-3, momentum=ours.momentum, weight_decay=ours.weight_decay)
        ]
    elif isinstance(ours, AdamW):
        optimizers = [torch.optim.AdamW(parameters)]
    elif isinstance(ours, TorchOptimizer):
        optimizers = optimizers_for(task, module)
    else:
        return None

    def update(_: Tensor | None = None) -> None:
        for optimizer in optimizers:
            optimizer.step()

    try:
        update()
    except Exception:  # it needs more than dense gradients
        return None
    return update


@contextmanager
def busy_cores(count: int) -> Iterator[None]:
    """Let so many threads multiply matrices. They rarely need Python's lock, because each product takes long."""
    matrix, done = torch.ones(768, 768, dtype=torch.float32, device="cpu"), threading.Event()

    def multiply() -> None:
        while not done.is_set():
            torch.mm(matrix, matrix)

    threads = [threading.Thread(target=multiply, daemon=True) for _ in range(count)]
    try:
        for thread in threads:
            thread.start()
        yield
    finally:
        done.set()
        for thread in filter(threading.Thread.is_alive, threads):
            thread.join()


class _Speeds(NamedTuple):
    flops_per_second: float
    overhead_seconds: float
    memory_bytes_per_second: float


def _fit(small: _StepMeasurement, large: _StepMeasurement, experiment: Experiment) -> _Speeds:
    """The numbers with which a simulated step takes as long as the measured ones."""
    slope = (large.gradient - small.gradient) / max(1, large.batch - small.batch)
    slope = min(max(slope, 0.01 * large.gradient / large.batch), large.gradient / large.batch)
    cost = profile_of(experiment.task).passes.typical.cost
    flops = max(1.0, cost.forward_flops * (1 + DeviceProfile.backward_to_forward * cost.backward)) / slope
    flops = max(flops, large.matrix_flops / (0.9 * large.optimizer))  # these products are part of the optimizer's time
    slope = cost.forward_flops * (1 + DeviceProfile.backward_to_forward * cost.backward) / flops
    memory = large.vector_bytes / (large.optimizer - large.matrix_flops / flops)
    return _Speeds(flops, max(0.0, large.gradient - slope * large.batch), memory)
