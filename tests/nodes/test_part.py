from types import MethodType
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from manyhands import Specification, lab
from manyhands.nodes.node import Node
from manyhands.optim.optimizers import SGD
from manyhands.strategies import parse_strategy
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Task
from manyhands.trainer.runtime import Runtime


class Short(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))


def nodes(strategy: str) -> list[Node]:
    """Two nodes of no cluster, which have the model together; a gradient may be as long as 1."""
    samples = torch.zeros(12, 4), torch.arange(12) % 3
    task = Task(model=Short, train=samples, test=samples)
    specification = Specification(strategy=parse_strategy(strategy), workers=2, optimizer=SGD(clip_norm=1))
    experiment = lab.prepare(specification, task)
    return [Runtime(experiment).make_nodes(Runtime(experiment).make_learner())(rank) for rank in range(2)]


@pytest.mark.slow
def test_a_batch_has_as_many_parts_as_samples_at_most() -> None:
    (node, _), batch = nodes("pipeline"), Batch(np.arange(5), number=0)
    assert [len(part) for part in node.model_part.micro_batches(batch, 2)] == [3, 2]
    assert [len(part) for part in node.model_part.micro_batches(batch, 8)] == [1] * 5
    assert [len(part) for part in node.model_part.micro_batches(batch)] == [5]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["pipeline", "tensor-parallel", "zero"])
def test_the_gradient_of_the_whole_model_is_clipped(strategy: str) -> None:
    """Its parameters count once, at how many workers they may be."""
    both = nodes(strategy)
    squares: list[Tensor] = []

    async def add_up(node: Node, tensor: Tensor, axis: str) -> Tensor:
        squares.append(tensor)
        return torch.tensor([51.0])

    for node in both:
        node.model_part.add_up = MethodType(add_up, node)  # type: ignore[method-assign]
        clipped = answer(node.model_part.clip(torch.ones_like(node.parameters)))
        torch.testing.assert_close(clipped, torch.full_like(clipped, 51**-0.5))
    assert float(sum(squares)) == pytest.approx(30 + 21)


def answer(call: Any) -> Any:
    """What a call returns that waits for nothing."""
    with pytest.raises(StopIteration) as end:
        call.send(None)
    return end.value.value
