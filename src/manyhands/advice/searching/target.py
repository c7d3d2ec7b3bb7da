"""Reads the learning curve of one worker: whether it has learned, and which target is clear of its plateau.

Near a plateau, chance decides when a run first touches a target, and so which setting wins.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import floor, isfinite, log10, sqrt
from statistics import median

import numpy as np
import torch

from manyhands.advice.searching.trials import signed
from manyhands.tasks.metrics import Metric, accumulates
from manyhands.tasks.samples.sources import Samples
from manyhands.tasks.task import Task
from manyhands.utils.measures import ACCURACY, LOSS
from manyhands.utils.pytorch.tensors import tensor_of

CLEAR = 0.03
"""the least distance from the plateau, as a share of what the training has gained"""
LAST = 8
"""evaluations that tell the noise"""
MOST_READ = 1000
"""validation samples that are read for the mean of their targets, unless all are in memory"""


@dataclass(frozen=True, kw_only=True)
class Curve:
    scores: Sequence[tuple[float, float]]
    """samples and score, from the untrained model on; higher is better"""
    counted: int = 0
    """if the score is a share of the validation samples: their number"""
    guessed: float | None = None
    """the score of always answering with the most frequent class, or with the mean"""

    @classmethod
    def of(cls, scores: Sequence[tuple[float, float]], task: Task) -> "Curve":
        assert task.validation is not None
        return cls(scores=scores, counted=len(task.validation) * task.metrics[0].share, guessed=_guessed(task))

    def level(self, share: float = 1.0) -> float:
        """The best score in this first share of the training. One lucky evaluation does not count."""
        own = [score for samples, score in self.scores if samples <= share * self.scores[-1][0]] or [self.start]
        return max(median(own[place : place + 3]) for place in range(max(1, len(own) - 2)))

    @property
    def start(self) -> float:
        """The score without any learning."""
        return self.scores[0][1] if self.guessed is None else max(self.scores[0][1], self.guessed)

    @property
    def _noise(self) -> float:
        """The standard deviation of a late score: from the bends of the curve, and from the number of samples."""
        bends = np.diff([score for _, score in self.scores[1:][-LAST:]], 2)
        wobble = 0.6 * float(np.median(np.abs(bends))) if len(bends) else 0.0  # 0.6: for normal errors
        share = min(1.0, abs(self.level()))
        return max(wobble, sqrt(share * (1 - share) / self.counted) if self.counted else 0.0)

    @property
    def has_learned(self) -> bool:
        """Whether it is clearly better than the untrained model, and than guessing."""
        return len(self.scores) > 1 and self.level() - self.start > max(3 * self._noise, 0.01 * abs(self.start))

    @property
    def _margin(self) -> float:
        gain = self.level() - self.start
        return max(2 * self._noise, CLEAR * min(gain, abs(self.level())), 1e-6 * gain)

    @property
    def still_improves(self) -> bool:
        return self.level(0.5) < self.level() - self._margin

    def target(self) -> float:
        """A round score below the plateau that half of the training reaches, unless the model learns only later."""
        best = self.level()
        score = min(best - self._margin, max(self.level(0.5), (self.start + best) / 2))
        digits = -floor(log10(min(best - score, score - self.start) / 2))
        return float(round(floor(score * 10**digits) / 10**digits, digits))


def _guessed(task: Task) -> float | None:
    """The score of an answer that ignores the inputs; None if the task does not show what that would be."""
    assert task.validation is not None
    data, metric = task.validation, task.metrics[0]
    if metric.name == ACCURACY.name:
        labels = task.known_labels(data, read=True) if task.classes else None
        return None if labels is None else float(np.unique(labels, return_counts=True)[1].max() / len(labels))
    if not isinstance(metric, Metric) and metric != LOSS:
        return None
    compare = metric.of if isinstance(metric, Metric) else task.loss
    if task.step or task.test_step or not callable(compare) or accumulates(compare):
        return None
    batch = (data.targets,) if isinstance(data, Samples) else data.example(min(len(data), MOST_READ))
    targets = batch[-1] if isinstance(batch, tuple | list) else None
    if not (isinstance(targets, torch.Tensor) and targets.is_floating_point()):
        return None
    try:
        value = float(tensor_of(compare(targets.mean(0).expand_as(targets), targets)).float().mean())
    except Exception:  # the user's function needs outputs of another form than the targets
        return None
    value = metric.of_mean(value) if isinstance(metric, Metric) else value
    return signed(metric, value) if isfinite(value) else None
