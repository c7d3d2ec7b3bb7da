"""The first and the last layer of a language model, and their shares if workers divide the vocabulary.

As in Megatron-LM (Shoeybi et al. 2019, https://arxiv.org/abs/1909.08053, section 3), each worker has the rows of some
tokens. No worker has all logits: for each position, n workers add up n + 1 numbers, from which the loss follows
(`manyhands.tasks.next_token.next_token_of_shares`).
"""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands.tasks.next_token import by_token
from manyhands.tasks.samples.tokens import IGNORED
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import shard


class TokenEmbedding(nn.Embedding):
    """An embedding whose rows workers can divide: tokens [b, t] to [b, t, width]."""


class Head(nn.Module):
    """The last norm and the output layer: [b, t, width] to logits [b, t, vocabulary]."""

    never_recompute = True

    def __init__(self, norm: nn.Module, width: int, vocabulary: int) -> None:
        super().__init__()
        self.norm, self.dense = norm, nn.Linear(width, vocabulary, bias=False)

    def forward(self, vectors: Tensor) -> Tensor:
        logits: Tensor = self.dense(self.norm(vectors))
        return logits


class _Rows(nn.Module):
    """The rows of one worker of a matrix [vocabulary, width]."""

    def __init__(self, weight: Tensor, place: int, ways: int) -> None:
        super().__init__()
        if len(weight) < ways:
            raise UserError(f"a vocabulary of {len(weight)} tokens cannot be divided among {ways} workers")
        rows = shard(len(weight), place, ways)
        self.place, self.ways, self.first, self.vocabulary = place, ways, rows.start, len(weight)
        self.weight = nn.Parameter(weight.detach()[rows].clone(), requires_grad=weight.requires_grad)

    def find(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        """For each token [b, t], its row here or any other one, and whether it is here.

        As a whole embedding does, it raises IndexError for a token that no worker has.
        """
        every = torch.arange(self.vocabulary, device=tokens.device) - self.first
        rows = F.embedding(tokens, every[:, None])[..., 0]
        nearest = rows.clamp(0, len(self.weight) - 1)
        return nearest, nearest == rows


class EmbeddingShare(_Rows):
    """The vectors of this worker's tokens, and zeros for all others."""

    def forward(self, tokens: Tensor) -> Tensor:
        rows, here = self.find(tokens)
        return F.embedding(rows, self.weight) * here[..., None]


class HeadShare(_Rows):
    """Computes the logits of this worker's tokens, and returns what the loss needs of them: float32 [b, t, ways + 1].

    The log of the sum of their exponentials is at this worker's place. The last number is the logit of the target, if
    that is here. All other numbers are zero. Without targets, only the shape is right.
    """

    def forward(self, vectors: Tensor, targets: Tensor | None = None) -> Tensor:
        logits = F.linear(vectors, self.weight)
        if targets is None:
            targets = logits.new_zeros(logits.shape[:2], dtype=torch.int64)
        rows, here = self.find(targets.masked_fill(targets == IGNORED, 0))
        normaliser, wanted = by_token(_normaliser_and_logit, logits, rows).chunk(2, dim=2)
        return torch.cat([F.pad(normaliser, (self.place, self.ways - 1 - self.place)), wanted * here[..., None]], dim=2)


def _normaliser_and_logit(logits: Tensor, targets: Tensor) -> Tensor:
    return torch.cat([logits.logsumexp(1, keepdim=True), logits.gather(1, targets[:, None])], dim=1)
