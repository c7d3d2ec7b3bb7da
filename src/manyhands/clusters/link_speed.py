"""Measures a link: transfers double in size until one takes long enough to show the bandwidth.

`time_transfer` does that with any means of sending. `LinkProbe` is the means for one TCP connection.
"""

import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from statistics import median
from typing import NamedTuple

from manyhands.utils.config.units import format_rate, format_seconds
from manyhands.utils.machine.network import receive_exactly

SMALLEST, LARGEST = 2**14, 2**30
"""bytes of a message"""
ROUND_TRIPS = 3
"""by which a transfer over a connection must last longer than asked, so that TCP has gained speed"""
REPETITIONS = 3
"""of a transfer that is too short; the fastest counts"""
PATIENCE = 6.0
"""seconds of silence after which a packet counts as dropped. By then, TCP has sent it several times"""
_PIECE = 2**20
"""bytes that a socket is given at once"""
_REQUEST = struct.Struct("!II")
"""the bytes of the request itself, and those of the reply that it asks for"""


class LinkSpeed(NamedTuple):
    rate: float
    """bytes of payload per second"""
    round_trip: float
    """seconds"""

    @property
    def latency(self) -> float:
        """The seconds one way."""
        return self.round_trip / 2

    def __str__(self) -> str:
        bits = float(f"{8 * self.rate:.2g}")
        return f"{format_rate(bits / 8)}, round trip {format_seconds(self.round_trip)}"


def time_transfer(
    send: Callable[[int], float], empty: float, *, seconds: float, smallest: int = SMALLEST, largest: int = LARGEST
) -> tuple[int, float]:
    """Return a size whose transfer takes at least so many ``seconds``, or else the largest, and its rate per second.

    ``send`` transfers a size, and returns the seconds until it has arrived. ``empty``: those without any content.
    """
    size = smallest

    def without_pause() -> float:
        """A transfer that seems long enough is repeated. The machine may have paused, or NCCL may have connected."""
        first = send(size)
        return first if first < seconds else min(first, send(size))

    while (took := without_pause()) < seconds and size < largest:
        size = min(largest, 2 * size)
    if took < seconds:
        took = min(took, *(send(size) for _ in range(REPETITIONS)))
    return size, size / max(took - empty, took / 10)


class LinkProbe:
    """One end of a connection. The methods raise OSError if the other end does not `answer` within its patience."""

    def __init__(self, connection: socket.socket, patience: float = PATIENCE) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(patience)
        self._connection, self._patience, self._buffer = connection, patience, memoryview(bytearray(_PIECE))

    def answer(self) -> None:
        """Reply to requests until the other end has closed the connection."""
        self._connection.settimeout(2 * self._patience)
        with suppress(OSError):
            while True:
                request_bytes, reply_bytes = _REQUEST.unpack(receive_exactly(self._connection, _REQUEST.size))
                if not _REQUEST.size <= request_bytes <= LARGEST or reply_bytes > LARGEST:
                    return
                self._receive(request_bytes - _REQUEST.size)
                self._send(reply_bytes)

    def echo(self, size: int) -> None:
        self._time_request(size, size)

    def measure(self, seconds: float, *, pings: int, largest: int = LARGEST, is_upload: bool = True) -> LinkSpeed:
        """Measure one direction with a transfer of at least so many ``seconds``. The round trip is a median."""
        round_trip = median(self._time_request(_REQUEST.size, 1) for _ in range(pings))

        def send(size: int) -> float:
            return self._time_request(size, 1) if is_upload else self._time_request(_REQUEST.size, size)

        _, rate = time_transfer(send, round_trip, seconds=seconds + ROUND_TRIPS * round_trip, largest=largest)
        return LinkSpeed(rate, round_trip)

    def _time_request(self, request_bytes: int, reply_bytes: int) -> float:
        start = _REQUEST.pack(request_bytes, reply_bytes).ljust(min(request_bytes, SMALLEST))  # an echo is one packet
        began = time.perf_counter()
        self._connection.sendall(start)
        self._send(request_bytes - len(start))
        self._receive(reply_bytes)
        return time.perf_counter() - began

    def _send(self, size: int) -> None:
        while size:
            size -= self._connection.send(self._buffer[:size])

    def _receive(self, size: int) -> None:
        while size:
            if not (count := self._connection.recv_into(self._buffer[:size])):
                raise ConnectionResetError("the connection was closed")
            size -= count
