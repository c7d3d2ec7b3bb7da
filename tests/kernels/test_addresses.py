"""No kernel gets a tensor of another type, size or layout than it expects."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

from manyhands.kernels import native
from manyhands.kernels.dense.layers import multiply
from manyhands.kernels.dense.mode import DenseKernels
from manyhands.kernels.images import updates
from manyhands.kernels.images.mode import ImageKernels
from manyhands.kernels.team import Team
from manyhands.kernels.transformer import TransformerGradient
from manyhands.learner.fallback import Unsupported
from manyhands.learner.loss import CrossEntropy, Objective
from manyhands.optim.optimizers import SGD
from manyhands.plugins.zoo.models import build
from manyhands.tasks.task import Task

REFUSED = "a native kernel expected|native kernels need"


@pytest.fixture(autouse=True)
def kernels():
    try:
        native.library()
    except Unsupported as reason:
        pytest.skip(str(reason))


def spoiled(tensor):
    """With another type, too short, with gaps, and on another device."""
    tensor = tensor.detach()
    narrow = tensor.to(torch.bfloat16 if tensor.is_floating_point() else torch.int8)
    return narrow, tensor.flatten()[1:].clone(), torch.stack([tensor, tensor], -1)[..., 0], tensor.to("meta")


class Suspicious(Team):
    """Before each call, it tries the same with each of its tensors spoiled."""

    def __init__(self):
        super().__init__()
        self.kernels = set()

    def run(self, kernel, arguments, **tensors):
        for name, tensor in tensors.items():
            for wrong in () if tensor is None else spoiled(tensor):
                with pytest.raises(RuntimeError, match=REFUSED):
                    super().run(kernel, arguments, **tensors | {name: wrong})
                self.kernels.add(kernel)
        super().run(kernel, arguments, **tensors)


def test_the_kernels_of_layers_check_each_tensor():
    convolutions = nn.Conv2d(3, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(16, 16, 3, padding=1)
    model, team = nn.Sequential(*convolutions, nn.BatchNorm2d(16), nn.ReLU()), Suspicious()
    with ImageKernels(team):
        loss = model(torch.randn(4, 3, 32, 32)).sum()
    loss.backward()
    with DenseKernels(team):
        F.gelu(torch.randn(4, 4))
    updates.descend(team, SGD(), torch.ones(40), updates.clear(team, torch.ones(40), 0.0), {}, 0.1)
    layers = {"direct", "winograd", "gate", "pool", "pool_backward", "moments", "norm", "norm_backward", "activate"}
    assert team.kernels == layers | {"clear", "descend"}


def test_the_kernels_of_transformers_check_each_tensor():
    model, tokens, team = build("gpt", (8,), 11, layers=1, heads=2, width=16), torch.randint(11, (4, 8)), Suspicious()
    task = Task(model=model, train=(tokens, tokens), test=(tokens, tokens))
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    TransformerGradient(model, task, CrossEntropy(), team).add(torch.zeros_like(weights), weights, [(tokens, tokens)])
    assert team.kernels == {"transformer"}


def test_a_product_checks_its_factors_and_its_result():
    a, b, c = torch.ones(3, 4), torch.ones(4, 5), torch.ones(3, 5)
    for operands in ((a.double(), b, c), (a, b[1:], c), *((a, b, wrong) for wrong in spoiled(c))):
        with pytest.raises(RuntimeError, match=REFUSED):
            multiply(Team(), operands[0], operands[1], (3, 5), added_to=operands[2])


def test_the_kernels_of_small_models_check_each_vector():
    model, inputs, targets = nn.Linear(6, 2), torch.randn(4, 6), torch.arange(4) % 2
    task = Task(model=model, train=(inputs, targets), test=(inputs, targets))
    kernel, right, sgd = native.NativeGradient(model, task, CrossEntropy()), torch.zeros(14), SGD(momentum=0.9)

    def train(weights=right, momentum=right, offset=None, rows=np.int64):
        state, objective = {"momentum": momentum}, Objective(offset=offset)
        kernel.train(weights, inputs, targets, np.arange(4, dtype=rows), [4], sgd, state, 0.1, objective)

    calls = (
        lambda wrong: kernel.add(wrong, right, inputs, targets, 4, 0),
        lambda wrong: kernel.add(right, wrong, inputs, targets, 4, 0),
        lambda wrong: kernel.outputs(wrong, inputs),
        lambda wrong: train(weights=wrong),
        lambda wrong: train(momentum=wrong),
        lambda wrong: train(offset=wrong),
        lambda _: train(rows=np.int32),
    )
    for wrong in spoiled(right):
        assert not kernel.takes(sgd, Objective(offset=wrong))
        for call in calls:
            with pytest.raises(RuntimeError, match=REFUSED):
                call(wrong)
