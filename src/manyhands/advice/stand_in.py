"""Predicts a step under a strategy, whose own code runs without values on a model of the same shapes."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate, pairwise
from math import ceil, isqrt, prod, sqrt
from typing import NamedTuple, Self

import torch
from torch import Tensor, nn

from manyhands.advice.step import lag_of_slowest
from manyhands.clusters.simulated.dry_run import ModelInfo, dry_run
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.clusters.simulated.outline import Outline
from manyhands.learner.inspection.measurement import measure_passes
from manyhands.learner.learner import UNPROFILED
from manyhands.optim.optimizers import SGD, Optimizer
from manyhands.runs.format import StepRecord
from manyhands.strategies import AllReduce, DiLoCo, LocalSGD, Single, Strategy, StreamingSGD
from manyhands.strategies.auto import DdpConditions, pack_buckets
from manyhands.tasks.cost import Cost, buckets
from manyhands.tasks.profile import Profile, State
from manyhands.tasks.samples.sources import Samples
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.codes.eden import USUAL_BUCKET, bits_in_buckets, coded_bucket_bytes
from manyhands.utils.errors import RunError, UserError

LEAST_STEPS = 4
"""of a dry run, after as many that do not count"""
LONGEST_BACKWARD = 0.9
"""as a share of a step"""
MATRICES = 16
"""of a model of which only the number of weights is known"""
_PLAIN_SGD = SGD(momentum=0)


class StrategyCost(NamedTuple):
    seconds: float
    """that a strategy adds to the mean step of the slowest worker"""
    kept: int
    """bytes of its state at a worker"""


@dataclass(frozen=True, kw_only=True, eq=False)
class StandInModel:
    """The trained tensors of a worker, and how its step goes. It computes nothing."""

    shapes: Sequence[Sequence[int]]
    leads: Sequence[float]
    """for each tensor, the share of a step from its gradient to the end of the backward pass"""
    profile: DeviceProfile
    """gives the speed of everything but the step: messages, compression and a strategy's arithmetic"""
    optimizer: Optimizer = _PLAIN_SGD
    """matters if a strategy sends its state"""
    itemsize: int = 4
    deviations: Sequence[float] = (0.0,)
    """the standard deviations of the mean of 1, 2, 4, … consecutive steps, in seconds"""

    @classmethod
    def of_step(cls, step: StepRecord, profile: DeviceProfile) -> Self:
        """The stand-in for a step that was measured."""
        leads = [lead / step["seconds"] for lead in step["leads"]]
        return cls(
            shapes=step["shapes"],
            leads=leads,
            profile=profile,
            itemsize=step["itemsize"],
            deviations=step["deviations"],
        )

    @classmethod
    def of_size(cls, weights: float, profile: DeviceProfile, optimizer: Optimizer) -> Self:
        """So many weights, in matrices that are about square. Less than a row of them remains for a vector."""
        side = max(1, isqrt(round(weights) // MATRICES))
        rows, rest = divmod(round(weights), side)
        heights = [len(range(first, rows, MATRICES)) for first in range(MATRICES)]
        shapes: list[Sequence[int]] = [(height, side) for height in heights if height]
        if rest:
            shapes.append((rest,))
        return cls(shapes=shapes, leads=[0.0] * len(shapes), profile=profile, optimizer=optimizer)

    def part(self, shapes: Sequence[Sequence[int]]) -> Self:
        """The stand-in for one rank of a host, which gets these tensors only when the backward pass has ended."""
        return replace(self, shapes=shapes, leads=[0.0] * len(shapes))

    def predict(self, strategy: Strategy, workers: int, cluster: Simulated, computing: float) -> StrategyCost:
        """What a strategy costs if each worker computes for so many seconds in a step, with its optimizer.

        Raises UserError if the strategy cannot run without values.
        """
        if isinstance(strategy, StreamingSGD) and strategy.period > 1:  # all steps are alike, so one slice will do
            one_slice = self.part([[ceil(sum(map(prod, self.shapes)) / strategy.period)]])
            seconds, kept = one_slice.predict(replace(strategy, period=1), workers, cluster, computing)
            return StrategyCost(seconds, strategy.period * kept)
        cycle, exchanges = traits_of(strategy).cycle(workers), 1.0
        if isinstance(strategy, LocalSGD | DiLoCo):  # an exchange takes as long in any period, and a short one is quick
            strategy, exchanges = replace(strategy, period=1), 1 / cycle
        least = LEAST_STEPS
        if isinstance(strategy, StreamingSGD):  # a late worker holds up the others only when its slack is used up
            cycle = least = LEAST_STEPS * strategy.overlap
        steps = traits_of(strategy).cycle(workers) * ceil(least / traits_of(strategy).cycle(workers))
        passes = max(computing - self._update_seconds, computing / 100)
        backward = min(max(self.leads) * computing, LONGEST_BACKWARD * passes)
        profile = replace(self.profile, overhead_seconds=passes, backward_to_forward=backward / (passes - backward))
        outline = self._outline(strategy, workers, cluster, 2 * steps + 1)
        info = self._info
        if bits_in_buckets(strategy.compression):  # the simulation fills smaller buckets
            info = info._replace(cost=Cost(0, self._buckets(first=0, size=0)))
        try:
            result = dry_run(outline, profile, info, steps=[steps, 2 * steps])
        except RunError as error:
            raise UserError(f"it cannot be predicted without training: {error}") from None
        waiting = (result.steps[2 * steps] - result.steps[steps]) / steps - passes - self._update_seconds
        lag = lag_of_slowest(workers) * self._deviation(cycle)
        return StrategyCost(exchanges * max(0.0, waiting) + lag, result.kept)

    def coded_buckets(self, computing: float) -> DdpConditions:
        """Describe the buckets of eden for the rule of ``auto``, if a step computes for so many seconds."""
        sizes, leads = [self.itemsize * prod(shape) for shape in self.shapes], [one * computing for one in self.leads]
        return DdpConditions(buckets=pack_buckets(sizes, leads, coded_bucket_bytes(sum(sizes))))

    def _deviation(self, steps: int) -> float:
        """The standard deviation of the mean of so many steps. Beyond what was measured, steps count as independent."""
        doublings = min(steps.bit_length(), len(self.deviations)) - 1
        return self.deviations[doublings] * sqrt(2**doublings / steps)

    @cached_property
    def _task(self) -> Task:
        samples = _blank_samples(8)
        task = Task(model=lambda: _Shapes(self.shapes), train=samples, test=samples, classes=("0", "1"))
        passes = measure_passes(task, task.model())  # the rest of the profiling would need a gradient
        state = State(parameters=sum(map(prod, self.shapes)), changes={})
        return replace(task, profile=Profile(state=state, traits=UNPROFILED, passes=passes))

    @cached_property
    def _info(self) -> ModelInfo:
        return ModelInfo.of(self._outline(Single(), 1, Simulated(), 1))._replace(cost=Cost(0, self._buckets()))

    @cached_property
    def _update_seconds(self) -> float:
        """What a dry run adds for its optimizer. The step that is given has the real one already."""
        alone = self._outline(Single(), 1, Simulated(), 1)
        return dry_run(alone, replace(self.profile, overhead_seconds=0.0), self._info).seconds

    def _outline(self, strategy: Strategy, workers: int, cluster: Simulated, steps: int) -> Outline:
        is_narrow = self.itemsize == 2 and strategy == AllReduce()  # only DDP sends the model's own type
        run = Specification(
            strategy=strategy,
            workers=workers,
            batch_size=1,
            epochs=1,
            optimizer=self.optimizer,
            cluster=cluster,
            wire="bf16" if is_narrow else "fp32",
            kernels="torch",
        )
        task = replace(self._task, train=_blank_samples(steps * workers))
        return Outline(run, task, counts_activations=False, in_hosts=True)

    def _buckets(self, first: int = 2**20, size: int = USUAL_BUCKET) -> tuple[tuple[int, float], ...]:
        """The numbers in each of DDP's buckets, and the share of the backward pass after which it can leave.

        Under `manyhands.distribute`, DDP fills them from the first parameter on, and sends them from the last.
        """
        longest, width = max(self.leads) or 1.0, self.itemsize / 4
        sizes = list(map(prod, self.shapes))
        places = tuple((round(count * width), float(place)) for place, count in enumerate(sizes, 1))
        ends = [0, *(int(place) for _, place in buckets(places, first, size))]
        parts = [slice(start, end) for start, end in pairwise(ends)][::-1]
        shares = accumulate((1 - min(self.leads[part]) / longest for part in parts), max)
        return tuple((sum(sizes[part]), share) for part, share in zip(parts, shares, strict=True))


def _blank_samples(count: int) -> Samples:
    return Samples(
        torch.zeros((), dtype=torch.float32, device="cpu").expand(count, 1),
        torch.zeros((), dtype=torch.int64, device="cpu").expand(count),
    )


class _Shapes(nn.Module):
    """Parameters without values, which compute nothing."""

    def __init__(self, shapes: Sequence[Sequence[int]]) -> None:
        super().__init__()
        self.tensors = nn.ParameterList(torch.empty(shape, dtype=torch.float32, device="meta") for shape in shapes)

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs.expand(-1, 2)
