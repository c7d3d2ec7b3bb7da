"""Connections over NVFlare's auxiliary requests, with engines that deliver them within this process."""

from collections.abc import Iterator
from contextlib import nullcontext
from queue import SimpleQueue
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("nvflare")

from manyhands.nvflare import pipe
from manyhands.nvflare.server import Pipes
from manyhands.nvflare.site import Dialler
from manyhands.plugins.sites.transport import PART, LostError, RefusedError
from waiting import PATIENCE

pytestmark = pytest.mark.slow


class Engine:
    """That of one participant. ``handlers``: those of all who can be reached, by name."""

    new_context = nullcontext

    def __init__(self, name: str, handlers: dict[str, Any]) -> None:
        self._name, self._handlers = name, handlers

    def register_aux_message_handler(self, topic: str, handler: Any) -> None:
        self._handlers[self._name] = handler

    def send_aux_request(self, targets: list[str], topic: str, request: Any, *_: Any, optional: bool) -> dict[str, Any]:
        return {name: self._handlers[name](topic, request, None) for name in targets if name in self._handlers}


@pytest.fixture
def hub() -> Iterator[SimpleNamespace]:
    made, over = SimpleNamespace(handlers={}, tickets={}, arrivals=SimpleQueue(), refusals=[]), Event()

    def attend(name: str, connection: Any) -> None:
        made.arrivals.put((name, connection))
        over.wait()

    pipes = Pipes(Engine("server", made.handlers), ["North", "south"], made.tickets.__setitem__)
    with pipes.listen(attend, made.refusals.append):
        yield made
    over.set()


def connected(hub: SimpleNamespace) -> tuple[Any, Any]:
    """The ends at the site and at the server."""
    near = Dialler(Engine("North", hub.handlers), hub.tickets["North"]).connect()
    name, far = hub.arrivals.get(timeout=PATIENCE)
    assert name == "north"
    return near, far


def test_parts_arrive_in_order_and_before_the_reason_of_the_end(hub: SimpleNamespace) -> None:
    near, far = connected(hub)
    far.send(memoryview(b"one"))
    far.send(b"")
    far.close("it has sent NaN", refused=True)
    assert [near.receive(), near.receive()] == [b"one", b""]
    with pytest.raises(RefusedError, match="it has sent NaN"):
        near.receive()


def test_a_client_without_a_ticket_is_refused(hub: SimpleNamespace) -> None:
    with pytest.raises(RefusedError, match="not a site of this job"):
        Dialler(Engine("North", hub.handlers), "guessed").connect()
    assert hub.refusals
    assert hub.arrivals.empty()


def test_a_part_that_is_too_large_ends_the_connection(hub: SimpleNamespace) -> None:
    near, far = connected(hub)
    with pytest.raises(LostError, match="had more than"):
        near.send(bytes(PART + 1))
    with pytest.raises(LostError):
        far.receive()


def test_a_silent_end_notices_that_the_other_is_gone(hub: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipe, "HEARTBEAT", 0)
    _, far = connected(hub)
    del hub.handlers["North"]
    with pytest.raises(LostError, match="could not deliver a message to North"):
        far.receive()


def test_parts_that_nobody_reads_do_not_fill_the_memory(hub: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipe, "PATIENCE", 0)
    near, _ = connected(hub)
    for _ in range(pipe.WAITING_PARTS):
        near.send(b"part")
    with pytest.raises(LostError, match="more parts have arrived than could be read"):
        near.send(b"part")
