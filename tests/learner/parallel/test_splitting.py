"""Workers that split the layers of a language model compute what it does, however a user has changed it."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn

from manyhands.learner.parallel.splitting import Splitting, can_split, divides_positions, ends_of
from manyhands.plugins.zoo.models.llama import Gated, TransformerLayer, llama
from manyhands.plugins.zoo.models.text import Residual
from manyhands.tasks.layers.protocols import ResidualBranch
from manyhands.tasks.layers.vocabulary import EmbeddingShare, Head, HeadShare, TokenEmbedding
from manyhands.tasks.samples.tokens import IGNORED

Change = Callable[[nn.Module], object]


def with_forward(layer: nn.Module) -> None:
    kind = type(layer)
    layer.__class__ = type("Own", (kind,), {"forward": lambda self, x: 2 * kind.forward(self, x)})


def with_replaced_method(layer: nn.Module) -> None:
    usual = layer.forward
    layer.forward = lambda x: 2 * usual(x)


def with_hook(layer: nn.Module) -> None:
    layer.register_forward_hook(lambda _, __, outputs: 2 * outputs)


def with_hook_of_gradient(layer: nn.Module) -> None:
    layer.get_parameter("weight").register_hook(torch.neg)  # type: ignore[no-untyped-call]


CHANGES = [with_forward, with_replaced_method, with_hook]


def changed(kind: type[nn.Module], change: Change) -> list[nn.Module]:
    """The blocks of a Llama in which the first layer of this kind is changed."""
    model = llama(4, 5, layers=1, width=8)
    change(next(layer for layer in model.modules() if isinstance(layer, kind)))
    return list(model)


def splits_body(blocks: list[nn.Module]) -> bool:
    return any(layer.share for layer in Splitting().layers(blocks, 0, 2))


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        *((kind, change) for kind in (TransformerLayer, Residual, Gated, nn.Linear) for change in CHANGES),
        (nn.Linear, with_hook_of_gradient),
    ],
)
def test_a_changed_block_stays_whole(kind: type[nn.Module], change: Change) -> None:
    blocks = changed(kind, change)
    assert not splits_body(blocks)
    assert not divides_positions(blocks)


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        *((kind, change) for kind in (TokenEmbedding, Head) for change in CHANGES),
        (TokenEmbedding, with_hook_of_gradient),
        (TokenEmbedding, lambda layer: setattr(layer, "padding_idx", 0)),
        (Head, lambda layer: setattr(layer, "dense", nn.Linear(8, 5, bias=True))),
        (Head, lambda layer: with_hook(layer.dense)),
    ],
)
def test_a_changed_vocabulary_stays_whole(kind: type[nn.Module], change: Change) -> None:
    blocks = changed(kind, change)
    assert ends_of(blocks) is None
    assert splits_body(blocks)


def test_a_subclass_with_the_same_forward_pass_is_split() -> None:
    blocks = changed(Gated, lambda layer: setattr(layer, "__class__", type("Own", (Gated,), {})))
    assert splits_body(blocks)
    assert divides_positions(blocks)


def test_a_block_that_declares_its_branch_is_split() -> None:
    class Block(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.before, self.gated = nn.LayerNorm(8), Gated(8, 4)

        def forward(self, x: Tensor) -> Tensor:
            return x + self.gated(self.before(x))

        def tensor_parallel_branch(self) -> ResidualBranch:
            return ResidualBranch(self.before, self.gated)

    block, x = Block(), torch.randn(3, 8)
    layers = [layer for place in range(2) for layer in Splitting().layers([block], place, 2)]
    assert [layer.adds for layer in layers] == [True, True]
    torch.testing.assert_close(x + sum(layer.share(layer.whole(x)) for layer in layers), block(x))


def test_other_layers_may_need_all_positions() -> None:
    embedding, *rest = llama(4, 5, layers=1, width=8)
    assert not divides_positions([embedding, nn.Softmax(dim=1), *rest])
    assert not divides_positions(changed(Residual, lambda layer: setattr(layer, "norm", nn.GroupNorm(1, 4))))


@pytest.mark.parametrize("token", [5, -100])
def test_shares_refuse_a_token_that_no_worker_has(token: int) -> None:
    def predict(target: int) -> Tensor:
        return HeadShare(torch.ones(5, 8), 0, 2).forward(torch.ones(1, 1, 8), torch.tensor([[target]]))

    assert predict(IGNORED).isfinite().all()
    with pytest.raises(IndexError):
        predict(token)
    with pytest.raises(IndexError):
        EmbeddingShare(torch.ones(5, 8), 0, 2)(torch.tensor([[token]]))


@pytest.mark.parametrize("name", ["residual_blocks", "residual_branch", "blocks", "branch"])
def test_a_block_with_the_usual_names_of_a_resnet_stays_whole(name: str) -> None:
    block = type("Block", (nn.Identity,), {name: lambda self, count: []})()
    assert not can_split(block)
