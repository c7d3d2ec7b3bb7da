"""Finds the `LabelCoding` of a task whose labels are not simply class numbers for a row of logits.

The loss shows what the outputs mean. A table describes the losses of torch. Any other is tried with made-up outputs.
"""

from contextlib import suppress
from dataclasses import replace
from math import isfinite
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.learner.counting import uncompiled
from manyhands.learner.evaluation_step import EvaluationStep
from manyhands.learner.inspection.loss_fit import LossCall, LossWatch, is_from_sigmoid
from manyhands.learner.inspection.models import device_of
from manyhands.learner.inspection.testing import loss_with_outputs, rewards_classes
from manyhands.learner.step import logits_of, outputs_of
from manyhands.learner.torch_losses import CLASS, YES_OR_NO, Values
from manyhands.tasks.batches import on_device, targets_of, tensors_in
from manyhands.tasks.labels import LOGIT, PROBABILITY, LabelCoding, are_distributions, has_one_number
from manyhands.tasks.profile import EXAMPLES
from manyhands.tasks.sources import Source
from manyhands.tasks.task import Guess, Task
from manyhands.utils import seeds
from manyhands.utils.measures import ACCURACY
from manyhands.utils.system.tensors import evaluation_mode


def find_coding(step: EvaluationStep, module: nn.Module) -> LabelCoding | None:
    """Return the coding with which the outputs of a step predict its targets; None if they do not classify."""
    with suppress(Exception), evaluation_mode(module), uncompiled():  # the step has passed its trial with fewer samples
        return _Search(step, module).coding()
    return None


def known_targets(task: Task) -> list[Any]:
    """Return the targets of each part of the data that has them in memory, and those of the first samples of others."""
    parts: list[Source] = [task.train, task.test]
    return [
        targets_of(part.example(EXAMPLES)) if (targets := part.all_targets()) is None else targets for part in parts
    ]


class _Search:
    """Watches one step in evaluation mode."""

    def __init__(self, step: EvaluationStep, module: nn.Module) -> None:
        self._step, self._module, self._task = step, module, step.task
        task, self._batch = step.task, step.task.test_example(EXAMPLES)
        with seeds.seeded(0), outputs_of(module, look=True) as returned, LossWatch() as watch:
            outcome = step(module, on_device(task.test_example(EXAMPLES), device_of(module)))
        self._outputs, self._targets = logits_of(outcome.outputs), outcome.targets
        self._model_outputs = returned[0] if len(returned) == 1 else None
        self._calls = watch.calls
        self._chosen = 0 if isinstance(task.classes, Guess) else len(task.classes)
        self._is_asked = bool(self._chosen) or (ACCURACY in task.metrics and not isinstance(task.metrics, Guess))
        self._labels = [targets for targets in known_targets(task) if isinstance(targets, Tensor)]
        if not (self._labels or self._targets.is_meta):  # a step takes them from somewhere else in the batch
            self._labels = [self._targets.detach()]

    def coding(self) -> LabelCoding | None:
        outputs, targets = self._outputs, self._targets
        samples = min(EXAMPLES, self._task.batch_size_of("test") or EXAMPLES)
        if not (outputs.is_floating_point() and outputs.dim() in (1, 2) and len(outputs) == len(targets) == samples):
            return None
        width = outputs.shape[1] if outputs.dim() == 2 else 1
        coding = self._of_classes(width) if width > 1 else None
        coding = coding or self._of_decisions(width)
        if coding is None or self._chosen not in (0, coding.classes):
            return None
        return coding if self._is_asked or self._are_labels_of_batch(coding) else None

    def _describes_all(self, coding: LabelCoding) -> bool:
        compared = [] if self._targets.is_meta else [self._targets]
        return all(map(coding.describes, [*self._labels, *compared]))

    def _of_classes(self, width: int) -> LabelCoding | None:
        """Return the coding in which the highest output wins, if that is what the task does."""
        coding, decisions = LabelCoding(outputs=width), {call.loss.decides for call in self._calls}
        if not self._describes_all(coding):
            return None
        if YES_OR_NO in decisions and not has_one_number(self._targets):
            are_all_known = all(part.all_targets() is not None for part in (self._task.train, self._task.test))
            return coding if are_all_known else None  # other items may have several labels
        if self._is_asked or CLASS in decisions:
            return coding
        is_plausible = not self._calls and self._task.test_step is None
        return coding if is_plausible and rewards_classes(self._step, self._module, coding) else None

    def _of_decisions(self, width: int) -> LabelCoding | None:
        """Return the coding in which each output says yes or no, if that is what the task does."""
        candidates = (LabelCoding(outputs=width, threshold=LOGIT, no=no) for no in (0.0, -1.0))
        if (coding := next(filter(self._describes_all, candidates), None)) is None:
            return None
        are_soft = any(((labels != coding.no) & (labels != 1)).any() for labels in self._labels)
        is_one_choice = all(map(are_distributions, self._labels))
        if coding.is_multi_label and are_soft and not (self._is_asked or is_one_choice):  # such as pixels
            return None
        for call in self._calls:
            if (self._is_asked or call.loss.decides == YES_OR_NO) and (found := self._from_call(call, coding)):
                return found
        has_decisions = any(call.loss.decides == YES_OR_NO for call in self._calls)  # of scaled logits, for example
        is_open = self._is_asked or has_decisions or not (self._calls or are_soft)
        return self._from_made_up_outputs(coding) if is_open else None

    def _from_call(self, call: LossCall, coding: LabelCoding) -> LabelCoding | None:
        takes_logits = call.loss.outputs == Values.LOGITS and not is_from_sigmoid(call.outputs)
        return self._relative_to(call.outputs, replace(coding, threshold=LOGIT if takes_logits else coding.middle))

    def _relative_to(self, values: Tensor, coding: LabelCoding) -> LabelCoding | None:
        """Translate the coding of some ``values`` into that of the step's outputs. A sigmoid may lie between them."""
        if _are_same(values, self._outputs):
            return coding
        if _are_same(values, self._outputs.sigmoid()):
            return replace(coding, threshold=LOGIT)
        return replace(coding, threshold=PROBABILITY) if _are_same(values.sigmoid(), self._outputs) else None

    def _from_made_up_outputs(self, coding: LabelCoding) -> LabelCoding | None:
        """Tell logits from probabilities by how the loss changes if the model is more certain."""
        if self._model_outputs is None:
            return None
        returned: Tensor = self._model_outputs
        says_yes = coding.classes_of(targets_of(self._batch)).view_as(returned).bool().to(returned.device)

        def loss(yes: float, no: float) -> float:
            with suppress(Exception):  # a loss of probabilities need not take other numbers
                value = loss_with_outputs(self._step, self._module, torch.where(says_yes, yes, no).to(returned.dtype))
                return value if isfinite(value) else torch.nan
            return torch.nan

        is_logarithmic = loss(1e-4, 1 - 1e-4) > 1.5 * loss(1e-2, 1 - 1e-2) > 0  # only true for probabilities
        may_be_logits = not (is_logarithmic or is_from_sigmoid(returned))
        if may_be_logits and loss(4, -4) < loss(0.5, -0.5) < loss(-0.5, 0.5) < loss(-4, 4):
            return self._relative_to(returned, coding)
        if loss(0.9, 0.1) < loss(0.1, 0.9) and (is_logarithmic or self._is_asked):
            return self._relative_to(returned, replace(coding, threshold=coding.middle))
        return None

    def _are_labels_of_batch(self, coding: LabelCoding) -> bool:
        """Whether the step compares with labels from its batch, unlike that of a GAN or an autoencoder."""
        if self._targets.is_meta:
            return True
        first, *others = tensors_in(self._batch)
        if coding.is_multi_label and first is not targets_of(self._batch) and _are_same(first, self._targets):
            return False
        compared = coding.classes_of(self._targets).cpu()
        return any(
            coding.describes(part) and coding.classes_of(part).cpu().equal(compared) for part in (first, *others)
        )


def _are_same(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors have the same numbers, in any shape. Without values, their sizes decide."""
    if one.numel() != other.numel() or one.is_meta or other.is_meta:
        return one.numel() == other.numel()
    return torch.allclose(one.detach().float().flatten().cpu(), other.detach().float().flatten().cpu(), atol=1e-5)
