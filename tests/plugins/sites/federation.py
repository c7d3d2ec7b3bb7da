"""A server and its sites as threads of the test, with a transport in memory that can record and change messages."""

import json
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import torch
from torch import Tensor, nn

from manyhands import Sites, Specification, Task, lab
from manyhands.plugins.sites import messages
from manyhands.plugins.sites.at_server.backend import SitesBackend
from manyhands.plugins.sites.at_server.hub import Hub
from manyhands.plugins.sites.at_site import joining
from manyhands.plugins.sites.messages import Done, Finished, Hello, Offer, Packet, Ready, Tested
from manyhands.plugins.sites.options import SiteOptions
from manyhands.plugins.sites.transport import Connection, LostError, RefusedError
from manyhands.runs.folder import RunFolder
from manyhands.strategies.base import parse_strategy
from manyhands.trainer.trainer import Trainer
from waiting import PATIENCE

NAMES = ("north", "south", "west")
PATIENT = Sites(timeout=PATIENCE, grace=PATIENCE)
IMPATIENT = Sites(timeout=PATIENCE, grace=0)


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


def samples(count: int, seed: int) -> tuple[Tensor, Tensor]:
    inputs = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs[:, :3].argmax(1)


TRAIN = {name: samples(size, seed) for seed, (name, size) in enumerate(zip(NAMES, (22, 12, 20), strict=True))}
TEST = {name: samples(9 + seed, 10 + seed) for seed, name in enumerate(NAMES)}


def everything(**changes: Any) -> Task:
    """The task of a simulation."""
    return Task(**{"model": network, "train": TRAIN, "test": TEST} | changes)


def own(name: str, **changes: Any) -> Task:
    """The task of a site."""
    return Task(**{"model": network, "train": TRAIN[name], "test": TEST[name], "classes": 3} | changes)


def specified(strategy: str, length: int = 3, **changes: Any) -> Specification:
    parsed = parse_strategy(strategy)
    usual = {"strategy": parsed, f"{parsed.unit}s": length, "workers": 3, "batch_size": 4, "device": "cpu"}
    return Specification(**usual | changes)


def weights(folder: Path) -> dict[str, list[Any]]:
    return {name: tensor.tolist() for name, tensor in RunFolder(folder).read_model().items()}


def states(folder: Path) -> dict[str, dict[str, Any]]:
    """The entries of ``sites.json``, by name."""
    return {site["name"]: site for site in json.loads((folder / "sites.json").read_text())["sites"]}


def events(folder: Path) -> list[str]:
    return [event["text"] for event in json.loads((folder / "sites.json").read_text())["events"]]


def in_thread(function: Callable[..., Any], *arguments: Any, **options: Any) -> "Future[Any]":
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(function(*arguments, **options))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class Killed(BaseException):
    """Ends a site or a server, which gets no chance to save anything."""


class Pipe:
    """One end of a connection."""

    other: "Pipe"

    def __init__(self) -> None:
        self.arrived: SimpleQueue[bytes | Exception] = SimpleQueue()
        self.sent, self.is_closed = list[bytes](), False

    def send(self, part: bytes | memoryview) -> None:
        self.sent.append(bytes(part))
        if not self.is_closed:
            self.other.arrived.put(bytes(part))

    def receive(self) -> bytes:
        if isinstance(part := self.arrived.get(timeout=PATIENCE), Exception):
            raise part
        return part

    def close(self, why: str = "", *, refused: bool = False) -> None:
        if not self.is_closed:
            self.is_closed = self.other.is_closed = True
            for end in (self, self.other):
                end.arrived.put((RefusedError if refused else LostError)(why))


def pipe() -> tuple[Pipe, Pipe]:
    one, other = Pipe(), Pipe()
    one.other, other.other = other, one
    return one, other


def split(parts: list[bytes]) -> Iterator[list[bytes]]:
    """The complete messages in what was sent. The tensors of tests fit into one part each."""
    while parts and len(parts) >= (count := 1 + sum(0 not in one["shape"] for one in json.loads(parts[0])["tensors"])):
        yield parts[:count]
        parts = parts[count:]


Tamper = Callable[[Packet], Sequence[Packet]]
"""gives the messages that a site sends in place of one; it may also wait, or raise an exception"""


class Tampered:
    """The connection of a site that does not send what it should."""

    def __init__(self, connection: Connection, tamper: Tamper) -> None:
        self._connection, self._tamper, self._parts = connection, tamper, list[bytes]()
        self.close = connection.close

    def send(self, part: bytes | memoryview) -> None:
        self._parts.append(bytes(part))
        if not any(split(self._parts)):
            return
        sender, reader = pipe()
        while self._parts:
            sender.send(self._parts.pop(0))
        for packet in self._tamper(
            messages.receive(reader, [Hello, Offer, Ready, Done, Tested, Finished], lambda _: 2**30)
        ):
            messages.send(self._connection, packet)

    def receive(self) -> bytes:
        return self._connection.receive()


def at_answer(number: int, change: Tamper, kind: Any = Done) -> Tamper:
    """Change only the answer of a kind with this number, from 1."""
    seen: list[Packet] = []

    def tamper(packet: Packet) -> Sequence[Packet]:
        seen.extend([packet] * (packet.kind is kind))
        return change(packet) if packet.kind is kind and len(seen) == number else [packet]

    return tamper


def die(packet: Packet | None) -> Sequence[Packet]:
    raise Killed


@dataclass(eq=False)
class Federation:
    """A `Transport`, and what starts the server and the sites on it."""

    folder: Path
    invited: Sequence[str] = NAMES
    connections: list[Pipe] = field(default_factory=list)
    """the end of a site, then that of the server, and so on"""
    _attend: Callable[[str, Connection], None] | None = None
    _is_listening: threading.Event = field(default_factory=threading.Event)

    def names(self) -> Sequence[str]:
        return self.invited

    def objection(self, name: str) -> str:
        return ""

    @contextmanager
    def listen(self, attend: Callable[[str, Connection], None], refuse: Callable[[str], None]) -> Iterator[str]:
        self._attend = attend
        self._is_listening.set()
        try:
            yield "a pipe"
        finally:
            self._is_listening.clear()

    def connect(self, name: str) -> Pipe:
        assert self._is_listening.wait(PATIENCE)
        assert self._attend
        near, far = ends = pipe()
        self.connections += ends
        in_thread(self._attend, name, far)
        return near

    @property
    def hub(self) -> Hub:
        assert self._is_listening.wait(PATIENCE)
        return self._attend.__self__  # type: ignore[union-attr]

    def kill_server(self) -> None:
        self.hub._happened.put(lambda: die(None))

    @property
    def out(self) -> Path:
        return self.folder / "real"

    def serve(
        self, specification: Specification, cluster: Sites = PATIENT, task: Task | None = None, observer: Any = None
    ) -> Path:
        """Start the run, or resume it. By default, the server has no data."""
        experiment = lab.prepare(replace(specification, cluster=cluster), task or Task(model=network))
        return Trainer(self.out, backend=SitesBackend(self), observer=observer).run(experiment)

    def take_part(self, name: str, task: Task | None = None, tamper: Tamper | None = None, **options: Any) -> Any:
        def connect() -> Connection:
            return Tampered(self.connect(name), tamper) if tamper else self.connect(name)

        usual = {"state": self.folder / name, "device": "cpu", "wait": PATIENCE}
        return joining.take_part(name, connect, task or own(name), SiteOptions(**usual | options))

    def join(self, name: str, task: Task | None = None, tamper: Tamper | None = None, **options: Any) -> "Future[Any]":
        return in_thread(self.take_part, name, task, tamper, **options)

    def train(self, specification: Specification, tasks: Callable[[str], Task] = own, **options: Any) -> Path:
        """A whole run in which nothing goes wrong."""
        sites = [self.join(name, tasks(name), **options) for name in self.invited]
        server = in_thread(self.serve, specification, task=without_samples(tasks(self.invited[0])))
        finish(server, *sites)
        return self.out


def without_samples(task: Task) -> Task:
    metrics = {"metrics": task.metrics} if type(task.metrics) is tuple else {}
    return Task(
        model=task.model,
        optimizer=task.optimizer,
        scheduler=task.scheduler,
        scheduler_interval=task.scheduler_interval,
        loss=task.loss,
        **metrics,
    )


def finish(*futures: "Future[Any]") -> None:
    """Wait for all, but raise the first error at once."""
    done, _ = wait(futures, PATIENCE, FIRST_EXCEPTION)
    for future in (*done, *futures):
        future.result(0)
