"""A scale for each number of a matrix, from two bytes for each row and each column.

The numbers of a block share their noise, so large ones would hide small ones, and Adam would learn little from these.
Therefore each number is first divided by the least of three bounds: the largest number of its row, that of its column,
and a product of a factor for its row and one for its column. The first two bound the error of every row and column, and
keep the unused ones zero. The third also protects the numbers where a small row meets a small column. Many lone
spikes add noise where the row of one crosses the column of another.

All of this is computed with levels, so that no device and no order of a sum changes it. A level is a float's exponent
with the next two bits: a logarithm in quarters of an octave.
"""

from math import prod

import torch
from torch import Tensor

LEVEL_SHIFT, HIGHEST_LEVEL = 21, 1023
LOWEST_BASE = 108
"""the level of 2⁻¹⁰⁰. Less counts as zero, and so does less than 2⁻⁶³ of a matrix's largest number"""
LEAST_SCALE, MOST_EXCESS = 2.0**-63, 127
FEW_BYTES = 2**14


def matrix_shape(shape: tuple[int, ...]) -> tuple[int, int]:
    """Return the rows and columns that get scales; a vector has none.

    The rows are the first dimension, unless that costs many bytes, as for a few large matrices in one tensor.
    """
    splits = [(prod(shape[:first]), prod(shape[first:])) for first in range(1, len(shape)) if prod(shape)]
    return min(splits, key=lambda split: max(2 * sum(split), FEW_BYTES), default=(0, 0))


def measure(matrix: Tensor) -> Tensor:
    """Return the bytes for a float32 matrix: the tops of all rows and all columns, and then their excesses.

    A top is the highest level, above a base that is the same for the matrix. An excess says how far a row or a column
    rises above the rows' typical levels. A typical level is a mean, which a few large columns hardly change.
    """
    levels = (matrix.view(torch.int32) >> LEVEL_SHIFT & HIGHEST_LEVEL).short()
    row_tops, column_tops = levels.amax(1), levels.amax(0)
    means = levels.sum(1) // levels.count_nonzero(1).clamp(min=1)
    typical = means.short().maximum(row_tops - MOST_EXCESS)
    column_excesses = (levels - typical.where(row_tops > 0, HIGHEST_LEVEL)[:, None]).amax(0)
    base = ((row_tops.max() | 3) - 255).clamp(min=LOWEST_BASE)
    fields = [row_tops - base, column_tops - base, row_tops - typical + 128, column_excesses + 128]
    return torch.cat(fields).clamp(min=0).to(torch.uint8)


def scales_of(measures: Tensor, rows: int) -> Tensor:
    """Return float32 [rows, columns] from the bytes of `measure`: 0, or from 2⁻⁶³ to 1.75."""
    tops, excesses = measures.short().chunk(2)
    row_bounds = tops[:rows, None] - (excesses[:rows, None] - excesses[rows:]).clamp(min=0)
    levels = row_bounds.minimum(tops[rows:]).int()
    return (levels + 256 << LEVEL_SHIFT).where(levels > 0, 0).view(torch.float32)
