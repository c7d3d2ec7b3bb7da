"""Models without weights have the shapes of real ones."""

import pytest
import torch
from torch import nn

from manyhands.nodes.layout import Layout
from manyhands.plugins.zoo.models import build
from manyhands.tasks.shapes import without_weights


@pytest.mark.parametrize(("model", "shape"), [("resnet18", (3, 32, 32)), ("gpt", (16,)), ("lstm", (16,))])
def test_shapes_without_values(model: str, shape: tuple[int, ...]) -> None:
    state = torch.random.get_rng_state()
    bare = without_weights(lambda: build(model, shape, 10))
    assert torch.random.get_rng_state().equal(state)
    assert all(parameter.is_meta for parameter in bare.parameters())
    assert Layout.of(bare) == Layout.of(build(model, shape, 10))


def test_models_that_need_values_are_built_with_them_first() -> None:
    """Such as pretrained ones."""

    def pretrained() -> nn.Module:
        model = nn.Linear(3, 2)
        assert model.weight.sum().item()  # fails without weights
        return model

    state = torch.random.get_rng_state()
    bare = without_weights(pretrained)
    assert torch.random.get_rng_state().equal(state)
    assert [(parameter.is_meta, list(parameter.shape)) for parameter in bare.parameters()] == [
        (True, [2, 3]),
        (True, [2]),
    ]


def test_loading_weights_on_meta_warns_of_nothing(recwarn: pytest.WarningsRecorder) -> None:
    saved = nn.Linear(3, 2).state_dict()

    def pretrained() -> nn.Module:
        (model := nn.Linear(3, 2)).load_state_dict(saved)
        return model

    assert without_weights(pretrained).weight.is_meta
    assert not recwarn.list
