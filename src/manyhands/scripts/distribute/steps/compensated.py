"""Weights of 16 bits that can add up small changes, at one more byte each."""

from dataclasses import dataclass

import torch
from torch import Tensor

from manyhands.updates.chunks import Sliced

UNIT = torch.finfo(torch.bfloat16).eps / 254
"""rounding changes a number by at most 127 times this share of it"""


@dataclass(frozen=True)
class CompensatedVector:
    """A `Sliced` vector that keeps what the ``rounded`` one loses in an assignment, as Kahan's summation does.

    The ``errors``, int8, are relative to the numbers, so they stay small whatever the optimizer does to these.
    """

    rounded: Sliced
    errors: Tensor

    def __len__(self) -> int:
        return len(self.rounded)

    def __getitem__(self, place: slice) -> Tensor:
        numbers = self.rounded[place]
        return self.errors[place].float().mul_(UNIT).mul_(numbers).add_(numbers)

    def __setitem__(self, place: slice, numbers: Tensor) -> None:
        self.rounded[place] = numbers
        stored = self.rounded[place]
        self.errors[place] = (numbers - stored).div_(stored).div_(UNIT).nan_to_num_(0, 0, 0).round_().clamp_(-127, 127)
