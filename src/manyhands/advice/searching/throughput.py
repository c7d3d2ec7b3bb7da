"""Predicts the pace of settings, in seconds per training sample, on the user's network and at other bandwidths."""

from copy import copy
from dataclasses import replace

from manyhands.advice.predict.predictor import EpochPredictor
from manyhands.advice.searching.question import Device, Question
from manyhands.advice.searching.settings import Setting
from manyhands.clusters.simulated.dry_run import ModelInfo, dry_run
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.clusters.simulated.outline import Outline
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError, UserError

FEWEST_STEPS = 4
"""of a dry run"""


class ThroughputModel:
    """A throughput model: predicts how fast each setting trains.

    Raises UserError if the user asks for several workers, and no setting with them is possible.
    """

    def __init__(self, question: Question, device: Device) -> None:
        self._question, self._device = question, device
        self._profile = device.profile.in_precision(question.base.precision)
        self._outlines: dict[tuple[int, int], Outline] = {}
        self._known: dict[tuple[Setting, float], float] = {}
        self._model = ModelInfo.of(self._outline(question.specification(question.single, device)))
        self.bandwidth = question.network.rate
        self.here: dict[Setting, float] = {}
        """of the possible settings, on the user's network"""
        self.refused: dict[Setting, str] = {}
        """why the others are impossible"""
        for setting in question.settings():
            try:
                self.here[setting] = self.pace(setting)
            except (UserError, RunError) as error:
                self.refused[setting] = str(error)
        if self.refused and all(setting.is_single for setting in self.here):
            raise UserError(next(iter(self.refused.values())))

    def slowdown(self, setting: Setting, bandwidth: float) -> float:
        """How many times as long a setting takes with so many bytes per second as on the user's network."""
        return self.pace(setting, bandwidth / self.bandwidth) / self.pace(setting)

    @property
    def profiles(self) -> list[DeviceProfile]:
        """The device's profile, and copies that compute as fast and as slowly as it may."""
        profile = self._device.profile
        error = profile.gpu.error if profile.gpu else 1 + profile.compute_spread
        return [profile, profile.scaled(compute=1 / error), profile.scaled(compute=error)]

    def with_profile(self, profile: DeviceProfile) -> "ThroughputModel":
        """The model for another device. It predicts only on request, so its `here` is empty."""
        other = copy(self)
        other._profile, other._known, other.here = profile.in_precision(self._question.base.precision), {}, {}
        return other

    def pace(self, setting: Setting, factor: float = 1.0) -> float:
        """The seconds per sample with so many times the user's bandwidth."""
        if (setting, factor) not in self._known:
            network = self._question.network.at_rate(factor * self.bandwidth)
            outline = self._outline(self._question.specification(setting, self._device, network))
            self._known[setting, factor] = self._epoch_seconds(outline) / self._question.samples
        return self._known[setting, factor]

    def _epoch_seconds(self, outline: Outline) -> float:
        """The seconds of an epoch in a long training.

        If the steps repeat, one cycle is enough to tell, even if it is longer than an epoch.
        """
        strategy, profile = outline.specification.strategy, self._profile
        if strategy.unit == "round" or strategy.order_matters or getattr(strategy, "period", 0) == "epoch":
            return EpochPredictor(outline, self._model, profile).predict(profile).seconds
        steps = outline.cycle * max(1, FEWEST_STEPS // outline.cycle)
        seconds = dry_run(outline.shortened(steps + 1), profile, self._model, steps=[steps]).steps[steps]
        return seconds / steps * outline.plan.steps_per_epoch

    def _outline(self, run: Specification) -> Outline:
        """The outline of one epoch of a run. Its checks take longer than a dry run, so similar settings share it."""
        cluster = replace(run.cluster.require(Simulated), profile="nominal")  # dry runs get theirs as an object
        run = replace(run, epochs=1, cluster=cluster)
        key, shares = (run.size, run.batch_size), run.size == 1 or not self._question.strategies
        if shares and (known := self._outlines.get(key)):
            similar = replace(known.specification, strategy=run.strategy, cluster=run.cluster)
            return known.inform(replace(known, specification=similar))
        outline = self._question.preparations.prepare_as(Outline, run, is_dry_run=True)
        outline = replace(outline, counts_activations=False)
        self._outlines[key] = outline
        return outline
