"""What a server and a site say to each other.

A message is a head in JSON, which lists the types and shapes of its tensors, followed by their bytes in parts. The
receiver checks the head before it reserves any memory. Nothing is unpickled. `outlet` lists what the fields of a site's
messages reveal.

1. The site sends `Hello`, the server a `Job`, and the site `Ready`. If the server still needs the schema of the
   tables, its `Survey` and the site's `Offer` come before the job, and it may end there with `Declined`.
2. The server sends `Begin`, and then orders: `Work`, `Evaluate`, and at last `Finish`.
3. The site answers each with `Done`, `Tested` or `Finished`.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from math import prod
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    NotRequired,
    TypeAlias,
    TypedDict,
)

import numpy as np
import torch
from torch import Tensor

from manyhands.nodes.message import Tensors
from manyhands.plugins.sites.comparison import TaskDescription
from manyhands.plugins.sites.transport import PART, Connection
from manyhands.runs.format import SitesModelRecord, TaskPart
from manyhands.runs.tensor_file import TYPES, content_of
from manyhands.utils.bounds import Bounds, Whole, WithinOne
from manyhands.utils.config.json_files import Json, converted, parse_json
from manyhands.utils.config.units import format_size
from manyhands.utils.errors import UserError

DIVERGED = "its loss or its update is not finite"
"""the reason with which a site leaves if its training has diverged"""
DELIVERED = "the run has finished, and it has got the model"
"""the reason with which the server sends away a site that comes once more"""
OTHER_SCHEMA = "its table differs in its columns, their order, categories or scaling: give all tasks the same schema="
MOST_DIMENSIONS = 8
MOST_TENSORS = 10_000

_TYPES = {name: TYPES[name] for name in ("F64", "F32", "BF16", "F16", "I64", "I32", "I16", "I8", "U8")}
_NAMES = {dtype: name for name, dtype in _TYPES.items()}

Number: TypeAlias = Annotated[int, Bounds(least=0, most=10**15)]
"""of an order, of samples or of steps"""
Sum: TypeAlias = Annotated[float, Bounds(least=-1e60, most=1e60)]
"""of numbers in float32; the server can add any such sums without an overflow"""
Tag: TypeAlias = Annotated[int, Bounds(least=-(10**15), most=10**15)]


class BadMessageError(Exception):
    """A message is not what it must be. The text can follow "refused: "."""


class Hello(TypedDict):
    version: str


class Terms(TypedDict):
    """What a site consents to."""

    run: str
    """tells this run from all others"""
    rank: Whole
    specification: dict[str, Any]
    fewest_sites: Whole
    """in a round, as the server promises"""
    table: dict[str, str]
    """the options of the server's table, such as its target; a site's own come first"""


class Survey(Terms):
    """Asks for what the schema needs to know of the site's table."""


class Offer(TypedDict):
    summary: dict[str, Any] | None
    """a `TableSummary`; None if the site has a schema already, or no table"""
    schema: str
    """the digest of that schema, if any"""


class Declined(TypedDict):
    """The reason with which a connection ends would be too short to name all columns."""

    why: str


class Job(Terms):
    task: TaskDescription
    schema: dict[str, Any] | None
    before_schemas: bool
    """whether a release without schemas has begun this run on a table"""
    generation: NotRequired[Whole]
    """see `ResumeOverrides.generation`; 0 if it is missing"""


class Ready(TypedDict):
    samples: Annotated[int, Bounds(least=1, most=10**12)]
    test_samples: Number
    """0 if the site shares no metrics"""
    model: SitesModelRecord
    differences: list[TaskPart]
    """see `comparison.differences`"""
    start: str
    """a digest of its initial weights"""
    schema: str
    """the digest of its schema, if it has one"""


class Begin(TypedDict):
    """Starts the training at a site. It brings the server's initial weights, if the site has others."""

    sizes: list[Number]
    """the training samples of each site; 0 for those that have not joined"""


class Numbers(TypedDict):
    """The part of a site's state that is not in tensors. The server keeps it."""

    completed: Number
    progress: WithinOne
    passes: Number
    offset: Number
    drawn: Number


class Position(TypedDict):
    """The state of a site after the last answer that counts."""

    order: Number
    """the number of that order; 0 if the site must load its state in any case"""
    saved: bool
    """whether the site can also go on from here after a restart, with the next two entries"""
    numbers: Numbers | None
    """None before the first step"""
    file: Number
    """the order after which the site has saved its tensors; 0 if it has none"""


START: Position = {"order": 0, "saved": True, "numbers": None, "file": 0}


class Order(TypedDict):
    order: Number
    after: Position
    keep: list[Number]
    """the files that the site may still need"""
    scores: list[float]
    """see `Experiment.observe`"""


class Work(Order):
    """Run the strategy until it waits."""

    brings: Literal["nothing", "message", "result"]
    """what the tensors are: a message of the server's strategy, or the result of a collective operation"""
    tag: Tag
    progress: WithinOne
    save: bool
    """whether the site must be able to go on from its state afterwards"""


class Evaluate(Order):
    """Evaluate the run's weights, which come with this order."""

    completed: Number
    connected: Whole
    """how many sites are there"""
    own: bool
    """whether to test the weights after the site's local steps, too"""


class Finish(Order):
    """End the run. The final weights come with this order."""


class Sent(TypedDict):
    """A message of the site's strategy."""

    tag: Tag
    tensors: Whole


class Done(TypedDict):
    """The answer to `Work`. It brings the tensors of the messages, and then the site's part in what it waits for."""

    order: Number
    waits: Literal["message", "mean", "gather", "evaluation", "lost"]
    """``lost``: the site was restarted, and cannot go on from the position"""
    messages: list[Sent]
    position: Position
    progress: WithinOne
    seconds: Annotated[float, Bounds(least=0, most=1e9)]
    samples: Number
    loss_sum: Sum
    loss_samples: Annotated[float, Bounds(least=0, most=1e30)]
    figures: dict[str, Sum]
    logged: dict[str, list[Sum]]
    """by name: a sum, and of how many values"""


class Scores(TypedDict):
    """Sums over the test or validation samples of a site."""

    samples: Annotated[int, Bounds(least=1, most=10**12)]
    loss_sum: Sum
    loss_weight: Annotated[float, Bounds(least=0, most=1e60)] | None
    """0 if it has no loss"""
    right: Number
    classified: Number
    sums: dict[str, Sum]


class Tested(TypedDict):
    """The answer to `Evaluate`. It brings the confusion matrix, if the site shares that."""

    order: Number
    test: Scores | None
    validation: Scores | None
    own: Scores | None


class Finished(TypedDict):
    order: Number


class _Listed(TypedDict):
    type: str
    shape: list[Whole]


class _Envelope(TypedDict):
    kind: str
    tensors: list[_Listed]


class Packet(NamedTuple):
    """A message. ``kind`` is the type of its head."""

    kind: Any
    head: Any
    tensors: Tensors = ()

    def envelope(self) -> Json:
        """All but the values of the tensors."""
        if unknown := [tensor.dtype for tensor in self.tensors if tensor.dtype not in _NAMES]:
            raise UserError(f"sites cannot send tensors of {unknown[0]}: use another type")
        listed = [{"type": _NAMES[tensor.dtype], "shape": list(tensor.shape)} for tensor in self.tensors]
        return {"kind": _name(self.kind), **self.head, "tensors": listed}


def send(connection: Connection, packet: Packet) -> None:
    """Send a message, without copying its tensors."""
    connection.send(json.dumps(packet.envelope(), separators=(",", ":")).encode())
    for tensor in packet.tensors:
        content = content_of(tensor).numpy().data
        for start in range(0, len(content), PART):
            connection.send(content[start : start + PART])


def receive(connection: Connection, kinds: Sequence[Any], admit: Callable[[Json], int] = lambda head: 0) -> Packet:
    """Wait for a message of one of these kinds; raises BadMessageError.

    ``admit`` sees the head, and returns the most bytes that the tensors may have. It may raise that error too.
    """
    kind, head = _read_head(connection.receive(), {_name(kind): kind for kind in kinds})
    _check_tensors(head["tensors"], admit(head))
    return Packet(kind, head, tuple([_read_tensor(connection, listed) for listed in head["tensors"]]))


def _name(kind: Any) -> str:
    name: str = kind.__name__.lower()
    return name


def _read_head(part: bytes, kinds: Mapping[str, Any]) -> tuple[Any, Json]:
    if len(part) > PART:
        raise BadMessageError(f"the head of a message is above the limit of {format_size(PART)}")
    try:
        head = parse_json(part, _Envelope)
        if head["kind"] not in kinds:
            raise BadMessageError(f"a message of the kind {head['kind']!r:.20} was not expected")
        kind = kinds[head["kind"]]
        return kind, converted(kind, head) | {"tensors": head["tensors"]}
    except UserError as error:
        raise BadMessageError(f"a message is damaged: {error}") from None


def _check_tensors(tensors: Sequence[_Listed], most: int) -> None:
    if len(tensors) > MOST_TENSORS or any(len(one["shape"]) > MOST_DIMENSIONS for one in tensors):
        raise BadMessageError("a message has too many tensors, or one with too many dimensions")
    if unknown := [one["type"] for one in tensors if one["type"] not in _TYPES]:
        raise BadMessageError(f"a tensor has the unknown type {unknown[0]!r:.20}")
    # An empty tensor counts with its other dimensions, which must not overflow either.
    size = sum(_TYPES[one["type"]].itemsize * prod(filter(None, one["shape"])) for one in tensors)
    if size > most:
        raise BadMessageError(f"a message is above the limit of {format_size(most)}")


def _read_tensor(connection: Connection, listed: _Listed) -> Tensor:
    tensor = torch.empty(listed["shape"], dtype=_TYPES[listed["type"]], device="cpu")
    content = content_of(tensor).numpy()
    for start in range(0, len(content), PART):
        place, part = content[start : start + PART], connection.receive()
        if len(part) != len(place):
            raise BadMessageError(f"a part of a tensor has {len(part):,} bytes instead of {len(place):,}")
        place[:] = np.frombuffer(part, np.uint8)
    return tensor
