"""Sites that come late, leave and return, and a server that is restarted."""

import random
import shutil
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from federation import (
    IMPATIENT,
    NAMES,
    PATIENT,
    Federation,
    Killed,
    Pipe,
    at_answer,
    die,
    events,
    everything,
    finish,
    in_thread,
    own,
    samples,
    specified,
    states,
    weights,
)

from manyhands import lab
from manyhands.plugins.sites.at_server import hub
from manyhands.plugins.sites.at_site import joining, site
from manyhands.plugins.sites.messages import Packet
from manyhands.plugins.sites.options import SiteOptions
from manyhands.plugins.sites.transport import LostError
from manyhands.runs.folder import RunFolder
from manyhands.utils.errors import RunError, UserError
from waiting import PATIENCE, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site, "PAUSES", (0.001, 0.05))
    monkeypatch.setattr(hub, "TICK", 0.01)


@pytest.fixture
def federation(tmp_path: Path) -> Federation:
    return Federation(tmp_path)


def assert_replays(federation: Federation) -> None:
    again = lab.replay(federation.out, task=everything(), out=federation.folder / "again")
    assert weights(again) == weights(federation.out)


def restarted(start: Callable[[], Any]) -> Any:
    while True:
        with suppress(Killed):
            return start()


@pytest.mark.parametrize(
    "strategy", ["scaffold", "fedper:compression=top-k:0.5", "parameter-server:compression=sign", "diloco:period=2"]
)
def test_restarts_at_random_moments_change_nothing(
    strategy: str, federation: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sites and the server end before a write, a send or a receive, and connections break."""
    specification, lock = specified(strategy, 4, batch_size=8), threading.Lock()
    simulated = lab.train(specification, task=everything(), out=federation.folder / "simulated")
    chance, calls, done = random.Random(strategy), {"site": 0, "server": 0, "line": 0}, list[str]()
    moments = {"site": chance.sample(range(20, 150), 4), "server": chance.sample(range(8, 40), 3)}
    moments["line"] = chance.sample(range(20, 100), 3)

    def strikes(victim: str) -> bool:
        with lock:
            calls[victim] += 1
            done.extend([victim] * (calls[victim] in moments[victim]))
            return calls[victim] in moments[victim]

    def risky(kind: type, method: str) -> None:
        usual = getattr(kind, method)

        def call(self: Any, *arguments: Any) -> Any:
            victim = threading.current_thread().name
            if victim in calls and strikes(victim):
                raise Killed
            if victim == "site" and method == "receive" and strikes("line"):
                self.close("the line has broken")
            return usual(self, *arguments)

        monkeypatch.setattr(kind, method, call)

    def running(name: str, start: Callable[[], Any]) -> Any:
        threading.current_thread().name = name
        return restarted(start)

    for kind, method in ((Pipe, "send"), (Pipe, "receive"), (RunFolder, "append_row"), (RunFolder, "write_checkpoint")):
        risky(kind, method)
    risky(hub._Link, "send")
    sites = [in_thread(running, "site", lambda name=name: federation.take_part(name)) for name in NAMES]
    finish(in_thread(running, "server", lambda: federation.serve(specification)), *sites)
    assert set(done) == {"site", "server", "line"}
    assert weights(federation.out) == weights(simulated)
    found, expected = (RunFolder(folder).read_history() for folder in (federation.out, simulated))
    assert [row["samples"] for row in found] == [row["samples"] for row in expected]
    assert [row["test_accuracy"] for row in found] == [row["test_accuracy"] for row in expected]


def test_a_site_joins_late(federation: Federation) -> None:
    def come(row: dict[str, Any]) -> None:
        if row["completed"] == 1:
            assert states(federation.out)["west"]["state"] == "invited"
            sites.append(federation.join("west"))

    def once_west_is_there(packet: Packet) -> Sequence[Packet]:
        assert until(lambda: states(federation.out)["west"]["state"] == "connected")
        return [packet]

    sites = [federation.join("north", tamper=at_answer(2, once_west_is_there)), federation.join("south")]
    federation.serve(specified("scaffold"), replace(PATIENT, quorum=2), observer=come)
    finish(*sites)
    assert (states(federation.out)["west"]["missed"], states(federation.out)["west"]["answered"]) == (1, 2)
    assert [node["samples"] for node in RunFolder(federation.out).read_run()["nodes"]] == [22, 12, 20, 0]
    assert_replays(federation)


@pytest.mark.parametrize("strategy", ["scaffold", "fedbuff"])
def test_rounds_go_on_without_a_site_that_has_left(strategy: str, federation: Federation) -> None:
    sites = [federation.join(name) for name in NAMES[:2]]
    west = federation.join("west", tamper=at_answer(1, die))
    federation.serve(specified(strategy), IMPATIENT)
    finish(*sites)
    assert isinstance(west.exception(PATIENCE), Killed)
    assert [site["state"] for site in states(federation.out).values()] == ["finished", "finished", "away"]
    assert RunFolder(federation.out).read_last_row()["figures"]["dropped"] == states(federation.out)["west"]["missed"]
    assert_replays(federation)


def test_replies_that_are_too_few_are_undone_also_after_a_restart(federation: Federation) -> None:
    """The aggregation needs three. West misses round 2, so the others must go back to their variates of round 1."""

    def return_later() -> Any:
        with suppress(Killed):
            federation.take_part("west", tamper=at_answer(2, die))
        assert until(lambda: states(federation.out)["west"]["missed"])
        return federation.take_part("west")

    def once_west_is_back(packet: Packet) -> Sequence[Packet]:
        assert until(lambda: states(federation.out)["west"]["connections"] == 2)
        return [packet]

    sites = [federation.join("north", tamper=at_answer(3, once_west_is_back)), federation.join("south")]
    sites.append(in_thread(return_later))
    federation.serve(specified("scaffold:aggregation=krum:0", 4), IMPATIENT)
    finish(*sites)
    assert RunFolder(federation.out).read_last_row()["figures"]["skipped"] == 1
    assert_replays(federation)


def test_a_reply_after_the_time_limit_does_not_count(federation: Federation, monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock jumps while the server waits only for west."""
    jumped = [0.0]
    monkeypatch.setattr(hub, "time", type("Clock", (), {"monotonic": staticmethod(lambda: jumped[0])}))

    def slow(packet: Packet) -> Sequence[Packet]:
        assert until(lambda: [len(member.requests) for member in federation.hub.members] == [0, 0, 1])
        jumped[0] = PATIENCE + 1
        assert until(lambda: states(federation.out)["west"]["state"] == "away")
        return [packet]

    def once_west_is_back(packet: Packet) -> Sequence[Packet]:
        assert until(lambda: states(federation.out)["west"]["connections"] == 2)
        return [packet]

    sites = [federation.join("north", tamper=at_answer(3, once_west_is_back)), federation.join("south")]
    sites.append(federation.join("west", tamper=at_answer(2, slow)))
    federation.serve(specified("scaffold"))
    finish(*sites)
    assert f"west is late: it has not answered within {PATIENCE:g} s (--cluster.timeout)" in events(federation.out)
    assert (states(federation.out)["west"]["missed"], states(federation.out)["west"]["answered"]) == (1, 2)
    assert_replays(federation)


def test_a_site_does_not_go_on_without_its_state_or_with_other_data(federation: Federation) -> None:
    sites = [federation.join(name) for name in NAMES[:2]]
    server = in_thread(federation.serve, specified("local-sgd"))
    with pytest.raises(Killed):
        federation.take_part("west", tamper=at_answer(4, die))
    with pytest.raises(RunError, match="it has 16 samples, but it has joined with 20"):
        federation.take_part("west", own("west", train=samples(16, 0)))
    shutil.move(federation.folder / "west", federation.folder / "moved")
    with pytest.raises(UserError, match="is missing or damaged, but this site needs it"):
        federation.take_part("west")
    finish(federation.join("west", state=federation.folder / "moved"), server, *sites)
    assert weights(federation.out) == weights(
        lab.train(specified("local-sgd"), task=everything(), out=federation.folder / "s")
    )


def test_a_site_gives_up_if_there_is_no_server(tmp_path: Path) -> None:
    def connect() -> Pipe:
        raise LostError("nobody is there")

    with pytest.raises(RunError, match="nobody is there: north gives up after 0 s"):
        joining.take_part("north", connect, own("north"), SiteOptions(state=tmp_path, wait=0))


@pytest.mark.parametrize("strategy", ["fedavg", "all-reduce"])
def test_a_training_that_diverges_ends_everywhere(strategy: str, federation: Federation) -> None:
    sites = [federation.join(name) for name in NAMES]
    with pytest.raises(RunError, match="diverged"):
        federation.serve(specified(strategy, lr=1e37))
    assert all(isinstance(one.exception(PATIENCE), RunError) for one in sites)
    assert RunFolder(federation.out).read_run()["status"] == "failed"
