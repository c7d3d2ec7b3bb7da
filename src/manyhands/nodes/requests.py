"""Epochs of a server that only answers requests, while its workers loop over their batches.

The server still evaluates and saves the run. So it opens each epoch with an empty message to every worker, and each
worker closes it with one. The strategy sees neither.
"""

from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Protocol

from manyhands.nodes.message import Message
from manyhands.utils.errors import RunError

OPEN, CLOSE = -(2**62), -(2**62) + 1
"""the tags of those messages"""


class RequestCalls(Protocol):
    """A node, as far as these messages need it."""

    @property
    def rank(self) -> int: ...

    async def send(self, to: int, *, tag: int = 0) -> None: ...

    async def _next_message(self, source: int | None) -> Message | None: ...


async def requests_of_epoch(server: RequestCalls, workers: set[int]) -> AsyncIterator[Message]:
    """Open an epoch, and yield the messages of the ``workers`` until all of them have closed it."""
    for worker in sorted(workers):
        await server.send(worker, tag=OPEN)
    while workers and (message := await server._next_message(None)):
        if message.tag == CLOSE:
            workers.remove(message.source)
        else:
            yield message


@dataclass(eq=False)
class ServedEpochs:
    """A worker's count of the epochs that its servers have opened. It is empty unless they only answer requests."""

    opened: Counter[int] = field(default_factory=Counter)
    """by server"""
    closed: int = 0

    async def next_message(self, worker: RequestCalls, source: int | None) -> Message | None:
        """Wait for the next message that is meant for the strategy."""
        while (message := await worker._next_message(source)) and message.tag == OPEN:
            self.opened[message.source] += 1
        return message

    async def close(self, worker: RequestCalls, servers: range) -> bool:
        """Close an epoch, and wait for the next one. Return False if the training is over."""
        if not await self.wait(worker, servers):
            return False
        for server in servers:
            await worker.send(server, tag=CLOSE)
        self.closed += 1
        return await self.wait(worker, servers)

    async def wait(self, worker: RequestCalls, servers: range) -> bool:
        """Wait until all servers have opened the current epoch; False if they never will."""
        for server in servers:
            if self.opened[server] > self.closed:
                continue
            if (message := await worker._next_message(server)) is None:
                return False
            if message.tag != OPEN:
                raise RunError(
                    f"worker {worker.rank} gets a message from node {server} between two epochs: let the server loop "
                    "over node.incoming(), and receive each answer in its epoch"
                )
            self.opened[server] += 1
        return True
