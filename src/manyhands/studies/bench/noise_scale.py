"""The gradient noise scale, measured during training: it tells how large a batch can be before it wastes samples.

The method is from McCandlish et al. 2018, An Empirical Model of Large-Batch Training, appendix A,
https://arxiv.org/abs/1812.06162. Take k gradients gᵢ at the same weights, each the mean over b samples, and their mean
ḡ over B = k·b samples. Then

    |G|² ≈ (B |ḡ|² - b · mean |gᵢ|²) / (B - b)            tr Σ ≈ (mean |gᵢ|² - |ḡ|²) / (1/b - 1/B)

are unbiased estimates. φ = tr Σ / |G|² is the simple noise scale, in samples. Such a ratio of two noisy numbers is
biased, so both are first averaged over several points of the training. Training with batches of m samples needs

    N(m) = Σ Δ (φ + m) / (φ + m₀)

samples, if a training with batches of m₀ needed Δ samples while the noise scale was φ. The factor (φ + m₀) / (φ + m) is
the statistical efficiency of Pollux (Qiao et al. 2021, https://arxiv.org/abs/2008.12260). It assumes plain SGD with the
best learning rate for each batch size.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands import lab
from manyhands.strategies import Single
from manyhands.tasks.sampler import Batch, Sampler
from manyhands.tasks.task import Task
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.measures import ACCURACY, Measure
from manyhands.utils.terminal import terminal

Floats = NDArray[np.float64]

GRADIENTS = 8
"""per measurement"""
MEASUREMENTS = 8
"""per epoch"""
EVALUATIONS = 4
"""per epoch"""
NEIGHBOURS = 4
"""measurements before and after that are averaged for the noise scale at one point"""
RESAMPLES = 400
"""of the bootstrap"""


class GradientNoise(NamedTuple):
    """A measurement at one point of the training."""

    samples: int
    """that the training had processed before"""
    squared: float
    """|G|² of the true gradient: an estimate that can be negative"""
    trace: float
    """tr Σ, the variance of the gradient of one sample"""


def noise_of(gradients: Sequence[Tensor], batch_size: int) -> tuple[float, float]:
    """Unbiased estimates of |G|² and tr Σ, from at least two gradients at the same weights."""
    assert len(gradients) > 1, "one gradient shows no noise"
    mean = torch.stack(list(gradients)).double().mean(0)
    large = float(mean.square().sum())
    small = float(np.mean([float(gradient.double().square().sum()) for gradient in gradients]))
    small_batch, large_batch = batch_size, batch_size * len(gradients)
    squared = (large_batch * large - small_batch * small) / (large_batch - small_batch)
    return squared, (small - large) / (1 / small_batch - 1 / large_batch)


@dataclass(frozen=True, kw_only=True)
class Reference:
    """The training of one worker with batches of ``batch_size``, and the gradient noise measured on the way."""

    batch_size: int
    lr: float
    training_samples: int
    points: tuple[GradientNoise, ...]
    samples: int
    """processed in total"""
    before: int
    """processed at the last evaluation below the target"""
    reached: bool
    score: float
    """the value of the headline at the end"""
    headline: Measure = ACCURACY
    """the task's first metric"""

    @property
    def noise_scale(self) -> float:
        """φ over the whole training, from the means of tr Σ and |G|². Infinite if the noise hides the gradient."""
        return float(_ratio(*self._values.mean(1)))

    def noise_interval(self) -> tuple[float, float]:
        """95 % interval of `noise_scale`, from a bootstrap over the points."""
        drawn = _ratio(*self._values[:, self._draws].mean(2))
        low, high = np.quantile(drawn, (0.025, 0.975), method="nearest")
        return float(low), float(high)

    def factor(self, batch: float) -> float:
        """N(m) / N(m₀): how many times as many samples training needs with batches of m = ``batch`` samples."""
        return float(self._factors(smooth_scales(*self._values), batch))

    def factor_interval(self, batch: float) -> tuple[float, float]:
        """95 % interval of `factor`, from a bootstrap over the points. It does not include the effect of the seed."""
        low, high = np.quantile(self._factors(self._drawn_scales, batch), (0.025, 0.975))
        return float(low), float(high)

    def _factors(self, scales: Floats, batch: float) -> Floats:
        """The mean over the points: each stands for an equal part of the training."""
        known = np.where(np.isinf(scales), 0.0, scales)
        ratios = np.where(np.isinf(scales), 1.0, (known + batch) / (known + self.batch_size))
        mean: Floats = ratios.mean(-1)
        return mean

    @cached_property
    def _values(self) -> Floats:
        """tr Σ and |G|² at each point, [2, points]."""
        return np.array([[point.trace for point in self.points], [point.squared for point in self.points]])

    @cached_property
    def _draws(self) -> NDArray[np.int64]:
        """[draws, points], in the order of the training."""
        return np.sort(np.random.default_rng(0).integers(len(self.points), size=(RESAMPLES, len(self.points))))

    @cached_property
    def _drawn_scales(self) -> Floats:
        return smooth_scales(*self._values[:, self._draws])


def smooth_scales(trace: Floats, squared: Floats) -> Floats:
    """φ at each point, from tr Σ and |G|² averaged over the points around it. Infinite if the noise hides the gradient.

    The last axis of both arrays holds the points.
    """
    places = np.arange(trace.shape[-1])
    low, high = np.maximum(places - NEIGHBOURS, 0), np.minimum(places + NEIGHBOURS + 1, len(places))

    def around(values: Floats) -> Floats:
        sums = np.concatenate([np.zeros_like(values[..., :1]), np.cumsum(values, axis=-1)], axis=-1)
        means: Floats = (sums[..., high] - sums[..., low]) / (high - low)
        return means

    return _ratio(around(trace), around(squared))


def _ratio(trace: Any, squared: Any) -> Floats:
    trace, squared = np.asarray(trace), np.asarray(squared)
    ratio: Floats = np.where(squared > 0, np.maximum(trace, 0.0) / np.where(squared > 0, squared, 1.0), np.inf)
    return ratio


def train_reference(
    specification: Specification,
    target: float,
    task: Task | None = None,
    show: Callable[[int, float], None] = lambda samples, score: None,
) -> Reference:
    """Train one worker until the task's first metric reaches ``target``, or for the epochs of the specification.

    Ignores the strategy and the number of workers. Calls ``show`` with the samples so far and the metric. Writes
    nothing to disk. Raises RunError if the training diverges.
    """
    experiment = lab.prepare(replace(specification, strategy=Single(), workers=1, device="cpu"), task)
    headline = experiment.task.metrics[0]
    headline.check_target(target, "--target")
    terminal.warn(experiment.task.notes, always=True)  # such as the direction that is assumed for the metric
    runtime = Runtime(experiment)
    learner = runtime.make_learner()
    node = runtime.make_nodes(learner)(0)
    steps, batch_size = experiment.plan.steps_per_epoch, experiment.specification.batch_size
    # The noise is measured on other samples than those of the last update.
    probe = Sampler(experiment.split.train[0], batch_size, specification.seed, rank=1)
    measured, evaluated = (even_steps(steps, count) for count in (MEASUREMENTS, EVALUATIONS))
    points: list[GradientNoise] = []
    before, score, reached = 0, 0.0, False
    for step in range(experiment.plan.total * steps):
        node.completed, place = divmod(step, steps)
        node.timeline.advance(place / steps)
        if place in measured:
            weights = node.weights.clone()  # a gradient changes their batch statistics
            batches = [Batch(probe.next_batch(), probe.drawn) for _ in range(GRADIENTS)]
            gradients = [learner.gradient(weights, batch, 1)[0] for batch in batches]
            points.append(GradientNoise(node.account.samples, *noise_of(gradients, len(batches[0]))))
        batch = node.next_batch(step)
        gradient, loss = learner.gradient(node.weights, batch, 0)
        node.meter.note_loss(loss, len(batch), batch.number)
        node.step(gradient)
        if place in evaluated:
            score = learner.evaluate(node.weights, runtime.task.test).value(headline)
            show(node.account.samples, score)
            if reached := headline.is_reached(score, target):
                break
            before = node.account.samples
    return Reference(
        batch_size=batch_size,
        lr=experiment.specification.chosen_lr,
        training_samples=len(experiment.task.train),
        points=tuple(points),
        samples=node.account.samples,
        before=before,
        reached=reached,
        score=score,
        headline=headline,
    )


def even_steps(steps: int, count: int) -> set[int]:
    """``count`` steps of an epoch at equal distances, including the last one. All steps if there are fewer."""
    count = min(count, steps)
    return {(place + 1) * steps // count - 1 for place in range(count)}
