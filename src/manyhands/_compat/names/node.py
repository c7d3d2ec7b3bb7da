"""Old members of `Node`."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from manyhands._compat.names.members import OldMembers

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node
    from manyhands.nodes.trace import Kind
    from manyhands.tasks.sampler import Batch

node = OldMembers("nodes.node.Node")
node.renamed(
    claim="next_shared_step",
    conductors="coordinators",
    figures="account.figures",
    ledger="account.ledger",
    loss_samples="account.loss_samples",
    loss_sum="account.loss_sum",
    numbers="saved_numbers",
    record="note_loss",
    samples="account.samples",
    tensors="saved_tensors",
    trace="account.trace",
)
node.hidden(use="mean_started", travelling="_pending")


@node.method("book", use="account.book")
def _book(self: "Node", kind: "Kind", start: int, end: int, name: str = "") -> None:
    self.account.book(kind, start, end, name)


@node.attribute("collapses", use="all_reduce, which knows how the cluster does it")
def _collapses(self: Any) -> bool:
    return bool(hasattr(self, "loop") and self.loop.collapses)


@node.attribute("compression_bytes", use="the context node.compressing")
def _compression_bytes(self: "Node") -> int:
    """The part of ``vector_bytes`` that compression has moved: none, since its time is measured separately."""
    return 0


@node.signature("batch_of", use="batch_of((inputs, targets), number)")
def _batch_of(self: "Node", inputs: "Tensor", targets: "Tensor", number: int) -> "Batch":
    return self.batch_of((inputs, targets), number)


@node.signature("mix", use="broadcast, gather and average")
async def _mix(self: "Node", mixing: Mapping[int, float], to: Iterable[int] | None = None) -> "Tensor":
    others = [rank for rank in mixing if rank != self.rank]
    await self.broadcast(others if to is None else to, self.weights)
    received = {message.source: message.tensors[0] for message in await self.gather(others)}
    received[self.rank] = self.weights
    return self.average([received[rank] for rank in mixing], list(mixing.values()))
