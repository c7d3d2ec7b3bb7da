"""Chooses the settings that are worth training, by their predicted time to the target.

That time is the predicted pace times the samples that a setting needs. These are first guessed from those of one
worker. Each setting that has been trained then corrects the guesses for similar ones.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import exp, isfinite, log, log2

from manyhands.advice.searching.settings import Setting

PER_WORKER, PER_DOUBLED_PERIOD, FOR_COMPRESSION = 0.2, 0.1, 0.05
"""The shares by which the needed samples are guessed to grow. They decide what is trained, not what wins."""
PROMISING = 1.5
"""how many times as long as the fastest a setting may be expected to take, if it is to be trained"""


@dataclass(frozen=True, kw_only=True)
class Shortlist:
    paces: Mapping[Setting, float]
    """seconds per sample"""
    single: Setting
    samples: float
    """that it needs for the target"""

    def guess(self, setting: Setting) -> float:
        """The seconds to the target, before anything but one worker was trained. It includes one period more."""
        growth = 1 + PER_WORKER * (setting.total_batch / self.single.total_batch - 1)
        growth *= (1 + PER_DOUBLED_PERIOD * log2(setting.period)) * (1 + FOR_COMPRESSION * setting.compresses)
        return self.paces[setting] * (growth * self.samples + setting.period * setting.total_batch)

    def expected(self, setting: Setting, times: Mapping[Setting, float]) -> float:
        """The `guess`, corrected by the ``times`` of trained settings. The most similar ones count most."""
        if setting in times:
            return times[setting]
        weights = {other: (0.1 + setting.distance(other)) ** -2 for other in times if isfinite(times[other])}
        errors = sum(weight * log(times[other] / self.guess(other)) for other, weight in weights.items())
        return self.guess(setting) * exp(errors / (sum(weights.values()) or 1))

    def openers(self) -> Iterator[Setting]:
        """One worker, the most promising DDP, and then the most promising setting of each other strategy."""
        ranked = sorted(self.paces, key=lambda one: (not one.is_single, not one.is_ddp, self.guess(one)))
        seen = set()
        for setting in ranked:
            if setting.is_single or setting.strategy.name not in seen:
                seen.add(setting.strategy.name)
                yield setting

    def challenger(self, times: Mapping[Setting, float]) -> Setting | None:
        """The untrained setting that is most likely to win; None if none is `PROMISING`."""
        left = {setting: self.expected(setting, times) for setting in self.paces if setting not in times}
        best, fastest = min(left, key=left.__getitem__, default=None), min(times.values())
        return best if best and isfinite(fastest) and left[best] <= PROMISING * fastest else None
