"""What carries the messages between a server and its sites.

A transport delivers strings of bytes in order, and knows who is at the other end. It does not look into them, and it
need not repeat anything. All calls block.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from manyhands.utils.machine import packages

PART = 2**20
"""the most bytes that are sent at once"""


class LostError(Exception):
    """A connection has ended, or cannot be made. The site tries again."""


class RefusedError(Exception):
    """The other side has ended a connection for a reason that another attempt would not change."""


class Connection(Protocol):
    """Between the server and one site. One thread may send while another receives, and a third may close it."""

    def send(self, part: bytes | memoryview) -> None:
        """Send at most `PART` bytes; raises LostError or RefusedError if the connection has ended."""

    def receive(self) -> bytes:
        """Wait for the next part; raises LostError or RefusedError if the connection has ended."""

    def close(self, why: str = "", *, refused: bool = False) -> None:
        """End it, unless it has ended. The other side gets ``why``: in a RefusedError, or else in a LostError."""


Connect = Callable[[], Connection]
"""the side of a site; raises LostError or RefusedError"""


class Transport(Protocol):
    """The side of the server."""

    def names(self) -> Sequence[str]:
        """The sites that may take part, in the order of their ranks."""

    def objection(self, name: str) -> str:
        """Why a site may not take part any more; empty if it may. The server asks about once a second."""

    def listen(
        self, attend: Callable[[str, Connection], None], refuse: Callable[[str], None]
    ) -> AbstractContextManager[str]:
        """Accept connections in a context, which gives the address in words.

        ``attend`` gets each connection with the proven name of its site, in a thread of its own, and returns when the
        connection has ended. ``refuse`` gets a line about anybody who was not let in.
        """


def require_libraries(purpose: str) -> None:
    """Raise UserError unless those of the built-in transport are installed."""
    for module in ("websockets", "cryptography"):
        packages.optional(module, f"{purpose} needs {module}", install="websockets cryptography")
