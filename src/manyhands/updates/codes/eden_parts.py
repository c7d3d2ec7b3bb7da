"""The message of ``eden`` for consecutive tensors of a vector.

It has the code of `eden_codes`, then the exact tensors and the notes in float32, and then the masks. What a tensor
becomes does not depend on the others in its message, so DDP's buckets do not affect the result.
"""

from collections.abc import Sequence
from functools import reduce
from itertools import compress
from math import prod
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.updates.codes import eden_codes
from manyhands.updates.codes.eden_codes import SEED_BYTES
from manyhands.updates.codes.eden_layout import CodedTensor


class CodedPiece(NamedTuple):
    """A tensor, or a block of a large one, and how it travels."""

    tensor: CodedTensor
    is_exact: bool
    is_masked: bool

    @property
    def size(self) -> int:
        return prod(self.tensor.shape)


class CodedPart:
    """Consecutive tensors of a vector that travel in one message, and some notes: exact numbers of the caller."""

    def __init__(self, pieces: Sequence[CodedPiece], bits: int, notes: int = 0) -> None:
        start, self._sizes = pieces[0].tensor.start, [piece.size for piece in pieces]
        self._are_exact = [piece.is_exact for piece in pieces]
        self._are_masked = [piece.is_masked for piece in pieces]
        self.span, self.notes = slice(start, start + sum(self._sizes)), notes
        coded = [piece.tensor for piece in pieces if not piece.is_exact]
        self._layout = eden_codes.layout_at(tuple(one._replace(start=one.start - start) for one in coded), bits)
        exact_numbers = sum(compress(self._sizes, self._are_exact)) + notes
        masks = (-(-size // 8) for size in compress(self._sizes, self._are_masked))
        self._sections = [self._layout.message_bytes, 4 * exact_numbers, *masks]
        self.message_bytes = sum(self._sections)
        self.payload_bytes = self.message_bytes - SEED_BYTES
        """like other headers, the seed does not count as traffic"""

    def encode(self, vector: Tensor, notes: Tensor, seed: int, message: Tensor) -> None:
        """Write the message for the `span` of a vector of any floating type, and for the notes, float32."""
        numbers = vector[self.span]
        tensors = numbers.split_with_sizes(self._sizes)
        code, exact, *masks = message.split_with_sizes(self._sections)
        eden_codes.encode(numbers, self._layout, seed, code)
        if len(exact):
            exact.copy_(torch.cat([*compress(tensors, self._are_exact), notes[: self.notes]]).float().view(torch.uint8))
        for tensor, mask in zip(compress(tensors, self._are_masked), masks, strict=True):
            mask.copy_(eden_codes.packed(F.pad(tensor != 0, (0, -len(tensor) % 8)).view(8, -1)))

    def decode_mean(self, messages: Tensor, vector: Tensor, notes: Tensor) -> None:
        """Write the mean of the messages, uint8 [workers, bytes], to the `span` of a vector and to the notes."""
        numbers = vector[self.span]
        if self.message_bytes == self._layout.message_bytes:  # as for most slices, which are short and many
            eden_codes.decode_mean(messages, self._layout, numbers)
            return
        tensors = numbers.split_with_sizes(self._sizes)
        codes, exact, *masks = messages.split_with_sizes(self._sections, dim=1)
        eden_codes.decode_mean(codes, self._layout, numbers)
        if exact.numel():
            rows = exact.new_empty(exact.shape).copy_(exact).view(torch.float32)  # the copy is aligned
            mean = reduce(torch.add, rows.unbind()).mul_(1 / len(rows))
            targets = [*compress(tensors, self._are_exact), notes[: self.notes]]
            torch._foreach_copy_(targets, mean.split_with_sizes(list(map(len, targets))))
        for tensor, mask in zip(compress(tensors, self._are_masked), masks, strict=True):
            tensor.mul_(eden_codes.unpacked(reduce(torch.bitwise_or, mask)).flatten()[: len(tensor)])


def section_bytes(pieces: Sequence[CodedPiece], bits: int) -> tuple[int, int, int, int]:
    """Return the bytes that these pieces add to a message's scales, blocks, exact numbers and masks."""
    scales = blocks = exact = masks = 0
    for (shape, *_), is_exact, is_masked in pieces:
        if is_exact:
            exact += 4 * prod(shape)
        else:
            scales += eden_codes.scale_bytes(shape)
            blocks += eden_codes.code_bytes(shape, bits) - eden_codes.scale_bytes(shape)
        if is_masked:
            masks += -(-prod(shape) // 8)
    return scales, blocks, exact, masks
