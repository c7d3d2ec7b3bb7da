"""Tries the step of evaluations on the first test samples."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.inspection.watch import global_generators
from manyhands.learner.scores.evaluation_step import EvaluationStep, has_loss
from manyhands.learner.state import device_of
from manyhands.learner.step import StepOutput, is_of_torch, logits_of, outputs_of
from manyhands.tasks.keras_models import AdaptedModel
from manyhands.tasks.profile import EXAMPLES
from manyhands.tasks.samples.batches import are_classes, describe, on_device, targets_of
from manyhands.utils import seeds
from manyhands.utils.pytorch.tensors import evaluation_mode
from manyhands.utils.user_code.own_code import blaming


class StepFindings(NamedTuple):
    """What the step has shown."""

    outcome: StepOutput
    samples: int
    """in its batch"""
    compares_samples: bool = False
    """whether its logits are for the other samples of the batch, and not for classes"""
    sums: bool = False
    """see `Traits.test_sums`"""
    notes: tuple[str, ...] = ()


def try_evaluation(step: EvaluationStep, module: nn.Module, most: int) -> StepFindings:
    """With at most so many samples. Raises UserError if the step fails."""
    task = step.task
    samples = min(most, task.batch_size_of("test") or most)
    example = task.example if task.acting else task.test_example  # its test samples are only seeds
    who, advice = "model", ""
    if task.test_step:
        who = "test_step"
    elif task.step:
        who = "step"
    if not task.test_step and (task.step or task.update):
        advice = "; for another step in evaluations, give the task test_step="
    batch = example(samples)
    problem = f"in evaluation mode, the {who} of {task.name} does not take a test batch of {describe(batch)}"
    with evaluation_mode(module), blaming(problem, advice=advice):
        before = global_generators()
        outcome = step(module, on_device(batch, device_of(module)))
        is_random = not task.test_step and not outcome.loss.is_meta and global_generators() != before
        # LayerDrop and the recurrent layers of Keras draw numbers that they do not use.
        if is_random and (not task.step or isinstance(module, AdaptedModel)):
            is_random = not outcome.loss.equal(step(module, on_device(example(samples), device_of(module))).loss)
        compares = _compares_samples(step, module, outcome, samples)
        has_own_loss = bool(task.test_step) and has_loss(outcome)
        sums = has_own_loss and is_sum(lambda copies: repeated(step, module, samples, copies).loss)
        is_own = bool(task.step or task.test_step) or not (task.loss is None or is_of_torch(task.loss))
        is_open = is_own and not (task.batch_size_of("test") or is_random or task.acting)
        needs_size = is_open and (compares or _depends_on_batch(step, module, outcome, samples))
    notes = []
    if is_random:
        notes.append(
            f"the {who} draws random numbers in evaluations too: if it augments the batch or adds noise, the reported "
            "scores include that; give the task test_step= to say how it is tested"
        )
    if needs_size:
        notes.append(
            "the test loss depends on which samples share a batch, so it differs between strategies: give the task "
            "test_batch_size="
        )
    return StepFindings(outcome, samples, compares, sums, tuple(notes))


def repeated(step: EvaluationStep, module: nn.Module, samples: int, copies: int) -> StepOutput:
    """The outcome for a batch with several copies of the first samples."""
    return _outcome(step, module, np.tile(np.arange(samples), copies))


def _outcome(step: EvaluationStep, module: nn.Module, places: np.ndarray) -> StepOutput:
    batch = step.task.unpack(step.task.test.read(places % len(step.task.test), 0))
    with seeds.seeded(0):
        return step(module, on_device(batch, device_of(module)))


def _compares_samples(step: EvaluationStep, module: nn.Module, outcome: StepOutput, samples: int) -> bool:
    logits = logits_of(outcome.outputs)
    if outcome.own and isinstance(logits, Tensor) and logits.dim() == 2 and are_classes(outcome.targets):
        with suppress(Exception):  # the step need not take a larger batch
            return bool(logits_of(repeated(step, module, samples, 2).outputs).shape[1] != logits.shape[1])
    return False


def _depends_on_batch(step: EvaluationStep, module: nn.Module, outcome: StepOutput, samples: int) -> bool:
    """Whether the loss of a batch is neither the weighted mean nor the sum of its samples' losses."""
    if outcome.each is not None or not has_loss(outcome):
        return False
    with suppress(Exception), torch.no_grad():  # the step need not take a single sample
        alone = [_outcome(step, module, np.array([place])) for place in range(samples)]
        losses, weights = [float(one.loss) for one in alone], [one.weight or 1 for one in alone]
        together = float(repeated(step, module, samples, 1).loss)
        is_steady = np.isclose(together, float(outcome.loss))  # otherwise it is random, or NaN
        expected = np.array([np.average(losses, weights=weights), sum(losses)])
        return bool(is_steady and (abs(expected - together) > 0.02 * abs(together) + 1e-6).all())
    return False


def loss_with_outputs(step: EvaluationStep, module: nn.Module, outputs: Tensor) -> float:
    """Return the loss of the first `EXAMPLES` test samples if the model returns these outputs for them."""
    with module.register_forward_hook(lambda *_: outputs.clone().requires_grad_()), seeds.seeded(0):
        return float(step(module, on_device(step.task.test_example(EXAMPLES), device_of(module))).loss.detach())


def rewards_classes(step: EvaluationStep, module: nn.Module) -> bool:
    """Whether the outputs of the model are scores of classes: the loss is lowest if the target has the top score.

    A loss for embeddings is the same for any order of the outputs. The targets must be plain class numbers.
    """
    task, loss_with = step.task, partial(loss_with_outputs, step, module)
    with suppress(Exception), evaluation_mode(module):  # the loss need not take other outputs
        batch = on_device(task.test_example(EXAMPLES), device_of(module))
        targets = targets_of(batch)
        if not are_classes(targets):
            return False
        with outputs_of(module, look=True) as outputs, seeds.seeded(0):
            step(module, batch)
        (logits,) = outputs
        labels, count = task.train.labels(), logits.shape[1]
        if logits.shape != (len(targets), count) or count < 2 or (labels is not None and labels.max() >= count):
            return False
        scores = 2 * nn.functional.one_hot(targets.long(), count).float()
        right = scores.softmax(1).to(logits.dtype)  # also probabilities
        lowest = loss_with(right)
        return all(loss_with(right.roll(shift, 1)) > lowest + 1e-4 * abs(lowest) for shift in (1, -1))
    return False


def is_sum(loss_of_copies: Callable[[int], Tensor]) -> bool:
    """Whether a loss is in proportion to the copies of some samples. A contrastive one grows with their logarithm."""
    with suppress(Exception):  # it may need samples that differ
        four, one = (float(loss_of_copies(copies).detach()) for copies in (4, 1))
        return 3.2 < four / one < 5 and four / float(loss_of_copies(2).detach()) > 1.7
    return False
