"""The account of each node: seconds by kind, bytes and messages by direction, samples and losses."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import ceil
from typing import Any, NamedTuple, Self

from manyhands.nodes.accounts.trace import Kind, NodeTrace

SEGMENT = 1_448
"""payload of a full TCP segment in bytes: the MTU of 1,500 without IPv4 (20), TCP (20) and its time stamps (12)"""
HEADERS = 66
"""bytes around the payload of a segment: Ethernet (14), IPv4 (20), TCP (20) and its time stamps (12)"""
ACKNOWLEDGED = 65_536
"""bytes per acknowledgement: before it acknowledges segments, Linux joins those that arrive together up to this size
(generic receive offload, https://docs.kernel.org/networking/segmentation-offloads.html)"""


@dataclass
class Ledger:
    """Times in whole nanoseconds on the cluster's clock, and algorithmic bytes, of one node.

    ``acting``: the node took steps in its environments, for tasks whose workers make their own data.
    ``exposed``: the node stood still for its own communication.
    ``hidden``: communication during computation.
    ``waiting``: the node stood still because others were not ready.
    ``compression``: arithmetic to compress and decompress.
    ``evaluation``: tests, reports and checkpoints, which the run's own clock does not count.

    All of them except hidden communication add up to the node's time, `wall`.
    """

    compute: int = 0
    acting: int = 0
    exposed: int = 0
    hidden: int = 0
    waiting: int = 0
    compression: int = 0
    evaluation: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    messages_sent: int = 0
    segments_sent: int = 0
    """TCP segments of the messages; each message starts a new one"""
    segments_received: int = 0
    to: dict[int, int] = field(default_factory=dict)
    """bytes sent to each other node, by rank; the parts of a native all-reduce go to the next worker"""
    staleness: dict[int, int] = field(default_factory=dict)
    """number of updates by the age of their weights, in versions; for servers that do not wait for all workers"""
    memory: dict[str, int] = field(default_factory=dict)
    """the most bytes that the node had in memory of its weights, gradients, optimizer and activations, each by itself;
    activations are what a forward pass keeps for the backward pass, and ``kept`` is what else the strategy holds"""
    memory_in_step: list[dict[str, Any]] = field(default_factory=list)
    """what the node held at each call of its fullest step; see `runs.format.MemoryPoint`"""
    passed: dict[str, int] = field(default_factory=dict)
    """the bytes for one sample that the node's first block passes on in a ``pipeline``, and that all its shares of
    split layers return (``tensor``)"""
    peak_memory: dict[str, int] = field(default_factory=dict)
    """of a real process, as measured: the most bytes that the ``process`` had in memory, and in tensors on a ``gpu``"""
    processor: dict[str, float] = field(default_factory=dict)
    """of a real process, as measured: how long it ran and waited for a core; see `runs.format.ProcessorRecord`"""
    overheads: dict[str, tuple[int, float]] = field(default_factory=dict)
    """of a script, by purpose: the bytes sent and the seconds outside of the strategy. `bytes_sent` includes them"""
    measured: tuple[int, int] | None = None
    """bytes sent and received at the node's network interface, as counted by the kernel"""
    measured_why: str = "the network is simulated"
    """why the kernel did not count them"""

    def __post_init__(self) -> None:
        self.staleness = {int(versions): count for versions, count in self.staleness.items()}  # JSON keys are texts
        self.to = {int(rank): size for rank, size in self.to.items()}
        if self.measured is not None:
            sent, received = self.measured
            self.measured = sent, received

    @property
    def wall(self) -> int:
        """All the node's time (ns)."""
        return self.compute + self.acting + self.exposed + self.waiting + self.compression + self.evaluation

    @property
    def overhead_bytes(self) -> int:
        return sum(size for size, _ in self.overheads.values())

    def add(self, kind: Kind, duration: int) -> None:
        """Add time (ns) to one of the kinds."""
        setattr(self, kind, getattr(self, kind) + duration)

    def fill(self, now: int) -> None:
        """Make the node's time end now, on the run's clock (ns): what it was doing at a stop is only partly booked."""
        missing = now - (self.wall - self.evaluation)
        self.add("waiting" if missing > 0 else "compute", missing)

    def note_sent(self, size: int, to: int) -> None:
        """Count a message of this many bytes to a node."""
        self.bytes_sent += size
        self.messages_sent += 1
        self.segments_sent += ceil(size / SEGMENT)
        if size:
            self.to[to] = self.to.get(to, 0) + size

    def note_received(self, size: int) -> None:
        self.bytes_received += size
        self.segments_received += ceil(size / SEGMENT)

    def note_collective(self, to: Mapping[int, int], received: int, messages: int) -> None:
        """Count a collective operation with this many messages of equal length in each direction.

        to: bytes sent to each other node; received: bytes from all of them.
        """
        sent = sum(to.values())
        self.bytes_sent += sent
        self.bytes_received += received
        self.messages_sent += messages
        self.segments_sent += segments(sent, messages)
        self.segments_received += segments(received, messages)
        for rank, size in to.items():
            if size:
                self.to[rank] = self.to.get(rank, 0) + size

    def note_overhead(self, purpose: str, size: int, seconds: float) -> None:
        earlier_size, earlier_seconds = self.overheads.get(purpose, (0, 0.0))
        self.overheads[purpose] = earlier_size + size, earlier_seconds + seconds

    def hold(self, what: str, size: int) -> None:
        """Note that a node has this many bytes of something in memory."""
        self.memory[what] = max(size, self.memory.get(what, 0))

    def note_staleness(self, versions: int) -> None:
        """Count an update whose weights were this many versions old."""
        self.staleness[versions] = self.staleness.get(versions, 0) + 1

    @property
    def wire(self) -> tuple[int, int]:
        """Predicted bytes on the wire, sent and received, for TCP over Ethernet with an MTU of 1,500 bytes.

        payload + 66 · segments + 66 · ⌈payload of the other direction / 65,536⌉, where a message of b bytes takes
        ⌈b / 1,448⌉ segments. For long messages this is 4.7 % more than the payload. It does not include
        retransmissions, the backend's own headers and handshakes, and more frequent acknowledgements: one for every
        second segment, which is the maximum, would add 2.3 %. An interface that splits long packets itself counts their
        headers once.
        """
        return (
            self.bytes_sent + HEADERS * (self.segments_sent + ceil(self.bytes_received / ACKNOWLEDGED)),
            self.bytes_received + HEADERS * (self.segments_received + ceil(self.bytes_sent / ACKNOWLEDGED)),
        )

    def to_json(self) -> dict[str, Any]:
        """The entry in ``ledger.json``: seconds by kind, then counts."""
        traffic = {
            "algorithmic": _directions((self.bytes_sent, self.bytes_received)),
            "wire": _directions(self.wire),
            "measured": _directions(self.measured) if self.measured else None,
        }
        content: dict[str, Any] = {
            "seconds": {
                "compute": self.compute / 1e9,
                **({"acting": self.acting / 1e9} if self.acting else {}),
                "exposed_communication": self.exposed / 1e9,
                "hidden_communication": self.hidden / 1e9,
                "waiting": self.waiting / 1e9,
                "compression": self.compression / 1e9,
                "evaluation": self.evaluation / 1e9,
            },
            "memory": dict(sorted(self.memory.items())),
            **({"memory_in_step": self.memory_in_step} if self.memory_in_step else {}),
            **({"passed": self.passed} if self.passed else {}),
            **({"peak_memory": self.peak_memory} if self.peak_memory else {}),
            **({"processor": self.processor} if self.processor else {}),
            "bytes_sent": self.bytes_sent,
            "bytes_received": self.bytes_received,
            "messages_sent": self.messages_sent,
            "to": {str(rank): size for rank, size in sorted(self.to.items())},
            "bytes": traffic if self.measured else traffic | {"measured_why": self.measured_why},
        }
        if self.overheads:
            content["overheads"] = {
                purpose: {"bytes": size, "seconds": seconds} for purpose, (size, seconds) in self.overheads.items()
            }
        if self.staleness:
            content["staleness"] = {str(versions): count for versions, count in sorted(self.staleness.items())}
        return content

    def state(self) -> dict[str, Any]:
        """All fields, for JSON."""
        state = vars(self) | {"to": dict(sorted(self.to.items())), "staleness": dict(sorted(self.staleness.items()))}
        if not self.processor:
            del state["processor"]
        if not self.passed:
            del state["passed"]
        if points := state.pop("memory_in_step"):
            state["memory_in_step"] = list(points)
        if overheads := state.pop("overheads"):
            state["overheads"] = dict(overheads)
        return state


class Delivery(NamedTuple):
    """When a message from a node travelled (ns)."""

    source: int
    start: int
    end: int


@dataclass(eq=False, kw_only=True)
class NodeAccount:
    """What a run records about a node."""

    samples: int = 0
    """training samples on which the node computed"""
    environment_steps: int = 0
    """that the node has taken, if it makes its own data"""
    loss_sum: float = 0.0
    """training loss, summed over ``loss_samples`` since the last row"""
    loss_samples: float = 0
    """samples, or what else the loss is a mean over: tokens, or a sum of class weights"""
    unread: list[tuple[Any, float, int]] = field(default_factory=list)
    """losses that are still on a GPU, each with its weight and its step; see `WorkMeter.note_loss`"""
    figures: dict[str, float] = field(default_factory=dict)
    """what the node has counted since the start, by name, such as late replies"""
    logged: dict[str, tuple[float, int]] = field(default_factory=dict)
    """the sum and the number of the values of each name in `Node.log`, since the last row"""
    ledger: Ledger = field(default_factory=Ledger)
    trace: NodeTrace = field(default_factory=NodeTrace)
    travelled: int = 0
    """when the last message arrived that travelled while the node did something else (ns)"""
    used: frozenset[str] = frozenset()
    """the training options that a strategy of your own has used at the node"""
    warnings: tuple[str, ...] = ()
    """those of `Node.warn`, for ``run.json``"""

    @property
    def mean_loss(self) -> float | None:
        """The training loss since the last row; None if the node has not trained."""
        return self.loss_sum / self.loss_samples if self.loss_samples else None

    def begin_row(self) -> None:
        """Forget the losses and the logged values, because a row of the history has them."""
        self.loss_sum, self.loss_samples, self.logged = 0.0, 0, {}

    def state(self) -> dict[str, Any]:
        """All but the trace, for JSON."""
        return {
            "samples": self.samples,
            "loss": [self.loss_sum, self.loss_samples],
            "environment_steps": self.environment_steps,
            "ledger": self.ledger.state(),
            "figures": dict(self.figures),
            **({"logged": dict(self.logged)} if self.logged else {}),
            **({"used": sorted(self.used)} if self.used else {}),
            **({"warnings": list(self.warnings)} if self.warnings else {}),
        }

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> Self:
        """Restore an account from what `state` returned."""
        loss_sum, loss_samples = state.get("loss", (0.0, 0))
        return cls(
            samples=state["samples"],
            loss_sum=loss_sum,
            loss_samples=loss_samples,
            environment_steps=state.get("environment_steps", 0),
            ledger=Ledger(**state["ledger"]),
            figures=dict(state.get("figures", {})),
            logged={name: (total, count) for name, (total, count) in state.get("logged", {}).items()},
            used=frozenset(state.get("used", ())),
            warnings=tuple(state.get("warnings", ())),
        )

    def book(self, kind: Kind, start: int, end: int, name: str = "") -> None:
        """Add a span of time (ns on the cluster's clock) to the ledger and the trace, unless it is empty."""
        if end > start:
            self.ledger.add(kind, end - start)
            self.trace.add(kind, start, end, name or kind)

    def book_arrival(self, since: int, arrival: Delivery) -> int:
        """Book a message that travelled while the node did something else; returns when the node has it (ns).

        Its time is hidden until ``since``, when the node began to wait for it, and exposed or waiting after that.
        Messages can travel at the same time; each counts from the end of the one before.
        """
        return self.book_transfer(since, arrival.start, arrival.end, f"from {arrival.source}", str(arrival.source))

    def book_transfer(self, since: int, start: int, end: int, name: str, awaited: str = "all") -> int:
        """Book anything that travelled from ``start`` to ``end``, such as a collective operation.

        Its time is hidden until ``since``, when the node began to wait for it. Returns when the node has it (ns).
        """
        start = max(start, self.travelled)
        self.book("hidden", start, min(end, since), name)
        self.book("waiting", since, start, f"for {awaited}")
        self.book("exposed", max(start, since), end, name)
        self.travelled = max(self.travelled, end)
        return max(since, end)


def segments(size: int, messages: int) -> int:
    """TCP segments of this many messages of equal length, with ``size`` bytes in total."""
    return messages * ceil(size / (messages * SEGMENT)) if messages else 0


def _directions(pair: tuple[int, int]) -> dict[str, int]:
    return {"sent": pair[0], "received": pair[1]}
