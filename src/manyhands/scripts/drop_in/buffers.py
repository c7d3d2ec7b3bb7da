"""DDP's buffers on a slow link. PyTorch would send all of them in every step, and wait for them."""

from collections.abc import Sequence
from zlib import crc32

import torch
import torch.distributed as dist
from torch import Tensor, nn

from manyhands.clusters.processes.channel import BackgroundGather
from manyhands.clusters.processes.means.digests import digest
from manyhands.nodes.layout import NORMS
from manyhands.utils.pytorch.tensors import acts_as, bytes_of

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


class EqualBuffers:
    """Sends only a checksum of buffers that are equal at all ranks, as masks and tables of positions are.

    That takes half a round trip. Once it has differed, the ranks go back to PyTorch's way for good.
    """

    def __init__(self, everybody: dist.ProcessGroup) -> None:
        self._checksums = BackgroundGather(everybody, 1)
        self._passes, self.have_differed = 0, False

    def differ(self, buffers: Sequence[Tensor]) -> bool:
        """Return whether these must be sent before the coming pass. All ranks must call this together."""
        if self.have_differed or not buffers:
            return bool(buffers)
        digests = torch.stack([digest(buffer).to(buffers[0].device) for buffer in buffers])
        self._checksums.start([crc32(repr(digests.tolist()).encode())])
        self._passes += 1
        if len({checksum for (checksum,) in self._checksums.result()}) == 1:
            return False
        self.have_differed = self._passes > 1  # before the first pass, rank 0 may have loaded a checkpoint
        return True


class EarlyStatistics:
    """Sends rank 0's batch statistics as one message at the start of the backward pass, when the link is idle."""

    def __init__(self, model: nn.Module, group: dist.ProcessGroup, *, takes_turns: bool) -> None:
        self._takes_turns = takes_turns
        """whether the gradients use other groups, which may not overlap with this one"""
        self._norms = [layer for layer in model.modules() if acts_as(layer, NORMS)]
        self._group = group
        self._under_way: tuple[Tensor, dist.Work] | None = None

    def buffers(self) -> list[Tensor]:
        """The widest type comes first, so that each is aligned in the message."""
        buffers = [buffer for layer in self._norms for buffer in layer.buffers(recurse=False)]
        return sorted(buffers, key=Tensor.element_size, reverse=True)

    @property
    def are_read(self) -> bool:
        """Whether a pass normalises with them, because a layer is in evaluation mode."""
        return any(not layer.training and list(layer.buffers(recurse=False)) for layer in self._norms)

    def start(self) -> None:
        if buffers := self.buffers():
            message = torch.cat(list(map(bytes_of, buffers)))
            work: dist.Work = dist.broadcast(message, 0, self._group, async_op=True)  # type: ignore[assignment]
            self._under_way = message, work
            if self._takes_turns:
                work.wait()

    def finish(self) -> None:
        """Rank 0 takes the message too, because an activation checkpoint may have changed its statistics since."""
        if not self._under_way:
            return
        (message, work), self._under_way = self._under_way, None
        work.wait()
        buffers = self.buffers()
        for buffer, content in zip(buffers, message.split_with_sizes([one.nbytes for one in buffers]), strict=True):
            buffer.data.copy_(content.view(buffer.dtype).view_as(buffer))
