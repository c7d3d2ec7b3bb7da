"""Steps that may not be traced or computed together, because they remember something."""

from collections.abc import Callable
from functools import partial
from itertools import count

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands.tasks.task import Task
from manyhands.training.fallback import Mismatch
from manyhands.training.learner import Learner
from manyhands.training.loss import loss_of
from manyhands.training.precision import FP32
from manyhands.training.pure_step import PureStep

Loss = Callable[[Tensor, Tensor], Tensor]


def step_with(loss: Loss) -> PureStep:
    data = torch.linspace(-1, 1, 24).view(8, 3), torch.arange(8) % 2
    task = Task(model=partial(nn.Linear, 3, 2), train=data, test=data, loss=loss)
    return PureStep(
        Learner(task, loss=loss_of(task), precision=FP32, device=torch.device("cpu"), seed=0, micro_batch=4)
    )


class Staged:
    steps = 0

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        self.steps += 1
        return F.cross_entropy(outputs, targets) * (1 + self.steps // 1000)


def annealed() -> Loss:
    steps = count()
    return lambda outputs, targets: F.cross_entropy(outputs, targets) + next(steps) / 1000 * outputs.square().mean()


@pytest.mark.parametrize(("make", "reason"), [(Staged, "its own attributes"), (annealed, "another loss")])
def test_a_loss_that_counts_its_calls_is_found(make: Callable[[], Loss], reason: str) -> None:
    step_with(nn.CrossEntropyLoss()).check_memoryless()
    with pytest.raises(Mismatch, match=reason):
        step_with(make()).check_memoryless()
