"""Short summaries by which ranks compare large tensors. They are computed on the tensor's device, without a wait."""

from functools import cache

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.utils.pytorch.tensors import bytes_of, to_device

PIECE = 2**18
"""numbers at a time, which limits the memory"""
SKETCH = 16
"""the length of a sketch"""


def digest(tensor: Tensor) -> Tensor:
    """Return an int64 scalar that changes with any bit of a tensor, and with the order of its numbers."""
    content = bytes_of(tensor)
    has_words = len(content) % 4 == content.storage_offset() % 4 == 0
    factors, total = _factors(tensor.device), tensor.new_zeros((), dtype=torch.int64)
    for piece in torch.split(content.view(torch.int32) if has_words else content, PIECE):
        total = 31 * total + (piece * factors[: len(piece)]).sum()
    return total


def sketch(tensor: Tensor) -> Tensor:
    """Return sums with random signs, float32 [SKETCH]. Two sketches are about as far apart as their tensors."""
    signs, sums = _signs(tensor.device), tensor.new_zeros(SKETCH, dtype=torch.float32)
    for number, piece in enumerate(torch.split(tensor.detach().flatten(), PIECE)):
        signed = F.pad(piece.float() * signs[: len(piece)], (0, -len(piece) % SKETCH))
        sums += signed.view(SKETCH, len(signed) // SKETCH).sum(1).roll(number)
    return sums


@cache
def _factors(device: torch.device) -> Tensor:
    """Return odd numbers that look random, and are the same at all ranks."""
    hashes = torch.arange(1, PIECE + 1, dtype=torch.int64, device="cpu")
    for _ in range(3):
        hashes = (hashes ^ hashes >> 29) * 0x5851F42D4C957F2D
    return to_device(hashes | 1, device)


@cache
def _signs(device: torch.device) -> Tensor:
    return to_device(_factors(torch.device("cpu")).sign().float(), device)
