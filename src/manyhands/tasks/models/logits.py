"""Losses of language models, whose logits can take more memory than all other activations."""

from collections.abc import Callable

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

MANY, PARTS = 2**26, 16


def by_token(function: Callable[[Tensor, Tensor], Tensor], logits: Tensor, targets: Tensor) -> Tensor:
    """[b, t, …] for logits [b, t, vocabulary] and targets [b, t], from a function of rows of them, in float32.

    `MANY` logits of 16 bits are converted in `PARTS`, and again in the backward pass. That changes no bit, and the peak
    is about 6 bytes for each instead of 12.
    """

    def converted(logits: Tensor, targets: Tensor) -> Tensor:
        return function(logits.float(), targets)

    rows, wanted = logits.flatten(0, 1), targets.flatten()
    if rows.numel() < MANY or rows.element_size() > 2:
        found = converted(rows, wanted)
    else:
        parts = zip(rows.chunk(PARTS), wanted.chunk(PARTS), strict=True)
        found = torch.cat([checkpoint(converted, *part, use_reentrant=False) for part in parts])
    return found.view(*targets.shape, *found.shape[1:])
