"""Finds out whether a run has learned anything: it must end better than its untrained model, and than guessing."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import isclose, isfinite
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.learner import Learner
from manyhands.learner.precision import FP32
from manyhands.learner.scores.evaluation import Evaluation, evaluate
from manyhands.runs.guessing import POOR_RESULT, beats_frequencies, entropy, tells_classes_apart
from manyhands.tasks.metrics import Metric
from manyhands.tasks.samples.batches import is_flat
from manyhands.tasks.samples.labels import are_distributions
from manyhands.tasks.samples.sources import Samples, Source
from manyhands.trainer.callback import Row
from manyhands.utils.measures import ACCURACY, LOSS, Measure

SCREENED = 64
"""test samples for a first comparison with the untrained model. All are needed only if the run is not better there"""
AVERAGED = 256
"""items of a Dataset from which the mean of its targets is estimated"""
_BY_FREQUENCY = "guessing by the frequencies of the classes"


class _Baseline(NamedTuple):
    name: str
    value: float
    loss: float | None = None
    """decides if the run has the same value"""


def poor_result(
    final: Evaluation,
    untrained: Row | None,
    tester: Learner,
    weights: Tensor,
    evaluate_untrained: Callable[[], Evaluation],
) -> str:
    """A warning if the ``final`` evaluation, that of these ``weights``, is no better than a baseline; otherwise empty.

    ``untrained``: the row of the history from before the training, if there is one.
    """
    if tester.task.loss_fit.too_low(final.loss):  # the recorder has warned of it
        return ""
    metric = _deciding_metric(final)
    if not isfinite(value := final.value(metric)):
        return ""
    comparison = _Comparison(final, metric, tester, weights)
    for find in (comparison.guess, partial(comparison.untrained, untrained, evaluate_untrained)):
        if (baseline := find()) and not comparison.beats(baseline):
            checked = "rewards" if tester.task.acting else "targets"
            advice = tester.task.loss_fit.misfit or f"Try another --lr or a longer training, and check the {checked}"
            return (
                f"{POOR_RESULT}the test {metric.name} is {_shown(metric, value)}, and {baseline.name} gives "
                f"{_shown(metric, baseline.value)}. {advice[0].upper()}{advice[1:]}"
            )
    return ""


def _deciding_metric(final: Evaluation) -> Measure:
    """The first metric; the loss if that metric has no value or no known direction."""
    first = final.metrics[0]
    has_direction = not isinstance(first, Metric) or first.has_direction
    return first if has_direction and isfinite(final.value(first)) else LOSS


def _shown(metric: Measure, value: float) -> str:
    if metric.share:
        return f"{100 * value:.1f} %"
    return f"{value:,.0f}" if 1e3 <= abs(value) < 1e9 else f"{value:.4g}"


class _Comparison:
    """Finds the baselines of a run. Each is None if it is unknown, or clearly worse than the run."""

    def __init__(self, final: Evaluation, metric: Measure, tester: Learner, weights: Tensor) -> None:
        self._final, self._metric, self._tester, self._weights = final, metric, tester, weights
        self._task = tester.task
        self._counts = final.by_class.support
        """the test samples of each class"""
        self._knows_classes = bool(final.classes) and (tells_classes_apart(*final.by_class) or self._knows_risks())

    def _knows_risks(self) -> bool:
        """Whether the model's probabilities beat the frequencies. A good model may never predict a rare class."""
        task = self._task
        if not beats_frequencies(self._final.loss, self._counts) or task.test_step or task.update:
            return False
        if task.loss is None and not task.step:
            return True
        with suppress(Exception):  # as in `guess`
            guessed = self._evaluate_constant(self._by_frequency()).value(LOSS)
            return isclose(guessed, entropy(self._counts), rel_tol=0.01)  # so the task's loss is a cross-entropy
        return False

    def _by_frequency(self) -> Tensor:
        """The outputs for a sample that give each class its share of the test samples."""
        coding = self._task.coding
        outputs = coding.guess(torch.from_numpy(self._counts / self._counts.sum()).float())
        if coding.is_binary:  # the loss needs the model's own shape, with or without a column
            inputs = (part.to(self._tester.device) for part in self._task.example(2)[:-1])
            return outputs.reshape(self._tester.outputs(self._weights, *inputs).shape[1:])
        return outputs

    def beats(self, baseline: _Baseline) -> bool:
        value, loss = self._final.value(self._metric), self._final.loss
        if value == baseline.value and loss is not None and baseline.loss is not None:
            return loss < baseline.loss
        if self._knows_classes and self._is_like_guessing(baseline):
            return True
        return not self._metric.is_reached(baseline.value, value)

    def _is_like_guessing(self, baseline: _Baseline) -> bool:
        """Whether a good value may come without any skill, as the recall does if a model always says yes."""
        if self._metric == ACCURACY:
            return bool(baseline.value <= self._counts.max() / self._counts.sum())
        loss = self._final.loss
        return loss is not None and baseline.loss is not None and loss < baseline.loss

    def untrained(self, row: Row | None, evaluate_all: Callable[[], Evaluation]) -> _Baseline | None:
        name = "the untrained model"
        if row is not None:
            value = row.get(self._metric.key)
            return None if value is None else _Baseline(name, value, row.get("test_loss"))
        if not (self._task.has_data and self._tester.knows_initial_weights):
            return None
        samples = evenly_spaced(self._task.test, SCREENED)
        before, after = (
            self._tester.evaluate(weights, samples, measured=False)
            for weights in (self._tester.initial_weights, self._weights)
        )
        if _is_clearly_better(after, before):
            return None
        whole = evaluate_all()
        return _Baseline(name, whole.value(self._metric), whole.loss)

    def guess(self) -> _Baseline | None:
        """The same answer for all samples."""
        task, counts = self._task, self._counts
        if self._knows_classes or (self._final.classes and np.count_nonzero(counts) < 2):
            return None
        if self._final.classes and self._metric == ACCURACY:
            frequent = self._final.classes[counts.argmax()]
            return _Baseline(f"always guessing '{frequent:.40}'", counts.max() / counts.sum())
        if self._metric == ACCURACY and len(task.classes) > 1:  # sites need not say which classes they have
            return _Baseline("guessing at random", 1 / len(task.classes))
        if not task.has_data:
            return self._mean_of_schema()
        if task.acting or task.test_step or task.update:
            return None
        with suppress(Exception):  # the user's step, loss or metric may need more than a model with such outputs
            if self._final.classes:
                return self._constant(_BY_FREQUENCY, self._by_frequency())
            return self._guess_from_targets()
        return None

    def _mean_of_schema(self) -> _Baseline | None:
        """For a server of sites, which has no samples: the error of the mean is the target's standard deviation."""
        schema = self._task.schema
        if not schema or self._metric.name != "RMSE" or schema.target.std == 1:  # 1: the schema does not state it
            return None
        return _Baseline("on the training data, always guessing the mean", schema.target.std)

    def _guess_from_targets(self) -> _Baseline | None:
        """The mean of the training targets; if they are tokens or the classes of pixels, their frequencies."""
        task, train = self._task, self._task.train
        if not is_flat(batch := task.example(2)):
            return None
        *inputs, example = batch
        if not example.is_floating_point() and (example.dim() < 2 or self._metric != LOSS):
            return None
        outputs = self._tester.outputs(self._weights, *(part.to(self._tester.device) for part in inputs))
        if not isinstance(outputs, Tensor):
            return None
        shape = outputs.shape[1:]
        targets = train.targets if isinstance(train, Samples) else task.unpack(evenly_spaced(train, AVERAGED))[-1]
        if task.coding.is_multi_label:
            shares = (task.coding.classes_of(targets) == 1).float().mean(0)
            return self._constant("guessing by the frequencies of the labels", task.coding.guess(shares))
        if example.is_floating_point():
            return self._guess_mean(targets.reshape(-1, *shape)) if outputs.numel() == example.numel() else None
        axis = -1 if shape[:-1] == example.shape[1:] else 0  # [tokens, classes] or [classes, height, width]
        counts = targets[targets >= 0].bincount(minlength=shape[axis])[: shape[axis]] + 1
        log_frequencies = (counts.float() / counts.sum()).log().cpu()
        scores = log_frequencies.new_zeros(shape).movedim(axis, -1) + log_frequencies
        return self._constant(_BY_FREQUENCY, scores.movedim(-1, axis).contiguous())

    def _guess_mean(self, targets: Tensor) -> _Baseline | None:
        """The mean of real targets [n, …], in the form in which the loss takes outputs.

        A loss that prefers the largest targets to their mean takes something else, as ``KLDivLoss`` takes logarithms.
        """
        mean, largest = targets.nanmean(0), targets.nan_to_num(-torch.inf).amax(0)
        if self._evaluate_constant(largest).value(LOSS) < self._evaluate_constant(mean).value(LOSS):
            if not are_distributions(targets):
                return None
            mean = mean.clamp(min=1e-30).log()
        return self._constant("always guessing the mean", mean)

    def _constant(self, name: str, outputs: Tensor) -> _Baseline | None:
        value = self._evaluate_constant(outputs).value(self._metric)
        return _Baseline(name, value) if isfinite(value) else None

    def _evaluate_constant(self, outputs: Tensor) -> Evaluation:
        if self._task.traits and self._task.traits.test_probabilities:
            outputs = outputs.exp()
        task, model = self._task, _Constant(outputs).to(self._tester.device)
        batch = task.batch_size_of("test") or self._tester.evaluation_batch
        return evaluate(model, task, task.test, FP32, batch=batch)


class _Constant(nn.Module):
    """A model with the same outputs for every sample."""

    def __init__(self, outputs: Tensor) -> None:
        super().__init__()
        self.outputs = nn.Parameter(outputs, requires_grad=False)

    def forward(self, inputs: Tensor, *_: Any) -> Tensor:
        return self.outputs.expand(len(inputs), *self.outputs.shape).clone()


def evenly_spaced(samples: Source, most: int) -> Source:
    """Some samples from all over a source, which may be sorted."""
    return samples.select(np.linspace(0, len(samples) - 1, min(most, len(samples))).astype(np.int64))


def _is_clearly_better(after: Evaluation, before: Evaluation) -> bool:
    if after.loss is None or before.loss is None:
        return after.accuracy > before.accuracy + 0.2
    return after.loss < before.loss - 0.05 * abs(before.loss) and after.right >= before.right
