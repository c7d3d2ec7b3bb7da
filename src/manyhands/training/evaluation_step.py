"""The step of an evaluation: the task's ``test_step``, or else its training step."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.errors import UserError
from manyhands.training.loss_calls import LossCalls
from manyhands.training.step import StepOutput, TaskStep, outputs_of


class EvaluationStep(TaskStep):
    """For a model in evaluation mode. What it returns may lack a loss: see `has_loss`."""

    def __call__(self, model: nn.Module, batch: Any, *, look: bool = True) -> StepOutput:
        if self.task.test_step is None:
            return super().__call__(model, batch, look=look)
        if torch.is_grad_enabled() and not (self.task.traits and self.task.traits.differentiates):
            with torch.no_grad(), suppress(RuntimeError):  # a trial: few steps need gradients, and numpy() refuses them
                return self._tested(model, batch)
        return self._tested(model, batch)

    def _tested(self, model: nn.Module, batch: Any) -> StepOutput:
        assert self.task.test_step
        with LossCalls() as calls, outputs_of(model, look=True) as outputs:
            returned = self.task.test_step(model, batch)
        told = returned if isinstance(returned, Mapping) else {"loss": getattr(returned, "loss", returned)}
        told = {key: torch.tensor(one) if _is_array(one) else one for key, one in told.items()}
        if isinstance(loss := told.get("loss"), float):  # test loops often call item()
            loss = torch.tensor(loss)
        if loss is None and told.get("outputs") is not None and told.get("targets") is not None:
            return without_loss(told["outputs"], told["targets"])
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            found = f"a dict of {list(told)}" if isinstance(returned, Mapping) else type(returned).__name__
            raise UserError(
                'test_step must return the loss of the batch, one number, or {"outputs": …, "targets": …}, not '
                + (f"a loss of shape {list(loss.shape)}" if isinstance(loss, Tensor) else found)
            )
        return self._of_step({**told, "loss": loss}, calls, outputs)

    def _weighed(self, outcome: StepOutput, calls: LossCalls | None) -> StepOutput:
        if self.task.test_step is None or calls is None:
            return super()._weighed(outcome, calls)
        weight, summed = (None, True) if self.task.traits and self.task.traits.test_sums else calls.weight(outcome.loss)
        return outcome._replace(weight=weight, summed=summed, over_classes=calls.over_classes)

    def example(self, samples: int) -> Any:
        """A batch that it takes, with at most so many samples."""
        return self.task.test_example(samples) if self.task.test_step else self.task.example(samples)


def _is_array(value: Any) -> bool:
    return isinstance(value, np.ndarray) and value.dtype.kind in "biuf"


def without_loss(outputs: Any, targets: Any) -> StepOutput:
    """The outcome of a step that is only for metrics."""
    return StepOutput(torch.empty(0), outputs, targets, own=True)


def has_loss(outcome: StepOutput) -> bool:
    return bool(outcome.loss.numel())
