"""A subclass of any federated method can send further tensors to its clients."""

import pytest
import torch
from torch import nn

from manyhands import Specification, Task, train
from manyhands.strategies import STRATEGIES
from manyhands.strategies.federated import Federated

pytestmark = pytest.mark.slow

METHODS = [name for name, kind in STRATEGIES.items() if issubclass(kind, Federated)]


def network():
    return nn.Sequential(nn.Linear(4, 6), nn.LayerNorm(6), nn.Linear(6, 2))


def last_loss(strategy, out):
    inputs = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    data = inputs, inputs[:, :2].argmax(1)
    specification = Specification(strategy=strategy, workers=2, rounds=2, batch_size=8)
    return train(specification, task=Task(model=network, train=data, test=data), out=out).history[-1]["test_loss"]


@pytest.mark.parametrize("method", METHODS)
def test_a_further_tensor_reaches_the_local_loss(method, tmp_path):
    class Sending(STRATEGIES[method]):
        def outgoing(self, node):
            return *super().outgoing(node), torch.tensor([7.0])

    class Reading(Sending):
        def local_loss(self, model, batch, local):
            return local.task_loss(model, batch) * (local.received[-1][0] - 6)

    own = Sending() if method == "fedsgd" else Reading()  # it takes no local steps
    assert last_loss(own, tmp_path / "own") == pytest.approx(last_loss(method, tmp_path / "plain"), rel=1e-5)
