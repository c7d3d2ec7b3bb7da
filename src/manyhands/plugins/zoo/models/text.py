"""Language models that predict the next character, and their metrics."""

import math
from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands.tasks.layers.protocols import ResidualBranch
from manyhands.tasks.layers.shares import columns, rows
from manyhands.tasks.next_token import next_character
from manyhands.tasks.samples.tokens import IGNORED
from manyhands.tasks.shapes import without_weights
from manyhands.tasks.task import Metric
from manyhands.utils.errors import UserError
from manyhands.utils.measures import LOSS


class Embedding(nn.Module):
    """Character embeddings plus position embeddings: [b, t] to [b, t, width]."""

    never_recompute = True

    def __init__(self, characters: int, context: int, width: int) -> None:
        super().__init__()
        self.characters, self.places = nn.Embedding(characters, width), nn.Embedding(context, width)

    def forward(self, text: Tensor) -> Tensor:
        vectors: Tensor = self.characters(text)
        return vectors + self.places.weight[: text.shape[1]]


class Residual(nn.Module):
    """A residual block: x + inner(norm(x))."""

    def __init__(self, norm: nn.Module, inner: nn.Module) -> None:
        super().__init__()
        self.norm, self.inner = norm, inner

    def forward(self, x: Tensor) -> Tensor:
        change: Tensor = self.inner(self.norm(x))
        return x + change

    def tensor_parallel_branch(self) -> ResidualBranch:
        """The layers that compute what is added to the input. Workers can split the inner one."""
        return ResidualBranch(self.norm, self.inner)


class Attention(nn.Module):
    """Causal self-attention (Vaswani et al. 2017, https://arxiv.org/abs/1706.03762)."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.query_key_value = nn.Linear(width, 3 * width, bias=False)
        self.mix = nn.Linear(width, width, bias=False)

    def forward(self, vectors: Tensor) -> Tensor:
        parts = self.query_key_value(vectors).chunk(3, dim=2)
        query, key, value = (part.unflatten(2, (self.heads, -1)).transpose(1, 2) for part in parts)
        seen = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        mixed: Tensor = self.mix(seen.transpose(1, 2).flatten(2))
        return mixed

    def share(self, place: int, ways: int) -> "Attention":
        """The heads of one worker, if several workers split them."""
        if self.heads % ways:
            raise UserError(
                f"{self.heads} attention heads cannot be divided equally among {ways} workers: "
                f"use a number that divides {self.heads}"
            )
        part = without_weights(lambda: Attention(self.mix.out_features, self.heads // ways))
        part.query_key_value = columns(self.query_key_value, place, ways, groups=3)
        part.mix = rows(self.mix, place, ways)
        return part


class Dense(nn.Module):
    """The feed-forward block of a transformer. By default, its hidden layer is four times as wide."""

    def __init__(self, width: int, hidden: int | None = None) -> None:
        super().__init__()
        hidden = hidden or 4 * width
        self.up, self.down = nn.Linear(width, hidden, bias=False), nn.Linear(hidden, width, bias=False)

    def forward(self, vectors: Tensor) -> Tensor:
        changed: Tensor = self.down(F.gelu(self.up(vectors)))
        return changed

    def share(self, place: int, ways: int) -> "Dense":
        """The hidden units of one worker, if several workers split them."""
        part = without_weights(lambda: Dense(self.up.in_features))
        part.up, part.down = columns(self.up, place, ways), rows(self.down, place, ways)
        return part


class Recurrent(nn.Module):
    """An LSTM layer (Hochreiter & Schmidhuber 1997): [b, t, width] to the same shape."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.cells = nn.LSTM(width, width, batch_first=True)

    def forward(self, vectors: Tensor) -> Tensor:
        outputs: Tensor = self.cells(vectors)[0]
        return outputs


def gpt(context: int, characters: int, *, layers: int = 4, heads: int = 4, width: int = 128) -> nn.Sequential:
    """GPT-2 (Radford et al. 2019): each layer has a residual attention block and a residual dense block.

    The defaults are nanoGPT's small setting (https://github.com/karpathy/nanoGPT): 0.8 million parameters.
    """
    if width % heads:
        raise UserError(f"width {width} cannot be divided among {heads} heads")
    blocks: list[nn.Module] = [Embedding(characters, context, width)]
    for _ in range(layers):
        for inner in (Attention(width, heads), Dense(width)):
            blocks.append(Residual(nn.LayerNorm(width, bias=False), inner))
    return initialised(
        nn.Sequential(*blocks, nn.LayerNorm(width, bias=False), nn.Linear(width, characters, bias=False))
    )


def initialised(model: nn.Sequential) -> nn.Sequential:
    """Give the matrices of a transformer the small random values of GPT-2, and return it."""
    for parameter in model.parameters():
        if parameter.dim() > 1:
            nn.init.normal_(parameter, std=0.02)
    return model


def lstm(context: int, characters: int, *, layers: int = 2, width: int = 128) -> nn.Sequential:
    """Any number of LSTM layers between an embedding and a dense layer."""
    return nn.Sequential(
        nn.Embedding(characters, width), *(Recurrent(width) for _ in range(layers)), nn.Linear(width, characters)
    )


BUILDERS: dict[str, Callable[..., nn.Sequential]] = {"gpt": gpt, "lstm": lstm}


def all_right(outputs: Tensor, targets: Tensor) -> Tensor:
    """1 for each text in which all characters are predicted correctly, otherwise 0."""
    return ((outputs.argmax(2) == targets) | (targets == IGNORED)).all(1).float()


def _perplexity(loss: float) -> float:
    return math.exp(loss)


PERPLEXITY = Metric(name="perplexity", of=next_character, finish=_perplexity, higher_is_better=False)
RIGHT = Metric(name="accuracy", of=all_right, share=True)
METRICS = {"text": (LOSS, PERPLEXITY), "sums": (RIGHT, LOSS)}
"""by the format of the dataset"""


@torch.no_grad()
def continue_text(
    module: nn.Module,
    text: Tensor,
    length: int,
    context: int,
    temperature: float,
    seed: int,
    characters: int | None = None,
) -> Tensor:
    """Continue a text, int64 [t], by ``length`` characters. Temperature 0 always takes the most likely one.

    ``characters``: how many there are, if the model has more tokens.
    """
    generator = torch.Generator().manual_seed(seed)
    module.eval()
    for _ in range(length):
        logits = module(text[None, -context:])[0, -1, :characters].double()
        if temperature:  # without the maximum, a tiny temperature would give inf - inf
            drawn = ((logits - logits.max()) / temperature).softmax(0).multinomial(1, generator=generator)
        else:
            drawn = logits.argmax()[None]
        text = torch.cat([text, drawn])
    return text
