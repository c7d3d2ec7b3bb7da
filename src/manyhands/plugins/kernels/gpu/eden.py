"""The messages of `manyhands.updates.eden_codes`, with one kernel for all tensors of a vector."""

from functools import lru_cache
from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

from manyhands.plugins.kernels.gpu.common import (
    OPTIONS,
    flipped,
    load_byte,
    load_scale,
    own_block,
    store_scale,
    sum_by_halves,
)
from manyhands.updates import eden_codes
from manyhands.updates.eden_codes import LEVELS, CodeLayout, TensorPlace
from manyhands.utils.system.tensors import to_device

BLOCK, PLANE_BYTES, SEED_BYTES = map(tl.constexpr, (eden_codes.BLOCK, eden_codes.PLANE_BYTES, eden_codes.SEED_BYTES))
NEGATIVE_ZERO, NAN, SMALLEST = map(tl.constexpr, (eden_codes.NEGATIVE_ZERO, eden_codes.NAN, eden_codes.SMALLEST))
FIRST_MULTIPLIER, SECOND_MULTIPLIER = map(tl.constexpr, eden_codes.MULTIPLIERS)
START, SIZE, FIRST_BLOCK, WIDTH, FIRST_MARK, FIELDS = map(tl.constexpr, range(len(TensorPlace._fields) + 1))


def encode(numbers: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> None:
    marks_start = eden_codes.SEED_BYTES + layout.blocks_in(message).numel()
    is_used = message.new_zeros(len(message) - marks_start, 8)  # a byte for each row: GPUs cannot store single bits
    arguments = numbers, message, is_used, marks_start, seed, LEVELS[layout.bits].intervals
    encode_kernel[(layout.blocks,)](*arguments, **_arguments_for(layout, numbers.device), **OPTIONS)
    if len(is_used):
        message[marks_start:] = eden_codes.packed(is_used.T)


def decode(messages: Tensor, layout: CodeLayout, mean: Tensor) -> None:
    arguments = mean, messages, len(messages), layout.message_bytes, 1 / len(messages)
    decode_kernel[(layout.blocks,)](*arguments, **_arguments_for(layout, mean.device), **OPTIONS)


@lru_cache(maxsize=1024)
def _arguments_for(layout: CodeLayout, device: torch.device) -> dict[str, Any]:
    table = to_device(torch.tensor(layout.tensors, dtype=torch.int64, device="cpu"), device)
    _, lowest, spacing = LEVELS[layout.bits]
    return {"table": table, "tensors": len(table), "BITS": layout.bits, "LOWEST": lowest, "SPACING": spacing}


@triton.jit(do_not_specialize=["vector", "message", "marks_start", "seed", "tensors"])
def encode_kernel(
    vector: tl.tensor,
    message: tl.tensor,
    is_used: tl.tensor,
    marks_start: tl.tensor,
    seed: tl.tensor,
    intervals: tl.tensor,
    table: tl.tensor,
    tensors: tl.tensor,
    BITS: tl.constexpr,
    LOWEST: tl.constexpr,
    SPACING: tl.constexpr,
) -> None:
    is_inside, places, has_marks, marks = _locate(table, tensors)
    numbers = flipped(tl.load(vector + places, is_inside, other=0.0), (~is_inside).to(tl.int32))
    tl.store(is_used + (marks - 8 * marks_start.to(tl.int64)), 1, has_marks & (numbers != 0))
    if own_block() == 0:
        seed_bytes = tl.arange(0, SEED_BYTES)
        tl.store(message + seed_bytes, (seed >> 8 * seed_bytes & 255).to(tl.uint8))

    signs = _random_signs(seed)
    rotated = _hadamard(flipped(_hadamard(flipped(numbers, signs)), signs >> 8))
    total = sum_by_halves(tl.abs(rotated))
    signed_codes = tl.zeros([BLOCK], tl.int32)
    scale = tl.full([], NAN, tl.int32)
    if total < SMALLEST:
        scale = NEGATIVE_ZERO * tl.min(_sign_bits(numbers))
    elif total < float("inf"):
        factor = tl.div_rn(intervals, total)
        magnitudes = tl.abs(rotated) * factor
        codes = tl.minimum(magnitudes.to(tl.int32), (1 << BITS - 1) - 1)
        products = sum_by_halves(magnitudes * (LOWEST + SPACING * codes).to(tl.float32))
        exact_scale = tl.div_rn(sum_by_halves(magnitudes * magnitudes), products * factor) * (1 / (BLOCK * BLOCK))
        scale = exact_scale.to(tl.int32, bitcast=True) + 0x8000 >> 16
        signed_codes = codes << 1 | _sign_bits(rotated)

    code = message + SEED_BYTES + own_block() * (BITS * PLANE_BYTES + 2)
    for bit in tl.static_range(BITS):
        shifted = (signed_codes >> bit & 1) << tl.arange(0, BLOCK) // PLANE_BYTES
        plane = tl.sum(tl.reshape(shifted, [8, PLANE_BYTES]), 0)
        tl.store(code + bit * PLANE_BYTES + tl.arange(0, PLANE_BYTES), plane.to(tl.uint8))
    store_scale(code + BITS * PLANE_BYTES, scale)


@triton.jit(do_not_specialize=["mean", "message", "workers", "message_bytes", "tensors"])
def decode_kernel(
    mean: tl.tensor,
    message: tl.tensor,
    workers: tl.tensor,
    message_bytes: tl.tensor,
    share: tl.tensor,
    table: tl.tensor,
    tensors: tl.tensor,
    BITS: tl.constexpr,
    LOWEST: tl.constexpr,
    SPACING: tl.constexpr,
) -> None:
    is_inside, places, has_marks, marks = _locate(table, tensors)
    columns = tl.arange(0, BLOCK)
    seed_bytes = tl.arange(0, SEED_BYTES)
    total = flipped(tl.zeros([BLOCK], tl.float32), tl.full([BLOCK], 1, tl.int32))
    while workers > 0:
        code = message + SEED_BYTES + own_block() * (BITS * PLANE_BYTES + 2)
        signed_codes = tl.zeros([BLOCK], tl.int32)
        for bit in tl.static_range(BITS):
            plane = load_byte(code + bit * PLANE_BYTES + columns % PLANE_BYTES)
            signed_codes |= (plane >> columns // PLANE_BYTES & 1) << bit
        rotated = flipped((LOWEST + SPACING * (signed_codes >> 1)).to(tl.float32), signed_codes)
        signs = _random_signs(tl.sum(load_byte(message + seed_bytes) << 8 * seed_bytes))
        numbers = flipped(_hadamard(flipped(_hadamard(rotated), signs >> 8)), signs)
        scale = (load_scale(code + BITS * PLANE_BYTES) << 16).to(tl.float32, bitcast=True)
        is_used = tl.load(message + marks // 8, has_marks, other=255).to(tl.int32) >> marks % 8 & 1
        total += tl.where(scale == 0, scale, numbers * scale) * is_used.to(tl.float32)
        message += message_bytes
        workers -= 1
    tl.store(mean + places, total * share, is_inside)


@triton.jit
def _locate(table: tl.tensor, tensors: tl.tensor) -> tuple[tl.tensor, ...]:
    """Find the block's tensor by bisection.

    Returns for each number: whether it is inside the tensor, its place in the vector, whether its row has a mark, and
    which bit of the message that is.
    """
    tensor = table
    while tensors > 1:
        middle = tensor + tensors // 2 * FIELDS
        if tl.load(middle + FIRST_BLOCK) <= own_block():
            tensor = middle
        tensors -= tensors // 2
    offsets = (own_block() - tl.load(tensor + FIRST_BLOCK)) * BLOCK + tl.arange(0, BLOCK)
    is_inside = offsets < tl.load(tensor + SIZE)
    width = tl.load(tensor + WIDTH) + tl.zeros_like(offsets)
    marks = 8 * tl.load(tensor + FIRST_MARK) + offsets // tl.maximum(width, 1)
    return is_inside, tl.load(tensor + START) + offsets, is_inside & (width > 0), marks


@triton.jit
def _random_signs(seed: tl.tensor) -> tl.tensor:
    """Bit 0 is for the first round, and bit 8 for the second."""
    columns = tl.arange(0, BLOCK)
    hashes = ((own_block() * PLANE_BYTES + columns % PLANE_BYTES) ^ seed).to(tl.uint32)
    hashes = (hashes ^ hashes >> 15) * FIRST_MULTIPLIER
    hashes = (hashes ^ hashes >> 15) * SECOND_MULTIPLIER
    return (hashes >> 16).to(tl.int32) >> columns // PLANE_BYTES


@triton.jit
def _hadamard(numbers: tl.tensor) -> tl.tensor:
    columns = tl.arange(0, BLOCK)
    for stage in tl.static_range(7):
        numbers = tl.gather(numbers, columns ^ 1 << stage, 0) + flipped(numbers, columns >> stage)
    return numbers


@triton.jit
def _sign_bits(numbers: tl.tensor) -> tl.tensor:
    return numbers.to(tl.int32, bitcast=True) >> 31 & 1
