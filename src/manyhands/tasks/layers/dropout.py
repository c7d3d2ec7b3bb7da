"""Dropout that draws the same masks on every cluster."""

import torch
from torch import Tensor, nn


class Dropout(nn.Module):
    """Dropout with seeded masks (Srivastava et al. 2014, https://jmlr.org/papers/v15/srivastava14a.html).

    Like ``nn.Dropout``: in training, each number is 0 with probability ``rate`` and otherwise divided by 1 − rate. The
    learner sets a new ``seed`` for each batch, so that learners in several threads do not share a random generator;
    a module is then used once per forward pass. Without a seed, the mask comes from torch's global generator. A GPU
    draws another mask than the processor from the same seed.
    """

    number = 0
    """its index among the dropouts of the model, if workers divide it"""

    def __init__(self, rate: float) -> None:
        super().__init__()
        assert 0 <= rate < 1
        self.rate = rate
        self.seed: int | None = None
        self.drawn: Tensor | None = None
        """the mask, if it was drawn before the forward pass"""

    def forward(self, x: Tensor) -> Tensor:
        if not (self.training and self.rate):
            return x
        return x * (self.mask(torch.empty_like(x)) if self.drawn is None else self.drawn)

    def mask(self, x: Tensor) -> Tensor:
        """Fill a tensor with the factors of the current seed."""
        generator = None if self.seed is None else torch.Generator(x.device).manual_seed(self.seed)
        keep = 1 - self.rate
        return x.bernoulli_(keep, generator=generator).div_(keep)
