"""What nodes send each other."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from manyhands import __version__
from manyhands.learner.mesh import Ranks

if TYPE_CHECKING:
    from torch import Tensor

VERSION = f"{__version__} (protocol 3)"
"""must be the same at all nodes. Raise the protocol when messages get another meaning, also those of a compression."""

Tensors = tuple["Tensor", ...]
NOTHING = -1
"""recorded when a poll found no message, a wait timed out, or no shared step was left; also the job of local steps that
cannot be halted"""
PRESENT, ABSENT = -2, -3
"""recorded for a site: it has answered a message of the server, or it has not"""


@dataclass(frozen=True, eq=False)
class Message:
    """A received message. You can unpack its tensors as from a tuple: ``(weights,) = message``."""

    source: int
    """the rank of the sender"""
    tensors: Tensors
    """the tensors that were sent, in their order"""
    tag: int = 0
    """a number that the sender has attached, such as a version. It does not count as traffic"""

    def __iter__(self) -> "Iterator[Tensor]":
        return iter(self.tensors)


class Peer(Protocol):
    """A node, as far as collective operations use it."""

    @property
    def rank(self) -> int: ...

    @property
    def workers(self) -> Ranks: ...

    async def send(self, to: int, *tensors: "Tensor") -> None: ...

    async def receive(self, source: int) -> Message: ...
