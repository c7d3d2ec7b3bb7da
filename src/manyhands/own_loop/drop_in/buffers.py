"""Keeps large buffers off a slow link while they are equal at all ranks. PyTorch sends all of them in every step."""

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.own_loop.steps.weights import crc_of

LARGE = 2**14
"""bytes. Comparing costs a round trip and a wait for the GPU, and batch statistics always differ"""


def without_equal(tensors: Sequence[Tensor], group: dist.ProcessGroup) -> list[Tensor]:
    """Return those that are small, or differ between the ranks. All ranks must call this together."""
    large = [tensor for tensor in tensors if tensor.layout == torch.strided and tensor.nbytes > LARGE]
    if not large:
        return list(tensors)
    checksums = torch.tensor(list(map(crc_of, large)), dtype=torch.int64, device=large[0].device)
    extremes = torch.stack([checksums, -checksums])
    dist.all_reduce(extremes, dist.ReduceOp.MAX, group)
    spreads = extremes.sum(0).tolist()
    equal = {tensor for tensor, spread in zip(large, spreads, strict=True) if not spread}
    return [tensor for tensor in tensors if tensor not in equal]
