"""An exchange of equally long messages among workers, which neither the processor nor a GPU waits for."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import cycle
from threading import Event

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.exchanges import Exchange
from manyhands.clusters.processes.heartbeat import waiting
from manyhands.clusters.processes.memory import ReusedVectors
from manyhands.clusters.processes.wire import BACKGROUND_SWAP, Wire, in_thread
from manyhands.learner.mesh import Ranks
from manyhands.utils.pytorch.device import synchronize

Arrived = tuple[list[Tensor], int, int]
"""the messages of all workers in the host's memory, the time at which the own one left, and that of the last arrival"""
LONGEST_HOLD = 5.0
"""seconds after which a message that is held back leaves anyway, because its sender may have stopped training"""


class BackgroundSwaps:
    """Any number of swaps can be under way. They need no header, so a long latency does not limit their rate.

    A thread waits for each, because Gloo tells only a wait when it has ended. ``clock`` gives that time.
    """

    def __init__(self, wire: Wire, clock: Callable[[], int]) -> None:
        self._wire, self._clock, self._reused = wire, clock, ReusedVectors()
        self.holds_back = False
        """whether a message leaves only at `release`, or when its result is needed. Never switch this off again"""
        self._is_released = Event()
        self._has_left: Event | None = None
        """of the latest message that leaves from its thread"""

    def start(
        self, messages: Sequence[Tensor], workers: Ranks, group: dist.ProcessGroup | None
    ) -> Callable[[], Arrived]:
        """Give all workers of the ``group`` one vector, or each its own. Returns a function that waits for theirs."""
        copies = list(map(copy_to_host, messages))
        parts = dict(zip(workers, cycle(host for host, _ in copies)))
        waits = copies[-1][1]  # a GPU copies in order
        if self.holds_back:
            self.release()
            self._is_released = Event()
            waits.append(partial(self._is_released.wait, LONGEST_HOLD))
        is_released = self._is_released
        leave = self._leave_later(parts, waits) if waits else self._leave_now(parts)

        def travel() -> Arrived:
            exchange, start = leave()
            return exchange.result(), start, self._clock()

        future = in_thread(travel)

        def result() -> Arrived:
            is_released.set()
            with waiting(group=group):
                return future.result()

        return result

    def defer(
        self, messages: Sequence[Tensor], workers: Ranks, group: dist.ProcessGroup | None
    ) -> Callable[[], Arrived]:
        """`start` for a group with shared memory. All its workers must need the result at the same point."""
        exchange = self._wire.start_swap(dict(zip(workers, cycle(messages))), group, self._reused)

        def result() -> Arrived:
            start = self._clock()
            return exchange.result(), start, self._clock()

        return result

    def release(self) -> None:
        """Let the message leave that is held back, if there is one."""
        self._is_released.set()

    def _leave_now(self, parts: dict[int, Tensor]) -> Callable[[], tuple[Exchange, int]]:
        start = self._clock()
        exchange = self._wire.start_swap(parts, None, self._reused, BACKGROUND_SWAP)
        return lambda: (exchange, start)

    def _leave_later(
        self, parts: dict[int, Tensor], waits: list[Callable[[], object]]
    ) -> Callable[[], tuple[Exchange, int]]:
        """The message leaves when these calls have returned, and after the one before."""
        before, has_left = self._has_left, Event()
        self._has_left = has_left

        def leave() -> tuple[Exchange, int]:
            try:
                for wait in waits:
                    wait()
                if before:
                    before.wait()
                return self._leave_now(parts)()
            finally:
                has_left.set()

        return leave


def copy_to_host(message: Tensor) -> tuple[Tensor, list[Callable[[], object]]]:
    """Return the copy, and for a GPU a call that waits until it has made and copied the message."""
    if not message.is_cuda:
        return message.cpu(), []
    host = torch.empty(message.shape, dtype=message.dtype, device="cpu", pin_memory=True)
    host.copy_(message, non_blocking=True)
    is_copied = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
    is_copied.record(torch.cuda.current_stream(message.device))
    return host, [partial(synchronize, message.device, until=is_copied)]
