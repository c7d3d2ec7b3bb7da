"""The messages between the supervisor and a keeper. Each is a line of JSON, which raw bytes may follow."""

import json
import os
import threading
from contextlib import suppress
from typing import Any, NamedTuple

from manyhands.utils.files.files import becomes_readable

MARK = b"manyhands-keeper "
"""comes before each message, because a login script may print too"""
BLOCK = 1 << 18
"""bytes that are read or sent at once"""


class KeeperMessage(NamedTuple):
    kind: str
    content: Any = None
    payload: bytes = b""


def header_of(kind: str, content: object = None, size: int = 0) -> bytes:
    return MARK + json.dumps([kind, content, size]).encode()


class KeeperChannel:
    """Two pipes, given as file descriptors. Any thread may send, and one may receive."""

    def __init__(self, incoming: int, outgoing: int) -> None:
        self._incoming, self._outgoing = incoming, outgoing
        self._received = bytearray()
        self._sending = threading.Lock()
        self._is_closed = False

    def send(self, kind: str, content: object = None, payload: bytes = b"") -> bool:
        """Return whether the reader is still there. If it has gone, the message is dropped."""
        rest = memoryview(header_of(kind, content, len(payload)) + b"\n" + payload)
        with self._sending, suppress(OSError):
            while rest and not self._is_closed:
                rest = rest[os.write(self._outgoing, rest) :]
        return not rest

    @property
    def is_sending(self) -> bool:
        return self._sending.locked()

    def close(self) -> None:
        """Drop all later messages, so that the owner of the pipes can close them."""
        with self._sending:
            self._is_closed = True

    def receive(self, patience: float | None = None) -> KeeperMessage:
        """Raises EOFError if the writer has gone, and TimeoutError if no byte comes for ``patience`` seconds."""
        while True:
            header = self._take_line(patience).partition(MARK)[2]
            with suppress(ValueError):  # the login's output
                kind, content, *size = json.loads(header)  # earlier releases give no size
                return KeeperMessage(kind, content, self._take(sum(size), patience))

    def _take_line(self, patience: float | None) -> bytes:
        searched = 0
        while (end := self._received.find(b"\n", searched)) < 0:
            searched = len(self._received)
            self._read(patience)
        return self._take(end + 1, patience)

    def _take(self, size: int, patience: float | None) -> bytes:
        while len(self._received) < size:
            self._read(patience)
        taken = bytes(self._received[:size])
        del self._received[:size]
        return taken

    def _read(self, patience: float | None) -> None:
        """Only this waiting counts as silence. So no time counts in which this process was busy or suspended."""
        if patience is not None and not becomes_readable(self._incoming, patience):
            raise TimeoutError
        if not (block := os.read(self._incoming, BLOCK)):
            raise EOFError
        self._received += block
