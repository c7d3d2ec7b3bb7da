import pytest
import torch
from torch import nn

from manyhands import Task
from manyhands.learner.inspection.activations import saved_activations, total_bytes
from manyhands.learner.inspection.models import SMALL
from manyhands.learner.inspection.profiling import profile_of
from manyhands.plugins.zoo.models.text import Attention


def test_a_forward_pass_keeps_its_inputs_and_what_changes_them_but_not_weights() -> None:
    """Also not if weights and batch statistics are parts of one vector, as those of nodes are."""
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh())
    for tensor in (*model.parameters(), *model.buffers()):
        tensor.data = torch.ones(1000, dtype=tensor.dtype)[: tensor.numel()].view(tensor.shape)
    with saved_activations(model) as kept:
        model(torch.randn(10, 4))
    inputs, normalised, statistics, outputs = 10 * 4, 10 * 8, 2 * 8, 10 * 8
    assert total_bytes(kept) == 4 * (inputs + normalised + statistics + outputs)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_attention_keeps_as_much_without_values(dtype: torch.dtype) -> None:
    """On the device "meta", torch itself would keep a number for each pair of characters."""
    kept = []
    for device in ("cpu", "meta"):
        model = Attention(16, 2).to(device=device, dtype=dtype)
        with saved_activations(model) as found:
            model(torch.zeros(2, 100, 16, device=device, dtype=dtype))
        kept.append(total_bytes(found))
    assert kept[0] == kept[1]


class Choosy(nn.Module):
    """A large model that looks at the values of its inputs, as transformers do with padding."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(10, SMALL // 10), nn.Linear(SMALL // 10, 2))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.layers(inputs) if (inputs == 1).all() else inputs[:, :2]  # type: ignore[no-any-return]


@pytest.mark.slow
def test_models_may_look_at_the_values_of_their_inputs() -> None:
    samples = torch.ones(8, 10), torch.arange(8) % 2
    task = Task(model=Choosy, train=samples, test=samples)
    assert profile_of(task).passes.activation_bytes(4) == 4 * 4 * (10 + SMALL // 10)
