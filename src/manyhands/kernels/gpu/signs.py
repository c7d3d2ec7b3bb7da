"""The codes of `manyhands.updates.codes.signs`, with one kernel that merges and one that encodes."""

import torch
import triton
import triton.language as tl
from torch import Tensor

from manyhands.kernels.gpu.common import (
    OPTIONS,
    flipped,
    load_byte,
    load_scale,
    own_block,
    store_scale,
    sum_by_halves,
)
from manyhands.updates.codes import signs
from manyhands.updates.codes.sign_codes import ArrivedCodes, LeavingCode
from manyhands.utils.pytorch.tensors import to_device

BLOCK, HALF, BLOCK_BYTES = map(tl.constexpr, (signs.BLOCK, signs.HALF, signs.BLOCK_BYTES))
HAS_ZEROS, SCALE_BITS = map(tl.constexpr, (signs.HAS_ZEROS, signs.SCALE_BITS))


def exchange_progress(own: Tensor, shared: Tensor, arrived: ArrivedCodes | None, leaving: LeavingCode | None) -> None:
    grid = (triton.cdiv(len(own), signs.BLOCK),)
    weights = own, shared, len(own), signs.code_bytes(len(own))
    if arrived:
        shares = to_device(torch.tensor(arrived.shares, dtype=torch.float32, device="cpu"), own.device)
        merge_kernel[grid](*weights, arrived.sent, torch.cat(list(arrived.codes)), shares, len(shares), **OPTIONS)
    if leaving:
        unmerged = torch.cat(list(leaving.unmerged)) if leaving.unmerged else leaving.out
        encode_kernel[grid](*weights, leaving.out, unmerged, len(leaving.unmerged), *leaving.factors, **OPTIONS)


@triton.jit(do_not_specialize=["own", "shared", "size", "code_bytes", "sent", "workers"])
def merge_kernel(
    own: tl.tensor,
    shared: tl.tensor,
    size: tl.tensor,
    code_bytes: tl.tensor,
    sent: tl.tensor,
    code: tl.tensor,
    share: tl.tensor,
    workers: tl.tensor,
) -> None:
    places = own_block() * BLOCK + tl.arange(0, BLOCK)
    is_inside = places < size
    negated_mean = tl.zeros([BLOCK], tl.float32)
    while workers > 0:
        negated_mean -= _decoded(code, tl.load(share))
        code += code_bytes
        share += 1
        workers -= 1
    tl.store(shared + places, tl.load(shared + places, is_inside) - negated_mean, is_inside)
    tl.store(own + places, tl.load(own + places, is_inside) - (negated_mean + _decoded(sent, 1.0)), is_inside)


@triton.jit(do_not_specialize=["own", "shared", "size", "code_bytes", "out", "unmerged", "unmerged_count"])
def encode_kernel(
    own: tl.tensor,
    shared: tl.tensor,
    size: tl.tensor,
    code_bytes: tl.tensor,
    out: tl.tensor,
    unmerged: tl.tensor,
    unmerged_count: tl.tensor,
    factor: tl.tensor,
    added: tl.tensor,
) -> None:
    places = own_block() * BLOCK + tl.arange(0, BLOCK)
    is_inside = places < size
    weights = tl.load(own + places, is_inside)
    progress = weights - tl.load(shared + places, is_inside)
    while unmerged_count > 0:
        progress -= _decoded(unmerged, 1.0)
        unmerged += code_bytes
        unmerged_count -= 1
    bits, scale = _encoded(tl.where(is_inside, progress, 0.0), factor)

    code = out + own_block() * BLOCK_BYTES
    packed = tl.sum(tl.reshape(bits << tl.arange(0, BLOCK) % 8, [BLOCK // 8, 8]), 1)
    tl.store(code + tl.arange(0, BLOCK // 8), packed.to(tl.uint8))
    store_scale(code + BLOCK // 8, scale)
    if added != 0:
        tl.store(own + places, weights + _numbers(bits, scale, added), is_inside)


@triton.jit
def _encoded(numbers: tl.tensor, factor: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """The bits of a block, int32 [BLOCK], and its scale."""
    columns = tl.arange(0, BLOCK)
    first = sum_by_halves(tl.gather(tl.abs(numbers), tl.arange(0, HALF), 0))
    second = sum_by_halves(tl.gather(tl.abs(numbers), tl.arange(HALF, BLOCK), 0))
    if tl.sum((numbers == 0).to(tl.int32)) == 0:
        bits = (numbers < 0).to(tl.int32)
        scale = _scale_bits(factor * ((first + second) * (1 / BLOCK)))
    else:
        half = (second > first).to(tl.int32)
        twice = tl.gather(numbers, half * HALF + columns % HALF, 0)
        bits = tl.where(columns < HALF, twice != 0, twice < 0).to(tl.int32)
        used = tl.maximum(tl.sum(tl.where(columns < HALF, bits, 0)), 1)
        scale = _scale_bits(factor * tl.div_rn(tl.maximum(first, second), used.to(tl.float32))) | HAS_ZEROS | half
    is_finite = factor * (first + second) < float("inf")
    return tl.where(is_finite, bits, 0), tl.where(is_finite, scale, 0)


@triton.jit
def _scale_bits(scale: tl.tensor) -> tl.tensor:
    return scale.to(tl.int32, bitcast=True) >> 16 & SCALE_BITS


@triton.jit
def _decoded(code: tl.tensor, factor: tl.tensor) -> tl.tensor:
    block = code + own_block() * BLOCK_BYTES
    columns = tl.arange(0, BLOCK)
    return _numbers(load_byte(block + columns // 8) >> columns % 8 & 1, load_scale(block + BLOCK // 8), factor)


@triton.jit
def _numbers(bits: tl.tensor, scale: tl.tensor, factor: tl.tensor) -> tl.tensor:
    magnitude = ((scale & SCALE_BITS) << 16).to(tl.float32, bitcast=True) * factor
    if scale < HAS_ZEROS:
        numbers = flipped(magnitude, bits)
    else:
        columns = tl.arange(0, BLOCK)
        is_sent = (columns // HALF == scale & 1) & (tl.gather(bits, columns % HALF, 0) == 1)
        numbers = tl.where(is_sent, flipped(magnitude, tl.gather(bits, HALF + columns % HALF, 0)), 0.0)
    return numbers
