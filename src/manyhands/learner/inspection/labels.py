"""Finds what the accuracy of a task compares, and the `LabelCoding` of labels that are no plain class numbers.

A run scores the outputs and targets that torch's loss has got, if these targets are hard labels. With any other loss,
or other targets, the user must say that there are classes.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.counting import uncompiled
from manyhands.learner.inspection.loss_fit import is_from_sigmoid
from manyhands.learner.inspection.testing import StepFindings, loss_with_outputs, repeated
from manyhands.learner.loss_calls import LossCalls, LossPair
from manyhands.learner.scores.evaluation_step import EvaluationStep
from manyhands.learner.state import device_of
from manyhands.learner.step import StepOutput, logits_of, outputs_of
from manyhands.learner.torch_losses import CLASS, Values
from manyhands.tasks.profile import EXAMPLES
from manyhands.tasks.samples.batches import are_classes, on_device, targets_of, tensors_in
from manyhands.tasks.samples.labels import LOGIT, PROBABILITY, LabelCoding, ScoredCall
from manyhands.tasks.samples.sources import Source, evenly_spread
from manyhands.tasks.task import Guess, Task
from manyhands.utils import seeds
from manyhands.utils.measures import ACCURACY
from manyhands.utils.pytorch.tensors import evaluation_mode

DISTINCT_TARGETS, ITEMS = 16, 64
"""the test samples that show whether a loss gets hard labels: one for each target in memory, or items of a Dataset"""
GUESSES, SURE = 6, 20.0
"""how many random outputs show whether a loss follows the predictions, and a spread that leaves it no doubt"""


# ---- plain class numbers


def with_pair_of_loss(
    step: EvaluationStep, module: nn.Module, tested: StepFindings
) -> tuple[StepFindings, ScoredCall | None]:
    """Return findings with what the loss has got, and its call, if that is not just the outputs and class numbers."""
    outcome, logits = tested.outcome, logits_of(tested.outcome.outputs)
    if not (isinstance(logits, Tensor) and logits.dim() == 2 and are_classes(outcome.targets)):
        return tested, None
    pairs = {
        number: pair
        for number, pair in enumerate(outcome.pairs)
        if pair.decides == CLASS and are_classes(pair.targets) and pair.width and len(pair.outputs) <= tested.samples
    }
    # A step says itself what it predicts, and a model with several outputs may have a loss for each.
    may_change_outputs = len(outcome.pairs) == 1 and not outcome.own and logits is outcome.outputs
    numbers = [number for number, pair in pairs.items() if may_change_outputs or _are_same(pair.outputs, logits)]
    if len(numbers) != 1:
        return tested, None

    pair = pairs[number := numbers[0]]
    is_unchanged = pair.outputs is logits and pair.targets is outcome.targets
    if outcome.own:
        is_unchanged = _are_same(pair.targets, outcome.targets)
    ignores_a_class = 0 <= pair.ignored < pair.width
    if is_unchanged and not ignores_a_class:
        return tested, None
    if may_change_outputs and _has_a_class_for_each_sample(step, module, tested.samples, pair):
        return tested._replace(compares_samples=True), None
    if may_change_outputs and _takes_labels_from_outputs(step.task, outcome):
        return tested, None
    if may_change_outputs and _only_adjusts_outputs(step.task, outcome):
        if pair.targets is outcome.targets and not ignores_a_class:
            return tested, None
        return tested, ScoredCall(number, LabelCoding(outputs=pair.width), adjusts_outputs=True)
    if pair.width != logits.shape[1]:
        tested = tested._replace(outcome=outcome._replace(outputs=logits.new_zeros(len(logits), pair.width)))
    return tested, ScoredCall(number, LabelCoding(outputs=pair.width))


def _has_a_class_for_each_sample(step: EvaluationStep, module: nn.Module, samples: int, pair: LossPair) -> bool:
    """Whether the only loss gets more classes in a larger batch, as a contrastive one does."""
    if pair.width == len(pair.outputs) == samples:
        with suppress(Exception), evaluation_mode(module), torch.no_grad():  # the loss need not take a larger batch
            return repeated(step, module, samples, 2).pairs[0].width != pair.width
    return False


def _takes_labels_from_outputs(task: Task, outcome: StepOutput) -> bool:
    """Whether the loss chooses its labels or samples by what the model predicts, as with pseudo-labels."""
    with suppress(Exception):  # the loss need not take such outputs
        places = np.resize(_varied_places(task.test), len(outcome.targets))
        labels = targets_of(task.unpack(task.test.read(places, 0))).to(outcome.targets).view_as(outcome.targets)
        with seeds.seeded(0):
            guesses = [SURE * torch.randn_like(outcome.outputs) for _ in range(GUESSES)]
        first, *others = (_pair_for(task, outputs, labels).targets for outputs in guesses)
        return not all(map(first.equal, others))
    return False


def _only_adjusts_outputs(task: Task, outcome: StepOutput) -> bool:
    """Whether the loss only scales or shifts each output, as with a margin or the priors of the classes."""
    with suppress(Exception), torch.enable_grad():
        outputs = outcome.outputs.detach().requires_grad_()
        adjusted = _pair_for(task, outputs.clone(), outcome.targets).outputs
        (slopes,) = torch.autograd.grad(adjusted[:, 0].sum(), outputs)
        return adjusted.shape == outputs.shape and bool((slopes[:, 0] > 0).all() and not slopes[:, 1:].any())
    return False


def _pair_for(task: Task, outputs: Tensor, targets: Tensor) -> LossPair:
    """Return what the task's loss passes on to the only one of torch that it calls."""
    assert task.loss is not None
    with seeds.seeded(0), LossCalls() as calls:
        task.loss(outputs, targets)
    pair: LossPair
    (pair,) = calls.pairs
    return pair


# ---- other labels


class Scoring(NamedTuple):
    """How a task with such labels is scored."""

    coding: LabelCoding
    """of the step's outputs, and of the labels in the data"""
    call: ScoredCall | None = None
    """None if the run scores those, because it sees no loss of torch"""
    converts_labels: bool = False
    """whether the loss gets other classes than the ``coding`` finds in the data"""


def find_scoring(step: EvaluationStep, module: nn.Module) -> Scoring | None:
    """Return how the outputs of a step predict its targets; None if they do not classify, or we cannot see that."""
    with suppress(Exception), evaluation_mode(module), uncompiled():  # the step has passed its trial with fewer samples
        return _Search(step, module).scoring()
    return None


def known_targets(task: Task) -> list[Any]:
    """Return the targets of each part of the data that has them in memory, and those of the first samples of others."""
    parts: list[Source] = [task.train, task.test]
    return [
        targets_of(part.example(EXAMPLES)) if (targets := part.all_targets()) is None else targets for part in parts
    ]


class _Search:
    """Watches steps on test samples, in evaluation mode."""

    def __init__(self, step: EvaluationStep, module: nn.Module) -> None:
        self._step, self._module, self._task = step, module, step.task
        task, self._batch = step.task, step.task.test_example(EXAMPLES)
        self._samples = min(EXAMPLES, task.batch_size_of("test") or EXAMPLES)
        with seeds.seeded(0), outputs_of(module, look=True) as self._returned:
            self._outcome = step(module, on_device(task.test_example(EXAMPLES), device_of(module)))
        self._outputs, self._targets = logits_of(self._outcome.outputs), self._outcome.targets
        self._chosen = 0 if isinstance(task.classes, Guess) else len(task.classes)
        wants_accuracy = ACCURACY in task.metrics and not isinstance(task.metrics, Guess)
        self._is_asked = bool(self._chosen) or wants_accuracy
        self._labels = [targets for targets in known_targets(task) if isinstance(targets, Tensor)]
        if not (self._labels or self._targets.is_meta):  # a step takes them from somewhere else in the batch
            self._labels = [self._targets.detach()]

    def scoring(self) -> Scoring | None:
        outputs, targets = self._outputs, self._targets
        has_rows = outputs.dim() in (1, 2) and len(outputs) == len(targets) == self._samples
        if not (outputs.is_floating_point() and has_rows):
            return None
        width = outputs.shape[1] if outputs.dim() == 2 else 1
        scoring = self._of_loss(width)
        if scoring is None and self._is_asked:
            scoring = self._as_stated(width)
        return scoring if scoring and self._chosen in (0, scoring.coding.classes) else None

    def _of_loss(self, width: int) -> Scoring | None:
        """Return the scoring of what torch's loss gets, if that are hard labels or the user has asked for it."""
        if (number := self._number_of_call(width)) is None:
            return None
        pair = self._outcome.pairs[number]
        call = ScoredCall(number, self._coding_of(pair))
        if (coding := self._for_step(pair, call.coding)) is None:
            return None
        if self._outputs.is_meta:
            are_hard = all(map(coding.are_hard, self._labels[-1:]))
            return Scoring(coding, call) if are_hard or self._is_asked else None

        seen, converts_labels = set[int](), False
        for outcome in self._varied_outcomes():
            true, _ = (compared := outcome.pairs[number]).classes(call.coding)
            if not (self._is_asked or compared.has_hard_labels(call.coding)):
                return None
            seen.update(true[true >= 0].tolist())
            labels = coding.classes_of(outcome.targets)
            converts_labels |= labels.shape != true.shape or not labels[true >= 0].equal(true[true >= 0])
        if coding.is_multi_label and (converts_labels or self._is_autoencoder):  # its metrics get the step's targets
            return None
        is_constant = len(seen) < 2 and (converts_labels or not self._are_targets_of_batch(coding))  # as in a GAN
        return None if is_constant and not self._is_asked else Scoring(coding, call, converts_labels)

    def _number_of_call(self, width: int) -> int | None:
        """Return the place of the only loss that decides, or else of the only one that gets the step's outputs."""
        pairs = self._outcome.pairs
        numbers = [
            number for number, pair in enumerate(pairs) if pair.width == width and len(pair.outputs) <= self._samples
        ]
        if len(pairs) > 1:
            forms = self._outputs, self._outputs.sigmoid()
            numbers = [number for number in numbers if any(_are_same(pairs[number].outputs, form) for form in forms)]
        return numbers[0] if len(numbers) == 1 else None

    def _coding_of(self, pair: LossPair) -> LabelCoding:
        by_highest_output = LabelCoding(outputs=pair.width)
        if pair.decides == CLASS:
            return by_highest_output
        are_all_known = all(part.all_targets() is not None for part in (self._task.train, self._task.test))
        if pair.width > 1 and are_all_known and self._describes_labels(by_highest_output):  # each sample has one label
            return by_highest_output
        takes_logits = pair.takes == Values.LOGITS and not is_from_sigmoid(pair.outputs)
        return replace(by_highest_output, threshold=LOGIT if takes_logits else PROBABILITY, no=pair.no)

    def _for_step(self, pair: LossPair, coding: LabelCoding) -> LabelCoding | None:
        """Translate the coding of a pair into that of the step's outputs and the labels in the data."""
        if coding.threshold is None:
            return coding if coding.outputs > 1 and self._describes_labels(coding) else None
        outputs = self._outputs
        if _are_same(pair.outputs, outputs):
            return self._yes_or_no(coding.outputs, coding.threshold)
        if _are_same(pair.outputs.sigmoid(), outputs):
            return self._yes_or_no(coding.outputs, PROBABILITY)
        is_scaled_logit = _are_same(pair.outputs > coding.threshold, outputs > LOGIT) and not is_from_sigmoid(outputs)
        return self._yes_or_no(coding.outputs, LOGIT) if is_scaled_logit else None

    def _yes_or_no(self, width: int, threshold: float) -> LabelCoding | None:
        """Return the coding with this threshold, if the labels in the data are 0 and 1, or -1 and 1."""
        candidates = (LabelCoding(outputs=width, threshold=threshold, no=no) for no in (0.0, -1.0))
        return next(filter(self._describes_labels, candidates), None)

    def _describes_labels(self, coding: LabelCoding) -> bool:
        return all(map(coding.describes, self._labels))

    def _varied_outcomes(self) -> Iterator[StepOutput]:
        """Yield the outcomes of small batches, whose targets differ as much as possible."""
        task, places = self._task, _varied_places(self._task.test)
        places = np.resize(places, -(-len(places) // self._samples) * self._samples)  # a step may need whole batches
        for part in places.reshape(-1, self._samples):
            batch = on_device(task.unpack(task.test.read(part, 0)), device_of(self._module))
            with seeds.seeded(0):
                yield self._step(self._module, batch)

    @property
    def _is_autoencoder(self) -> bool:
        first, *others = tensors_in(self._batch)
        return bool(others) and first is not targets_of(self._batch) and _are_same(first, self._targets)

    def _are_targets_of_batch(self, coding: LabelCoding) -> bool:
        compared = coding.classes_of(self._targets).cpu()
        parts = filter(coding.describes, tensors_in(self._batch))
        return any(coding.classes_of(part).cpu().equal(compared) for part in parts)

    def _as_stated(self, width: int) -> Scoring | None:
        """Return the scoring of the step's own outputs and targets, for a user who has said that these are classes."""
        coding: LabelCoding | None = LabelCoding(outputs=width)
        if not (coding and width > 1 and self._describes_labels(coding)):
            coding = self._yes_or_no(width, LOGIT)
        if coding is None or not (self._targets.is_meta or coding.describes(self._targets)):
            return None
        if coding.threshold is not None and not self._gets_logits(coding):
            coding = replace(coding, threshold=PROBABILITY if is_from_sigmoid(self._outputs) else coding.middle)
        return Scoring(coding)

    def _gets_logits(self, coding: LabelCoding) -> bool:
        """Whether the loss prefers outputs far beyond the labels to the labels themselves, as one of logits does."""
        if is_from_sigmoid(self._outputs):
            return False
        if self._outputs.is_meta or len(self._returned) != 1 or not _are_same(self._returned[0], self._outputs):
            return True
        says_yes = coding.classes_of(self._targets).view_as(self._returned[0]).to(self._outputs.dtype)
        with suppress(Exception):  # a loss of probabilities need not take other numbers
            beyond, at = (loss_with_outputs(self._step, self._module, one) for one in (8 * says_yes - 4, says_yes))
            return beyond < at
        return False


def _varied_places(samples: Source) -> np.ndarray:
    """Return the positions of samples with different targets, or of some items from all over a Dataset."""
    if (targets := samples.all_targets()) is None:
        return evenly_spread(len(samples), ITEMS)
    rows = targets.float().reshape(len(targets), -1).cpu().numpy()
    keys = rows @ np.arange(1, rows.shape[1] + 1)
    places = np.unique(keys, return_index=True)[1]
    return places[evenly_spread(len(places), DISTINCT_TARGETS)]


def _are_same(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors have the same numbers, in any shape. Without values, their sizes decide."""
    if one.numel() != other.numel() or one.is_meta or other.is_meta:
        return one.numel() == other.numel()
    return torch.allclose(one.detach().float().flatten().cpu(), other.detach().float().flatten().cpu(), atol=1e-5)
