"""The messages of the compression ``eden``, in PyTorch. The kernels for CPUs and GPUs give the same bits.

A message has a seed of 4 bytes, the blocks, and then the marks of rows.

- Each tensor fills its own blocks of 128 numbers, so that its neighbours' noise does not reach it. A block has a plane
  of 16 bytes for the signs, one for each further bit, and a scale in bfloat16. Bit i of a plane's byte j belongs to
  number 16 i + j.
- The rotation flips random signs and applies the Hadamard transform, twice. After only one round, a large number would
  hide the small ones of its block, whatever the signs are.
- A block of zeros has the scale 0.0, or -0.0 if all its numbers have that sign (see `without_gradient`). A block that
  is not finite has the scale NaN, so that all workers see an overflow.
- Where rows share blocks, a bit for each row marks whether it has any number but zero. The others stay zeros, because
  Adam would turn the noise in an embedding's unused rows into whole steps.

Decoding rotates small whole numbers, which is exact. All other sums have a fixed order.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from math import prod
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.updates import chunks
from manyhands.updates.compiled import code_kernels
from manyhands.updates.quantisation import bit_places
from manyhands.updates.signs import sums_by_halves

BLOCK, PLANE_BYTES, SEED_BYTES = 128, 16, 4
NEGATIVE_ZERO, NAN = 0x8000, 0x7FC0
"""as scales"""
SMALLEST = 2.0**-80
"""sum of a rotated block's magnitudes. Less counts as zero, because devices treat subnormal numbers differently"""
MULTIPLIERS = (0x21F0AAAD, 0x735A2D97)
"""of the hash that gives the random signs, from C. Wellons's hash prospector"""


class Levels(NamedTuple):
    """A magnitude's code counts whole intervals, and stands for ``lowest + spacing * code``."""

    intervals: float
    """in the sum of a block's magnitudes"""
    lowest: int
    spacing: int


LEVELS = {1: Levels(128.0, 1, 0), 2: Levels(104.0, 3, 7), 4: Levels(305.0, 1, 2)}
"""by bits: the best ones for normal numbers; with four bits, the best evenly spaced ones (Max 1960)"""


class TensorPlace(NamedTuple):
    """Where a tensor is in the vector, among the blocks, and in the bytes of the message."""

    start: int
    size: int
    first_block: int
    width: int
    """of its rows; 0 if they need no marks"""
    first_mark: int

    @property
    def marks(self) -> slice:
        return slice(self.first_mark, self.first_mark + -(-self.size // (8 * self.width)))

    def rows_in(self, vector: Tensor) -> Tensor:
        return vector[self.start : self.start + self.size].view(-1, self.width)


@dataclass(frozen=True, kw_only=True, eq=False)
class CodeLayout:
    """What the sender and the receivers of a message both know."""

    bits: int
    tensors: tuple[TensorPlace, ...]
    size: int
    blocks: int
    message_bytes: int

    def marked_tensors(self) -> Iterator[TensorPlace]:
        return (tensor for tensor in self.tensors if tensor.width)

    def blocks_in(self, message: Tensor) -> Tensor:
        """A view, uint8 [blocks, bytes]."""
        length = _block_bytes(self.bits)
        return message[SEED_BYTES : SEED_BYTES + self.blocks * length].view(self.blocks, length)


@lru_cache(maxsize=1024)
def layout_of(shapes: tuple[tuple[int, ...], ...], bits: int) -> CodeLayout:
    blocks = sum(-(-prod(shape) // BLOCK) for shape in shapes)
    length = SEED_BYTES + blocks * _block_bytes(bits)
    tensors = []
    start = first_block = 0
    for shape in filter(prod, shapes):
        width = prod(shape[1:])
        rows_share_blocks = len(shape) > 1 and width % BLOCK != 0
        tensor = TensorPlace(start, prod(shape), first_block, width if rows_share_blocks else 0, length)
        tensors.append(tensor)
        start += tensor.size
        first_block += -(-tensor.size // BLOCK)
        if rows_share_blocks:
            length = tensor.marks.stop
    return CodeLayout(bits=bits, tensors=tuple(tensors), size=start, blocks=blocks, message_bytes=length)


def _block_bytes(bits: int) -> int:
    return bits * PLANE_BYTES + 2


def encode(numbers: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> None:
    """Write the message for a vector of any floating type. The lowest 31 bits of the seed choose the rotations."""
    numbers = numbers.detach().float().contiguous()
    seed %= 2**31
    kernels = code_kernels(numbers)
    if not (kernels and kernels.encode_eden(numbers, layout, seed, message)):
        encode_in_pytorch(numbers, layout, seed, message)


def decode_mean(messages: Tensor, layout: CodeLayout, out: Tensor) -> None:
    """Write the mean of the vectors in some messages, uint8 [workers, bytes], to a vector of any floating type."""
    if messages.dtype != torch.uint8 or messages.shape[1:] != (layout.message_bytes,):  # they come from other machines
        raise RuntimeError(
            f"eden expected {layout.message_bytes} bytes, not {messages.dtype} {list(messages[0].shape)}"
        )
    mean = out if out.dtype == torch.float32 else torch.empty_like(out, dtype=torch.float32)
    kernels = code_kernels(mean)
    if not (kernels and kernels.decode_eden(messages, layout, mean)):
        decode_in_pytorch(messages, layout, mean)
    if mean is not out:
        out.copy_(mean)


# ---- PyTorch. It has each block as a column, so that all operations work on long rows.


def encode_in_pytorch(numbers: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> None:
    message[:SEED_BYTES] = message.new_full((1,), seed, dtype=torch.int32).view(torch.uint8)
    if not layout.size:
        return
    padding = numbers.new_zeros(BLOCK).neg_()
    tensors = numbers.split_with_sizes([tensor.size for tensor in layout.tensors])
    pieces = [piece for tensor in tensors for piece in (tensor, padding[: -len(tensor) % BLOCK])]
    blocks = torch.cat(pieces).view(-1, BLOCK)
    for chunk in _chunks_of_blocks(layout, numbers):
        codes = _encode_blocks(blocks[chunk].T.contiguous(), _random_signs(message, chunk), layout.bits)
        layout.blocks_in(message)[chunk] = codes.T
    for tensor in layout.marked_tensors():
        is_used = (tensor.rows_in(numbers) != 0).any(1)
        message[tensor.marks] = packed(F.pad(is_used, (0, -len(is_used) % 8)).view(-1, 8).T)


def decode_in_pytorch(messages: Tensor, layout: CodeLayout, mean: Tensor) -> None:
    if not layout.size:
        return
    mean.zero_().neg_()
    blocks = mean.new_empty(layout.blocks, BLOCK)
    for message in messages.unbind():
        for chunk in _chunks_of_blocks(layout, mean):
            codes = layout.blocks_in(message)[chunk].T.contiguous()
            blocks[chunk] = _decode_blocks(codes, _random_signs(message, chunk), layout.bits).T
        numbers = torch.cat([blocks[tensor.first_block :].view(-1)[: tensor.size] for tensor in layout.tensors])
        for tensor in layout.marked_tensors():
            rows = tensor.rows_in(numbers)
            rows *= unpacked(message[tensor.marks]).T.reshape(-1, 1)[: len(rows)]
        mean += numbers
    mean *= 1 / len(messages)


def _chunks_of_blocks(layout: CodeLayout, like: Tensor) -> list[slice]:
    """A GPU gets a quarter of its usual chunk, because the rotations hold about eight copies of one."""
    numbers = chunks.CHUNK if like.is_cpu else chunks.GPU_CHUNK // 4
    return list(chunks.ranges(layout.blocks, max(1, numbers // BLOCK)))


def _encode_blocks(numbers: Tensor, signs: Tensor, bits: int) -> Tensor:
    """The codes, uint8 [bytes, blocks], of float32 [128, blocks]."""
    levels = LEVELS[bits]
    rotated = _hadamard(_hadamard(numbers * signs[0]) * signs[1])
    total = _sums(rotated.abs())
    is_coded = total.isfinite() & (total >= SMALLEST)
    factor = torch.full_like(total, levels.intervals) / total
    magnitudes = (rotated.abs() * factor).where(is_coded, 0)
    codes = magnitudes.clamp(max=2 ** (bits - 1) - 1).to(torch.uint8)
    rounded = levels.lowest + levels.spacing * codes
    exact_scale = _sums(magnitudes * magnitudes) / (_sums(magnitudes * rounded) * factor) * (1 / BLOCK**2)
    scale = exact_scale.view(torch.int32) + 0x8000 >> 16
    scale = scale.where(is_coded, NEGATIVE_ZERO * numbers.signbit().all(0)).where(total.isfinite(), NAN)
    planes = [rotated.signbit() & is_coded, *(codes >> bit & 1 for bit in range(bits - 1))]
    planes = [packed(plane.view(8, -1)).view(PLANE_BYTES, -1) for plane in planes]
    return torch.cat([*planes, torch.stack([scale & 255, scale >> 8]).to(torch.uint8)])


def _decode_blocks(codes: Tensor, signs: Tensor, bits: int) -> Tensor:
    levels = LEVELS[bits]
    scale = (codes[-2].int() << 16 | codes[-1].int() << 24).view(torch.float32)
    is_negative, *planes = (unpacked(plane).view(BLOCK, -1) for plane in codes[:-2].view(bits, -1).unbind())
    magnitudes = levels.lowest + levels.spacing * sum(plane << bit for bit, plane in enumerate(planes))
    rotated = (1 - 2 * is_negative.float()) * magnitudes
    numbers = _hadamard(_hadamard(rotated) * signs[1]) * signs[0]
    return torch.where(scale == 0, scale, numbers * scale)


def _random_signs(message: Tensor, blocks: slice) -> Tensor:
    """Those of both rounds, ±1 as float32 [2, 128, blocks]. The seed is read on its device, which needs no wait."""
    lanes = torch.arange(
        blocks.start * PLANE_BYTES, blocks.stop * PLANE_BYTES, dtype=torch.int32, device=message.device
    )
    hashes = lanes.view(-1, PLANE_BYTES).T.flatten() ^ message[:SEED_BYTES].clone().view(torch.int32)
    for multiplier in MULTIPLIERS:
        hashes = (hashes ^ hashes >> 15 & 0x1FFFF) * multiplier
    rounds = [unpacked((hashes >> shift & 255).to(torch.uint8)) for shift in (16, 24)]
    return 1 - 2 * torch.stack(rounds).view(2, BLOCK, -1).float()


def _hadamard(columns: Tensor) -> Tensor:
    """Without the factor 1 / √128. A matrix product would round differently on each device."""
    for _ in range(BLOCK.bit_length() - 1):
        even, odd = columns[0::2], columns[1::2]
        columns = torch.cat([even + odd, even - odd])
    return columns


def _sums(columns: Tensor) -> Tensor:
    return sums_by_halves(columns.T)


def packed(bits: Tensor) -> Tensor:
    """Bits [8, n] as uint8 [n]."""
    return (bits.to(torch.uint8) << bit_places(bits)).sum(0, dtype=torch.uint8)


def unpacked(octets: Tensor) -> Tensor:
    return octets >> bit_places(octets) & 1
