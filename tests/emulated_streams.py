"""Finds races between the streams of the emulated GPU, although that computes at once.

The processor, each stream and each group of NCCL is a queue with a vector clock. Two accesses to the same bytes race if
one writes, and the clock of the later one does not include the earlier one. All threads count as one processor, but
a thread that sends over Gloo must itself have waited for its message. Memory is never used again after it is freed.
"""

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from inspect import signature
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

import emulated_gpu
from emulated_gpu import Event, OnGPU, Stream, the_gpu

Clock = Counter[Hashable]
PROCESSOR, DEFAULT_STREAM = "the processor", "the default stream"
COLLECTIVES = ("all_gather", "all_reduce", "all_to_all_single", "broadcast")
"""each writes to its first argument"""


class Access(NamedTuple):
    queue: Hashable
    start: int
    stop: int
    writes: bool

    def conflicts_with(self, other: "Access") -> bool:
        return (self.writes or other.writes) and self.start < other.stop and other.start < self.stop


def current_stream() -> Hashable:
    return the_gpu().side_stream or DEFAULT_STREAM


def _tensors_in(*values: Any) -> list[Tensor]:
    return [value for value in emulated_gpu._leaves(values) if isinstance(value, Tensor)]


class StreamOrder:
    """Making one patches this process for good. Races become faults of its GPU."""

    def __init__(self) -> None:
        self._clocks = defaultdict[Hashable, Clock](Clock)
        self._histories: dict[int, tuple[object, dict[Access, tuple[int, str]]]] = {}
        """by the address of a storage: the storage, and the latest tick and operation of each kind of access"""
        self._lock, self._of_thread = threading.RLock(), threading.local()
        emulated_gpu._carry_out = partial(self._compute, emulated_gpu._carry_out)
        for name in COLLECTIVES:
            setattr(dist, name, partial(self._communicate, getattr(dist, name)))
        self._patch_waits()
        self._patch_sending()

    def order(self, queue: Hashable, *, after: Clock) -> None:
        """Let all further work of a queue come after this moment."""
        with self._lock:
            self._clocks[queue] |= after

    def _now(self, queue: Hashable) -> Clock:
        with self._lock:
            return self._clocks[queue].copy()

    def _patch_waits(self) -> None:
        record, synchronize = Event.record, torch.accelerator.synchronize

        def queue_of(stream: Stream | None) -> Hashable:
            return current_stream() if stream is None else getattr(stream, "queue", stream)

        def get_current_stream(device: Any = None) -> Stream:
            stream = Stream(device)
            stream.queue = current_stream()
            return stream

        def record_moment(event: Event, stream: Stream | None = None) -> None:
            record(event, stream)
            event.moment = self._now(queue_of(stream))

        def synchronize_all(device: Any = None) -> None:
            synchronize(device)
            for queue in list(self._clocks):
                self.order(PROCESSOR, after=self._now(queue))

        torch.cuda.current_stream = get_current_stream
        torch.accelerator.synchronize = torch.cuda.synchronize = synchronize_all
        Event.record = record_moment
        Event.synchronize = lambda event: self.order(PROCESSOR, after=event.moment)
        Event.wait = lambda event, stream=None: self.order(queue_of(stream), after=event.moment)
        Stream.synchronize = lambda stream: self.order(PROCESSOR, after=self._now(queue_of(stream)))
        Stream.wait_event = lambda stream, event: self.order(queue_of(stream), after=event.moment)
        Stream.wait_stream = lambda stream, other: self.order(queue_of(stream), after=self._now(queue_of(other)))

    def _patch_sending(self) -> None:
        """A thread knows what has ended before its start, and the events that it has waited for."""
        start, synchronize, send = threading.Thread.start, Event.synchronize, dist.ProcessGroup.send
        known: dict[threading.Thread, Clock] = {}

        def start_thread(thread: threading.Thread) -> None:
            known[thread] = self._now(PROCESSOR)
            start(thread)

        def await_event(event: Event) -> None:
            synchronize(event)
            if (thread := threading.current_thread()) in known:
                known[thread] |= event.moment

        def send_tensors(group: dist.ProcessGroup, tensors: list[Tensor], *args: Any) -> Any:
            with self._lock, torch._C.DisableTorchFunction():
                now = self._now(PROCESSOR)
                clock = known.get(threading.current_thread(), now) | Clock({PROCESSOR: now[PROCESSOR]})
                for tensor in tensors:
                    self._access(PROCESSOR, clock, "send", tensor, writes=False)
            return send(group, tensors, *args)

        threading.Thread.start, Event.synchronize, dist.ProcessGroup.send = start_thread, await_event, send_tensors

    def _compute(self, carry_out: Callable[..., Any], function: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        waits, result = the_gpu().waits.total(), carry_out(function, args, kwargs)
        name = function.overloadpacket.__name__
        touches_nothing = function.is_view or "empty" in name or name == "is_pinned"
        if touches_nothing or function.namespace == "c10d" or getattr(self._of_thread, "communicates", False):
            return result
        schema = function._schema.arguments
        given = dict(zip((argument.name for argument in schema), args, strict=False)) | kwargs
        changed = [given.get(argument.name) for argument in schema if argument.is_write]
        read, written = _tensors_in(args, kwargs), _tensors_in(changed, result)
        queue = current_stream() if any(isinstance(tensor, OnGPU) for tensor in read + written) else PROCESSOR
        self._enqueue(queue, name, read, written)
        if the_gpu().waits.total() > waits:
            self.order(PROCESSOR, after=self._now(queue))
        return result

    def _communicate(self, operation: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        given = signature(operation).bind(*args, **kwargs).arguments
        read, written = _tensors_in(given), _tensors_in(next(iter(given.values())))
        if not any(isinstance(tensor, OnGPU) for tensor in read):
            self._enqueue(PROCESSOR, operation.__name__, read, written)
            return operation(*args, **kwargs)
        queue = f"the stream of group {(given.get('group') or dist.group.WORLD).group_name}"
        self.order(queue, after=self._now(current_stream()))
        self._enqueue(queue, operation.__name__, read, written)
        self._of_thread.communicates = True
        try:
            if work := operation(*args, **kwargs):
                work.wait()  # so the numbers are right in any case, and only the clocks show a race
        finally:
            self._of_thread.communicates = False
        end = self._now(queue)
        if work:
            return QueuedWork(work, lambda: self.order(current_stream(), after=end))
        self.order(current_stream(), after=end)
        return None

    def _enqueue(self, queue: Hashable, name: str, read: Iterable[Tensor], written: Iterable[Tensor]) -> None:
        with self._lock, torch._C.DisableTorchFunction():
            self.order(queue, after=self._clocks[PROCESSOR])
            self._clocks[queue][queue] += 1
            for tensor in read:
                self._access(queue, self._clocks[queue], name, tensor, writes=False)
            for tensor in written:
                self._access(queue, self._clocks[queue], name, tensor, writes=True)

    def _access(self, queue: Hashable, clock: Clock, name: str, tensor: Tensor, *, writes: bool) -> None:
        numbers = tensor.host if isinstance(tensor, OnGPU) else tensor
        if numbers.is_meta or numbers.is_sparse or not numbers.numel():
            return
        storage = numbers.untyped_storage()
        _, history = self._histories.setdefault(storage.data_ptr(), (storage, {}))
        last = sum((size - 1) * stride for size, stride in zip(numbers.shape, numbers.stride(), strict=True))
        access = Access(queue, numbers.data_ptr(), numbers.data_ptr() + (last + 1) * numbers.itemsize, writes)
        for earlier, (tick, earlier_name) in history.items():
            if clock[earlier.queue] < tick and access.conflicts_with(earlier):
                the_gpu().fault(f"{name} on {queue} races with {earlier_name} on {earlier.queue}")
        history[access] = clock[queue], name


class QueuedWork:
    """An operation of NCCL, or its future. A wait holds up only the current stream."""

    def __init__(self, work: Any, hold_stream: Callable[[], None]) -> None:
        self._work, self._hold_stream = work, hold_stream

    def wait(self, *timeout: Any) -> Any:
        self._hold_stream()
        return self._work.wait(*timeout)

    def get_future(self) -> "QueuedWork":
        return QueuedWork(self._work.get_future(), self._hold_stream)

    def then(self, callback: Callable[..., Any]) -> Any:
        """Only DDP's hook uses this, and DDP waits for the future that it returns."""
        self._hold_stream()
        return self._work.then(callback)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)
