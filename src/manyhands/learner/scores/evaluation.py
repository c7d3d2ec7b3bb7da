"""How good a model is: its loss and metrics, and for classes the confusion matrix and scores by class."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands.learner.loss import CrossEntropy, OwnLoss, as_logits, per_sample
from manyhands.learner.scores.evaluation_step import EvaluationStep, has_loss, without_loss
from manyhands.learner.scores.metric_state import MetricStates
from manyhands.learner.state import device_of
from manyhands.learner.step import StepOutput, logits_of
from manyhands.tasks.metrics import Metric
from manyhands.tasks.samples.batches import check_classes, is_flat, map_tensors, on_device, targets_of, tensors_in
from manyhands.tasks.samples.sources import Samples, Source
from manyhands.utils import seeds
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.measures import ACCURACY, LOSS, MOST_CLASSES, Measure
from manyhands.utils.pytorch.model_context import model_context
from manyhands.utils.pytorch.tensors import evaluation_mode, to_float64
from manyhands.utils.user_code.own_code import blaming

if TYPE_CHECKING:
    from manyhands.learner.precision import Precision
    from manyhands.tasks.task import Task


class ClassCounts(NamedTuple):
    """The numbers of samples from which the scores of each class follow, each int64 [classes]."""

    right: np.ndarray
    support: np.ndarray
    """samples that have the class"""
    predicted: np.ndarray
    """samples for which the model has chosen the class"""


@dataclass(frozen=True, kw_only=True, eq=False)
class ByClient:
    """Sums over the test samples of each client, each [clients]."""

    loss_sums: np.ndarray
    """float64"""
    loss_weights: np.ndarray
    """float64: what the loss is a mean over, such as tokens"""
    right: np.ndarray
    """int64: correctly classified samples"""
    samples: np.ndarray
    """int64: test samples"""
    classified: np.ndarray
    """int64: test samples with a class that the loss does not ignore"""

    @classmethod
    def count(
        cls, owners: np.ndarray, losses: np.ndarray, weights: np.ndarray, classes: np.ndarray, clients: int
    ) -> Self:
        """Add up samples. ``owners`` [n] are their clients, and ``classes`` [2, n] the true and the predicted classes.

        A true class of -1 does not count.
        """
        true, predicted = classes
        return cls(
            loss_sums=np.bincount(owners, weights=losses * weights, minlength=clients),
            loss_weights=np.bincount(owners, weights=weights, minlength=clients),
            right=np.bincount(owners[(true >= 0) & (true == predicted)], minlength=clients),
            classified=np.bincount(owners[true >= 0], minlength=clients),
            samples=np.bincount(owners, minlength=clients),
        )

    @classmethod
    def gather(cls, found: Mapping[int, Evaluation], clients: int) -> Self:
        """Collect separate evaluations of clients, by the client's number; the others have no test samples."""
        places = np.array(list(found), dtype=np.int64)
        sums = {key: np.zeros(clients, dtype=kind) for key, kind in _SUMS.items()}
        sums["loss_sums"][places] = [one.loss_sum or 0.0 for one in found.values()]
        sums["loss_weights"][places] = [0.0 if one.loss_sum is None else one.weight for one in found.values()]
        sums["right"][places] = [one.right for one in found.values()]
        sums["samples"][places] = [one.samples for one in found.values()]
        sums["classified"][places] = [one.confusion.sum() for one in found.values()]
        return cls(**sums)

    @classmethod
    def merge(cls, parts: Sequence[Self]) -> Self:
        """The sums over the samples of all parts; needs at least one part."""
        return cls(**{key: np.sum([getattr(part, key) for part in parts], axis=0) for key in _SUMS})

    @property
    def loss_of_samples(self) -> np.ndarray:
        """The loss of each client times its number of samples; NaN if it has no loss."""
        return np.asarray(self.loss_sums * (self.samples / np.where(self.loss_weights, self.loss_weights, np.nan)))

    def state(self) -> dict[str, list[float]]:
        """The content as plain values, for ``from_state``."""
        return {key: getattr(self, key).tolist() for key in _SUMS}

    @classmethod
    def from_state(cls, state: Mapping[str, Sequence[float]]) -> Self:
        """Restore the sums from the plain values that ``state`` returns."""
        state = {"classified": state["samples"], **state}
        return cls(**{key: np.array(state[key], dtype=kind) for key, kind in _SUMS.items()})


_SUMS: dict[str, type[np.generic]] = {
    "loss_sums": np.float64,
    "loss_weights": np.float64,
    "right": np.int64,
    "samples": np.int64,
    "classified": np.int64,
}


@dataclass(frozen=True, kw_only=True, eq=False)
class Evaluation:
    """Sums over samples, so that evaluations of parts can be merged into one of the whole."""

    samples: int
    loss_sum: float | None
    """of the task's own loss, or else of the cross-entropy without label smoothing; None if the test gives no loss"""
    loss_weight: float | None = None
    """what the loss is a mean over, such as tokens; None: the samples"""
    metrics: tuple[Measure, ...] = ()
    """those of the task"""
    sums: Mapping[str, float] = field(default_factory=dict)
    """of the task's own metrics, by name"""
    classes: tuple[str, ...] = ()
    confusion: np.ndarray = field(default_factory=lambda: np.zeros((0, 0), np.int64))
    """int64 [classes, classes]: number of samples by class (row) and predicted class (column). From sites that do not
    share this, and for over `MOST_CLASSES`, it is `pooled`"""
    labels: np.ndarray | None = None
    """int64 [2, n]: the true and the predicted class of each sample; only for over `MOST_CLASSES`"""
    by_client: ByClient | None = None
    """only if requested"""
    mistakes: np.ndarray | None = None
    """int64 [m, 3]: position in the test set, class and predicted class of misclassified samples; only if requested"""
    validation: Self | None = None
    """the same on validation data, if there are any"""

    @classmethod
    def merge(cls, parts: Sequence[Self]) -> Self:
        """The evaluation of the samples of all parts; needs at least one part."""
        validations = [part.validation for part in parts if part.validation]
        losses = [part.loss_sum for part in parts if part.loss_sum is not None]
        weighed = any(part.loss_weight is not None for part in parts)
        by_client = [part.by_client for part in parts if part.by_client]
        mistakes = [part.mistakes for part in parts if part.mistakes is not None]
        labels = [part.labels for part in parts if part.labels is not None]
        return cls(
            metrics=parts[0].metrics,
            samples=sum(part.samples for part in parts),
            classes=parts[0].classes,
            loss_sum=sum(losses) if losses else None,
            loss_weight=sum(part.weight for part in parts) if weighed else None,
            validation=cls.merge(validations) if validations else None,
            sums={name: sum(part.sums[name] for part in parts) for name in parts[0].sums},
            confusion=np.sum([part.confusion for part in parts], axis=0),
            labels=np.concatenate(labels, axis=1) if labels else None,
            by_client=ByClient.merge(by_client) if by_client else None,
            mistakes=np.concatenate(mistakes) if len(mistakes) == len(parts) else None,
        )

    @property
    def loss(self) -> float | None:
        """The mean over the samples, or over their tokens."""
        if self.loss_sum is None:
            return None
        return self.loss_sum / self.weight if self.weight else math.nan

    @property
    def weight(self) -> float:
        """What the loss is a mean over."""
        return self.samples if self.loss_weight is None else self.loss_weight

    @property
    def loss_of_samples(self) -> float:
        """The loss times the number of samples; NaN if there is no loss."""
        if self.loss_sum is None or not self.weight:
            return math.nan
        return self.loss_sum * (self.samples / self.weight)

    def finished(self, metric_states: MetricStates) -> Self:
        """A copy that includes the metrics that need all samples, such as the AUC. Do not merge it with others."""
        sums = {name: value * self.samples for name, value in metric_states.values().items()}
        return replace(self, sums={**self.sums, **sums})

    def measuring(self, metrics: tuple[Measure, ...]) -> Self:
        """A copy that knows the metrics of its task, which ``state`` does not store."""
        return replace(self, metrics=metrics, validation=self.validation and self.validation.measuring(metrics))

    @property
    def right(self) -> int:
        """The number of correctly classified samples."""
        return int(self.confusion.trace())

    @property
    def accuracy(self) -> float:
        """Share of correctly classified samples, 0 to 1."""
        return self.right / max(1, int(self.confusion.sum()))

    @property
    def has_matrix(self) -> bool:
        """Whether `confusion` has a row and a column for each class."""
        return bool(self.classes) and self.labels is None

    @property
    def by_class(self) -> ClassCounts:
        """The counts of each of the `classes`."""
        if self.labels is None:
            return ClassCounts(self.confusion.diagonal(), self.confusion.sum(axis=1), self.confusion.sum(axis=0))
        true, predicted = self.labels
        count = partial(np.bincount, minlength=len(self.classes))
        return ClassCounts(count(true[true == predicted]), count(true), count(predicted))

    def value(self, measure: Measure) -> float:
        """What the test found for one of the task's metrics; NaN if it had no samples."""
        if not self.samples:
            return math.nan
        if measure == ACCURACY:
            return self.accuracy
        if measure == LOSS:
            return math.nan if self.loss is None else self.loss
        assert isinstance(measure, Metric)
        return measure.of_mean(self.sums[measure.name] / self.samples)

    def scores(self) -> dict[str, np.ndarray]:
        """Precision, recall, f1 and support by class, float64 [classes]; 0 if there are no samples to divide by."""
        right, support, predicted = self.by_class
        return {
            "precision": right / np.maximum(predicted, 1),
            "recall": right / np.maximum(support, 1),
            "f1": 2 * right / np.maximum(predicted + support, 1),
            "support": support.astype(float),
        }

    def report(self) -> dict[str, dict[str, float]]:
        """The scores of each class by name, and then their means: ``macro`` is unweighted, ``weighted`` by support.

        A class whose name is taken has another key: ``macro (class)``.
        """
        scores = self.scores()
        support = scores["support"]
        means, rows = {"macro": None, "weighted": support}, dict[str, dict[str, float]]()
        for place, own in enumerate(self.classes):
            name = own
            while name in means or name in rows or (name != own and name in self.classes):
                name = f"{name} (class)"
            rows[name] = {key: float(scores[key][place]) for key in scores}
        for mean, weights in means.items():
            shares = ("precision", "recall", "f1")
            rows[mean] = {key: float(np.average(scores[key], weights=weights)) for key in shares}
        return {name: row | {"support": int(row.get("support", support.sum()))} for name, row in rows.items()}

    def most_confused(self, pairs: int) -> list[tuple[int, int, int]]:
        """The most frequent mistakes: class, predicted class and number of samples. Empty without a matrix."""
        if not self.has_matrix:
            return []
        counts = self.confusion - np.diag(self.confusion.diagonal())
        order = np.argsort(-counts, axis=None, kind="stable")[:pairs]
        found = [(*divmod(int(place), len(self.classes)), int(counts.flat[place])) for place in order]
        return [pair for pair in found if pair[2]]

    def examples(self, true: int, predicted: int, count: int) -> list[int]:
        """Positions in the test set of the first samples with this class and wrong prediction; needs ``mistakes``."""
        if self.mistakes is None:
            return []
        chosen = self.mistakes[(self.mistakes[:, 1:] == (true, predicted)).all(axis=1), 0]
        return [int(place) for place in np.sort(chosen)[:count]]

    def to_json(self) -> dict[str, Any]:
        """The content of a run's ``evaluation.json``."""
        if self.validation:
            found = self.validation.to_json()
            validation = {key: found[key] for key in ("accuracy", "loss", "metrics") if key in found}
            return replace(self, validation=None).to_json() | {"validation": validation}
        own = {metric.name: self.value(metric) for metric in self.metrics if isinstance(metric, Metric)}
        measured = {name: value if math.isfinite(value) else None for name, value in own.items()}
        if not self.classes:
            accuracy = {"accuracy": self.accuracy} if self.confusion.size else {}
            return accuracy | {"loss": self.loss, "metrics": measured}
        return {
            "accuracy": self.accuracy,
            "loss": self.loss,
            "metrics": measured,
            "classes": list(self.classes),
            "per_class_accuracy": self.scores()["recall"].tolist(),
            **({"confusion": self.confusion.tolist()} if self.has_matrix else {}),
            "report": self.report(),
        }

    def state(self) -> dict[str, Any]:
        """The content as plain values, for ``from_state``."""
        return {
            "samples": self.samples,
            "classes": list(self.classes),
            "loss_sum": self.loss_sum,
            "loss_weight": self.loss_weight,
            "validation": self.validation.state() if self.validation else None,
            "sums": dict(self.sums),
            "confusion": self.confusion.tolist(),
            "labels": self.labels.tolist() if self.labels is not None else None,
            "by_client": self.by_client.state() if self.by_client else None,
            "mistakes": self.mistakes.tolist() if self.mistakes is not None else None,
        }

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> Self:
        """Restore an evaluation from the plain values that ``state`` returns."""
        labels = state.get("labels")
        is_pooled = labels or (state["confusion"] and not state["classes"])
        shape = [1, 2] if is_pooled else 2 * [len(state["classes"])]
        return cls(
            samples=state["samples"],
            classes=tuple(state["classes"]),
            loss_sum=state["loss_sum"],
            loss_weight=state.get("loss_weight"),
            validation=cls.from_state(state["validation"]) if state.get("validation") else None,
            sums=state["sums"],
            confusion=np.array(state["confusion"], dtype=np.int64).reshape(shape),
            labels=np.array(labels, np.int64) if labels else None,
            by_client=ByClient.from_state(state["by_client"]) if state.get("by_client") else None,
            mistakes=None if state["mistakes"] is None else np.array(state["mistakes"], np.int64).reshape(-1, 3),
        )


def pooled(right: int, classified: int) -> np.ndarray:
    """Return [[right, wrong]], which gives an `Evaluation` its accuracy in place of a confusion matrix."""
    return np.array([[right, classified - right]], np.int64)


def evaluate(
    module: nn.Module,
    task: Task,
    samples: Source,
    precision: Precision,
    *,
    batch: int = 500,
    owners: np.ndarray | None = None,
    clients: int = 0,
    first: int | None = None,
    measured: bool = True,
    metric_states: MetricStates | None = None,
) -> Evaluation:
    """Evaluate the module on the samples, ``batch`` at a time, on its device and in evaluation mode.

    ``owners`` int64 [n], the client of each sample, and the number of ``clients`` add ``by_client`` to the result.
    ``first``, the position of the first sample in the test set, adds ``mistakes``. Without ``measured``, the task's own
    metrics are skipped. If the samples are a part of others, pass the ``metric_states`` of all, and call
    `Evaluation.finished` after the merge. Each submodule returns to its mode afterwards. Raises UserError if the
    outputs are not [b, classes], or not what the task's own loss takes.
    """
    device = device_of(module)
    step = EvaluationStep(task, OwnLoss(task.loss if task.loss is not None else partial(_cross_entropy, task)))
    per_batch = bool(task.test_step or (task.traits and not task.traits.per_sample))
    looks = per_batch or bool(task.traits and task.traits.scored_call)
    known = bool(task.traits and task.traits.known and not task.test_step)

    def run(batches: list[np.ndarray], sums: _Sums) -> Evaluation:
        for number, places in enumerate(batches):
            if isinstance(samples, Samples) and samples.targets.device == device and not task.step:
                inputs, *others = samples.read(places, 0)
                data: Any = task.prepare(inputs), *others  # they have the right types already
            else:
                data = samples.read(places, seeds.entropy("test", first or 0, number) % 2**63)
                data = task.unpack(on_device(data, device))
            if task.acting:
                sums.add(without_loss(task.acting.play(module, data[0]), data[-1]), len(places))
                continue
            if task.classes and task.loss is None and not per_batch and not isinstance(samples, Samples):
                check_classes(targets_of(data), len(task.classes), "test or validation", (first or 0) + places)
            if is_flat(data) and not (task.step or task.test_step):
                data = *map(precision.layout, data[:-1]), data[-1]
            with blaming(f"the evaluation of {task.name} fails", RunError):
                with precision.autocast(device):
                    outcome = step(module, data, look=looks)
                if not known and any(part.requires_grad for part in tensors_in(outcome)):  # views of parameters do
                    outcome = map_tensors(Tensor.detach, outcome)
                sums.add(outcome, len(places))
        return sums.evaluation(np.concatenate(batches), owners, clients, first)

    # One loss for a whole batch is a client's only if all its samples are. But such batches are not the user's, and
    # a loss may depend on which samples meet.
    has_batch_loss = per_batch and (task.traits is None or task.traits.has_test_loss)
    by_client = list(_batches(len(samples), batch, owners if has_batch_loss else None))
    in_order = list(_batches(len(samples), batch, None))
    runs_twice = bool(task.batch_size_of("test")) and not known and not all(map(np.array_equal, by_client, in_order))
    collecting = (metric_states or MetricStates(task, device)) if measured else None
    with (
        torch.set_grad_enabled(bool(task.traits and task.traits.differentiates)),
        evaluation_mode(module),
        model_context(device, task.traits.devices if task.traits else ()),
    ):
        evaluation = run(in_order if runs_twice else by_client, _Sums(task, device, collecting))
        if runs_twice:
            evaluation = replace(evaluation, by_client=run(by_client, _Sums(task, device, None)).by_client)
    if not (isinstance(samples, Samples) or math.isfinite(evaluation.loss_sum or 0)):  # profiling has checked tensors
        _check_numbers(module, samples, first or 0)
    return evaluation.finished(collecting) if collecting and not metric_states else evaluation


def _check_numbers(module: nn.Module, samples: Source, first: int) -> None:
    """Raise RunError if a sample has NaN, and the weights have none: the training would seem to diverge."""
    if not all(parameter.isfinite().all() for parameter in module.parameters()):
        return
    for place in range(len(samples)):
        if any(tensor.isnan().any() for tensor in tensors_in(samples.read(np.array([place]), 0))):
            raise RunError(f"test or validation sample {first + place} has a value that is NaN: remove it")


def _batches(samples: int, size: int, owners: np.ndarray | None) -> Iterator[np.ndarray]:
    """The positions of the samples of each batch; with ``owners``, a batch has those of a single client."""
    groups = [np.arange(samples)] if owners is None else [np.flatnonzero(owners == one) for one in np.unique(owners)]
    for group in groups:
        yield from (group[start : start + size] for start in range(0, len(group), size))


def _cross_entropy(task: Task, outputs: Tensor, targets: Tensor) -> Tensor:
    """Without label smoothing, and of each sample if that has one class."""
    logits = as_logits(outputs) if task.traits and task.traits.test_probabilities else outputs
    if logits.dim() > 2 and targets.dim() > 1:
        return CrossEntropy()(logits, targets)
    return F.cross_entropy(logits.float(), targets.flatten(), reduction="none")


class _Sums:
    """Adds up the loss and the metrics of a task, batch by batch. A GPU is read only at the end."""

    def __init__(self, task: Task, device: torch.device, metric_states: MetricStates | None) -> None:
        """Without ``metric_states``, the task's own metrics are skipped."""
        self._task, zero = task, to_float64(torch.zeros((), dtype=torch.float32, device=device))
        own = [metric for metric in task.metrics if isinstance(metric, Metric) and metric_states]
        self._means = {metric: zero for metric in own if not metric.whole}
        self._metric_states = metric_states
        self._classifies = bool(task.classes) and (task.traits is None or task.traits.classifies)
        self._loss, self._weight = zero, 0.0
        self._losses: list[Tensor] = []
        """of each sample, or the mean of its batch"""
        self._weights: list[float] = []
        """of each sample: an equal share of the weight of its batch"""
        self._classes: list[Tensor] = []
        """[2, b] each: the true classes and the predicted ones"""
        self._knows_places = True
        """false if a loss has got only some samples of a batch, and so we do not know which of them are wrong"""

    def add(self, outcome: StepOutput, count: int) -> None:
        if has_loss(outcome):
            self._add_loss(outcome, count)
        if self._classifies:
            self._classes.append(self._classes_in(outcome, count))
        for metric, total in self._means.items():
            self._means[metric] = total + to_float64(per_sample(metric.of, outcome.outputs, outcome.targets).sum())
        if self._metric_states:
            self._metric_states.add(outcome.outputs, outcome.targets, count)

    def _classes_in(self, outcome: StepOutput, count: int) -> Tensor:
        """Return the true and the predicted classes of a batch, [2, count]."""
        call = self._task.traits.scored_call if self._task.traits else None
        if call and call.number < len(outcome.pairs):  # a loss may skip a batch without labels
            pair = outcome.pairs[call.number]
            if call.adjusts_outputs and pair.outputs.shape == outcome.outputs.shape:
                pair = pair._replace(outputs=outcome.outputs)
            classes = torch.stack(pair.classes(call.coding))
            if (missing := count - classes.shape[1]) >= 0:
                self._knows_places &= not missing
                return F.pad(classes, (0, missing), value=-1)
        outputs, coding = logits_of(outcome.outputs), self._task.coding
        if coding.is_binary and count == 1:
            outputs = outputs.reshape(-1)  # squeeze() leaves a single sample no dimension
        if outputs.shape[:1] != (count,) or not coding.fits(outputs):
            raise UserError(
                f"the model must return [b, {coding.outputs}], one number per class, not {list(outputs.shape)}"
            )
        true = coding.classes_of(torch.atleast_1d(outcome.targets))  # type: ignore[no-untyped-call]
        return torch.stack([true, coding.predicted(outputs)])

    def _add_loss(self, outcome: StepOutput, count: int) -> None:
        if outcome.each is not None and len(outcome.each) != count:  # collate has made several samples of an item
            outcome = outcome._replace(each=None, weight=len(outcome.each))
        weight = count if outcome.weight is None else outcome.weight
        mean = outcome.loss.float() / count if outcome.summed else outcome.loss.float()
        if outcome.each is not None:
            self._loss = self._loss + (
                to_float64(outcome.each.sum()) if self._classifies else to_float64(outcome.each).sum()
            )
        elif weight:  # a mean over no tokens is NaN
            self._loss = self._loss + to_float64(mean) * weight
        self._weight += weight
        self._weights += [weight / count] * count
        if outcome.each is not None:
            self._losses.append(outcome.each)
        else:
            self._losses.append((mean if weight else torch.zeros_like(mean)).expand(count))

    def evaluation(self, places: np.ndarray, owners: np.ndarray | None, clients: int, first: int | None) -> Evaluation:
        """The result; ``places``: the positions of the samples, in the order in which they were added."""
        count, classes = len(places), self._task.classes if self._classifies else ()
        sums = {metric.name: float(total) for metric, total in self._means.items()}
        true, guesses = torch.cat(self._classes, 1).cpu().numpy() if classes else np.full((2, count), -1)
        known = (true >= 0) & (true < len(classes))  # a loss may ignore the others
        by_client = None
        if owners is not None:
            losses = torch.cat(self._losses).cpu().numpy() if self._losses else np.zeros(count)
            weights = np.array(self._weights) if self._losses else np.zeros(count)
            by_client = ByClient.count(
                owners[places], losses, weights, np.stack([np.where(known, true, -1), guesses]), clients
            )
        wrong = known & (true != guesses)
        labels = None
        if len(classes) > MOST_CLASSES:
            labels = np.stack([true[known], guesses[known]])
            confusion = pooled(int((known & ~wrong).sum()), int(known.sum()))
        else:
            pairs = np.bincount((true * len(classes) + guesses)[known], minlength=len(classes) ** 2)
            confusion = pairs.reshape(len(classes), len(classes))
        mistakes = None
        if first is not None and classes:
            mistakes = np.stack([first + places, true, guesses], axis=1)[wrong & self._knows_places]
        return Evaluation(
            samples=count,
            metrics=self._task.metrics,
            loss_sum=float(self._loss) if self._losses else None,
            loss_weight=self._weight if self._losses and self._weight != count else None,
            sums=sums,
            classes=classes,
            confusion=confusion,
            labels=labels,
            by_client=by_client,
            mistakes=mistakes,
        )
