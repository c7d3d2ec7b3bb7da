"""Any task as a model of tensors with a loss, for those who time its steps."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands.tasks.batches import is_flat, on_device
from manyhands.tasks.profile import EXAMPLES
from manyhands.tasks.sources import Samples
from manyhands.tasks.task import Task
from manyhands.training.step import TaskStep


class Specimen(NamedTuple):
    """``loss(wrap(model)(*batch[:-1]), batch[-1])`` is a step of the task's model. The batch may be cut short."""

    wrap: Callable[[nn.Module], nn.Module]
    batch: tuple[Tensor, ...]
    loss: Callable[[Any, Tensor], Tensor]

    @classmethod
    def of(cls, task: Task, samples: int, loss: Callable[[Any, Tensor], Tensor]) -> "Specimen":
        """With this number of samples; with at most `EXAMPLES` unless they are in memory."""
        samples = samples if isinstance(task.train, Samples) else min(samples, EXAMPLES)
        if is_flat(batch := task.example(samples)) and (task.traits is None or task.traits.direct):
            return cls(_itself, tuple(batch), loss)
        rows = torch.zeros(samples)
        return cls(partial(_ByRows, step=TaskStep(task, loss)), (rows, rows), _returned)


class _ByRows(nn.Module):
    """Takes a step's forward pass on as many examples as its input has rows, and returns the loss."""

    def __init__(self, model: nn.Module, step: TaskStep) -> None:
        super().__init__()
        self.model, self.step, self.training = model, step, model.training

    def forward(self, rows: Tensor) -> Tensor:
        batch = on_device(self.step.task.example(len(rows)), next(self.parameters()).device)
        return self.step(self.model, batch, look=False).loss


def _itself(model: nn.Module) -> nn.Module:
    return model


def _returned(loss: Tensor, _: Tensor) -> Tensor:
    return loss
