from collections.abc import Sequence

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

from manyhands.learner.parallel.splitting import Layer
from manyhands.learner.parallel.stage import Stage
from manyhands.learner.precision import FP32
from manyhands.learner.step import TaskStep
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Task, Traits
from manyhands.utils.pytorch.device import CPU


def build() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))


def stage(model: nn.Sequential, late: bool = False, sharing: tuple[int, int] = (0, 1)) -> Stage:
    chunks = [[Layer(model[:2])], [Layer(model[2:])]]
    samples = torch.zeros(3, 4), torch.arange(3)
    step = TaskStep(Task(model=model, train=samples, test=samples), F.cross_entropy)
    return Stage(chunks, FP32, CPU, step=step, traits=Traits(known=True), model=model, late=late, sharing=sharing)


def expected(inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    model = build()
    F.cross_entropy(model(inputs), targets).backward()
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters() if parameter.grad is not None])


@pytest.mark.parametrize("late", [False, True])
def test_layers_one_by_one_have_the_gradient_of_the_model(late: bool) -> None:
    """Also if dense layers leave their own gradients for later; activations are held until then."""
    inputs, targets = torch.randn(5, 4), torch.tensor([0, 1, 2, 0, 1])
    held = stage(build(), late)
    gradient = torch.zeros(sum(held.sizes))
    for number, part in enumerate(torch.split(gradient, held.sizes)):
        held.collect(number, part)
    layers: Sequence[nn.Module] = list(held.modules)
    values = inputs
    for layer in layers:
        values = held.forward(layer, Batch(np.arange(5), 0), values, lambda purpose: 0)
    passed = held.compare(values, targets, lambda purpose: 0)[1](1.0)
    for layer in reversed(layers):
        back = held.backward(layer, 0, passed, "inputs" if late else "all")
        passed = passed if back is None else back
    assert held.peak > 0
    if late:
        assert held.held == held.peak
        assert not gradient.any()
        for layer in layers:
            held.backward(layer, 0, None, "weights")
    assert held.held == 0
    torch.testing.assert_close(gradient, expected(inputs, targets))


def test_shared_weights_are_here_only_while_they_are_gathered() -> None:
    model = build()
    held = stage(model, sharing=(1, 2))
    assert held.shares == [slice(0, 15), slice(15, 25)]
    assert not held.has_weights(0)
    weights = torch.arange(30.0)
    held.set_weights(0, weights.tensor_split(2))
    assert (held.has_weights(0), held.has_weights(1), held.weights_held) == (True, False, 4 * 30)
    assert model[0].weight.flatten().tolist() == list(range(24))
    held.free_weights(0)
    assert (held.has_weights(0), held.weights_held) == (False, 0)
