"""Whatever a site or a server sends, it is refused with one line on both sides, and the run goes on."""

import json
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from federation import (
    IMPATIENT,
    NAMES,
    Federation,
    Killed,
    Tamper,
    at_answer,
    events,
    everything,
    finish,
    in_thread,
    network,
    own,
    pipe,
    specified,
    split,
    states,
    weights,
)
from torch import Tensor, nn

from manyhands import Node, Sites, Task, lab
from manyhands.cli import join
from manyhands.cli.main import main
from manyhands.nodes.faults import FAULTS
from manyhands.nodes.message import VERSION
from manyhands.plugins.sites import messages
from manyhands.plugins.sites.at_server import hub, replies
from manyhands.plugins.sites.checks import job_of, read_job
from manyhands.plugins.sites.messages import BadMessageError, Done, Hello, Job, Packet, Ready
from manyhands.plugins.sites.scores import check_tested
from manyhands.plugins.sites.transport import PART, LostError
from manyhands.strategies import STRATEGIES, FedAvg
from manyhands.tasks.partition import Partition
from manyhands.utils import limits
from manyhands.utils.errors import RunError, UserError
from waiting import PATIENCE, until


def tensors(change: Callable[[Tensor], Tensor]) -> Tamper:
    return lambda packet: [packet._replace(tensors=(change(packet.tensors[0]), *packet.tensors[1:]))]


def head(**changes: Any) -> Tamper:
    return lambda packet: [packet._replace(head=packet.head | changes)]


IMPOSSIBLE = {"samples": 5, "loss_sum": 1.0, "loss_weight": None, "right": 6, "classified": 5, "sums": {}}
WRONG: dict[str, tuple[str, Tamper, Any, str]] = {
    "nan": ("scaffold", tensors(lambda one: one * torch.nan), Done, "a tensor has NaN or infinite numbers"),
    "shape": (
        "scaffold",
        tensors(lambda one: one[1:]),
        Done,
        "the wrong shape: float32 [114] instead of float32 [115]",
    ),
    "type": ("fedavg", tensors(Tensor.long), Done, "the wrong shape: int64 [115]"),
    "size": ("fedavg", tensors(lambda one: one.repeat(3000)), Done, "a message is above the limit of 1.05 MB"),
    "twice": ("scaffold", lambda packet: [packet, packet], Done, "it has sent a reply twice"),
    "packed": ("fedavg:compression=top-k:0.1", tensors(lambda one: one[:1]), Done, "the wrong shape"),
    "positions": ("fedavg:compression=top-k:0.1", tensors(lambda one: one * 0 + 100), Done, "not an update that top-k"),
    "tag": ("fedavg", head(messages=[{"tag": 7, "tensors": 1}]), Done, "not sent exactly one reply"),
    "loss": (
        "fedavg",
        head(loss_sum=torch.nan),
        Done,
        "expected `float` >= -1e+60 - at `$.loss_sum`",
    ),
    "kind": ("fedavg", lambda packet: [packet._replace(kind=Hello)], Done, "the kind 'hello' was not expected"),
    "scores": ("fedavg", head(test=IMPOSSIBLE), messages.Tested, "contradict each other"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", WRONG)
def test_a_bad_reply_is_refused_and_changes_no_weight(case: str, tmp_path: Path) -> None:
    (strategy, tamper, kind, why), federation = WRONG[case], Federation(tmp_path)
    sites = [federation.join(name) for name in NAMES[:2]]
    west = federation.join("west", tamper=at_answer(1, tamper, kind))
    finish(in_thread(federation.serve, specified(strategy, 2), IMPATIENT), *sites)
    error = west.exception(PATIENCE)
    assert isinstance(error, RunError)
    assert why in str(error)
    assert [why in line for line in events(federation.out) if line.startswith("west was refused: ")] == [True]
    assert [site["state"] for site in states(federation.out).values()] == ["finished", "finished", "refused"]
    if case == "twice":  # the first one counts
        assert states(federation.out)["west"]["answered"] == 1
        expected = lab.replay(federation.out, task=everything(), out=tmp_path / "again")
    else:
        without = specified(strategy, 2, faults=(FAULTS.parse("drop-out:1,clients=2"),))
        expected = lab.train(without, task=everything(), out=tmp_path / "simulated")
    assert weights(federation.out) == weights(expected)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "parameter-server"])
def test_a_run_that_needs_every_site_waits_for_one_that_was_refused(strategy: str, tmp_path: Path) -> None:
    federation, specification = Federation(tmp_path), specified(strategy, 2)
    others = [in_thread(federation.serve, specification), *(federation.join(name) for name in NAMES[1:])]
    with pytest.raises(RunError, match="shape"):
        federation.take_part("north", tamper=at_answer(4, tensors(lambda one: one[1:])))
    finish(federation.join("north"), *others)
    assert weights(federation.out) == weights(lab.train(specification, task=everything(), out=tmp_path / "simulated"))


def wider() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 9), nn.BatchNorm1d(9), nn.ReLU(), nn.Linear(9, 3))


@pytest.mark.slow
def test_sites_that_do_not_fit_are_refused_before_they_join(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    federation = Federation(tmp_path, NAMES[:2])
    running = [in_thread(federation.serve, specified("fedavg", 1, workers=2)), federation.join("north")]
    assert until(lambda: federation.hub.connected)
    with pytest.raises(RunError, match=r"it has manyhands 0\.0\.1, but the server has"):
        federation.take_part("south", tamper=at_answer(1, head(version="0.0.1"), Hello))
    with pytest.raises(UserError, match=r"'0\.weight' is \[9, 6\] at the site, and \[8, 6\] at the server"):
        federation.take_part("south", own("south", model=wider))
    with pytest.raises(RunError, match="its classes differ"):
        federation.take_part("south", own("south", classes=("a", "b", "c")))
    with pytest.raises(RunError, match=r"expected `int` >= 1 .*samples"):
        federation.take_part("south", tamper=at_answer(1, head(samples=-4), Ready))
    with pytest.raises(RunError, match="it was invited after this run began"):
        federation.take_part("west")
    assert federation.take_part("south", show=True) is None
    finish(federation.join("south"), *running)
    told = "\n".join(events(federation.out))
    assert all(
        text in told for text in ("manyhands 0.0.1", "the models differ", "its classes", "$.samples", "after this")
    )
    assert "the server asks south for 1 round of fedavg with 2 sites" in capsys.readouterr().err


@pytest.mark.slow
def test_a_site_that_connects_too_often_must_wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub, "time", type("Clock", (), {"monotonic": staticmethod(lambda: 0.0)}))
    federation = Federation(tmp_path, NAMES[:2])
    server = in_thread(federation.serve, specified("fedavg", 1, workers=2), Sites(quorum=1))
    for _ in range(limits.SITE_CONNECTIONS.most):
        messages.send(connection := federation.connect("south"), Packet(Hello, {"version": VERSION}))
        messages.receive(connection, [Job])
        connection.close()
    with pytest.raises(LostError, match="the limit is 60 connections per minute"):
        federation.connect("south").receive()
    finish(federation.join("north"), server)
    assert "south was refused: it connects too often: the limit is 60 connections per minute" in events(federation.out)


# ---- what the server refuses before the start, and what a site refuses of a server


@pytest.mark.parametrize(
    ("strategy", "why"),
    [
        ("gossip", "cannot send from worker to worker, which gossip needs"),
        ("ad-psgd", "which ad-psgd needs"),
        ("zero", "cannot compute a part of a model"),
        ("data-parallel", "sends samples"),
        ("fedavg:deadline=1s", "--cluster.timeout"),
        ("fedavg:secure=true", "secure"),
        ("parameter-server:servers=2", "one server"),
    ],
)
def test_strategies_that_sites_cannot_run(strategy: str, why: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=why):
        lab.train(specified(strategy, cluster=Sites()), task=Task(model=network), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()
    with pytest.raises(UserError, match=why):
        read_job(job_of(specified(strategy)))


def test_other_runs_that_cannot_start(tmp_path: Path) -> None:
    wrong = {
        "no site can join late": specified("local-sgd", cluster=Sites(quorum=2)),
        "is more than the 3 sites": specified("fedavg", cluster=Sites(quorum=4)),
        "crash and return": specified("fedavg", cluster=Sites(), faults=(FAULTS.parse("crash:1@round:1"),)),
        "has no invited site": specified("fedavg", cluster=Sites(keys=str(tmp_path))),
        "number of linear layers": specified("fedper:layers=3", cluster=Sites()),
        "has no data": specified("fedavg"),
    }
    for why, specification in wrong.items():
        with pytest.raises(UserError, match=why):
            lab.train(specification, task=Task(model=network), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_a_study_cannot_use_sites(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["compare", "--cluster", "sites", "--strategy", "fedavg", "--out", str(tmp_path / "study")]) == 2
    assert "sites join one run at a time" in capsys.readouterr().err


def test_a_job_cannot_name_code_or_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text("open('ran', 'w').close()")
    usual = job_of(specified("fedavg"))
    assert read_job(usual) == replace(specified("fedavg"), cluster=Sites(), device="auto")
    changes: list[dict[str, Any]] = [
        {"task": "mnist/cnn"},
        {"pretrained": "runs"},
        {"cluster": {"name": "processes"}},
        {"strategy": {"name": "mine.py:Mine"}},
        {"strategy": {"name": "os.system"}},
        {"strategy": {"name": "fedavg", "aggregation": "mine.py:Mine"}},
        {"strategy": {"name": "fedopt", "server_optimizer": {"name": ["mine.py:Mine"]}}},
        {"strategy": {"name": "fedavg", "cohort": "available:trace"}},
        {"strategy": {"name": "gossip", "topology": "networkx:path_graph,n"}},
        {"partition": "groups:list"},
        {"partition": "groups:../list"},
        {"faults": ["mine.py:Mine"]},
        {"strategy": 3},
    ]
    for change in changes:
        with pytest.raises(UserError) as caught:
            read_job(usual | change)
        assert "trace" not in str(caught.value), "it has tried to open the file"
    assert not Path("ran").exists()


def test_a_site_runs_a_strategy_only_if_it_has_installed_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (file := tmp_path / "mine.py").write_text("from manyhands.strategies import FedAvg\nclass Mine(FedAvg): ...")
    job = job_of(specified("fedavg")) | {"strategy": {"name": "mine"}}
    with pytest.raises(UserError, match="'mine' is not installed at this site: add --code"):
        read_job(job)
    monkeypatch.setitem(STRATEGIES, "mine", Curious)  # so that the name is removed afterwards
    join._install(f"{file}:Mine")
    assert type(read_job(job).strategy).__name__ == "Mine"


@dataclass(frozen=True, kw_only=True)
class Curious(FedAvg):
    async def client(self, node: Node, received: Any) -> Any:
        return await node.load(node.next_batch())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"strategy": Curious()}, "they never leave a site"),
        ({"partition": Partition.family.parse("dirichlet:1")}, "or join with --part"),
    ],
)
def test_a_site_refuses(changes: dict[str, Any], why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(STRATEGIES, Curious.name, Curious)
    federation = Federation(tmp_path, NAMES[:1])
    server = in_thread(federation.serve, replace(specified("fedavg", workers=1), **changes))
    with pytest.raises((UserError, RunError), match=why):
        federation.take_part("north")
    assert until(lambda: federation.hub.members[0].record["state"] == "refused")
    federation.kill_server()
    assert isinstance(server.exception(PATIENCE), Killed)


# ---- the decoder


def mutated(parts: list[bytes], chance: random.Random) -> list[bytes]:
    """A message with one mistake: in its bytes, in its parts, or in a value of its head."""
    parts, place = list(parts), chance.randrange(len(parts))
    if (how := chance.randrange(6)) == 0:
        start = chance.randrange(len(parts[place]))
        parts[place] = parts[place][:start] + chance.randbytes(chance.randrange(3)) + parts[place][start + 1 :]
    elif how == 1:
        parts[place : place + 1] = chance.choice([[], [b""], [parts[place]] * 2, [b"[" * 5000], [bytes(PART + 1)]])
    else:
        holder = whole = json.loads(parts[0])
        while True:
            key = chance.choice(list(holder) if isinstance(holder, dict) else range(len(holder)))
            if not (isinstance(holder[key], dict | list) and holder[key] and chance.random() < 0.8):
                break
            holder = holder[key]
        numbers = [-1, 0, 1, 2**63, 10**200, 1e308, 0.5, torch.nan, torch.inf, True]
        holder[key] = chance.choice([*numbers, None, "", "F64", "BOOL", "\ud800", [], {}, [0, 2**62, 2**62], [1] * 99])
        if how == 2:
            del holder[key]
        parts[0] = json.dumps(whole).encode()
    return parts


@pytest.mark.slow
def test_the_decoder_takes_or_refuses_anything(tmp_path: Path) -> None:
    federation = Federation(tmp_path)
    federation.train(specified("scaffold", 1), metrics="confusion")
    kinds = [Hello, Job, Ready, messages.Begin, messages.Work, messages.Evaluate, messages.Finish]
    kinds += [Done, messages.Tested, messages.Finished]
    examples = {}
    for connection in federation.connections[:2]:  # the two ends of one
        for message in split(connection.sent):
            examples[json.loads(message[0])["kind"]] = message
    assert len(examples) == len(kinds)
    chance, taken = random.Random(0), 0
    for _ in range(5000):
        sender, reader = pipe()
        for part in mutated(examples[chance.choice(sorted(examples))], chance):
            sender.send(part)
        sender.close()
        with suppress(BadMessageError, LostError, UserError):
            packet = messages.receive(reader, kinds, lambda head: PART)
            assert sum(tensor.nbytes for tensor in packet.tensors) <= PART
            if packet.kind is Done:
                replies.unpack(packet, 0)
            if packet.kind is messages.Tested:
                check_tested(packet, 3)
            if packet.kind is Job:
                read_job(packet.head["specification"])
            taken += 1
    assert 200 < taken < 2500


def test_large_tensors_travel_in_parts() -> None:
    sender, reader = pipe()
    sent = (torch.rand(600_000), torch.zeros(0, 3), torch.tensor(2, dtype=torch.bfloat16), torch.arange(6).view(2, 3).T)
    messages.send(sender, Packet(Hello, {"version": "", "more": 1}, sent))
    assert list(map(len, sender.sent[1:])) == [PART, PART, 2_400_000 - 2 * PART, 2, 48]
    packet = messages.receive(reader, [Hello], lambda head: 3 * PART)
    assert all(one.dtype == other.dtype and one.equal(other) for one, other in zip(packet.tensors, sent, strict=True))
    assert "more" not in packet.head
