"""How a federated server ends a round without its slowest clients."""

from collections.abc import Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING

from manyhands.nodes.message import Message

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


async def first_replies(
    node: "Node", cohort: Sequence[int], number: int, wanted: int, deadline: float, leaves: Mapping[int, float]
) -> tuple[list[Message], list[Message]]:
    """Return the first ``wanted`` replies of a ``cohort`` by rank, and the other messages of round ``number``.

    A reply counts if it arrives before the ``deadline``, and before its client ``leaves``. The other clients stop after
    their current batch and send an empty message. The server waits for these messages, so a round can take one batch of
    the slowest client longer than its deadline.
    """
    ends = sorted(((min(deadline, leaves.get(client, inf)), client) for client in cohort), reverse=True)
    expected, silent = set(cohort), set(cohort)  # whose replies would count, and who has not sent anything yet
    replies: list[Message] = []
    rejected: list[Message] = []
    dropped = 0
    while expected and len(replies) < wanted:
        while ends[-1][1] not in expected:
            ends.pop()
        end, first = ends[-1]
        message = await node.receive_any(None if end == inf else end)
        if message is None:
            gone = sorted(expected) if end == deadline else [first]
            await node.halt(gone, job=number)
            dropped += end < deadline
            expected.difference_update(gone)
            continue
        client = message.source
        silent.remove(client)
        stayed = client not in leaves or await node.now() < leaves[client]
        if message.tensors and stayed and client in expected:
            replies.append(message)
        else:
            rejected.append(message)
            dropped += client in expected
        expected.discard(client)
    await node.halt(sorted(expected), job=number)
    rejected += await node.gather(sorted(silent))
    node.count(replies=len(replies), late=len(cohort) - len(replies) - dropped, dropped=dropped)
    return sorted(replies, key=lambda reply: reply.source), rejected
