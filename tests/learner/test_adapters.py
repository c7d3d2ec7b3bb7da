"""Adapters of dense layers: which layers get one, and a ``state_dict`` that does the same without them."""

import pytest
import torch
from torch import Tensor, nn

from manyhands.learner.adapters import Adapter, adapt
from manyhands.nodes.layout import Layout
from manyhands.utils.errors import UserError


class Tied(nn.Module):
    """PyTorch computes the transformer's layer without calling its parts, if nobody has changed them."""

    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Embedding(7, 8)
        self.mixer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        self.inner = nn.Linear(8, 8)
        self.output = nn.Linear(8, 7)
        self.output.weight = self.letters.weight

    def forward(self, text: Tensor) -> Tensor:
        logits: Tensor = self.output(self.inner(self.mixer(self.letters(text))))
        return logits


@pytest.mark.parametrize("exact", [False, True])
def test_the_state_is_that_of_a_model_that_does_the_same(exact: bool) -> None:
    torch.manual_seed(0)
    model, plain, text = Tied(), Tied(), torch.arange(7)[None]
    plain.load_state_dict(model.state_dict())
    with torch.no_grad():
        before = plain.eval()(text)
        adapt(model, rank=3, scale=0.5, exact=exact).eval()
        assert torch.allclose(model(text), before, atol=1e-6)
        for name, parameter in model.named_parameters():
            if parameter.requires_grad:
                assert ".adapter." in name
                parameter.normal_()
        plain.load_state_dict(model.state_dict())
        assert not torch.allclose(plain(text), before, atol=0.1)
        assert torch.allclose(plain(text), model(text), atol=1e-5)


def test_layers_are_chosen_by_name() -> None:
    def adapted(names: str) -> list[str]:
        return [name for name, part in adapt(Tied(), 3, 1.0, names).named_modules() if isinstance(part, Adapter)]

    assert adapted("*") == ["mixer.linear1.adapter", "mixer.linear2.adapter", "inner.adapter"]
    assert adapted("mixer.*2") == ["mixer.linear2.adapter"]
    with pytest.raises(UserError, match="no dense layer called 'output': choose from mixer"):
        adapted("output")
    with pytest.raises(UserError, match="it has none that can have an adapter"):
        adapt(nn.Sequential(nn.Conv2d(1, 1, 3)), 3, 1.0)


def test_compression_finds_the_matrices_in_a_reply_with_batch_statistics() -> None:
    layout = Layout.of(adapt(nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8)), 2, 1.0, exact=True))
    assert layout.layers(12 + 16 + 16) == ((2, 6), (8, 2), (16,))


def test_small_changes_of_a_layer_in_bfloat16_are_trained_and_saved() -> None:
    torch.manual_seed(0)
    layer = adapt(nn.Linear(8, 8).bfloat16(), rank=2, scale=1.0)
    outputs = layer(torch.ones(1, 8, dtype=torch.bfloat16))
    outputs.sum().backward()
    a, b = layer.adapter.a.weight, layer.adapter.b.weight
    assert outputs.dtype == torch.bfloat16
    assert torch.allclose(b.grad, a.sum(1).expand(8, 2))
    nn.init.constant_(b, 1e-4)
    assert torch.allclose(layer.state_dict()["weight"] - layer.weight, b @ a, atol=1e-7)
