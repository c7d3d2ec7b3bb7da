"""The processes of a launcher watch each other, because nobody else tells them why one is gone.

Each sends lines of JSON to all others: its beats, and at last how it has ended. A connection that closes without
such a line belongs to a process that has died.
"""

import json
import selectors
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Self

from manyhands.clusters.processes.heartbeat import TIMEOUT, Beat, Monitor, beat_of, period
from manyhands.clusters.processes.start.pool import GRACE, STOPPED
from manyhands.clusters.processes.start.rendezvous import Rendezvous

NAP = 0.2
"""the most seconds between two looks at the connections"""
LAST_CALL = 1.0
"""seconds that a node has to end by itself after a timeout; by then, it is usually in a wait that never ends"""


class Ending(NamedTuple):
    """Why a run ends early."""

    text: str
    interrupted: bool = False
    """by Ctrl-C or SIGTERM"""
    steps: int = 0
    """that the script had begun when its own exception ended the run. Slower ranks may get that far, too"""


class Peers:
    """A context manager with a thread that watches the other processes, for the node of the thread that makes it.

    If the run cannot go on, most nodes notice it in their next wait. But Gloo does not notice a host that has vanished,
    and nothing can end its wait. So the thread calls ``give_up`` a little later, which must end the wait or
    the process. ``option``: the name by which the user sets the ``timeout``.
    """

    def __init__(
        self, rendezvous: Rendezvous, timeout: float, give_up: Callable[[Ending], None], option: str = TIMEOUT
    ) -> None:
        self._rendezvous, self._rank, self._give_up = rendezvous, rendezvous.place.rank, give_up
        names = {rank: f"node {rank} at {member.address}" for rank, member in enumerate(rendezvous.members)}
        self._monitor, self._period = Monitor(names, timeout, option=option), period(timeout)
        self._listeners: list[socket.socket] = []
        self._unread = dict.fromkeys(rendezvous.connections, b"")
        """the beginning of each peer's next line"""
        self._endings: list[Ending] = []
        self._ended, self._over = threading.Event(), threading.Event()
        self.node = threading.get_ident()
        """the thread in which the node runs"""
        self.position: Callable[[], Sequence[int]] | None = None
        """returns how far this process is, if the others need to know; it travels with the beats"""
        self.positions: dict[int, Sequence[int]] = {}
        """the last ones that the others have told, by rank"""
        self.last_step: int | None = None
        """set it once to propose a step after which all stop"""
        self.last_steps: dict[int, int] = {}
        """the proposals of the others, by rank"""
        self.gone: list[int] = []
        """the ranks that have ended, with or without a reason"""

    def __enter__(self) -> Self:
        self._rendezvous.listener.setblocking(False)
        self._selector = selectors.DefaultSelector()
        for rank, connection in self._rendezvous.connections.items():
            self._selector.register(connection, selectors.EVENT_READ, rank)
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()
        self._selector.close()
        for listener in self._listeners:
            listener.close()

    def end(self, ending: Ending) -> None:
        """End the run at all nodes. The first reason counts."""
        self._endings.append(ending)
        self._ended.set()

    def why_ended(self, seconds: float = GRACE) -> Ending | None:
        """For a node that has lost a connection: the reason, which may take a moment to arrive."""
        return self._endings[0] if self._ended.wait(seconds) else None

    def _watch(self) -> None:
        due, grace = 0.0, GRACE
        while not self._ended.is_set() and not self._over.is_set():
            if time.monotonic() >= due:
                due, beat = time.monotonic() + self._period, beat_of(self.node)
                self._monitor.hear(self._rank, beat)
                self._tell("beat", beat)
                if self.position:
                    self._tell("position", self.position())
            if self.last_step:
                self._tell("last step", self.last_step)
            for key, _ in self._selector.select(0) if self._unread else ():
                self._read(key.data)
            if verdict := self._monitor.verdict():
                self.end(Ending(verdict))
                grace = min(GRACE, LAST_CALL)
            self._over.wait(min(NAP, self._period))
        self._tell("end", self._endings[0] if self._endings else None)
        if not self._over.wait(grace):
            self._give_up(self._endings[0])

    def _tell(self, kind: str, content: Any) -> None:
        with suppress(OSError):
            while True:
                self._listeners.append(self._rendezvous.listener.accept()[0])
                self._listeners[-1].setblocking(False)
        line = json.dumps([kind, content]).encode() + b"\n"
        for listener in self._listeners:
            with suppress(OSError):  # its own beats say whether it lives
                listener.sendall(line)

    def _read(self, rank: int) -> None:
        connection, received = self._rendezvous.connections[rank], b""
        with suppress(OSError):
            received = connection.recv(2**16)
        *lines, self._unread[rank] = (self._unread[rank] + received).split(b"\n")
        ending: Any = None if received else Ending(f"node {rank} died{STOPPED}")
        is_gone = not received
        for kind, content in map(json.loads, lines):
            if kind == "beat":
                self._monitor.hear(rank, Beat(content[0], content[1], tuple(content[2]), *content[3:]))
            elif kind == "position":
                self.positions[rank] = content
            elif kind == "last step":
                self.last_steps[rank] = content
            else:
                ending, is_gone = content, True
        if ending:
            self.end(Ending(*ending))
        if is_gone:
            self.gone.append(rank)
            self._monitor.forget(rank)
            self._selector.unregister(connection)
            del self._unread[rank]
