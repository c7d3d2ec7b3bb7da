"""The code of ``streaming-sgd``: one bit for each number, and a scale for each block. Zeros stay zeros.

A block of 256 numbers takes 34 bytes: 256 bits, and the upper 16 bits of a float32 scale. The bits are the signs.

If a block has a zero, it sends only the half with the larger sum of magnitudes. The first 128 bits then say which of
its numbers are not zero, and the others are their signs. The scale's highest bit marks such a block, and its lowest bit
says which half it has. A block that is not finite sends zeros.

Each operation here is rounded in the same way on all devices, so that all workers get the same shared weights.
"""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.updates.codes.sign_codes import OVERSHOOT, ArrivedCodes, LeavingCode
from manyhands.updates.compiled import code_kernels

BLOCK, BLOCK_BYTES = 256, 34
HALF = BLOCK // 2
HAS_ZEROS, SCALE_BITS = 0x8000, 0x7FFE


def code_bytes(size: int) -> int:
    """The length of the code of so many numbers."""
    return -(-size // BLOCK) * BLOCK_BYTES


def exchange_progress(
    own: Sequence[Tensor], shared: Tensor, arrived: ArrivedCodes | None, leaving: LeavingCode | None
) -> None:
    """Merge what has arrived, and then encode ``own - shared``, float32 [n].

    The mean of the codes is added to the shared weights, and to the own ones in the place of what was sent. Only the
    compiled code takes the ``own`` weights in more than one piece.
    """
    kernels = code_kernels(shared)
    if not (kernels and kernels.exchange_progress(own, shared, arrived, leaving)):
        (weights,) = own
        exchange_in_pytorch(weights, shared, arrived, leaving)


def exchange_in_pytorch(
    weights: Tensor, shared: Tensor, arrived: ArrivedCodes | None, leaving: LeavingCode | None
) -> None:
    size = len(shared)
    if arrived:
        negated_mean = torch.zeros_like(shared)  # subtracting zero keeps all bits, but adding it changes those of -0.0
        for code, share in zip(arrived.codes, arrived.shares, strict=True):
            negated_mean -= decode(code, size, share)
        shared -= negated_mean
        weights -= negated_mean.add_(decode(arrived.sent, size))
    if leaving:
        progress, (factor, added) = weights - shared, leaving.factors
        for code in leaving.unmerged:
            progress -= decode(code, size)
        leaving.out.copy_(encode(progress, factor))
        if added:
            weights += decode(leaving.out, size, added)


def encode(numbers: Tensor, factor: float = OVERSHOOT) -> Tensor:
    """The code of a float32 vector, uint8. Its scales are the mean magnitudes times this factor."""
    halves = F.pad(numbers, (0, -len(numbers) % BLOCK)).view(-1, 2, HALF)
    is_used, is_negative, sums = halves != 0, halves < 0, sums_by_halves(halves.abs())
    has_zeros, is_second = ~is_used.flatten(1).all(1), sums[:, 1] > sums[:, 0]

    def of_larger_half(values: Tensor) -> Tensor:
        return torch.where(is_second[:, None], values[:, 1], values[:, 0])

    used, total = of_larger_half(is_used), sums[:, 0] + sums[:, 1]
    mean = torch.where(has_zeros, sums.amax(1) / used.sum(1).clamp(min=1).float(), total * (1 / BLOCK))
    scale = (factor * mean).view(torch.int32) >> 16 & SCALE_BITS | has_zeros * (HAS_ZEROS + is_second)
    bits = torch.where(has_zeros[:, None], torch.cat([used, of_larger_half(is_negative)], 1), is_negative.flatten(1))
    packed = (bits.view(-1, BLOCK // 8, 8) * _powers_of_two(numbers)).sum(2, dtype=torch.uint8)
    blocks = torch.cat([packed, torch.stack([scale & 255, scale >> 8], 1).to(torch.uint8)], 1)
    return blocks.mul_((factor * total).isfinite()[:, None]).flatten()


def decode(code: Tensor, size: int, factor: float = 1.0) -> Tensor:
    """The numbers of a code times a factor, float32 [size]."""
    blocks = code.view(-1, BLOCK_BYTES)
    scale = blocks[:, -2].int() | blocks[:, -1].int() << 8
    bits = (blocks[:, :-2, None] & _powers_of_two(code)).view(-1, 2, HALF) != 0
    has_zeros, half = (scale >= HAS_ZEROS)[:, None, None], (scale & 1)[:, None, None]
    is_used = ~has_zeros | (bits[:, :1] & (half == torch.arange(2, device=code.device)[:, None]))
    magnitude = (((scale & SCALE_BITS) << 16).view(torch.float32) * factor)[:, None, None]
    signed = torch.where(torch.where(has_zeros, bits[:, 1:], bits), -magnitude, magnitude)
    return signed.where(is_used, 0).flatten()[:size]


def sums_by_halves(rows: Tensor) -> Tensor:
    """Add up the last dimension by halves. The order of ``sum`` would depend on the device."""
    while rows.shape[-1] > 1:
        rows = torch.add(*rows.chunk(2, -1))
    return rows[..., 0]


def _powers_of_two(like: Tensor) -> Tensor:
    return 1 << torch.arange(8, dtype=torch.uint8, device=like.device)
