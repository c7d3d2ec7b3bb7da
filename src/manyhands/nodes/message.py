"""What nodes send each other."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from numbers import Integral, Real
from typing import TYPE_CHECKING, Any, Protocol

from manyhands import __version__
from manyhands.learner.mesh import Ranks
from manyhands.utils.errors import RunError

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
    """the tensors that were sent, in their order. Those that carry `info` come last, and unpacking skips them"""
    tag: int = 0
    """a number that the sender has attached, such as a version. It does not count as traffic"""

    def __iter__(self) -> "Iterator[Tensor]":
        labels = _labels(self.tensors)
        return iter(self.tensors[: -len(labels) - 1] if labels else self.tensors)

    @cached_property
    def info(self) -> dict[str, Any]:
        """The numbers and tensors that `Federated.client` has returned beside its update, by name."""
        labels = _labels(self.tensors)
        pairs = zip(labels, self.tensors[-len(labels) - 1 : -1], strict=True)
        return {name: value.item() if kind == _NUMBER else value for (name, kind), value in pairs}


# Clusters carry only tensors. So `Message.info` travels as a tensor for each value, and a last one with their labels.

_NUMBER, _TENSOR = "\0", "\1"
"""the byte that follows a name in the labels"""
_LABELS = (1,) * 7
"""the first dimensions of the labels, which set them apart from any tensor of a strategy"""


def info_tensors(info: Mapping[str, object]) -> Tensors:
    """Return the tensors that carry this `Message.info` at the end of a message."""
    import torch

    values, labels = [], ""
    for name, value in info.items():
        if not (isinstance(name, str) and name.isprintable() and isinstance(value, Real | torch.Tensor)):
            raise RunError(
                f"the dict of a reply takes names with numbers or tensors, not {name!r} with {type(value).__name__}"
            )
        if isinstance(value, torch.Tensor):
            values.append(value.detach())
            labels += name + _TENSOR
        else:
            dtype = torch.int64 if isinstance(value, Integral) else torch.float64
            values.append(torch.tensor(value, dtype=dtype, device="cpu"))
            labels += name + _NUMBER
    if not values:
        return ()
    return (*values, torch.tensor([*labels.encode()], dtype=torch.uint8, device="cpu").view(*_LABELS, -1))


def _labels(tensors: Tensors) -> list[tuple[str, str]]:
    """Return the name and the kind of each value that `info_tensors` has put at the end of these ``tensors``."""
    if not tensors or tensors[-1].shape[:-1] != _LABELS:
        return []
    return re.findall(f"(.*?)([{_NUMBER}{_TENSOR}])", bytes(tensors[-1].flatten().tolist()).decode())


class Peer(Protocol):
    """A node, as far as collective operations use it."""

    @property
    def rank(self) -> int: ...

    @property
    def workers(self) -> Ranks: ...

    async def send(self, to: int, *tensors: "Tensor") -> None: ...

    async def receive(self, source: int) -> Message: ...
