"""Tells a lost node from a slow one.

Gloo's timeout cannot: it also ends the wait for a node that is computing. So Gloo waits `FOREVER`, and a thread of each
node sends a `Beat` regularly. A `Monitor` ends the run if a node's beats stop, or if all wait for each other.

NCCL can also hang with all nodes inside an operation (https://github.com/NVIDIA/nccl-tests/issues/117). Its calls
return at once, and a node stands still wherever it next reads from its GPU. So a beat asks the GPU how far it is.
NCCL tells only when an operation has ended, so each transfer is cut into operations of at most `NCCL_BYTES`.
"""

import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from math import ceil
from pathlib import Path
from types import FrameType
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from manyhands.nodes.guards.where import runs_at
from manyhands.utils.processes.threads import alongside
from manyhands.utils.pytorch.device import beside_recordings, is_recording, recordings_seen, synchronize
from manyhands.utils.terminal.notices import notify

FOREVER = timedelta(days=21)
"""about the most that torch takes: it counts milliseconds in 32 bits"""
NOTICE = 20.0
"""seconds after which the user is told who is missing"""
NCCL_BYTES = 2**26
"""the most that one operation of NCCL carries, and that a GPU still has to send when its processor goes on"""
NCCL_SECONDS = 600.0
"""for which all nodes may be in one operation of NCCL, as in PyTorch, however short the timeout is"""
TIMEOUT = "--cluster.timeout"
USERS_WAIT = -1
"""the number of any wait in a user's own call of torch.distributed, whose group we do not know"""


class Beat(NamedTuple):
    """A message that shows that a node is alive, and says whether it waits."""

    number: int = 0
    """changes with each wait; 0 while the node works, or receives tensors"""
    text: str = ""
    """for whom it waits, and where"""
    group: tuple[int, ...] = ()
    """the nodes of the collective operation in which it is"""
    nccl: bool = False
    """whether that is one of NCCL"""
    operation: tuple[str, int] | None = None
    """the name of its group, and its number among the operations of that group"""
    reached: dict[str, int] | None = None
    """for each group, the number of the last operation for which the node has waited"""


def period(timeout: float) -> float:
    """Seconds between two beats."""
    return min(max(timeout / 10, 0.01), 5.0)


# ---- at a node


class _Wait(NamedTuple):
    number: int
    peer: int | None
    moves: bool
    call: str
    collective: Beat | None


_numbers = count(1)
_waits: dict[int, _Wait] = {}
"""by thread"""


@dataclass
class _WatchedGroup:
    """What beats tell of a group. All its nodes wait for its operations in the same order."""

    name: str
    ranks: tuple[int, ...]
    is_nccl: bool
    reached: int = 0
    """operations for which this process has waited"""

    def beat(self, operation: tuple[str, int] | None = None) -> Beat:
        text = "waits in an operation of NCCL" if self.is_nccl else ""
        return Beat(next(_numbers), text, self.ranks, self.is_nccl, operation)

    def next_beat(self) -> Beat:
        """The beat of the wait for the next operation."""
        self.reached += 1
        return self.beat((self.name, self.reached))


_groups = WeakKeyDictionary[dist.ProcessGroup, _WatchedGroup]()
_groups_lock = threading.Lock()


def _watched(group: dist.ProcessGroup) -> _WatchedGroup:
    with _groups_lock:
        if group not in _groups:
            ranks = tuple(dist.get_process_group_ranks(group))
            _groups[group] = _WatchedGroup(group.group_name, ranks, dist.get_backend(group) == "nccl")
        return _groups[group]


class _QueuedOperation(NamedTuple):
    beat: Beat
    size: int
    """bytes"""
    end: torch.cuda.Event
    device: torch.device
    recordings: int
    """those that had been seen when it began"""

    def has_ended(self) -> bool:
        if self.recordings != recordings_seen():  # torch.cuda.graph has waited for the GPU, and may still record
            return True
        # Another thread begins with GPU 0, and might make a context there.
        with beside_recordings(), torch.cuda.device(self.device):
            return bool(self.end.query())  # type: ignore[no-untyped-call]


class _Queued:
    """The operations of NCCL that this process has started, and its GPU may not have finished."""

    def __init__(self) -> None:
        self._operations: deque[_QueuedOperation] = deque()
        self._size = 0
        self._lock = threading.Lock()

    def add(self, beat: Beat, size: int) -> None:
        """Note one that the current stream has just been told to wait for."""
        if is_recording((stream := torch.cuda.current_stream()).device):
            return
        end = torch.cuda.Event(enable_timing=False)  # type: ignore[no-untyped-call]
        end.record(stream)
        with self._lock:
            self._operations.append(_QueuedOperation(beat, size, end, stream.device, recordings_seen()))
            self._size += size

    def oldest(self) -> _QueuedOperation | None:
        """Forget those that have finished, and return the next. This does not wait for the GPU."""
        with self._lock:
            while self._operations and self._operations[0].has_ended():
                self._size -= self._operations.popleft().size
            return self._operations[0] if self._operations else None

    def shorten(self) -> None:
        """Wait until at most `NCCL_BYTES` are left.

        A script's own operation queues behind them, but the timeout of its group counts from its call.
        """
        while (oldest := self.oldest()) and self._size > NCCL_BYTES:
            if not synchronize(oldest.device, until=oldest.end):
                return


_queued = _Queued()


@contextmanager
def waiting(
    peer: int | None = None,
    *,
    group: dist.ProcessGroup | None = None,
    size: int = 0,
    moves: bool = False,
    call: str = "",
) -> Iterator[None]:
    """In this block, the thread does nothing but wait for a ``peer``, or for any or all of them.

    ``group``: of a collective operation, which carries ``size`` bytes.
    ``moves``: the peer has begun to send, over a link that may be slow.
    ``call``: the one of a script that waits, for messages.
    """
    thread = threading.get_ident()
    collective = None if group is None else _watched(group).next_beat()
    _waits[thread] = _Wait(next(_numbers), peer, moves, call, collective)
    try:
        yield
        if collective and collective.nccl:
            _queued.add(collective, size)
            _queued.shorten()
    finally:
        _waits.pop(thread, None)  # a later wait may have replaced that of a backward pass which has failed


def show_progress(work: dist.Work, group: dist.ProcessGroup, size: int) -> None:
    """Let the beats tell when an operation of NCCL ends, if it is one of many in a single `waiting` block."""
    # torch calls the function at once, with a current stream that waits for the operation.
    work.get_future().add_done_callback(lambda _: _queued.add(_watched(group).beat(), size))


def beat_of(thread: int) -> Beat:
    """The beat of the node that runs in a thread of this process."""
    beat = _present_wait(thread)
    if not beat.number:
        return beat
    with _groups_lock:
        return beat._replace(reached={group.name: group.reached for group in _groups.values()})


def _present_wait(thread: int) -> Beat:
    waits, frame = _waits.copy(), sys._current_frames().get(thread)
    if not frame or any(wait.moves for wait in waits.values()):
        return Beat()
    if queued := _queued.oldest():
        return queued.beat
    if not (own := waits.get(thread)):
        return _beat_in_users_code(frame)
    beat = own.collective or Beat()
    if beat.nccl:
        return beat
    whom, at = "the other nodes" if own.peer is None else f"node {own.peer}", own.call or runs_at(frame)
    number = sum(wait.number for wait in waits.values())
    return beat._replace(number=number, text=f"waits for {whom}{at and f' at {at}'}")


def _beat_in_users_code(innermost: FrameType) -> Beat:
    """The beat of a process in the user's code: it works, unless it is in a call such as ``dist.barrier()``."""
    if innermost.f_globals is vars(dist.distributed_c10d):
        for frame, line in traceback.walk_stack(innermost):
            package = frame.f_globals.get("__name__", "").partition(".")[0]
            if package == "manyhands":
                break
            if package != "torch":
                call, file = innermost.f_code.co_name, Path(frame.f_code.co_filename).name
                return Beat(USERS_WAIT, f"waits in dist.{call}() at {file}:{line}")
    return Beat()


@contextmanager
def beating(send: Callable[[Beat], None], timeout: float) -> Iterator[None]:
    """Send the beats of this thread's node, until the block ends or nobody listens any more."""
    node = threading.get_ident()

    def beat(over: threading.Event) -> None:
        with suppress(OSError):
            send(Beat())
            while not over.wait(period(timeout)):
                send(beat_of(node))

    with alongside(beat):
        yield


# ---- at whoever listens


class Monitor:
    """Judges the beats of nodes. ``names``: what messages call them, by rank.

    ``start``: seconds that a node has for its first beat, in addition to the ``timeout``.
    ``computes``: whether the system says so of a rank. A call that holds the GIL stops the beats of a healthy node.
    ``option``: the name by which the user sets the ``timeout``.
    """

    def __init__(
        self,
        names: Mapping[int, str],
        timeout: float,
        start: float = 0.0,
        computes: Callable[[int], bool] = lambda rank: False,
        clock: Callable[[], float] = time.monotonic,
        option: str = TIMEOUT,
    ) -> None:
        self._names, self._timeout, self._computes, self._clock = names, timeout, computes, clock
        self._option, self._looked = option, clock()
        self._silence = dict.fromkeys(names, -start)
        """seconds since the last beat of each node that has not finished"""
        self._beats = dict.fromkeys(names, Beat())
        self._repeats = dict.fromkeys(names, 0)
        """beats of each node since any node has last worked, or begun another wait"""
        self._changed = self._warned = False

    def hear(self, rank: int, beat: Beat) -> None:
        self._changed |= not beat.number or beat != self._beats[rank]
        self._beats[rank], self._silence[rank] = beat, 0.0
        self._repeats[rank] += 1

    def forget(self, rank: int) -> None:
        """A node has finished."""
        for known in (self._silence, self._beats, self._repeats):
            known.pop(rank, None)

    def verdict(self) -> str:
        """Why the run cannot go on; empty if it can. Ask at least once per beat."""
        now = self._clock()
        passed = min(now - self._looked, 2 * period(self._timeout))  # more if this process has stood still too
        self._looked = now
        for rank, before in self._silence.items():
            if before + passed > 2 * period(self._timeout) and self._computes(rank):
                self.hear(rank, Beat())
                continue
            self._silence[rank] = before + passed
            if before + passed > self._timeout:
                return f"{self._names[rank]} is lost: no heartbeat for {self._timeout:g} s ({self._option})"
            if before <= NOTICE < before + passed:
                name = self._names[rank]
                notify(f"no heartbeat from {name} for {NOTICE:g} s; the run stops at {self._timeout:g} s")
        return self._deadlock()

    def _deadlock(self) -> str:
        if self._changed:
            self._repeats, self._changed = dict.fromkeys(self._repeats, 0), False
        if not self._has_stood_still(self._timeout):
            return ""
        if all(beat.number == USERS_WAIT for beat in self._beats.values()):  # data may move
            return ""
        if under_way := [beat for beat in self._beats.values() if self._have_all_come(beat)]:
            beat = min(under_way, key=lambda beat: beat.nccl)
            return self._long_operation(beat.group, beat.nccl)
        waits = [f"node {rank} {beat.text}" for rank, beat in self._beats.items()]
        some = "; ".join(waits[:4])
        if len(waits) > 4:
            some += f"; {len(waits) - 4} more wait"
        return f"all nodes have waited for each other for {self._timeout:g} s ({self._option}): {some}"

    def _has_stood_still(self, seconds: float) -> bool:
        return min(self._repeats.values(), default=0) >= ceil(seconds / period(self._timeout))

    def _have_all_come(self, beat: Beat) -> bool:
        """Whether all nodes of a beat's collective operation are in it, or have left it because they are faster."""

        def has_come(other: Beat) -> bool:
            if (other.group, other.nccl) == (beat.group, beat.nccl):
                return True
            if not (beat.operation and other.reached):
                return False
            name, number = beat.operation
            return other.reached.get(name, 0) >= number

        return bool(beat.group) and all(has_come(self._beats.get(rank, Beat())) for rank in beat.group)

    def _long_operation(self, ranks: tuple[int, ...], nccl: bool) -> str:
        """All these nodes are in one operation. With Gloo, data moves then, over a link that may be slow."""
        who = f"nodes {', '.join(map(str, ranks[:8]))}"
        if len(ranks) > 8:
            who += ", …"
        limit = max(NCCL_SECONDS, self._timeout)
        if nccl and self._has_stood_still(limit):
            return (
                f"NCCL hangs: {who} have been in one collective operation for {limit:g} s. Try NCCL_P2P_DISABLE=1, and "
                f"NCCL_DEBUG=INFO for details; if the network is that slow, raise {self._option} above {limit:g}"
            )
        if not self._warned:
            self._warned = True
            outcome = f"the run stops at {limit:g} s" if nccl else "the run waits, because they may just be slow"
            notify(f"{who} have been in one collective operation for {self._timeout:g} s; {outcome}")
        return ""
