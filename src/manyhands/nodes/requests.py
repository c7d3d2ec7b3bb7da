"""Epochs of a server that only answers requests, while its workers loop over their batches.

The server still evaluates and saves the run. So each worker tells it when its loop begins, the server opens each epoch
with a message to every worker, and each worker closes it with one. The strategy sees none of them.
"""

from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from manyhands.nodes.message import Message
from manyhands.utils.errors import RunError

OPEN, CLOSE, BEGIN = range(-(2**62), -(2**62) + 3)
"""the tags of those messages"""


class ServingEnded(BaseException):
    """Ends the strategy of a server that waits for another request when the training is over."""


class RequestCalls(Protocol):
    """A node, as far as these messages need it."""

    @property
    def rank(self) -> int: ...

    @property
    def workers(self) -> Sequence[int]: ...

    @property
    def _is_looping(self) -> bool: ...

    def epochs(self) -> AsyncIterator[int]: ...

    async def send(self, to: int, *, tag: int = 0) -> None: ...

    async def _next_message(self, source: int | None) -> Message | None: ...


@dataclass(eq=False)
class ServingEpochs:
    """Loops over the epochs for a server that has no loop of its own, once all its workers have begun theirs."""

    epochs: AsyncIterator[int] | None = None
    waiting: set[int] = field(default_factory=set)
    """the workers that wait for the next epoch"""
    has_ended: bool = False

    async def next_message(self, server: RequestCalls, source: int | None) -> Message | None:
        """Wait for the next message that is meant for the strategy. Return None if the training is over."""
        while not self.has_ended:
            message = await server._next_message(self._next_sender(server, source))
            if message is None:
                break
            if message.tag not in (BEGIN, CLOSE):
                if source in self.waiting:
                    raise RunError(
                        f"the server waits for worker {source}, which has ended its epoch, while worker "
                        f"{message.source} still sends: use node.receive_any()"
                    )
                return message
            if self.epochs or not server._is_looping:
                self.waiting.add(message.source)
            if len(self.waiting) == len(server.workers):
                await self._open(server)
        return None

    def _next_sender(self, server: RequestCalls, source: int | None) -> int | None:
        """Skip the workers that wait. In a resumed run, their first requests may come before others have begun."""
        is_starting = source is None and self.waiting and not self.epochs
        if is_starting or source in self.waiting:
            return min(set(server.workers) - self.waiting)
        return source

    async def _open(self, server: RequestCalls) -> None:
        self.waiting.clear()
        self.epochs = self.epochs or server.epochs()
        self.has_ended = await anext(self.epochs, None) is None
        if not self.has_ended:
            for worker in server.workers:
                await server.send(worker, tag=OPEN)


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
                    f"worker {worker.rank} gets a message from node {server} between two epochs: let the server only "
                    "answer requests, and receive each answer in its epoch"
                )
            self.opened[server] += 1
        return True
