"""The learning rate during training: schedules, warm-up and scaling with the batch size.

A schedule maps the progress of the training, from 0 to 1, to a factor on the learning rate. Steps and epochs play no
part in it, so a schedule means the same for any number of workers and any batch size. Only `ExponentialDecay` counts
epochs or rounds, so that it means the same for any length.
"""

from dataclasses import dataclass
from functools import cached_property
from math import cos, pi, sqrt
from typing import Annotated, Literal, NamedTuple

from manyhands.utils.bounds import Bounds, Share
from manyhands.utils.config.keywords import OrText
from manyhands.utils.config.values import Family, Value
from manyhands.utils.errors import UserError

NEGLIGIBLE_LR = 1e-30
"""a learning rate that no longer moves weights. Dividing by a smaller one can exceed the range of float32"""


@dataclass(frozen=True)
class Schedule(Value):
    """A factor on the learning rate as a function of progress."""

    def factor(self, progress: float) -> float:
        """The factor, from 0 to 1, at this progress of the training, from 0 to 1."""
        raise NotImplementedError

    def factor_in(self, total: int, progress: float) -> float:
        """Return the `factor` in a training of ``total`` epochs or rounds. Runs call this."""
        return self.factor(progress)


SCHEDULES: Family[Schedule] = Family("schedule", Schedule)


@SCHEDULES.register("constant")
@dataclass(frozen=True)
class Constant(Schedule):
    """The same learning rate all the time."""

    def factor(self, progress: float) -> float:
        return 1.0


@SCHEDULES.register("step")
@dataclass(frozen=True)
class Step(Schedule):
    """Multiply the learning rate by ``gamma`` at each milestone, e.g. ``step:0.5,0.75,gamma=0.2``."""

    milestones: OrText[tuple[float, ...]]
    """the moments at which the rate changes, as shares of the whole training"""
    gamma: Share = 0.1
    """the factor for the learning rate at each milestone"""

    def __post_init__(self) -> None:
        super().__post_init__()
        inside = all(0 < milestone < 1 for milestone in self.milestones)
        if not self.milestones or not inside or list(self.milestones) != sorted(set(self.milestones)):
            given = ",".join(map(str, self.milestones))
            raise UserError(f"milestones must increase between 0 and 1, e.g. 0.5,0.75, not '{given}'")

    def factor(self, progress: float) -> float:
        return float(self.gamma ** sum(progress >= milestone for milestone in self.milestones))


@SCHEDULES.register("linear")
@dataclass(frozen=True)
class Linear(Schedule):
    """Lower the learning rate to 0 in a straight line."""

    def factor(self, progress: float) -> float:
        return 1.0 - min(progress, 1.0)


@SCHEDULES.register("cosine")
@dataclass(frozen=True)
class Cosine(Schedule):
    """Lower the learning rate to 0 along half a cosine (Loshchilov & Hutter 2017, https://arxiv.org/abs/1608.03983)."""

    def factor(self, progress: float) -> float:
        return _anneal(1.0, 0.0, progress)


@SCHEDULES.register("one-cycle")
@dataclass(frozen=True)
class OneCycle(Schedule):
    """Raise the learning rate from 1/25 of its value to all of it at ``peak``, then lower it to 1/250,000.

    This follows Smith & Topin 2018 (https://arxiv.org/abs/1708.07120), with the cosine form and the end points of
    torch's OneCycleLR. The momentum does not change.
    """

    peak: Annotated[float, Bounds(above=0, below=1)] = 0.3
    """the share of the training after which the learning rate is highest"""

    def factor(self, progress: float) -> float:
        start = 1 / 25
        if progress < self.peak:
            return _anneal(start, 1.0, progress / self.peak)
        return _anneal(1.0, start * 1e-4, (progress - self.peak) / (1 - self.peak))


@SCHEDULES.register("exponential")
@dataclass(frozen=True)
class ExponentialDecay(Schedule):
    """Multiply the learning rate by ``gamma`` after each round or epoch, e.g. ``exponential:0.998``.

    The rate does not depend on the length of the training, so a run can go on to more rounds or epochs.
    """

    gamma: Share
    """the factor for the learning rate after each round or epoch"""

    def factor(self, progress: float) -> float:
        """Return the factor after so many epochs or rounds: this schedule measures its progress in those."""
        return float(self.gamma**progress)

    def factor_in(self, total: int, progress: float) -> float:
        return self.factor(whole_units(total, progress))


def whole_units(total: int, progress: float) -> int:
    """Return how many of the ``total`` epochs or rounds are done at this ``progress``, despite its rounding."""
    return int(progress * total + 1e-9)


def warm_up(progress: float, fraction: float, start: float = 0.0) -> float:
    """Gradual warm-up (Goyal et al. 2017, https://arxiv.org/abs/1706.02677, section 2.2).

    A further factor on the learning rate, which rises linearly from ``start`` to 1 over the first ``fraction`` of the
    training. If the learning rate is scaled, the paper starts with that of one worker: 1 / ``lr_scale``. Otherwise, a
    run starts with 1 / (steps or rounds of the warm-up), so that its first step is not lost.
    """
    if progress >= fraction:
        return 1.0
    return start + (1.0 - start) * progress / fraction


LrScaling = Literal["none", "linear", "sqrt"]


def lr_scale(rule: LrScaling, times: int) -> float:
    """The factor on the learning rate if a step has ``times`` as many samples: 1, ``times`` or its square root.

    The linear rule is that of Goyal et al. 2017 (https://arxiv.org/abs/1706.02677, section 2.1). The square root is
    that of Krizhevsky 2014 (https://arxiv.org/abs/1404.5997) and, for LAMB, You et al. 2020
    (https://arxiv.org/abs/1904.00962).
    """
    return {"none": 1.0, "linear": float(times), "sqrt": sqrt(times)}[rule]


def _anneal(start: float, end: float, fraction: float) -> float:
    """Half a cosine from ``start`` to ``end`` as ``fraction`` goes from 0 to 1."""
    return end + (start - end) * (1.0 + cos(pi * min(fraction, 1.0))) / 2.0


class Tick(NamedTuple):
    """The progress of the training, for schedules that count steps."""

    epoch: int
    """or round, from 0"""
    share: float
    """of that epoch or round that is done"""
    steps: int = 0
    """that the worker takes in it; 0 for a server"""
    stated: int | None = None
    """the steps that a scheduler has taken, if a strategy chooses them itself"""

    def position(self, steps: int) -> int:
        """How many steps are done, if each epoch or round has so many."""
        return self.epoch * steps + int(self.share * steps + 1e-6)


@dataclass(frozen=True, kw_only=True)
class TrainingPlan:
    """The length of the training and its learning rate."""

    total: int
    """number of epochs or rounds"""
    steps_per_epoch: int
    lr: float
    """already scaled with the samples per step"""
    schedule: Schedule
    warm_up: float = 0.0
    """share of the training in which the learning rate rises linearly"""
    warm_up_start: float = 0.0
    """factor on the learning rate at the start of the warm-up"""
    last_batch: int | None = None
    """samples of each worker in the last step of an epoch; None: as many as in the others"""

    @cached_property
    def steps(self) -> int:
        """Steps of each worker in the whole training."""
        return self.total * self.steps_per_epoch

    def ends_after(self, steps: int) -> bool:
        """Whether the training ends after exactly so many steps. Unlike reading `steps`, this lets a run grow."""
        return steps == self.steps

    def ends_before(self, steps: int) -> bool:
        """Whether the training has fewer steps than these. Unlike reading `steps`, this lets a run grow."""
        return self.steps < steps

    def lr_at(self, progress: float) -> float:
        """The learning rate at this progress of the training, from 0 to 1."""
        factor = self.schedule.factor_in(self.total, progress)
        return self.lr * factor * warm_up(progress, self.warm_up, self.warm_up_start)
