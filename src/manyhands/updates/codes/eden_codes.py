"""The messages of the compression ``eden``, in PyTorch. The kernels for CPUs and GPUs give the same bits.

A message has a seed of 4 bytes, the scales of all matrices (see `eden_scales`), and then the blocks.

- Each tensor fills its own blocks of 128 numbers, so that its neighbours' noise does not reach it. A block has 16 words
  of as many bytes as a number has bits, and then a scale in bfloat16. Field i of word j belongs to number 16 i + j. It
  holds the code of the magnitude, with all bits inverted if the number is negative.
- The rotation flips random signs and applies the Hadamard transform, twice. After only one round, a large number would
  hide the small ones of its block, whatever the signs are. The signs depend on the seed and on the block's place in the
  model. So it does not matter which tensors share a message.
- A block of zeros has the scale 0.0, or -0.0 if all its numbers have that sign (see `without_gradient`). A block that
  is not finite has the scale NaN, so that all workers see an overflow.

Decoding rotates whole numbers. They fit into 16 bits, because their norm is at most 128 · 15 · √128. All other
sums have a fixed order.
"""

from functools import lru_cache
from itertools import accumulate
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.updates import chunks
from manyhands.updates.codes import eden_scales
from manyhands.updates.codes.eden_layout import WORDS, CodedTensor, CodeLayout, TensorPlace, block_bytes
from manyhands.updates.codes.signs import sums_by_halves
from manyhands.updates.compiled import code_kernels
from manyhands.updates.quantisation import bit_places

BLOCK, SEED_BYTES = 128, 4
NEGATIVE_ZERO, NAN = 0x8000, 0x7FC0
"""as scales"""
SMALLEST = 2.0**-80
"""sum of a rotated block's magnitudes. Less counts as zero, because devices treat subnormal numbers differently"""
MULTIPLIERS = (0x21F0AAAD, 0x735A2D97)
"""of the hash that gives the random signs, from C. Wellons's hash prospector"""
SIGN_BITS = ((15, 14, 13, 12, 31, 30, 29, 28), (11, 10, 9, 8, 27, 26, 25, 24))
"""for each round and each field, its bit in a word's hash"""


class Levels(NamedTuple):
    """A magnitude's code counts whole intervals, and stands for ``lowest + spacing * code``."""

    intervals: float
    """in the sum of a block's magnitudes"""
    lowest: int
    spacing: int


LEVELS = {1: Levels(128.0, 1, 0), 2: Levels(104.0, 3, 7), 4: Levels(305.0, 1, 2)}
"""by bits: the best ones for normal numbers; with four bits, the best evenly spaced ones (Max 1960)"""


@lru_cache(maxsize=1024)
def layout_at(tensors: tuple[CodedTensor, ...], bits: int) -> CodeLayout:
    """Lay out the message for some tensors of a vector, in any order."""
    places, permuted = [], []
    blocks, length = 0, SEED_BYTES
    for tensor in tensors:
        if not (size := prod(tensor.shape)):
            continue
        rows, columns = eden_scales.matrix_shape(tensor.shape)
        places.append(TensorPlace(tensor.start, size, tensor.place, blocks, rows, columns, length))
        blocks, length = blocks + _blocks(size), places[-1].measures.stop
        if tensor.strides:
            outline = torch.empty_strided(tensor.shape, tensor.strides, dtype=torch.float32, device="meta")
            if not outline.is_contiguous():
                permuted.append(tensor)
    size = max((place.numbers.stop for place in places), default=0)
    return CodeLayout(
        bits=bits, tensors=tuple(places), permuted=tuple(permuted), size=size, blocks=blocks, blocks_start=length
    )


@lru_cache(maxsize=1024)
def layout_of(shapes: tuple[tuple[int, ...], ...], bits: int) -> CodeLayout:
    """Lay out the message for a whole model."""
    starts = list(accumulate(map(prod, shapes), initial=0))
    return layout_at(tuple(map(CodedTensor, shapes, starts, starts)), bits)


def code_bytes(shape: tuple[int, ...], bits: int) -> int:
    """Return what a tensor adds to a message."""
    return _blocks(prod(shape)) * block_bytes(bits) + scale_bytes(shape)


@lru_cache(maxsize=1024)
def scale_bytes(shape: tuple[int, ...]) -> int:
    """Return the part of `code_bytes` that is for the scales of rows and columns."""
    return 2 * sum(eden_scales.matrix_shape(shape))


def _blocks(size: int) -> int:
    return -(-size // BLOCK)


def encode(vector: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> None:
    """Write the message for a vector of any floating type. The lowest 31 bits of the seed choose the rotations."""
    vector = vector.detach().narrow(0, 0, layout.size).contiguous()
    numbers = vector.to(torch.float32, copy=bool(layout.permuted))
    for tensor in layout.permuted:
        tensor._replace(strides=None).view_in(numbers).copy_(tensor.view_in(vector))
    seed %= 2**31
    kernels = code_kernels(numbers)
    if not (kernels and kernels.encode_eden(numbers, layout, seed, message)):
        encode_in_pytorch(numbers, layout, seed, message)


def decode_mean(messages: Tensor, layout: CodeLayout, out: Tensor) -> None:
    """Write the mean of some messages, uint8 [workers, bytes], to their tensors in a vector of any floating type."""
    if messages.dtype != torch.uint8 or messages.shape[1:] != (layout.message_bytes,):  # they come from other machines
        raise RuntimeError(
            f"eden expected {layout.message_bytes} bytes, not {messages.dtype} {list(messages[0].shape)}"
        )
    out = out.narrow(0, 0, layout.size)
    mean = out if out.dtype == torch.float32 else torch.empty_like(out, dtype=torch.float32)
    kernels = code_kernels(mean)
    if not (kernels and kernels.decode_eden(messages, layout, mean)):
        decode_in_pytorch(messages, layout, mean)
    if mean is not out:
        for place in layout.tensors:
            out[place.numbers] = mean[place.numbers]
    for tensor in layout.permuted:
        tensor.view_in(out).copy_(tensor._replace(strides=None).view_in(out).clone())


# ---- PyTorch. It has each block as a column, so that all operations work on long rows.


def encode_in_pytorch(numbers: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> None:
    message[:SEED_BYTES] = message.new_full((1,), seed, dtype=torch.int32).view(torch.uint8)
    if not layout.size:
        return
    blocks = numbers.new_zeros(layout.blocks, BLOCK).neg_()
    for tensor in layout.tensors:
        scaled = blocks[tensor.first_block :].view(-1)[: tensor.size].copy_(numbers[tensor.numbers])
        if tensor.rows:
            message[tensor.measures] = eden_scales.measure(scaled.view(tensor.rows, -1))
            scaled *= _scales(message, tensor).clamp_(min=eden_scales.LEAST_SCALE).reciprocal_()
    places = _places_of_blocks(layout, numbers.device)
    for chunk in _chunks_of_blocks(layout, numbers):
        codes = _encode_blocks(blocks[chunk].T.contiguous(), _random_signs(message, places[chunk]), layout.bits)
        layout.blocks_in(message)[chunk] = codes.T


def decode_in_pytorch(messages: Tensor, layout: CodeLayout, mean: Tensor) -> None:
    if not layout.size:
        return
    blocks, total = mean.new_empty(layout.blocks, BLOCK), mean.new_zeros(layout.blocks, BLOCK).neg_()
    places = _places_of_blocks(layout, mean.device)
    for message in messages.unbind():
        for chunk in _chunks_of_blocks(layout, mean):
            codes, signs = layout.blocks_in(message)[chunk].T.contiguous(), _random_signs(message, places[chunk])
            blocks[chunk] = _decode_blocks(codes, signs, layout.bits, 1 / len(messages)).T
        for tensor in layout.tensors:
            if tensor.rows:
                blocks[tensor.first_block :].view(-1)[: tensor.size] *= _scales(message, tensor)
        total += blocks
    for tensor in layout.tensors:
        mean[tensor.numbers] = total[tensor.first_block :].view(-1)[: tensor.size]


def _scales(message: Tensor, tensor: TensorPlace) -> Tensor:
    return eden_scales.scales_of(message[tensor.measures], tensor.rows).view(-1)


def _places_of_blocks(layout: CodeLayout, device: torch.device) -> Tensor:
    return torch.cat([torch.arange(_blocks(tensor.size), device=device) + tensor.place for tensor in layout.tensors])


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
    products = levels.lowest * levels.intervals + levels.spacing * _sums(magnitudes * codes)
    exact_scale = _sums(magnitudes * magnitudes) / (products * factor) * (1 / BLOCK**2)
    scale = exact_scale.view(torch.int32) + 0x8000 >> 16
    scale = scale.where(is_coded, NEGATIVE_ZERO * numbers.signbit().all(0)).where(total.isfinite(), NAN)
    fields = codes.where(~(rotated.signbit() & is_coded), 2**bits - 1 - codes)
    octets = (fields.view(bits, 8 // bits, WORDS, -1) << _field_shifts(bits, fields)).sum(1, dtype=torch.uint8)
    return torch.cat([octets.transpose(0, 1).flatten(0, 1), torch.stack([scale & 255, scale >> 8]).to(torch.uint8)])


def _decode_blocks(codes: Tensor, signs: Tensor, bits: int, share: float) -> Tensor:
    levels = LEVELS[bits]
    scale = (codes[-2].int() << 16 | codes[-1].int() << 24).view(torch.float32)
    octets = codes[:-2].view(WORDS, bits, 1, -1).permute(1, 2, 0, 3)
    fields = (octets >> _field_shifts(bits, codes) & 2**bits - 1).reshape(BLOCK, -1)
    magnitudes = levels.lowest + levels.spacing * fields.minimum(2**bits - 1 - fields)
    rotated = (1 - 2 * (fields >> bits - 1).short()) * magnitudes
    numbers = _hadamard(_hadamard(rotated) * signs[1]) * signs[0]
    return torch.where(scale == 0, scale, numbers * (scale * share))


def _field_shifts(bits: int, like: Tensor) -> Tensor:
    return torch.arange(0, 8, bits, dtype=torch.uint8, device=like.device)[:, None, None]


def _random_signs(message: Tensor, places: Tensor) -> Tensor:
    """Return ±1 for both rounds, int16 [2, 128, blocks]. The seed is read on its device, which needs no wait."""
    lanes = places * WORDS + torch.arange(WORDS, device=places.device)[:, None]
    hashes = lanes.int().flatten() ^ message[:SEED_BYTES].clone().view(torch.int32)
    for multiplier in MULTIPLIERS:
        hashes = (hashes ^ hashes >> 15 & 0x1FFFF) * multiplier
    is_flipped = torch.stack([hashes >> bit for bits in SIGN_BITS for bit in bits]) & 1
    return 1 - 2 * is_flipped.view(2, BLOCK, -1).short()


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
