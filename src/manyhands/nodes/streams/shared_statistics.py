"""The float buffers of the shared weights, such as batch statistics. They travel as they are."""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.nodes.node import Node
from manyhands.utils.pytorch.tensors import to_device

PIECE = 1024
CONSTANT, CHANGED, TRAVELS = range(3)
"""the states of a piece"""


class SharedStatistics:
    """Gives the ``shared`` weights the workers' mean of the buffers. Only one message with `values` may be under way.

    A script's buffers may be large and constant, such as masks. Those outside of norm layers therefore travel only
    after some worker has reported a change in their piece. A worker adds to them what the others have changed. It keeps
    its own batch statistics, which the training does not read.
    """

    def __init__(self, node: Node, shared: Tensor) -> None:
        layout, self._node = node.layout, node
        self._place = slice(layout.parameters, None)
        self._shared = shared[self._place]
        pieces = -(-layout.buffers // PIECE)
        self.report_bytes = pieces if layout.own_statistics else 0
        """the length of `changes`"""
        is_other = torch.zeros(layout.buffers, dtype=torch.bool, device="cpu")
        for part in layout.own_statistics:
            is_other[part.start - layout.parameters : part.stop - layout.parameters] = True
        self._is_other = is_other
        at_first = _in_pieces(~is_other | shared.is_meta).any(1).to(torch.uint8) * TRAVELS
        self._pieces = node.state.setdefault("pieces of statistics", at_first) if self.report_bytes else at_first
        self._find_travelling()
        self._shared_at_sending: Tensor | None = None
        """beside the latest `values`. A script may change the shared ones while these travel"""

    def _find_travelling(self) -> None:
        places = (self._pieces == TRAVELS).repeat_interleave(PIECE)[: len(self._is_other)].nonzero().flatten()
        is_all = len(places) == len(self._is_other)
        self._travelling = slice(None) if is_all else to_device(places, self._shared.device)
        self._is_corrected = to_device(self._is_other[places], self._shared.device)

    def changes(self) -> Tensor:
        """Which pieces differ from the shared ones, uint8 [report_bytes]."""
        return _in_pieces(self._node.storage.sliced_weights[self._place] != self._shared).any(1).to(torch.uint8)

    def note_changes(self, reports: Sequence[Tensor]) -> None:
        """Take the `changes` of all workers. These pieces are in the next `values`."""
        for report in () if self._shared.is_meta else reports:
            torch.maximum(self._pieces, report.cpu(), out=self._pieces)

    @property
    def has_new_changes(self) -> bool:
        """Whether some worker has reported a change in a piece that has not travelled yet."""
        return bool(self.report_bytes and (self._pieces == CHANGED).any())

    def values(self) -> Tensor:
        """A copy of this worker's buffers that travel."""
        if self.has_new_changes:
            self._pieces[self._pieces == CHANGED] = TRAVELS
            self._find_travelling()
        if self.report_bytes:
            self._shared_at_sending = self._shared[self._travelling].clone()
        return self._node.storage.sliced_weights[self._place][self._travelling].clone()

    def merge(self, sent: Tensor, values: Sequence[Tensor], shares: Sequence[float]) -> None:
        """Take the `values` of all workers. If they are equal, their mean has the same bits.

        The first finite value stands in for those that are not finite.
        """
        values = [to_device(one, sent.device) for one in values]
        first = present = self._shared[self._travelling]
        for one in reversed(values):
            first = one.where(one.isfinite(), first)
        mean = first
        for other, share in zip(values[1:], shares[1:], strict=True):
            mean = mean + (other - first).nan_to_num_(0, 0, 0) * share
        before = self._shared_at_sending
        merged = mean if before is None else mean.where((present - before).nan_to_num() == 0, present + (mean - before))
        self._shared[self._travelling] = merged
        if self.report_bytes:
            own = self._node.storage.sliced_weights[self._place]
            own[self._travelling] += (mean - sent).where(self._is_corrected, 0)
            self._node.storage.sliced_weights[self._place] = own


def _in_pieces(flags: Tensor) -> Tensor:
    return F.pad(flags, (0, -len(flags) % PIECE)).view(-1, PIECE)
