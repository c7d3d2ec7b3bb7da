"""What is found out block by block is true for the whole model."""

import pytest
import torch
from torch import nn

from manyhands.learner.inspection.activations import saved_activations, total_bytes
from manyhands.learner.parallel.passes import try_pass
from manyhands.plugins.zoo.models import build
from manyhands.tasks.shapes import without_weights
from measured import measure_cost


def own() -> nn.Module:
    """Neighbours that keep the same tensor, or pass it on as it is, also at both ends."""
    return nn.Sequential(
        nn.Flatten(), nn.Linear(6, 8), nn.ReLU(), nn.Unflatten(1, (2, 4)), nn.Identity(), nn.Flatten(), nn.ReLU(),
        nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1)), nn.Tanh(), nn.Sigmoid(), nn.Flatten(),
    )  # fmt: skip


MODELS = {
    "own": (own, torch.zeros(5, 2, 3)),
    "mlp": (lambda: build("mlp", (1, 8, 8), 10), torch.zeros(5, 1, 8, 8)),
    "lenet5": (lambda: build("lenet5", (1, 28, 28), 10), torch.zeros(5, 1, 28, 28)),
    "gpt": (lambda: build("gpt", (16,), 10, width=32), torch.zeros(5, 16, dtype=torch.int64)),
    "lstm": (lambda: build("lstm", (16,), 10), torch.zeros(5, 16, dtype=torch.int64)),
}


@pytest.mark.parametrize("trained", [False, True], ids=["data", "activations"])
@pytest.mark.parametrize("name", MODELS)
def test_blocks_and_the_whole(name: str, trained: bool) -> None:
    make, inputs = MODELS[name]
    model = make()
    if trained and inputs.is_floating_point():
        inputs = inputs.clone().requires_grad_()
    with saved_activations(model) as found:
        outputs = model(inputs)
    one = try_pass(model, inputs)
    assert sum(one.saved.values()) == total_bytes(found)
    assert (one.outputs.shape, one.outputs.dtype) == (outputs.shape, outputs.dtype)
    assert one.flops == measure_cost(model, inputs[:1].detach()).forward_flops


@pytest.mark.slow
def test_equal_blocks_are_tried_once(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    forward = nn.LayerNorm.forward
    monkeypatch.setattr(nn.LayerNorm, "forward", lambda self, x: calls.append(x.shape) or forward(self, x))
    model = without_weights(lambda: build("gpt", (16,), 10, layers=50, width=48))
    try_pass(model, torch.zeros(3, 16, dtype=torch.int64, device="meta"))
    assert len(calls) == 6  # attention, dense and the last norm, each also to count its operations
