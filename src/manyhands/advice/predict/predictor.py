"""Predicts the time of a run, its time in communication and its bytes, without training.

`lab.dry_run` runs the strategy's own code on the simulated cluster, with tensors without values. If an epoch has many
equal steps, the dry run does only some of them (see `EpochPredictor`).

Intervals come from the profile. It states the uncertainty of computing, c, and of the link, l, each as half of a 95 %
interval. A predicted value q then has the uncertainty ± √((q(c) - q)² + (q(l) - q)²), where q(c) is predicted for a
device that is slower by c, and q(l) for a link that is slower by l (independent errors, to first order). If the profile
states no uncertainty, there is no interval. No interval includes the errors of the model itself: see
``docs/evidence/predictions.md``.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from manyhands import lab
from manyhands.advice.predict.configurations import Configuration, undivided
from manyhands.clusters.simulated.dry_run import DryRun, ModelInfo, dry_run
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.clusters.simulated.outline import Outline
from manyhands.runs.environment import hardware
from manyhands.strategies import Single
from manyhands.strategies.helpers.subclasses import algorithm_of
from manyhands.strategies.local_sgd import Periodic
from manyhands.tasks.task import Task, learning_by
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import window_warning
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.preparation import Preparations
from manyhands.utils.errors import RunError, UserError

FORMULAS = {
    "step_seconds": "epoch_seconds / steps_per_epoch",
    "steps_per_epoch": "ceil(samples / (workers · batch size · accumulated micro-batches))",
    "speedup": "T₁ / Tₙ: seconds per epoch of single / those of n workers, with the same batch size per worker",
    "efficiency": "T₁ / (n · Tₙ)",
    "communication": "(exposed + waiting) / (compute + exposed + waiting + compression), summed over the workers",
    "bytes_per_step": "bytes sent by the workers / (workers · steps_per_epoch)",
    "interval": "value ± √(Δcompute² + Δlink²), with one Δ for each uncertainty of the profile",
}

FIRST_STEPS = 3
"""after which the steps of a synchronous strategy should repeat"""
LONG_EPOCH = 24
"""steps, at least, of the longer of two short epochs if steps do not repeat exactly; the shorter one has a third"""
MOST_STEPS = 12_000
"""steps of all workers in a short epoch that need not repeat exactly; above this, a strategy counts as irregular"""
PERIODS = 10
"""at least, in the epoch that stands for a long training"""
LONGEST_PERIOD = 100_000
"""steps of all workers together; longer periods would take too long to simulate in place of a short epoch"""
ROUNDING = 1e-7
"""relative difference between equal steps, because times are whole nanoseconds"""


@dataclass(frozen=True)
class PredictedValue:
    """A value and half the width of its 95 % interval, or None if the profile states no uncertainty."""

    value: float
    half: float | None = None

    def to_json(self) -> dict[str, float | None]:
        if self.half is None:
            return {"value": self.value, "low": None, "high": None}
        return {"value": self.value, "low": self.value - self.half, "high": self.value + self.half}


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """Time and bytes of a configuration. `FORMULAS` explains the values."""

    configuration: Configuration
    steps_per_epoch: int
    step_seconds: PredictedValue
    epoch_seconds: PredictedValue
    speedup: PredictedValue
    efficiency: PredictedValue
    communication: PredictedValue
    bytes_per_step: float
    server_bytes_per_step: float
    """mean bytes that a server sends; 0 without servers"""
    exact: bool
    """whether the steps of the dry run represent all others exactly"""
    simulated_steps: int = 0
    """of the training that the dry run stands for"""

    def to_json(self) -> dict[str, Any]:
        values = ("step_seconds", "epoch_seconds", "speedup", "efficiency", "communication")
        plain = ("steps_per_epoch", "bytes_per_step", "server_bytes_per_step", "exact")
        return (
            self.configuration.to_json()
            | {name: getattr(self, name) for name in plain}
            | {name: getattr(self, name).to_json() for name in values}
        )


class Predictor:
    """Predicts configurations of one task on one profile.

    Of the task, only the shapes matter, and the classes if the partition depends on them.
    """

    def __init__(self, task: Task, profile: DeviceProfile) -> None:
        self.task, self.profile = task, profile
        uncertainties = {"compute": profile.compute_spread, "link": profile.link_spread}
        self._profiles = [profile, *(profile.scaled(**{part: 1 + by}) for part, by in uncertainties.items() if by)]
        """the profile itself, then a slower one for each uncertainty"""
        self._preparations = Preparations(task, predicts=True)
        self._model: ModelInfo | None = None
        self._singles: dict[Specification, list[float]] = {}
        self._others: dict[str, Predictor] = {}
        """by algorithm, for strategies that choose how workers learn from acting"""

    def predict(self, configuration: Configuration) -> Prediction:
        """Raises UserError for an impossible configuration, and RunError for a strategy that needs tensor values."""
        specification, acting = configuration.specification, self.task.acting
        algorithm = algorithm_of(specification.strategy, self.task)
        if acting and algorithm not in ("", acting.algorithm.name):
            if algorithm not in self._others:
                self._others[algorithm] = Predictor(learning_by(self.task, algorithm), self.profile)
            return self._others[algorithm].predict(configuration)
        outline = self._outline(specification)
        if configuration.per_host > 1:
            outline = outline.inform(replace(outline, in_hosts=True))
        self._model = self._model or ModelInfo.of(outline)
        steps = outline.plan.steps_per_epoch
        epoch = EpochPredictor(
            _in_whole_periods(outline) if configuration.is_endless else outline, self._model, self.profile
        )
        try:
            costs = [epoch.predict(profile).scaled(steps / epoch.steps) for profile in self._profiles]
        except RunError as error:
            raise RunError(f"{specification.strategy} cannot be predicted without training: {error}") from None
        workers = specification.size
        singles = self._single(specification, divides_model=outline.mesh.holders > 1)

        def value(of: Callable[[EpochCost, float], float]) -> PredictedValue:
            first, *others = [of(cost, single) for cost, single in zip(costs, singles, strict=True)]
            return PredictedValue(first, math.hypot(*(other - first for other in others)) if others else None)

        servers = max(1, specification.strategy.servers)
        return Prediction(
            configuration=configuration,
            steps_per_epoch=steps,
            step_seconds=value(lambda cost, single: cost.seconds / cost.steps),
            epoch_seconds=value(lambda cost, single: cost.seconds),
            speedup=value(lambda cost, single: single / cost.seconds),
            efficiency=value(lambda cost, single: single / (workers * cost.seconds)),
            communication=value(lambda cost, single: cost.in_communication),
            bytes_per_step=costs[0].worker_bytes / (workers * costs[0].steps),
            server_bytes_per_step=costs[0].server_bytes / (servers * costs[0].steps),
            exact=epoch.short.exact,
            simulated_steps=specification.total * epoch.steps,
        )

    def _outline(self, specification: Specification) -> Outline:
        lab.warn_of_dry_run(specification)
        return self._preparations.prepare_as(Outline, specification, is_dry_run=True)

    def _single(self, specification: Specification, *, divides_model: bool) -> list[float]:
        """Seconds per epoch of one worker that is not slow, for each of the profiles."""
        cluster = specification.cluster
        assert isinstance(cluster, Simulated)
        single = replace(
            undivided(specification),
            strategy=Single(),
            workers=1,
            rounds=None,
            cluster=Simulated(profile=cluster.profile, cpus=cluster.cpus),
        )
        if divides_model and not single.total_batch:
            single = replace(single, batch_size=specification.size * specification.batch_size)
        if single not in self._singles:
            assert self._model is not None
            epoch = EpochPredictor(self._outline(single), self._model, self.profile)
            self._singles[single] = [epoch.predict(profile).seconds for profile in self._profiles]
        return self._singles[single]


@dataclass(frozen=True, kw_only=True)
class RunPredictions:
    """The predictions for a task and a profile, and the configurations that cannot be predicted, with reasons."""

    task: str
    profile: DeviceProfile
    predicted: Sequence[Prediction]
    refused: Sequence[tuple[Configuration, str]] = ()
    warnings: Sequence[str] = ()

    def to_json(self) -> dict[str, Any]:
        return {
            "task": self.task,
            "profile": {"name": self.profile.name, "digest": self.profile.digest, "source": self.profile.source},
            "spreads": {"compute": self.profile.compute_spread, "link": self.profile.link_spread},
            "formulas": FORMULAS,
            "predictions": [prediction.to_json() for prediction in self.predicted],
            "not_predicted": [configuration.to_json() | {"why": why} for configuration, why in self.refused],
            "warnings": list(self.warnings),
        }


def predict(
    configurations: Iterable[Configuration],
    predictor: Predictor,
    *,
    warnings: Sequence[str] = (),
    show: Callable[[Configuration], None] = lambda configuration: None,
) -> RunPredictions:
    """Predict the configurations, and call ``show`` before each one.

    If none of them can be predicted, this raises the first error.
    """
    predicted, refused = [], []
    first: UserError | RunError | None = None
    for configuration in configurations:
        show(configuration)
        try:
            predicted.append(predictor.predict(configuration))
        except (UserError, RunError) as error:
            first = first or error
            refused.append((configuration, str(error)))
    if first is not None and not predicted:
        raise first
    doubts = [doubt for prediction in predicted for doubt in (_too_short(prediction), _window(prediction)) if doubt]
    warnings = [*warnings, *dict.fromkeys(doubts)]
    return RunPredictions(
        task=predictor.task.name, profile=predictor.profile, predicted=predicted, refused=refused, warnings=warnings
    )


def _in_whole_periods(outline: Outline) -> Outline:
    """An outline with a longer epoch of whole periods. The last step of a training exchanges, also within a period."""
    strategy, steps = outline.specification.strategy, outline.plan.steps_per_epoch
    if not isinstance(strategy, Periodic) or strategy.period == "epoch" or outline.task.acting:
        return outline
    if steps % strategy.period == 0 or strategy.period * outline.specification.size > LONGEST_PERIOD:
        return outline
    return outline.shortened(max(PERIODS, math.ceil(steps / strategy.period)) * strategy.period)


def _window(prediction: Prediction) -> str:
    """A warning if TCP's window limits the links between the hosts."""
    configuration = prediction.configuration
    if configuration.strategy.servers or configuration.workers <= configuration.per_host:
        return ""
    return window_warning(configuration.network, configuration.per_host)


def _too_short(prediction: Prediction) -> str:
    """A warning if the training ends within the first period, so that its steps are not those of a longer one."""
    specification = prediction.configuration.specification
    strategy, steps = specification.strategy, prediction.simulated_steps
    if not isinstance(strategy, Periodic) or strategy.period == "epoch" or steps >= strategy.period:
        return ""
    return (
        f"{strategy} with {specification.size:,} workers ends after {steps:,} steps, which is less than a period. "
        "Raise --epochs to predict a longer training."
    )


def mismatches(profile: DeviceProfile, task: str, here: Mapping[str, Any] | None = None) -> list[str]:
    """How a profile differs from a task and a machine, in words. ``here`` is this machine by default."""
    found = []
    if profile.task and profile.task != task:
        found.append(f"it was measured on the task {profile.task}, not {task}")
    if profile.hardware:
        here = hardware() if here is None else here
        for key in ("cpu", "cores", "instructions", "accelerator"):
            there = profile.hardware.get(key)
            if key in profile.hardware and there != here.get(key):
                found.append(f"its {key} is {there}, here it is {here.get(key)}")
    return found


def check_profile(profile: DeviceProfile, task: str, strict: bool) -> list[str]:
    """Warnings about a profile of another task or machine. With ``strict``, these raise UserError instead."""
    found = [f"profile {profile.name} may not fit: {difference}" for difference in mismatches(profile, task)]
    if found and strict:
        raise UserError(f"{'; '.join(found)}. Run manyhands calibrate on this machine, or omit --strict")
    return found


# ---- epochs


class EpochCost(NamedTuple):
    """Seconds of an epoch, how the workers spend them (summed over workers), the bytes sent, and its steps."""

    seconds: float
    compute: float
    """or to act in environments"""
    exposed: float
    waiting: float
    compression: float
    worker_bytes: float
    server_bytes: float
    steps: float
    """more than planned if workers are stopped early: they then take fewer steps in environments with each one"""

    def scaled(self, factor: float) -> "EpochCost":
        """The cost of an epoch with so many times the steps."""
        return EpochCost(*(factor * value for value in self))

    @property
    def in_communication(self) -> float:
        """(exposed + waiting) / (compute + exposed + waiting + compression)"""
        whole = self.compute + self.exposed + self.waiting + self.compression
        return (self.exposed + self.waiting) / whole if whole else 0.0


class ShortEpochs(NamedTuple):
    """Steps of the two short epochs that replace a whole one. ``first`` is 0 if the dry run does the whole epoch."""

    first: int
    second: int
    exact: bool


@dataclass(eq=False)
class EpochPredictor:
    """Predicts the cost of an epoch from dry runs of two short ones.

    Let T(k) be the time of an epoch with k steps, and c the cycle after which the steps of a strategy repeat
    (`StrategyTraits.cycle`: 1 for all-reduce, the period of local SGD, log₂ N for one-peer graphs). For an epoch of S
    steps, take two short epochs of a and b = a + c steps, with a ≡ S (mod c):

        T(S) = T(a) + (S - a) / (b - a) · (T(b) - T(a))

    T(a) includes what happens once per epoch, such as averaging at its end. The formula is exact if steps repeat. This
    is so for synchronous strategies without jitter and CPU quotas, after some first steps: a grows until a third epoch
    of b + c steps takes as much longer than the second as the second takes longer than the first. Asynchronous
    strategies need many steps to become regular. For them, the short epochs have thousands of steps of all workers, and
    the formula is an approximation. Short epochs, and strategies in rounds, get a whole dry run. Seconds per kind and
    bytes follow the same formula.

    ``profile`` is used to find the length of the short epochs.
    """

    outline: Outline
    model: ModelInfo
    profile: DeviceProfile

    def __post_init__(self) -> None:
        self._totals: dict[int, NDArray[np.float64]] = {}

    @property
    def steps(self) -> int:
        """The number of steps in a whole epoch."""
        return self.outline.plan.steps_per_epoch

    def predict(self, profile: DeviceProfile) -> EpochCost:
        """The mean epoch of the training on this profile. Raises RunError for a strategy that needs tensor values."""
        short = self.short
        if short.first:
            first, second = (self._short(steps, profile) for steps in (short.first, short.second))
            whole = first + (second - first) * ((self.steps - short.first) / (short.second - short.first))
            return self._cost(whole)
        result = dry_run(self.outline, profile, self.model)
        if not result.samples:
            raise RunError("no client starts to train before its round is over")
        return self._cost(_totals(self.outline, result))

    def _cost(self, totals: NDArray[np.float64]) -> EpochCost:
        """The mean epoch of a training."""
        in_rounds = self.outline.specification.strategy.unit == "round"
        steps = self.steps * (totals[-1] if in_rounds else self.outline.specification.total)
        return EpochCost(*(np.append(totals[:-1], steps) / totals[-1]).tolist())

    @cached_property
    def short(self) -> ShortEpochs:
        specification = self.outline.specification
        cluster, strategy = specification.cluster, specification.strategy
        assert isinstance(cluster, Simulated)
        whole, cycle = ShortEpochs(0, 0, True), self.outline.cycle
        if strategy.unit == "round":
            return whole
        if strategy.order_matters or cluster.jitter or cluster.cpus:
            long = max(LONG_EPOCH, MOST_STEPS // specification.size)
            first = self._aligned(long // 3, cycle)
            second = first + cycle * math.ceil((long - first) / cycle)
            return ShortEpochs(first, second, False) if second < self.steps else whole
        first = self._aligned(FIRST_STEPS, cycle)
        while first + 2 * cycle < self.steps:
            times = [self._short(first + more * cycle, self.profile)[0] for more in range(3)]
            regular = math.isclose(times[2] - times[1], times[1] - times[0], rel_tol=ROUNDING)
            if regular or first * specification.size > MOST_STEPS:
                return ShortEpochs(first, first + cycle, regular)
            first += cycle * math.ceil(first / cycle)
        return whole

    def _aligned(self, least: int, cycle: int) -> int:
        """The smallest number of steps from ``least`` that leaves whole cycles of the epoch."""
        return least + (self.steps - least) % cycle

    def _short(self, steps: int, profile: DeviceProfile) -> NDArray[np.float64]:
        """The `_totals` of a dry run of the whole training, shortened to this many steps per epoch."""
        if profile is self.profile and steps in self._totals:
            return self._totals[steps]
        outline = self.outline.shortened(steps)
        totals = _totals(outline, dry_run(outline, profile, self.model))
        if profile is self.profile:
            self._totals[steps] = totals
        return totals


def _totals(outline: Outline, result: DryRun) -> NDArray[np.float64]:
    """The fields of `EpochCost` for all epochs of a dry run together.

    The last entry is not the steps, but the number of epochs that the workers have done.
    """
    workers, servers = ([result.ledgers[rank] for rank in ranks] for ranks in (outline.workers, outline.servers))
    kinds = ("compute", "exposed", "waiting", "compression")
    times = [sum([getattr(ledger, kind) for ledger in workers]) / 1e9 for kind in kinds]
    times[0] += sum([ledger.acting for ledger in workers]) / 1e9
    sent = [sum([ledger.bytes_sent for ledger in nodes]) for nodes in (workers, servers)]
    if outline.task.acting:
        epochs = result.environment_steps / outline.task.epoch_length
    elif outline.specification.strategy.unit == "round":
        epochs = result.samples / len(outline.task.train)
    else:
        epochs = outline.specification.total
    return np.array([result.seconds, *times, *sent, epochs])
