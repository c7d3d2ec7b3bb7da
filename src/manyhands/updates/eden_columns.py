"""Scales for the columns of a gradient, which keep eden's noise from hiding the small ones.

A layer's gradient has a column for each input, and its blocks run along the rows. If the inputs have unlike scales, or
are mostly zero, the noise of the large columns exceeds the small ones. Adam then learns little from these inputs.
So each worker divides such columns by powers of two, and appends the exponents to its message.

A gradient that a script has masked can also get a bit for each number, which keeps its zeros.
"""

from collections.abc import Iterator
from itertools import compress
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.updates import eden_codes
from manyhands.updates.eden_codes import SMALLEST, CodeLayout

HIDDEN_BELOW = 1 / 16
"""of the root mean square of all columns' sizes"""
FEW_COLUMNS, MOST_HIDDEN = 256, 0.02
"""Among few columns, each may be a feature that matters. Of more, this share may be so small without scales"""
MANTISSA_BITS = 23


def has_uneven_columns(gradient: Tensor) -> Tensor:
    """Whether it needs scales, as a bool on its device."""
    if gradient.dim() < 2 or not gradient.numel():
        return gradient.new_zeros((), dtype=torch.bool)
    sizes = _column_sizes(gradient)
    is_hidden = sizes < HIDDEN_BELOW * sizes.square().mean().sqrt()
    if is_hidden.numel() <= FEW_COLUMNS:
        return is_hidden.any()
    return is_hidden.float().mean() > MOST_HIDDEN


class ScaledCode(NamedTuple):
    """A message of eden, one byte for each column of some tensors, and one bit for each number of some."""

    layout: CodeLayout
    columns: tuple[int, ...]
    """of each tensor in the layout; 0 if it has no scales"""
    keeps_zeros: tuple[bool, ...]
    """for each tensor"""

    @property
    def message_bytes(self) -> int:
        masks = sum(-(-tensor.size // 8) for tensor in compress(self.layout.tensors, self.keeps_zeros))
        return self.layout.message_bytes + sum(self.columns) + masks

    def encode(self, numbers: Tensor, seed: int, message: Tensor) -> None:
        """Like `eden_codes.encode`, but it may change the numbers."""
        numbers = numbers.float()
        for values, mask in self._masked_tensors(numbers, message):
            mask.copy_(eden_codes.packed(F.pad(values != 0, (0, -len(values) % 8)).view(8, -1)))
        for matrix, exponents in self._scaled_matrices(numbers, message):
            sizes = _column_sizes(matrix)
            sizes.masked_fill_(sizes < SMALLEST, 0)
            exponents.copy_(sizes.view(torch.int32) >> MANTISSA_BITS)
            matrix /= _powers_of_two(exponents).clamp(min=SMALLEST)
        eden_codes.encode(numbers, self.layout, seed, message[: self.layout.message_bytes])

    def decode_mean(self, messages: Tensor, out: Tensor) -> None:
        """Like `eden_codes.decode_mean`. Scaled columns of zeros stay zeros."""
        if not (any(self.columns) or any(self.keeps_zeros)):
            eden_codes.decode_mean(messages, self.layout, out)
            return
        total = out.float().zero_()
        numbers = torch.empty_like(total)
        for message in messages.unbind():
            eden_codes.decode_mean(message[None, : self.layout.message_bytes], self.layout, numbers)
            for matrix, exponents in self._scaled_matrices(numbers, message):
                matrix *= _powers_of_two(exponents)
            for values, mask in self._masked_tensors(numbers, message):
                values *= eden_codes.unpacked(mask).flatten()[: len(values)]
            total += numbers
        out.copy_(total.mul_(1 / len(messages)))

    def _scaled_matrices(self, numbers: Tensor, message: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Views of each such tensor, and of its exponents."""
        first = self.layout.message_bytes
        for tensor, columns in zip(self.layout.tensors, self.columns, strict=True):
            if columns:
                matrix = numbers[tensor.start : tensor.start + tensor.size].view(-1, columns)
                yield matrix, message[first : first + columns]
                first += columns

    def _masked_tensors(self, numbers: Tensor, message: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Views of each such tensor, and of its bits."""
        end = self.layout.message_bytes + sum(self.columns)
        for tensor in compress(self.layout.tensors, self.keeps_zeros):
            first, end = end, end + -(-tensor.size // 8)
            yield numbers[tensor.start : tensor.start + tensor.size], message[first:end]


def _column_sizes(matrix: Tensor) -> Tensor:
    """The largest magnitude in each, without a copy of the matrix."""
    return torch.maximum(matrix.amax(0).abs(), matrix.amin(0).abs()).float()


def _powers_of_two(exponents: Tensor) -> Tensor:
    return (exponents.int() << MANTISSA_BITS).view(torch.float32)
