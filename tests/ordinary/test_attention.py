"""A run evaluates the function that it has trained, where PyTorch's fused path for attention computes another one."""

from functools import partial
from itertools import product

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from manyhands import Processes, Task, lab
from manyhands.runs.folder import RunFolder
from own_loop import DATA, X, Y, assert_same, own_loop, specify, trained

pytestmark = pytest.mark.slow

SIZES = {"d_model": 4, "nhead": 2, "dim_feedforward": 8, "dropout": 0.0, "batch_first": True}
PLACES = torch.arange(3)


class Biased(nn.TransformerEncoderLayer):
    def forward(self, x):
        return super().forward(x, src_mask=PLACES.outer(PLACES + 1.0))


class Gated(nn.TransformerEncoderLayer):
    def _ff_block(self, x):
        return x.sigmoid() * super()._ff_block(x)


class Padded(nn.TransformerEncoder):
    def __init__(self, **sizes):
        super().__init__(nn.TransformerEncoderLayer(**sizes), 1)

    def forward(self, x):
        return super().forward(x, src_key_padding_mask=(PLACES == 2).expand(len(x), 3))


class LeftPadded(nn.TransformerDecoderLayer):
    """Its first position can attend to nothing."""

    def forward(self, x):
        padding = (PLACES == 0).expand(len(x), 3)
        return super().forward(x, x, tgt_mask=PLACES[:, None] < PLACES, tgt_key_padding_mask=padding)


def network(kind, frozen):
    body = nn.Linear(6, 12), nn.Unflatten(1, (3, 4)), kind(**SIZES)
    for layer in body:
        layer.requires_grad_(not frozen).train(not frozen)
    return nn.Sequential(*body, nn.Flatten(), nn.Linear(12, 8), nn.Tanh(), nn.Linear(8, 3))


def unfused_loss(model, rows):
    """PyTorch does not fuse a layer whose inputs need a gradient."""
    return F.cross_entropy(model(X[rows].clone().requires_grad_()), Y[rows])


in_full_batches = partial(specify, batch_size=24)
WAYS = {
    "torch": in_full_batches("all-reduce", kernels="torch"),
    "dense": in_full_batches("all-reduce", kernels="dense"),
    "zero": in_full_batches("zero:stage=3"),
    "processes": in_full_batches("zero:stage=3", cluster=Processes()),
    "pipeline": in_full_batches("pipeline"),
}


@pytest.mark.parametrize(
    ("kind", "frozen", "way"),
    [
        *product([Biased], [False], WAYS),
        *product([Padded], [True], ["torch", "dense", "zero"]),
        *(
            (Gated, False, "dense"),
            (Padded, False, "pipeline"),
            (LeftPadded, False, "dense"),
        ),
    ],
)
def test_the_test_loss_is_that_of_the_trained_function(kind, frozen, way, tmp_path):
    task = Task(model=partial(network, kind, frozen), **DATA)
    wanted = own_loop(in_full_batches("all-reduce"), task, task.model, unfused_loss)
    assert_same(trained(WAYS[way], task, tmp_path), wanted)
    (model := task.model()).load_state_dict(wanted)
    loss = pytest.approx(unfused_loss(model, slice(48, None)).item(), rel=1e-4)
    assert RunFolder(tmp_path).read_history()[-1]["test_loss"] == loss
    assert lab.evaluate(tmp_path, task=task).loss == loss
    assert torch.backends.mha.get_fastpath_enabled()
