"""A language model in the shape of Llama (Grattafiori et al. 2024, https://arxiv.org/abs/2407.21783).

It has RMSNorm, rotary positions, grouped-query attention and SwiGLU. With the same weights, it computes the same as
``LlamaForCausalLM`` of transformers without ``rope_scaling``. Workers can split all its layers, also the vocabulary.
"""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands.plugins.zoo.models.text import Dense, Residual, initialised
from manyhands.tasks.layers.shares import columns, rows
from manyhands.tasks.layers.vocabulary import Head, TokenEmbedding
from manyhands.tasks.shapes import without_weights
from manyhands.utils.errors import UserError

EPSILON = 1e-5
"""of the norms"""


class GroupedAttention(nn.Module):
    """Causal self-attention with rotary positions, in which groups of heads share their keys and values.

    Ainslie et al. 2023, https://arxiv.org/abs/2305.13245
    """

    def __init__(self, width: int, heads: int, kv_heads: int, head_width: int, theta: float) -> None:
        super().__init__()
        self.heads, self.kv_heads, self.head_width, self.theta = heads, kv_heads, head_width, theta
        self.query = nn.Linear(width, heads * head_width, bias=False)
        self.key = nn.Linear(width, kv_heads * head_width, bias=False)
        self.value = nn.Linear(width, kv_heads * head_width, bias=False)
        self.mix = nn.Linear(heads * head_width, width, bias=False)

    def forward(self, vectors: Tensor) -> Tensor:
        query, key, value = (
            layer(vectors).unflatten(2, (-1, self.head_width)).transpose(1, 2)
            for layer in (self.query, self.key, self.value)
        )
        cos, sin = _angles(query, self.theta)
        query, key = _rotate(query, cos, sin), _rotate(key, cos, sin)
        grouped = self.kv_heads < self.heads
        if grouped and value.is_cuda and value.dtype != torch.bfloat16:
            # Of CUDA's fused kernels, only FlashAttention takes groups. It needs 16 bits, and a GPU that has bfloat16.
            key, value = (
                one.unsqueeze(2).expand(-1, -1, self.heads // self.kv_heads, -1, -1).flatten(1, 2)
                for one in (key, value)
            )
            grouped = False
        seen = F.scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=grouped)
        mixed: Tensor = self.mix(seen.transpose(1, 2).flatten(2))
        return mixed

    def share(self, place: int, ways: int) -> "GroupedAttention":
        """The groups of heads of one worker, if several workers split them."""
        if self.kv_heads % ways:
            raise UserError(
                f"{self.kv_heads} key-value heads cannot be divided equally among {ways} workers: "
                f"use a number that divides {self.kv_heads}"
            )
        sizes = self.mix.out_features, self.heads // ways, self.kv_heads // ways, self.head_width
        part = without_weights(lambda: GroupedAttention(*sizes, self.theta))
        part.query, part.key, part.value = (columns(layer, place, ways) for layer in (self.query, self.key, self.value))
        part.mix = rows(self.mix, place, ways)
        return part


def _angles(like: Tensor, theta: float) -> tuple[Tensor, Tensor]:
    """Cosines and sines [t, d / 2] of the rotary positions of vectors [..., t, d] (Su et al. 2021, RoFormer)."""
    length, width = like.shape[-2:]
    frequencies = 1 / theta ** (torch.arange(0, width, 2, device=like.device, dtype=torch.float32) / width)
    angles = torch.arange(length, device=like.device, dtype=torch.float32)[:, None] * frequencies
    return angles.cos().to(like.dtype), angles.sin().to(like.dtype)


def _rotate(vectors: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Turn each pair of numbers i and i + d / 2 by its angle."""
    first, second = vectors.chunk(2, dim=-1)
    return torch.cat([first * cos - second * sin, second * cos + first * sin], dim=-1)


class Gated(nn.Module):
    """The feed-forward block SwiGLU (Shazeer 2020, https://arxiv.org/abs/2002.05202)."""

    def __init__(self, width: int, hidden: int) -> None:
        super().__init__()
        self.gate, self.up = nn.Linear(width, hidden, bias=False), nn.Linear(width, hidden, bias=False)
        self.down = nn.Linear(hidden, width, bias=False)

    def forward(self, vectors: Tensor) -> Tensor:
        changed: Tensor = self.down(F.silu(self.gate(vectors)) * self.up(vectors))
        return changed

    def share(self, place: int, ways: int) -> "Gated":
        """The hidden units of one worker, if several workers split them."""
        part = without_weights(lambda: Gated(self.up.in_features, self.up.out_features))
        part.gate, part.up = columns(self.gate, place, ways), columns(self.up, place, ways)
        part.down = rows(self.down, place, ways)
        return part


class TransformerLayer(nn.Module):
    """Attention, then a feed-forward block. ZeRO, pipelines and recomputation take both as one block."""

    def __init__(self, attention: Residual, dense: Residual) -> None:
        super().__init__()
        self.attention, self.dense = attention, dense

    def forward(self, vectors: Tensor) -> Tensor:
        changed: Tensor = self.dense(self.attention(vectors))
        return changed

    def tensor_parallel_blocks(self) -> tuple[Residual, Residual]:
        """The two halves of the layer. Workers split one after the other."""
        return self.attention, self.dense


def llama(
    context: int,
    characters: int,
    *,
    layers: int = 4,
    heads: int = 4,
    kv_heads: int | None = None,
    width: int = 128,
    head_width: int | None = None,
    hidden: int | None = None,
    vocabulary: int | None = None,
    theta: int = 10_000,
    gated: bool = True,
    tied: bool = False,
) -> nn.Sequential:
    """Maps tokens, int64 [b, t], to logits [b, t, vocabulary], for any length t.

    kv_heads: heads of keys and values; default: as many as ``heads``.
    head_width: default: width / heads.
    hidden: units of a feed-forward block; default: 8/3 · width, rounded up to a multiple of 32.
    vocabulary: default: the characters. More tokens cost time and memory, although the data does not have them.
    theta: the base of the rotary positions.
    gated: otherwise, feed-forward blocks are those of GPT, with 4 · width units by default.
    tied: whether the output layer has the weights of the embedding.
    """
    kv_heads, vocabulary = kv_heads or heads, vocabulary or characters
    if head_width is None and width % heads:
        raise UserError(f"width {width} cannot be divided among {heads} heads")
    head_width = head_width or width // heads
    if head_width % 2:
        raise UserError(f"rotary positions need heads of an even width, not {head_width}: change width or heads")
    if heads % kv_heads:
        raise UserError(f"{heads} heads cannot form {kv_heads} equal groups: kv_heads must divide heads")
    if vocabulary < characters:
        raise UserError(f"the data has {characters} characters, so vocabulary must be at least {characters}")
    hidden = hidden or (32 * -(-width // 12) if gated else 4 * width)

    def residual(inner: nn.Module) -> Residual:
        return Residual(nn.RMSNorm(width, EPSILON), inner)

    embedding, head = TokenEmbedding(vocabulary, width), Head(nn.RMSNorm(width, EPSILON), width, vocabulary)
    if tied:
        head.dense.weight = embedding.weight
    body = [
        TransformerLayer(
            residual(GroupedAttention(width, heads, kv_heads, head_width, theta)),
            residual(Gated(width, hidden) if gated else Dense(width, hidden)),
        )
        for _ in range(layers)
    ]
    return initialised(nn.Sequential(embedding, *body, head))
