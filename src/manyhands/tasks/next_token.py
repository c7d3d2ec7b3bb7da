"""The loss of a language model that predicts the next token. Its logits can outweigh all other activations."""

from collections.abc import Callable
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from manyhands.tasks.samples.tokens import IGNORED

MANY, PARTS = 2**26, 16


def next_character(outputs: Tensor, targets: Tensor) -> Tensor:
    """Cross-entropy in nats per character, a mean for each text: logits [b, t, characters], targets int64 [b, t]."""
    losses = by_token(partial(F.cross_entropy, ignore_index=IGNORED, reduction="none"), outputs, targets)
    return losses.sum(1) / (targets != IGNORED).sum(1)


def next_token_of_shares(sums: Tensor, targets: Tensor) -> Tensor:
    """The loss `next_character` if workers divide the vocabulary; ``sums`` adds up what their `HeadShare`s return."""
    counted = targets != IGNORED
    losses = sums[..., :-1].logsumexp(2) - sums[..., -1]
    return (losses * counted).sum(1) / counted.sum(1)


def by_token(function: Callable[[Tensor, Tensor], Tensor], logits: Tensor, targets: Tensor) -> Tensor:
    """[b, t, …] for logits [b, t, vocabulary] and targets [b, t], from a function of rows of them, in float32.

    `MANY` logits of 16 bits are converted in `PARTS`, and again in the backward pass. That changes no bit, and the peak
    is about 6 bytes for each instead of 12.
    """

    def converted(logits: Tensor, targets: Tensor) -> Tensor:
        return function(logits.float(), targets)

    rows, wanted = logits.flatten(0, 1), targets.flatten()
    if rows.numel() < MANY or rows.element_size() > 2:
        values = converted(rows, wanted)
    else:
        parts = zip(rows.chunk(PARTS), wanted.chunk(PARTS), strict=True)
        values = torch.cat([checkpoint(converted, *part, use_reentrant=False) for part in parts])
    return values.view(*targets.shape, *values.shape[1:])
