"""The messages of `manyhands.updates.codes.eden_codes`, with one launch of each kernel for all tensors of a vector."""

from functools import lru_cache
from math import ceil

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
from manyhands.updates.codes import eden_codes, eden_layout, eden_scales
from manyhands.updates.codes.eden_codes import LEVELS
from manyhands.updates.codes.eden_layout import CodeLayout, TensorPlace
from manyhands.utils.pytorch.tensors import to_device

BLOCK, WORDS, SEED_BYTES = map(tl.constexpr, (eden_codes.BLOCK, eden_layout.WORDS, eden_codes.SEED_BYTES))
NEGATIVE_ZERO, NAN, SMALLEST = map(tl.constexpr, (eden_codes.NEGATIVE_ZERO, eden_codes.NAN, eden_codes.SMALLEST))
FIRST_MULTIPLIER, SECOND_MULTIPLIER = map(tl.constexpr, eden_codes.MULTIPLIERS)
LEVEL_SHIFT, HIGHEST_LEVEL = map(tl.constexpr, (eden_scales.LEVEL_SHIFT, eden_scales.HIGHEST_LEVEL))
LOWEST_BASE, MOST_EXCESS = map(tl.constexpr, (eden_scales.LOWEST_BASE, eden_scales.MOST_EXCESS))
START, SIZE, PLACE, FIRST_BLOCK, ROWS, COLUMNS, FIRST_MEASURE = map(tl.constexpr, range(7))
FIRST_ROW, FIRST_TILE, FIELDS = map(tl.constexpr, range(7, 10))
"""the columns of `_table`: a `TensorPlace`, and the rows and the tiles of the tensors before it"""


def encode(numbers: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> None:
    table = _table(layout, numbers.device)
    if rows := sum(tensor.rows for tensor in layout.tensors):
        of_rows = table.new_empty(rows, 2, dtype=torch.int32)
        of_tiles = table.new_empty(sum(map(_tiles_of, layout.tensors)), BLOCK.value, 2, dtype=torch.int32)
        row_kernel[(rows,)](numbers, of_rows, table, len(table), **OPTIONS)
        tile_kernel[(len(of_tiles),)](numbers, of_rows, of_tiles, table, len(table), **OPTIONS)
        shorten_kernel[(len(table),)](message, of_rows, of_tiles, table, **OPTIONS)
    arguments = numbers, message, seed, layout.blocks_start, table, len(table), layout.bits, *LEVELS[layout.bits]
    encode_kernel[(layout.blocks,)](*arguments, **OPTIONS)


def decode(messages: Tensor, layout: CodeLayout, mean: Tensor) -> None:
    table, (_, lowest, spacing) = _table(layout, mean.device), LEVELS[layout.bits]
    arguments = mean, messages, len(messages), messages.stride(0), 1 / len(messages), layout.blocks_start
    decode_kernel[(layout.blocks,)](*arguments, table, len(table), layout.bits, lowest, spacing, **OPTIONS)


@lru_cache(maxsize=1024)
def _table(layout: CodeLayout, device: torch.device) -> Tensor:
    places = torch.tensor(layout.tensors, dtype=torch.int64, device="cpu")
    counts = places.new_tensor([(tensor.rows, _tiles_of(tensor)) for tensor in layout.tensors])
    return to_device(torch.column_stack([places, counts.cumsum(0) - counts]), device)


def _tiles_of(tensor: TensorPlace) -> int:
    """Count the squares of `BLOCK` rows and columns that cover a matrix."""
    return ceil(tensor.rows / eden_codes.BLOCK) * ceil(tensor.columns / eden_codes.BLOCK)


@triton.jit(do_not_specialize=["vector", "tensors"])
def row_kernel(vector: tl.tensor, of_rows: tl.tensor, table: tl.tensor, tensors: tl.tensor) -> None:
    """Find the top and the excess of a row."""
    tensor = _find(table, tensors, FIRST_ROW, own_block())
    columns = tl.load(tensor + COLUMNS)
    row = own_block() - tl.load(tensor + FIRST_ROW)
    numbers = vector + tl.load(tensor + START) + row * columns
    tops, sums, counts = tl.zeros([BLOCK], tl.int32), tl.zeros([BLOCK], tl.int64), tl.zeros([BLOCK], tl.int64)
    start = 0 * columns
    while start < columns:
        levels = _levels(numbers, start + tl.arange(0, BLOCK), columns)
        tops, sums, counts = tl.maximum(tops, levels), sums + levels, counts + tl.minimum(levels, 1)
        start += BLOCK
    top = tl.max(tops)
    typical = tl.maximum((tl.sum(sums) // tl.maximum(tl.sum(counts), 1)).to(tl.int32), top - MOST_EXCESS)
    tl.store(of_rows + 2 * own_block(), top)
    tl.store(of_rows + 2 * own_block() + 1, top - typical + 128)


@triton.jit(do_not_specialize=["vector", "tensors"])
def tile_kernel(
    vector: tl.tensor, of_rows: tl.tensor, of_tiles: tl.tensor, table: tl.tensor, tensors: tl.tensor
) -> None:
    """Find the top and the excess of each column of a tile. Whole columns of a tall matrix would leave the GPU idle."""
    tensor = _find(table, tensors, FIRST_TILE, own_block())
    _, rows, columns = _matrix(tensor)
    tile, tiles_across = own_block() - tl.load(tensor + FIRST_TILE), tl.cdiv(columns, BLOCK)
    row, at = tile // tiles_across * BLOCK, tile % tiles_across * BLOCK + tl.arange(0, BLOCK)
    end = tl.minimum(row + BLOCK, rows)
    vector += tl.load(tensor + START)
    of_rows += 2 * tl.load(tensor + FIRST_ROW)
    tops, excesses = tl.zeros([BLOCK], tl.int32), tl.zeros([BLOCK], tl.int32)
    while row < end:
        levels = _levels(vector + row * columns, at, columns)
        row_top, row_excess = tl.load(of_rows + 2 * row), tl.load(of_rows + 2 * row + 1)
        tops = tl.maximum(tops, levels)
        excesses = tl.maximum(excesses, tl.where(row_top > 0, levels - row_top + row_excess, 0))
        row += 1
    pairs = of_tiles + 2 * (own_block() * BLOCK + tl.arange(0, BLOCK))
    tl.store(pairs, tops)
    tl.store(pairs + 1, excesses)


@triton.jit(do_not_specialize=["message"])
def shorten_kernel(message: tl.tensor, of_rows: tl.tensor, of_tiles: tl.tensor, table: tl.tensor) -> None:
    """Write the measures of a matrix as bytes."""
    tensor = table + own_block() * FIELDS
    first, rows, columns = _matrix(tensor)
    of_rows += 2 * tl.load(tensor + FIRST_ROW)
    of_tiles += 2 * tl.load(tensor + FIRST_TILE) * BLOCK
    tops, start = tl.zeros([BLOCK], tl.int32), 0 * rows
    while start < rows:
        at = start + tl.arange(0, BLOCK)
        tops = tl.maximum(tops, tl.load(of_rows + 2 * at, at < rows, 0))
        start += BLOCK
    base = tl.maximum((tl.max(tops) | 3) - 255, LOWEST_BASE)
    _store_highest(message + first, rows + columns, base, of_rows, 1, rows)
    _store_highest(message + first + rows, rows + columns, base, of_tiles, tl.cdiv(rows, BLOCK), columns)


@triton.jit
def _store_highest(
    tops: tl.tensor, gap: tl.tensor, base: tl.tensor, pairs: tl.tensor, height: tl.tensor, width: tl.tensor
) -> None:
    """Store the highest tops of ``pairs`` [height, width in whole blocks, 2], and the excesses ``gap`` bytes later."""
    start = 0 * width
    while start < width:
        at = start + tl.arange(0, 2 * BLOCK)
        top, excess, line = tl.zeros([2 * BLOCK], tl.int32), tl.zeros([2 * BLOCK], tl.int32), 0 * width
        while line < height:
            pair = pairs + 2 * (line * tl.cdiv(width, BLOCK) * BLOCK + at)
            top = tl.maximum(top, tl.load(pair, at < width, 0) - base)
            excess = tl.maximum(excess, tl.load(pair + 1, at < width, 0))
            line += 1
        tl.store(tops + at, top.to(tl.uint8), at < width)
        tl.store(tops + gap + at, excess.to(tl.uint8), at < width)
        start += 2 * BLOCK


@triton.jit(do_not_specialize=["vector", "message", "seed", "blocks_start", "tensors"])
def encode_kernel(
    vector: tl.tensor,
    message: tl.tensor,
    seed: tl.tensor,
    blocks_start: tl.tensor,
    table: tl.tensor,
    tensors: tl.tensor,
    BITS: tl.constexpr,
    INTERVALS: tl.constexpr,
    LOWEST: tl.constexpr,
    SPACING: tl.constexpr,
) -> None:
    tensor, place, offsets, is_inside = _locate_block(table, tensors)
    numbers = flipped(tl.load(vector + tl.load(tensor + START) + offsets, is_inside, 0.0), (~is_inside).to(tl.int32))
    divisors, _ = _scales(message, tensor, offsets, is_inside)
    numbers *= tl.div_rn(tl.full([BLOCK], 1, tl.float32), divisors)
    if own_block() == 0:
        seed_bytes = tl.arange(0, SEED_BYTES)
        tl.store(message + seed_bytes, (seed >> 8 * seed_bytes & 255).to(tl.uint8))

    signs = _random_signs(seed, place)
    rotated = _hadamard(flipped(_hadamard(flipped(numbers, signs >> 4)), signs))
    total = sum_by_halves(tl.abs(rotated))
    fields = tl.zeros([BLOCK], tl.int32)
    scale = tl.full([], NAN, tl.int32)
    if total < SMALLEST:
        scale = NEGATIVE_ZERO * tl.min(_sign_bits(numbers))
    elif total < float("inf"):
        factor = tl.div_rn(tl.full([], INTERVALS, tl.float32), total)
        magnitudes = tl.abs(rotated) * factor
        codes = tl.minimum(magnitudes.to(tl.int32), (1 << BITS - 1) - 1)
        products = LOWEST * INTERVALS + SPACING * sum_by_halves(magnitudes * codes.to(tl.float32))
        exact_scale = tl.div_rn(sum_by_halves(magnitudes * magnitudes), products * factor) * (1 / (BLOCK * BLOCK))
        scale = exact_scale.to(tl.int32, bitcast=True) + 0x8000 >> 16
        fields = codes ^ _sign_bits(rotated) * ((1 << BITS) - 1)

    code = message + blocks_start + own_block() * (BITS * WORDS + 2)
    words = tl.sum(tl.reshape(fields << tl.arange(0, BLOCK) // WORDS * BITS, [8, WORDS]), 0)
    for byte in tl.static_range(BITS):
        tl.store(code + tl.arange(0, WORDS) * BITS + byte, (words >> 8 * byte & 255).to(tl.uint8))
    store_scale(code + BITS * WORDS, scale)


@triton.jit(do_not_specialize=["mean", "message", "workers", "stride", "blocks_start", "tensors"])
def decode_kernel(
    mean: tl.tensor,
    message: tl.tensor,
    workers: tl.tensor,
    stride: tl.tensor,
    share: tl.tensor,
    blocks_start: tl.tensor,
    table: tl.tensor,
    tensors: tl.tensor,
    BITS: tl.constexpr,
    LOWEST: tl.constexpr,
    SPACING: tl.constexpr,
) -> None:
    tensor, place, offsets, is_inside = _locate_block(table, tensors)
    first_bits = (tl.arange(0, BLOCK) % WORDS * 8 + tl.arange(0, BLOCK) // WORDS) * BITS
    seed_bytes = tl.arange(0, SEED_BYTES)
    total = flipped(tl.zeros([BLOCK], tl.float32), tl.full([BLOCK], 1, tl.int32))
    while workers > 0:
        code = message + blocks_start + own_block() * (BITS * WORDS + 2)
        fields = load_byte(code + first_bits // 8) >> first_bits % 8 & (1 << BITS) - 1
        magnitudes = LOWEST + SPACING * tl.minimum(fields, (1 << BITS) - 1 - fields)
        rotated = flipped(magnitudes.to(tl.float32), fields >> BITS - 1)
        signs = _random_signs(tl.sum(load_byte(message + seed_bytes) << 8 * seed_bytes), place)
        numbers = flipped(_hadamard(flipped(_hadamard(rotated), signs)), signs >> 4).to(tl.int32)  # without -0.0
        scale = (load_scale(code + BITS * WORDS) << 16).to(tl.float32, bitcast=True)
        _, scales = _scales(message, tensor, offsets, is_inside)
        total += tl.where(scale == 0, scale, numbers.to(tl.float32) * (scale * share)) * scales
        message += stride
        workers -= 1
    tl.store(mean + tl.load(tensor + START) + offsets, total, is_inside)


@triton.jit
def _find(table: tl.tensor, tensors: tl.tensor, FIELD: tl.constexpr, most: tl.tensor) -> tl.tensor:
    """Find the last tensor whose field is not greater, by bisection."""
    while tensors > 1:
        middle = table + tensors // 2 * FIELDS
        if tl.load(middle + FIELD) <= most:
            table = middle
        tensors -= tensors // 2
    return table


@triton.jit
def _matrix(tensor: tl.tensor) -> tuple[tl.tensor, ...]:
    return tl.load(tensor + FIRST_MEASURE), tl.load(tensor + ROWS), tl.load(tensor + COLUMNS)


@triton.jit
def _locate_block(table: tl.tensor, tensors: tl.tensor) -> tuple[tl.tensor, ...]:
    """Return the block's tensor, its place, the offsets of its numbers, and whether these are inside the tensor."""
    tensor = _find(table, tensors, FIRST_BLOCK, own_block())
    block = own_block() - tl.load(tensor + FIRST_BLOCK)
    offsets = block * BLOCK + tl.arange(0, BLOCK)
    return tensor, tl.load(tensor + PLACE) + block, offsets, offsets < tl.load(tensor + SIZE)


@triton.jit
def _levels(row: tl.tensor, at: tl.tensor, columns: tl.tensor) -> tl.tensor:
    return tl.load(row + at, at < columns, 0.0).to(tl.int32, bitcast=True) >> LEVEL_SHIFT & HIGHEST_LEVEL


@triton.jit
def _scales(message: tl.tensor, tensor: tl.tensor, offsets: tl.tensor, is_inside: tl.tensor) -> tuple[tl.tensor, ...]:
    """Return a block's scales twice: with the least scale in the place of 0, and as they are. A vector has ones."""
    first, rows, columns = _matrix(tensor)
    levels = tl.full([BLOCK], 252, tl.int32)
    if rows > 0:
        inside = tl.where(is_inside, offsets, 0)
        row, column = message + first + inside // columns, message + first + rows + inside % columns
        depth = tl.maximum(load_byte(row + rows + columns) - load_byte(column + rows + columns), 0)
        levels = tl.minimum(tl.maximum(load_byte(row) - depth, 0), load_byte(column))
    divisors = (levels + 256 << LEVEL_SHIFT).to(tl.float32, bitcast=True)
    return divisors, tl.where(levels > 0, divisors, 0.0)


@triton.jit
def _random_signs(seed: tl.tensor, place: tl.tensor) -> tl.tensor:
    """Bit 4 is for the first round, and bit 0 for the second; see `SIGN_BITS`."""
    fields = tl.arange(0, BLOCK) // WORDS
    hashes = ((place * WORDS + tl.arange(0, BLOCK) % WORDS) ^ seed).to(tl.uint32)
    hashes = (hashes ^ hashes >> 15) * FIRST_MULTIPLIER
    hashes = (hashes ^ hashes >> 15) * SECOND_MULTIPLIER
    return hashes.to(tl.int32) >> 11 - fields % 4 + fields // 4 * 16


@triton.jit
def _hadamard(numbers: tl.tensor) -> tl.tensor:
    columns = tl.arange(0, BLOCK)
    for stage in tl.static_range(7):
        numbers = tl.gather(numbers, columns ^ 1 << stage, 0) + flipped(numbers, columns >> stage)
    return numbers


@triton.jit
def _sign_bits(numbers: tl.tensor) -> tl.tensor:
    return numbers.to(tl.int32, bitcast=True) >> 31 & 1
