"""The step of an evaluation: the task's ``test_step``, or else its training step."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.loss_calls import LossCalls
from manyhands.learner.step import StepOutput, TaskStep, outputs_of
from manyhands.tasks.samples.batches import map_leaves, targets_of
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import tensor_of

_COPIES = {Tensor.item, Tensor.__float__, Tensor.detach, Tensor.cpu, Tensor.clone}


class _CopiedLossCalls(LossCalls):
    """Notes the calls of losses, and also copies of scalars.

    Test loops often call ``item``, which would hide what a loss is a mean over.
    """

    def __init__(self) -> None:
        super().__init__()
        self._copies: list[tuple[Any, Tensor]] = []

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        result = super().__torch_function__(function, types, arguments, options)
        if function in _COPIES and not arguments[0].dim() and arguments[0].is_floating_point():
            self._copies.append((result, arguments[0]))
        return result

    def origin(self, value: Any) -> Any:
        """The tensor of which a value is a copy, or else the value."""
        for copy, source in reversed(self._copies):
            if copy is value and not source.is_meta and _is_unchanged(copy, source):
                value = source
        return value


def _is_unchanged(copy: Tensor | float, source: Tensor) -> bool:
    return np.array_equal(copy.item() if isinstance(copy, Tensor) else copy, source.item(), equal_nan=True)


class EvaluationStep(TaskStep):
    """For a model in evaluation mode. What it returns may lack a loss: see `has_loss`."""

    def _compute(self, model: nn.Module, batch: Any, look: bool) -> StepOutput:
        if self.task.traits and self.task.traits.predicts_directly:
            with outputs_of(model, look=True) as outputs:
                outcome = self._step(model, batch, look)
            return outcome._replace(outputs=outputs[0], targets=targets_of(batch))
        return self._step(model, batch, look)

    def _step(self, model: nn.Module, batch: Any, look: bool) -> StepOutput:
        if self.task.test_step is None:
            return super()._compute(model, batch, look)
        if torch.is_grad_enabled() and not (self.task.traits and self.task.traits.differentiates):
            with torch.no_grad(), suppress(RuntimeError):  # a trial: few steps need gradients, and numpy() refuses them
                return self._tested(model, batch)
        return self._tested(model, batch)

    def _tested(self, model: nn.Module, batch: Any) -> StepOutput:
        assert self.task.test_step
        with _CopiedLossCalls() as calls, outputs_of(model, look=True) as outputs:
            returned = self.task.test_step(model, batch)
        told = returned if isinstance(returned, Mapping) else {"loss": getattr(returned, "loss", returned)}
        told = {key: map_leaves(_from_numpy, one) for key, one in told.items()}
        if isinstance(told.get("outputs"), list) and type(told.get("targets")) is tuple:  # as zip(*items) collates them
            told["targets"] = list(told["targets"])
        if isinstance(loss := calls.origin(told.get("loss")), float | np.floating):
            loss = tensor_of(loss)
        if loss is None and told.get("outputs") is not None and told.get("targets") is not None:
            return without_loss(told["outputs"], told["targets"])
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            found = f"a dict of {list(told)}" if isinstance(returned, Mapping) else type(returned).__name__
            raise UserError(
                'test_step must return the loss of the batch, one number, or {"outputs": …, "targets": …}, not '
                + (f"a loss of shape {list(loss.shape)}" if isinstance(loss, Tensor) else found)
            )
        outcome = self._of_step({**told, "loss": loss}, calls, outputs)
        if outcome.stated and outcome.weight and self.task.traits and self.task.traits.test_sums:
            return outcome._replace(loss=outcome.loss / outcome.weight)
        return outcome

    @property
    def _takes_weight(self) -> bool:
        return self.task.test_step is not None or super()._takes_weight

    def _weighed(self, outcome: StepOutput, calls: LossCalls | None) -> StepOutput:
        if self.task.test_step is None or calls is None:
            return super()._weighed(outcome, calls)
        weight, summed = (None, True) if self.task.traits and self.task.traits.test_sums else calls.weight(outcome.loss)
        return outcome._replace(weight=weight, summed=summed, over_classes=calls.over_classes, pairs=(*calls.pairs,))

    def example(self, samples: int) -> Any:
        """A batch that it takes, with at most so many samples."""
        return self.task.test_example(samples) if self.task.test_step else self.task.example(samples)


def _from_numpy(value: Any) -> Any:
    """An array of numbers as a tensor, and one of texts as a list."""
    if not isinstance(value, np.ndarray):
        return value
    return torch.from_numpy(value.copy()) if value.dtype.kind in "biuf" else value.tolist()


def without_loss(outputs: Any, targets: Any) -> StepOutput:
    """The outcome of a step that is only for metrics."""
    return StepOutput(torch.empty(0, dtype=torch.float32, device="cpu"), outputs, targets, own=True)


def has_loss(outcome: StepOutput) -> bool:
    return bool(outcome.loss.numel())
