"""DDP's buffers on a slow link. PyTorch would send all of them in every step, and wait for them."""

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from manyhands.nodes.layout import NORMS
from manyhands.own_loop.digests import digest
from manyhands.utils.system.tensors import acts_as, bytes_of

LARGE = 2**14
"""bytes. Comparing costs a round trip and a wait for the GPU, and batch statistics always differ"""


def without_equal(tensors: Sequence[Tensor], group: dist.ProcessGroup) -> list[Tensor]:
    """Return those that are small, or differ between the ranks. All ranks must call this together."""
    large = [tensor for tensor in tensors if tensor.layout == torch.strided and tensor.nbytes > LARGE]
    if not large:
        return list(tensors)
    digests = torch.stack([digest(tensor).to(large[0].device) for tensor in large])
    extremes = torch.stack([digests, ~digests])
    dist.all_reduce(extremes, dist.ReduceOp.MAX, group)
    spreads = (extremes[0] != ~extremes[1]).tolist()
    equal = {tensor for tensor, spread in zip(large, spreads, strict=True) if not spread}
    return [tensor for tensor in tensors if tensor not in equal]


class EarlyStatistics:
    """Sends rank 0's batch statistics as one message at the start of the backward pass, when the link is idle."""

    def __init__(self, model: nn.Module, group: dist.ProcessGroup) -> None:
        self._norms = [layer for layer in model.modules() if acts_as(layer, NORMS)]
        self._group = group
        self._under_way: tuple[Tensor, dist.Work] | None = None

    def buffers(self) -> list[Tensor]:
        """The widest type comes first, so that each is aligned in the message."""
        buffers = [buffer for layer in self._norms for buffer in layer.buffers(recurse=False)]
        return sorted(buffers, key=Tensor.element_size, reverse=True)

    def start(self) -> None:
        if buffers := self.buffers():
            message = torch.cat(list(map(bytes_of, buffers)))
            self._under_way = message, dist.broadcast(message, 0, self._group, async_op=True)

    def finish(self) -> None:
        """Rank 0 takes the message too, because an activation checkpoint may have changed its statistics since."""
        if not self._under_way:
            return
        (message, work), self._under_way = self._under_way, None
        work.wait()
        buffers = self.buffers()
        for buffer, content in zip(buffers, message.split_with_sizes([one.nbytes for one in buffers]), strict=True):
            buffer.data.copy_(content.view(buffer.dtype).view_as(buffer))
