"""What the nodes of a simulated run did, for references of asynchronous methods: these repeat the order of a run."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple
from unittest.mock import patch

from torch import Tensor

from manyhands.clusters.simulated.node import SimulatedNode
from manyhands.nodes.message import Message


class Event(NamedTuple):
    """A node began to compute a gradient or local steps, sent a message to a peer, received one from it, or acted."""

    call: Literal["gradient", "train", "send", "receive", "act"]
    node: int
    peer: int | None = None
    """or, if the node acted, for how many samples in each of its environments"""


@contextmanager
def recorded() -> Iterator[list[Event]]:
    """Collect the events of the simulated run in this block, in the order of the virtual clock.

    Messages without tensors are left out: they only say that a node drops out or has finished.
    """
    events: list[Event] = []
    gradient, train, send, take = SimulatedNode.gradient, SimulatedNode._train, SimulatedNode.send, SimulatedNode._take
    act, broadcast = SimulatedNode._act, SimulatedNode.broadcast

    async def noted_gradient(node: SimulatedNode, *arguments: Any) -> Tensor:
        events.append(Event("gradient", node.rank))
        return await gradient(node, *arguments)

    async def noted_train(node: SimulatedNode, *arguments: Any) -> bool:
        events.append(Event("train", node.rank))
        return await train(node, *arguments)

    async def noted_send(node: SimulatedNode, to: int, *tensors: Tensor, tag: int = 0) -> None:
        if tensors:
            events.append(Event("send", node.rank, to))
        await send(node, to, *tensors, tag=tag)

    async def noted_broadcast(node: SimulatedNode, to: Iterable[int], *tensors: Tensor, tag: int = 0) -> None:
        to = list(to)
        if tensors and node.shares_broadcasts:  # otherwise it calls `send`
            events.extend(Event("send", node.rank, rank) for rank in to)
        await broadcast(node, to, *tensors, tag=tag)

    async def noted_take(node: SimulatedNode, *arguments: Any) -> Message | None:
        message = await take(node, *arguments)
        if message and message.tensors:
            events.append(Event("receive", node.rank, message.source))
        return message

    async def noted_act(node: SimulatedNode, *arguments: Any) -> int:
        taken = await act(node, *arguments)
        if not node.initial_weights.is_meta:  # a run ends with dry runs that predict its time with other workers
            events.append(Event("act", node.rank, taken))
        return taken

    noted = {
        "gradient": noted_gradient,
        "_train": noted_train,
        "send": noted_send,
        "broadcast": noted_broadcast,
        "_take": noted_take,
        "_act": noted_act,
    }
    with patch.multiple(SimulatedNode, **noted):
        yield events
