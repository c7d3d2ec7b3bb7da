"""The quick estimate: strategies, numbers of workers and batch sizes, ranked by the predicted time to an accuracy.

    goodput = throughput × statistical efficiency           (Qiao et al. 2021, Pollux, https://arxiv.org/abs/2008.12260)

The throughput, in samples per second of a strategy on n workers, is predicted (`predict.predictor`). The statistical
efficiency of batches of m = n · b samples is measured while one worker trains (`bench.noise_scale`). The time to the
target is N(m) / throughput, where N(m) is the number of samples that the one worker needed, N(m₀), times N(m) / N(m₀).

The intervals include the uncertainty of the profile, the bootstrap of the noise scale, and that the target was reached
somewhere between two evaluations. They do not include the effect of the seed or the errors of the time model.

The theory holds for steps with the mean gradient of all workers. Other strategies (local SGD, gossip, stale or
compressed gradients) can need more samples. They are marked as optimistic.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from manyhands.advice.predict.predictor import PredictedValue, Prediction, RunPredictions
from manyhands.runs.files import finite
from manyhands.strategies import Single, Strategy
from manyhands.studies.bench.noise_scale import Reference
from manyhands.updates.compression import Uncompressed

FORMULAS = {
    "noise_scale": "φ = tr Σ / |G|², in samples",
    "total_batch": "m = workers · batch size",
    "throughput": "training samples / epoch_seconds",
    "statistical_efficiency": "N(m₀) / N(m), N(m) = Σ Δ (φ + m) / (φ + m₀)",
    "goodput": "throughput · statistical efficiency",
    "seconds": "time to the target = N(m) / throughput",
    "lr": "learning rate of the reference · (φ + m₀) / (φ + m) · m / m₀ (AdaScale's gain)",
    "optimistic": "the strategy does not step with the mean of all gradients, so it can need more samples and time",
}


def averages_gradients(strategy: Strategy) -> bool:
    """Whether each step uses the exact mean of all workers' gradients at the same weights, as the theory assumes."""
    exact = isinstance(strategy, Single) or (strategy.averages_gradients and not strategy.order_matters)
    return exact and isinstance(strategy.compression, Uncompressed)


@dataclass(frozen=True, kw_only=True)
class RankedCandidate:
    """One way to train, with the values that it is ranked by. `FORMULAS` explains them."""

    prediction: Prediction
    total_batch: int
    throughput: PredictedValue
    statistical_efficiency: PredictedValue
    goodput: PredictedValue
    seconds: PredictedValue | None
    """None if the reference did not reach the target"""
    lr: float
    optimistic: bool

    def to_json(self) -> dict[str, Any]:
        return self.prediction.to_json() | {
            "total_batch": self.total_batch,
            "throughput": self.throughput.to_json(),
            "statistical_efficiency": self.statistical_efficiency.to_json(),
            "goodput": self.goodput.to_json(),
            "seconds": self.seconds.to_json() if self.seconds else None,
            "lr": self.lr,
            "optimistic": self.optimistic,
        }


def rank(predictions: Sequence[Prediction], reference: Reference) -> list[RankedCandidate]:
    """Best first: the highest goodput, which also means the shortest time to the target."""
    return sorted((_option(prediction, reference) for prediction in predictions), key=lambda one: -one.goodput.value)


def _option(prediction: Prediction, reference: Reference) -> RankedCandidate:
    configuration = prediction.configuration
    total = configuration.workers * configuration.batch_size * configuration.base.accumulate
    epoch = prediction.epoch_seconds
    speed = reference.training_samples / epoch.value
    throughput = PredictedValue(speed, None if epoch.half is None else speed * epoch.half / epoch.value)

    factor, (low, high) = reference.factor(total), reference.factor_interval(total)
    efficiency = PredictedValue(1 / factor, (1 / low - 1 / high) / 2)
    uncertainty = math.hypot((throughput.half or 0.0) / speed, (high - low) / 2 / factor)
    goodput = throughput.value / factor
    seconds = None
    if reference.reached:
        # The target was reached between two evaluations: take the middle, ± half of the distance.
        needed, half = (reference.samples + reference.before) / 2, (reference.samples - reference.before) / 2
        seconds = PredictedValue(needed / goodput, needed / goodput * math.hypot(uncertainty, half / needed))
    scale = reference.noise_scale
    gain = total / reference.batch_size
    if not math.isinf(scale):
        gain *= (scale + reference.batch_size) / (scale + total)
    return RankedCandidate(
        prediction=prediction,
        total_batch=total,
        throughput=throughput,
        statistical_efficiency=efficiency,
        goodput=PredictedValue(goodput, goodput * uncertainty),
        seconds=seconds,
        lr=reference.lr * gain,
        optimistic=not averages_gradients(configuration.strategy),
    )


@dataclass(frozen=True, kw_only=True)
class RankedOptions:
    """Ranked options, and what the ranking is based on."""

    target: float
    reference: Reference
    options: Sequence[RankedCandidate]
    predictions: RunPredictions

    def to_json(self) -> dict[str, Any]:
        reference, (low, high) = self.reference, self.reference.noise_interval()
        common = self.predictions.to_json()
        return {key: common[key] for key in ("task", "profile", "spreads", "not_predicted", "warnings")} | {
            "target": self.target,
            "formulas": FORMULAS | common["formulas"],
            "reference": {
                "strategy": "single",
                "batch_size": reference.batch_size,
                "lr": reference.lr,
                "reached": reference.reached,
                "metric": reference.headline.to_json(),
                "score": reference.score,
                "samples": reference.samples,
                "samples_before": reference.before,
                "epochs": reference.samples / reference.training_samples,
                "noise_scale": finite(reference.noise_scale),
                "noise_scale_low": finite(low),
                "noise_scale_high": finite(high),
                "points": [point._asdict() for point in reference.points],
            },
            "options": [option.to_json() for option in self.options],
        }
