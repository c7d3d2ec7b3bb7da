"""An exchange of equally long messages among workers, which neither the processor nor a GPU waits for."""

from collections.abc import Callable
from concurrent.futures import Future
from threading import Event

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.heartbeat import waiting
from manyhands.clusters.processes.memory import ReusedVectors
from manyhands.clusters.processes.wire import BACKGROUND_SWAP, Exchange, Wire, in_thread
from manyhands.learner.mesh import Ranks

Arrived = tuple[list[Tensor], int]
"""the messages of all workers in the host's memory, and the time at which the last one came"""


class BackgroundSwaps:
    """Any number of swaps can be under way. They need no header, so a long latency does not limit their rate.

    A thread waits for each, because Gloo tells only a wait when it has ended. ``clock`` gives that time.
    """

    def __init__(self, wire: Wire, clock: Callable[[], int]) -> None:
        self._wire, self._clock, self._reused = wire, clock, ReusedVectors()
        self._has_left: Event | None = None
        """of the latest message from a GPU"""

    def start(self, message: Tensor, workers: Ranks, group: dist.ProcessGroup | None) -> Callable[[], Arrived]:
        """Give a vector to each worker of the ``group``. Returns a function that waits for theirs."""
        future = Future[Arrived]()
        leave = self._leave_later(message, workers) if message.is_cuda else self._leave_now(message.cpu(), workers)

        def travel() -> None:
            try:
                future.set_result((leave().result(), self._clock()))
            except BaseException as error:  # whoever asks for the result gets it
                future.set_exception(error)

        def result() -> Arrived:
            with waiting(group=group):
                return future.result()

        in_thread(travel)
        return result

    def _leave_now(self, message: Tensor, workers: Ranks) -> Callable[[], Exchange]:
        exchange = self._wire.start_swap(dict.fromkeys(workers, message), None, self._reused, BACKGROUND_SWAP)
        return lambda: exchange

    def _leave_later(self, message: Tensor, workers: Ranks) -> Callable[[], Exchange]:
        """The message leaves when the GPU has made and copied it, and after the one before."""
        host = torch.empty(message.shape, dtype=message.dtype, device="cpu", pin_memory=True)
        host.copy_(message, non_blocking=True)
        is_copied = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
        is_copied.record(torch.cuda.current_stream(message.device))
        before, has_left = self._has_left, Event()
        self._has_left = has_left

        def leave() -> Exchange:
            try:
                is_copied.synchronize()
                if before:
                    before.wait()
                return self._leave_now(host, workers)()
            finally:
                has_left.set()

        return leave
