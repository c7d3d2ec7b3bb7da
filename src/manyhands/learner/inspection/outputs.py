"""Checks that a model takes its batches, and that its loss and metrics take the outputs. Finds classes and metrics."""

import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from math import isnan
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.inspection.labels import Scoring, find_scoring, known_targets, with_pair_of_loss
from manyhands.learner.inspection.loss_fit import NO_SECOND_SOFTMAX, gives_probabilities, loss_fit, watching_losses
from manyhands.learner.inspection.model_factory import taking
from manyhands.learner.inspection.testing import StepFindings, rewards_classes, try_evaluation
from manyhands.learner.known_layers import is_ordinary
from manyhands.learner.loss import CrossEntropy, OwnLoss, by_class, loss_of, per_sample
from manyhands.learner.scores.evaluation_step import EvaluationStep, has_loss
from manyhands.learner.scores.metric_state import MetricState, is_listed
from manyhands.learner.state import device_of
from manyhands.learner.step import TaskStep, is_of_torch, logits_of
from manyhands.tasks.metrics import Metric
from manyhands.tasks.own_parts import sources_of
from manyhands.tasks.profile import Traits
from manyhands.tasks.samples.batches import are_classes, is_flat, on_device, targets_of, tensors_in
from manyhands.tasks.samples.classes import is_composed
from manyhands.tasks.samples.labels import LabelCoding, label_metrics
from manyhands.tasks.samples.sources import Columns, Items, Samples
from manyhands.tasks.samples.spelling import listed
from manyhands.tasks.task import Guess, Task
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY, LOSS, Measure
from manyhands.utils.pytorch.tensors import evaluation_mode, tensor_of
from manyhands.utils.user_code.own_code import blaming

EVALUATED_BYTES = 2**28
"""the largest tensor in the evaluation of a batch; the whole takes a few times as much"""
LOGITS_BYTES = 2**25
"""of a batch that a processor evaluates. More would need more memory than the training of a small language model"""


def check_outputs(task: Task, module: nn.Module, samples: int) -> Task:
    """The task with what a batch of so many samples shows: its classes, its metrics, and some traits.

    Raises UserError if the model does not take the inputs, or does not return what the loss and the metrics need.
    """
    first = next((parameter.dtype for parameter in module.parameters()), torch.float32)
    before = task.traits or Traits()
    traits = Traits(
        input_type=first if first in (torch.bfloat16, torch.float16) else torch.float32,
        scales_bytes=before.scales_bytes,
        takes_bytes=before.takes_bytes,
    )
    task = replace(task, profile=None)
    step = TaskStep(replace(task, traits=traits), OwnLoss(partial(_checked_loss, task)))
    example = task.example(samples)  # a step may change its own batch
    with taking(task, example), _largest_output(module) as sizes, watching_losses(task) as watch:
        outcome = step(module, on_device(task.example(samples), device_of(module)))
    if not (outcome.loss.requires_grad or task.update) and any(
        parameter.requires_grad for parameter in module.parameters()
    ):
        raise UserError(
            f"the loss of {task.name} has no gradient: compute it with torch from the outputs of the model, without "
            "detach, comparisons or rounding"
        )
    if task.acting and outcome.outputs.shape[-1] != (needed := task.acting.environment.actions + 1):
        raise UserError(
            f"the model of {task.name} returns {outcome.outputs.shape[-1]} numbers for an observation, but it must "
            f"return {needed}: one for each action, then the value of the state"
        )
    has_column = task.loss is None and not outcome.own and outcome.each is not None and outcome.targets.dim() > 1
    if has_column and (flat := _with_flat_targets(task)):
        return check_outputs(flat, module, samples)
    fit = loss_fit(task, watch, outcome)
    trained, tested = outcome, StepFindings(outcome, samples)
    are_alike = isinstance(task.train, Samples) and isinstance(task.test, Samples)
    is_pointwise = outcome.each is not None or task.loss is None or is_of_torch(task.loss)
    if not (are_alike and is_pointwise and is_ordinary(module)) or task.step or task.test_step or task.update:
        tested = try_evaluation(EvaluationStep(step.task, step.loss), module, samples)
    outcome = trained if task.test_step else tested.outcome
    classes, classifies = _classes(task, tested)
    if (
        not classifies
        and _may_hide_classes(task, tested)
        and rewards_classes(EvaluationStep(step.task, step.loss), module)
    ):
        traits = replace(traits, predicts_directly=True)
        tested = try_evaluation(EvaluationStep(replace(task, traits=traits), step.loss), module, samples)
        classes, classifies = _classes(task, tested._replace(outcome=tested.outcome._replace(own=True)))
    coding = scored_call = None
    if classifies:
        of_loss, scored_call = with_pair_of_loss(
            EvaluationStep(replace(task, traits=traits), step.loss), module, tested
        )
        if scored_call or of_loss.compares_samples:
            task = replace(task, corrected=(*task.corrected, "pairs"))
            classes, classifies = _classes(task, of_loss._replace(outcome=of_loss.outcome._replace(own=True)))
    elif not (task.acting or tested.compares_samples):
        traits, tested, scoring = _with_scoring(replace(task, traits=traits), step, module, tested)
        coding, scored_call, converts_labels = scoring or (None, None, False)
        coded_classes = _coded_classes(task, coding)
        if coding or (coded_classes and not classes):
            task = replace(task, corrected=(*task.corrected, "labels"))
            classes, classifies = coded_classes, bool(coding and not coding.is_multi_label)
        if converts_labels:
            task = replace(task, corrected=(*task.corrected, "pairs"))
    direct = (
        is_flat(example)
        and not (outcome.own or task.update or has_column)
        and traits.input_type == torch.float32
        and (isinstance(trained.outputs, Tensor) or not (task.loss is None or is_of_torch(task.loss)))
    )
    if task.reduction == "sum" and (outcome.each is not None or (task.loss is None and not outcome.own)):
        raise UserError(
            f"reduction='sum' says that the loss of {task.name} is a sum, but the run takes the mean of its samples' "
            "losses: give it a loss that returns the sum, or remove reduction="
        )
    traits = replace(
        traits,
        direct=direct,
        own_loss=outcome.own,
        classifies=classifies,
        coding=coding,
        scored_call=scored_call,
        selects_by_loss=bool(coding) and isinstance(task.metrics, Guess) and has_loss(tested.outcome),
        loss_fit=fit,
        probabilities=gives_probabilities(task, trained),
        test_probabilities=gives_probabilities(task, tested.outcome),
        per_sample=outcome.each is not None,
        sums=outcome.summed,
        has_test_loss=has_loss(tested.outcome),
        test_sums=tested.sums,
        evaluation_batch=max(1, min(traits.evaluation_batch, EVALUATED_BYTES * samples // max(sizes))),
        logits_batch=_logits_batch(task, tested),
    )
    about_loss = NO_SECOND_SOFTMAX if traits.probabilities or traits.test_probabilities else fit.misfit
    notes = task.notes + tuple(note for note in (*tested.notes, about_loss) if note and note not in task.notes)
    if dropped := step.dropped(module, example):
        notes += (f"the model does not get {', '.join(map(repr, dropped))}, because its forward has no such argument",)
    return replace(task, classes=classes, metrics=_metrics(task, tested, traits), traits=traits, notes=notes)


def _with_flat_targets(task: Task) -> Task | None:
    """Return the task without the column around its class numbers, which fast paths need; None for a Dataset."""
    parts: dict[str, Any] = task.parts
    if task.test_step or not all(isinstance(part, Samples) for part in parts.values()):
        return None
    flat: dict[str, Any] = {name: replace(part, targets=part.targets.flatten()) for name, part in parts.items()}
    return replace(replace(task, traits=None, **flat), traits=task.traits)  # without traits, it checks the targets


def _with_scoring(
    task: Task, step: TaskStep, module: nn.Module, tested: StepFindings
) -> tuple[Traits, StepFindings, Scoring | None]:
    """Look for a coding in what the step compares or, if it does not show that, in the outputs of the model."""
    assert task.traits
    outputs = logits_of(tested.outcome.outputs)
    if isinstance(outputs, Tensor):
        scoring = find_scoring(EvaluationStep(task, step.loss), module) if outputs.dim() <= 2 else None
        return task.traits, tested, scoring
    if outputs is None and _may_hide_classes(task, tested):
        traits = replace(task.traits, predicts_directly=True)
        direct = EvaluationStep(replace(task, traits=traits), step.loss)
        if scoring := find_scoring(direct, module):
            return traits, try_evaluation(direct, module, tested.samples), scoring
    return task.traits, tested, None


def _coded_classes(task: Task, coding: LabelCoding | None) -> tuple[str, ...]:
    """Return the names of a coding's classes. Without one, those of ``classes=`` still count for the targets."""
    if coding is None:
        is_stated = not isinstance(task.classes, Guess) and task.classes
        return task.classes if is_stated and all(map(task.coding.describes, known_targets(task))) else Guess()
    if coding.is_multi_label:
        return Guess()
    return task.classes if len(task.classes) == coding.classes else Guess(map(str, range(coding.classes)))


def _logits_batch(task: Task, tested: StepFindings) -> int:
    """The samples whose logits fit into `LOGITS_BYTES`, unless the data or the loss may depend on the batches."""
    test, outcome, logits = task.test, tested.outcome, logits_of(tested.outcome.outputs)
    has_columns = isinstance(test, Items) and isinstance(test.dataset, Columns) and not test.collate
    is_fixed = isinstance(test, Samples) or has_columns
    may_need_batches = task.test_step or tested.notes  # the notes are about random numbers and coupled samples
    adds_up = (outcome.each is not None or outcome.over_classes) and not may_need_batches
    if is_fixed and adds_up and isinstance(logits, Tensor) and logits.dim() in (2, 3) and logits.numel():
        return max(1, LOGITS_BYTES * tested.samples // (4 * logits.numel()))
    return Traits.logits_batch


@contextmanager
def _largest_output(module: nn.Module) -> Iterator[list[int]]:
    """A list that collects the bytes of what the layers return."""
    sizes = [1]

    def note(_: nn.Module, __: Any, outputs: Any) -> None:
        sizes.extend(tensor.numel() * 4 for tensor in tensors_in(outputs))

    with ExitStack() as hooks:
        for layer in module.modules():
            hooks.enter_context(layer.register_forward_hook(note))
        yield sizes


def _checked_loss(task: Task, outputs: Any, targets: Any) -> Tensor:
    """The task's loss; raises UserError if it does not suit the outputs and targets."""
    if task.loss is not None:
        return _values(task, "loss", task.loss, outputs, targets)
    if not isinstance(targets, Tensor) or targets.is_floating_point():
        kind = (
            targets.dtype
            if isinstance(targets, Tensor)
            else type(targets[0] if isinstance(targets, tuple) else targets).__name__
        )
        raise UserError(
            f"the targets of {task.name} must be classes, whole numbers, not {kind}; for other targets, give the task "
            "a loss"
        )
    if not isinstance(outputs, Tensor):
        raise UserError(
            f"the model of {task.name} returns a {type(outputs).__name__} without logits: give the task loss= or step="
        )
    logits, flat = by_class(outputs, targets)
    may_use_fewer = isinstance(task.classes, Guess) and is_composed(task.train) and "classes" not in task.corrected
    has_one_class = outputs.dim() == 2 or targets.dim() == 1
    least = len(task.classes) if has_one_class and not may_use_fewer else 0
    exact = not isinstance(task.classes, Guess) and least
    if (
        logits.dim() != 2
        or len(logits) != len(flat)
        or logits.shape[1] < max(1, least)
        or (exact and logits.shape[1] > least)
    ):
        raise UserError(
            f"the model of {task.name} returns {list(outputs.shape)} for {len(targets)} samples, but it must return "
            f"[{len(targets)}, {least or 'classes'}], one number per class{_about_classes(task, logits)}"
        )
    _check_targets(task, flat if not isinstance(task.train, Samples) else task.train.targets, logits.shape[1])
    if not has_one_class:
        return CrossEntropy()(outputs, targets)
    return nn.functional.cross_entropy(logits.float(), flat, reduction="none")


def _about_classes(task: Task, logits: Tensor) -> str:
    """The end of the error for a wrong number of outputs: the names of the classes, or why there is one too many."""
    if len(task.classes) == 2 and logits.shape[1:] in ((), (1,)):
        return ". For a single output, give the task loss=nn.BCEWithLogitsLoss() and float targets of its shape"
    if not all(map(str.isdigit, task.classes)):
        return f" ({listed(task.classes)})"
    labels = task.train.labels()
    if labels is not None and labels.min() == 1 and logits.shape[1:] == (len(task.classes) - 1,):
        return ". Classes count from 0: subtract 1 from the targets"
    return ""


def _check_targets(task: Task, targets: Tensor, classes: int) -> None:
    if targets.is_meta or (task.classes and isinstance(task.train, Samples) and targets.dim() == 1):
        return  # the task has done it
    if len(wrong := targets[(targets >= classes) | ((targets < 0) & (targets != -100))]):
        raise UserError(
            f"{task.name} has the target {int(wrong[0])}, but the classes of its model are 0 to {classes - 1}; to skip "
            f"such targets, give it loss=nn.CrossEntropyLoss(ignore_index={int(wrong[0])})"
        )


def _may_hide_classes(task: Task, tested: StepFindings) -> bool:
    """Whether a loss of the user may be one for classes. Metrics of the user keep the outputs that the step shows."""
    has_own_loss = task.loss is not None or task.step is not None
    has_own_metrics = not isinstance(task.metrics, Guess) and any(isinstance(one, Metric) for one in task.metrics)
    return has_own_loss and not (has_own_metrics or task.acting or task.test_step or tested.compares_samples)


def _classes(task: Task, tested: StepFindings) -> tuple[tuple[str, ...], bool]:
    """The names of the classes, and whether the outputs show which one the model predicts."""
    outcome, samples = tested.outcome, tested.samples
    logits, chosen = logits_of(outcome.outputs), not isinstance(task.classes, Guess)
    fits = isinstance(logits, Tensor) and logits.dim() == 2 and len(logits) == samples and are_classes(outcome.targets)
    if not fits or len(outcome.targets) != samples or task.acting or tested.compares_samples:
        return task.classes if chosen and are_classes(targets_of(task.example(2))) else Guess(), False
    count = logits.shape[1]
    if chosen and len(task.classes) != count:
        return task.classes, False
    over_classes = outcome.own or task.loss is None or outcome.over_classes
    if not (chosen or ACCURACY in task.metrics or over_classes) or (count == 1 and (task.loss or outcome.own)):
        return Guess(), False
    return task.classes if len(task.classes) == count else Guess(map(str, range(count))), True


def _metrics(task: Task, tested: StepFindings, traits: Traits) -> tuple[Measure, ...]:
    """The metrics of a task, each checked, and with `Metric.whole` as it turns out."""
    outcome, classifies = tested.outcome, traits.classifies
    if traits.coding and traits.coding.is_multi_label:
        scores = label_metrics(traits.coding)
        if isinstance(task.metrics, Guess):
            return Guess(scores)
        task = replace(task, metrics=tuple(scores[0] if metric == ACCURACY else metric for metric in task.metrics))
    over_classes = task.loss is None or isinstance(task.loss, nn.CrossEntropyLoss | nn.NLLLoss)
    dense = over_classes and not outcome.own and isinstance(outcome.targets, Tensor) and outcome.targets.dim() > 1
    dense = dense and not outcome.targets.is_floating_point() and outcome.each is None
    accuracy = Metric(
        name="accuracy", share=True, whole=True, of=_DenseAccuracy(getattr(task.loss, "ignore_index", -100))
    )
    dense = dense or bool(task.test_step and _are_predictions(outcome.outputs, outcome.targets))
    is_default = isinstance(task.metrics, Guess)
    has_accuracy = classifies or dense
    needs_loss = not has_accuracy if is_default else LOSS in task.metrics
    if needs_loss and not has_loss(outcome):
        raise UserError(
            f"the test_step of {task.name} returns no loss: add one, or give the task metrics= of outputs and targets"
        )
    if is_default:
        if classifies:
            return Guess([ACCURACY])
        return Guess([accuracy if dense else LOSS])
    if ACCURACY in task.metrics and not has_accuracy:
        raise UserError(
            f"the accuracy of {task.name} is unknown, because its outputs and targets show no classes: define a Metric"
        )
    metrics = [accuracy if metric == ACCURACY and dense else metric for metric in task.metrics]
    if task.acting:  # they need played episodes
        return tuple(metrics)
    return tuple(_checked_metric(task, one, tested) if isinstance(one, Metric) else one for one in metrics)


def _are_predictions(outputs: Any, targets: Any) -> bool:
    """Whether the outputs are classes already."""
    whole = all(isinstance(one, Tensor) and not one.is_floating_point() for one in (outputs, targets))
    return whole and outputs.shape == targets.shape


class _DenseAccuracy:
    """The share of samples, pixels or tokens whose class is right, among those that the loss does not ignore."""

    def __init__(self, ignored: int) -> None:
        self.ignored = ignored
        self.reset()

    def reset(self) -> None:
        self.right = self.counted = 0

    def update(self, logits: Tensor, targets: Tensor) -> None:
        if logits.shape == targets.shape:
            predicted = logits
        else:
            classes_come_second = logits.shape[:1] + logits.shape[2:] == targets.shape
            predicted = logits.argmax(1 if classes_come_second else -1)
        self.right += int(((predicted == targets) & (targets != self.ignored)).sum())
        self.counted += int((targets != self.ignored).sum())

    def compute(self) -> float:
        return self.right / max(1, self.counted)


def _checked_metric(task: Task, metric: Metric, tested: StepFindings) -> Metric:
    outcome, step = tested.outcome, "test_step" if task.test_step else "step"
    if outcome.outputs is None or outcome.targets is None:
        raise UserError(
            f"the metric '{metric.name}' needs outputs and targets: let the {step} of {task.name} return "
            '{"loss": …, "outputs": …, "targets": …}'
        )
    what = f"metric '{metric.name}'"
    with torch.no_grad():
        outputs, tensors = outcome.outputs, tensors_in([outcome.outputs, outcome.loss])
        if tensors[0].is_meta:
            return metric
        if metric.whole or is_listed(task, outputs) or is_listed(task, outcome.targets):
            state = MetricState(metric := replace(metric, whole=True), task, tensors[0].device)
            with _failing(task, what, outputs, outcome.targets), warnings.catch_warnings(action="ignore"):
                state.add(outputs, outcome.targets, tested.samples)
                with suppress(ValueError, ZeroDivisionError):  # an AUC of two samples may have no value
                    state.value()
            return metric
        with suppress(Exception), warnings.catch_warnings(action="ignore"):  # `_values` says what is wrong
            if not tensor_of(metric.of(outputs, outcome.targets)).dim():
                return replace(metric, whole=True)
        values = _values(task, what, metric.of, outputs, outcome.targets)
    with blaming(f"finish of the metric '{metric.name}' must return a number"):
        value = metric.of_mean(float(values.detach().mean()))
    if metric.share and not (isnan(value) or 0 <= value <= 1):
        raise UserError(f"the metric '{metric.name}' is a share, so it must be from 0 to 1, not {value:g}")
    return metric if len(values) == tested.samples else replace(metric, whole=True)  # a number for each token


def _failing(task: Task, what: str, outputs: Any, targets: Any) -> AbstractContextManager[None]:
    kind = f" ({str(targets.dtype).removeprefix('torch.')})" if isinstance(targets, Tensor) else ""
    return blaming(
        f"the {what} of {task.name} fails with outputs {_shape(outputs)} and targets {_shape(targets)}{kind}"
    )


def _shape(value: Any) -> object:
    return list(value.shape) if isinstance(value, Tensor) else type(value).__name__


def _values(task: Task, what: str, of: Callable[[Any, Any], Tensor], outputs: Any, targets: Any) -> Tensor:
    """What a loss or a metric returns for a batch; raises UserError if it fails, or compares different samples."""
    with _failing(task, what, outputs, targets), warnings.catch_warnings(action="ignore"):
        values = per_sample(of, outputs, targets, or_one=what == "loss")
        mixed = _mixes_samples(of, outputs, targets, values.detach())
    if mixed:
        raise UserError(
            f"the {what} of {task.name} compares each sample with all others, because the outputs are "
            f"{_shape(outputs)} and the targets {_shape(targets)}: give both the same shape, for example with "
            "outputs.view_as(targets)"
        )
    return values


def _mixes_samples(of: Callable[[Any, Any], Tensor], outputs: Any, targets: Any, values: Tensor) -> bool:
    """Whether a sample's number depends on the other samples: a difference of [b, 1] and [b] is [b, b]."""
    if not (isinstance(outputs, Tensor) and isinstance(targets, Tensor)) or outputs.is_meta:
        return False
    if outputs.shape == targets.shape or outputs.numel() != targets.numel():
        return False
    other_outputs, other_targets = outputs.detach().clone(), targets.clone()
    other_outputs[1:] /= 2  # a probability is still one
    other_targets[1:] = targets[0] == 0
    try:
        changed = of(other_outputs, other_targets)
        right = values[0] if values.dim() else of(other_outputs.view_as(targets), other_targets)
    except Exception:
        return False
    return not torch.isclose(right.float(), changed.flatten()[0].float(), equal_nan=True)


def check_numbers(task: Task, module: nn.Module) -> None:
    """Raise UserError if a loss is no number because the data have none there: training would seem to diverge."""
    for where, samples in sources_of(task).items():
        if not isinstance(samples, Samples) or (place := _not_finite(samples)) is None:
            continue
        with torch.no_grad(), evaluation_mode(module):
            batch = task.unpack(samples.select(np.array([place])))
            loss = EvaluationStep(task, loss_of(task))(module, batch, look=False).loss
        if not loss.isfinite().all():
            raise UserError(f"{where} sample {place} of {task.name} has a value that is NaN or infinite: remove it")


def _not_finite(samples: Samples) -> int | None:
    """The place of a sample with a NaN or an infinite value; None if there is none."""
    for tensor in (*samples.all_inputs, samples.targets):
        if not tensor.is_floating_point() or tensor.sum().isfinite():  # the sum takes no memory, and may overflow
            continue
        if len(found := (~tensor.isfinite()).nonzero()):
            return int(found[0, 0])
    return None
