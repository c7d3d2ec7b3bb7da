"""Random numbers that nobody can predict or repeat, for privacy with real data.

They come from the cryptographic generator of the operating system. There is no seed that could be stored or guessed.
"""

import math
import secrets

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.utils.pytorch.tensors import to_float64

BITS = 52
"""of a uniform number; with one more, the middle of its interval would not be a float64"""
GRID_BITS = 12
"""noisy numbers are multiples of a power of two that is about 2¹² times smaller than the noise"""
PIECE = 2**18
"""numbers at a time, so that a large model needs little more memory in float64"""


def uniform(size: int) -> NDArray[np.float64]:
    """Numbers strictly between 0 and 1 [size]."""
    words = np.frombuffer(secrets.token_bytes(8 * size), dtype=np.uint64)
    return ((words >> np.uint64(64 - BITS)).astype(np.float64) + 0.5) * 2.0**-BITS


def with_noise(vector: Tensor, deviation: float) -> Tensor:
    """The vector, float32 [n], plus Gaussian noise with this standard deviation.

    The last bits of a floating-point sum can reveal what the noise was added to (Mironov 2012,
    https://doi.org/10.1145/2382196.2382264). So the sum is computed in float64 and rounded to a far coarser grid, which
    does not depend on the vector. Rounding a noisy number costs no privacy.
    """
    grid = 2.0 ** (math.floor(math.log2(deviation)) - GRID_BITS)
    noisy = torch.empty_like(vector)
    for piece, result in zip(torch.split(vector, PIECE), torch.split(noisy, PIECE), strict=True):
        noise = torch.special.ndtri(torch.from_numpy(uniform(len(piece)))) * deviation
        result.copy_(((to_float64(piece.cpu()) + noise) / grid).round() * grid)
    return noisy
