"""Any task as a model of tensors with a loss, for those who measure the time, operations or memory of a step."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands import seeds
from manyhands.tasks.batches import is_flat, on_device
from manyhands.tasks.sources import Samples
from manyhands.tasks.task import Task
from manyhands.training.cost import Cost, measure_cost
from manyhands.training.loss import loss_of
from manyhands.training.step import TaskStep

EXAMPLES = 4
"""the most items of a Dataset that are read for a measurement"""


class Specimen(NamedTuple):
    """``loss(wrap(model)(*batch[:-1]), batch[-1])`` is a step of the task's model. The batch may be cut short."""

    wrap: Callable[[nn.Module], nn.Module]
    batch: tuple[Tensor, ...]
    loss: Callable[[Any, Tensor], Tensor]

    @classmethod
    def of(cls, task: Task, samples: int, loss: Callable[[Any, Tensor], Tensor] | None = None) -> "Specimen":
        """With this number of samples; with at most `EXAMPLES` unless they are in memory."""
        loss = loss or loss_of(task)
        samples = samples if isinstance(task.train, Samples) else min(samples, EXAMPLES)
        if is_flat(batch := task.example(samples)) and (task.traits is None or task.traits.direct):
            return cls(_itself, tuple(batch), loss)
        rows = torch.zeros(samples)
        return cls(partial(_ByRows, step=TaskStep(task, loss)), (rows, rows), _returned)

    def cost(self, module: nn.Module) -> Cost:
        """The operations of a model of the task for one sample."""
        device = next(module.parameters()).device
        with seeds.seeded(0):
            return measure_cost(self.wrap(module), *(tensor.to(device) for tensor in self.batch[:-1]))

    def build(self, task: Task) -> nn.Module:
        """A new model."""
        return self.wrap(task.model())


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


def cost_of(task: Task, module: nn.Module) -> Cost:
    """The operations of a model of the task for one sample; if samples may differ in size, the mean of a few."""
    return Specimen.of(task, 1 if isinstance(task.train, Samples) else EXAMPLES).cost(module)
