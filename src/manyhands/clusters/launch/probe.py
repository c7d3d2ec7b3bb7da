"""Sends messages over one connection, to find out which packets arrive, and how fast."""

import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from manyhands.utils.config.units import format_rate, format_seconds
from manyhands.utils.system.network import receive_exactly

PATIENCE = 6.0
"""seconds of silence after which a packet counts as dropped. By then, TCP has sent it several times"""
SMALLEST_MTU, MTUS = 576, (1000, 1280, 1500, 9000)
BURSTS = tuple(1 << power for power in range(14, 24))
"""the bytes of the messages that measure a rate"""
BURST_SECONDS = 0.05
"""a message that takes so long is the last"""
_REQUEST = struct.Struct("!II")
"""the bytes of the request itself, and those of the reply that it asks for"""


class MeasuredLink(NamedTuple):
    rate: float
    """bytes per second, in the slower direction"""
    round_trip: float
    """seconds"""

    def __str__(self) -> str:
        bits = float(f"{8 * self.rate:.2g}")
        return f"{format_rate(bits / 8)}, round trip {format_seconds(self.round_trip)}"


def needed_mtu(echo: Callable[[int], object], address: str) -> int | None:
    """An MTU whose packets arrive, if larger ones do not; None if all arrive.

    ``echo`` sends so many bytes to this address and back, or raises TimeoutError.
    """
    headers, working = 72 if ":" in address else 52, SMALLEST_MTU
    for mtu in MTUS:
        try:
            echo(mtu - headers)
        except TimeoutError:
            return working
        working = mtu
    return None


class Probe:
    """One end of a connection. The methods raise OSError if the other end does not `answer`."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(PATIENCE)
        self._connection = connection

    def answer(self) -> None:
        """Reply to requests until the other end has closed the connection."""
        self._connection.settimeout(2 * PATIENCE)
        with suppress(OSError):
            while True:
                request_bytes, reply_bytes = _REQUEST.unpack(receive_exactly(self._connection, _REQUEST.size))
                if not _REQUEST.size <= request_bytes <= BURSTS[-1] or reply_bytes > BURSTS[-1]:
                    return
                receive_exactly(self._connection, request_bytes - _REQUEST.size)
                self._connection.sendall(bytes(reply_bytes))

    def echo(self, size: int) -> None:
        self._time_request(size, size)

    def measure(self) -> MeasuredLink:
        round_trip = min(self._time_request(_REQUEST.size, 1) for _ in range(3))
        upload = _rate(lambda size: self._time_request(size, 1), round_trip)
        download = _rate(lambda size: self._time_request(_REQUEST.size, size), round_trip)
        return MeasuredLink(min(upload, download), round_trip)

    def _time_request(self, request_bytes: int, reply_bytes: int) -> float:
        request = _REQUEST.pack(request_bytes, reply_bytes).ljust(request_bytes)
        began = time.perf_counter()
        self._connection.sendall(request)
        receive_exactly(self._connection, reply_bytes)
        return time.perf_counter() - began


def _rate(time_burst: Callable[[int], float], round_trip: float) -> float:
    """Bytes per second. The messages double, as TCP's window does."""
    for size in BURSTS:
        seconds = time_burst(size)
        if seconds > BURST_SECONDS + 3 * round_trip:
            break
    return size / max(seconds - round_trip, seconds / 2)
