"""A collective operation that has started, and goes on while the node computes."""

from dataclasses import dataclass, field
from typing import Any

from manyhands.updates.exchange import Started


@dataclass(eq=False)
class PendingCollective[T]:
    """A collective operation that travels while the worker computes, as with ``async_op=True`` in torch.distributed.

    All workers must start their operations in the same order, and wait for each before the epoch ends.
    """

    name: str
    """the call that has started it"""
    nbytes: int
    """the size of this worker's tensor"""
    _finish: Started[T] | None
    _started: "list[PendingCollective[Any]]"
    """the node's operations that nothing has waited for, the oldest first"""
    _result: T = field(init=False)

    @property
    def gathers(self) -> bool:
        return self.name.startswith("node.start_all_gather")

    async def wait(self) -> T:
        """Wait for the end of the operation, and return its result. Operations end in the order of their start."""
        if self in self._started:
            await finish_all(self._started[: self._started.index(self) + 1])
            self._started.remove(self)
        return self._result


async def finish_all(operations: list[PendingCollective[Any]]) -> None:
    """Let these operations end, one after another. Each keeps its result for `PendingCollective.wait`."""
    for operation in operations:
        if operation._finish:
            operation._result, operation._finish = await operation._finish(), None
