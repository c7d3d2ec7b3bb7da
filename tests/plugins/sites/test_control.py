"""A site stays in control: its consent, its demands, its own noise, and the model that it has missed."""

import json
import re
from dataclasses import replace

import pytest
from federation import (
    IMPATIENT,
    NAMES,
    TEST,
    Federation,
    Killed,
    at_answer,
    die,
    events,
    everything,
    finish,
    in_thread,
    own,
    specified,
    split,
    states,
    weights,
)
from torch import nn

from manyhands import RunView, Task, lab
from manyhands.nodes.faults import Fault
from manyhands.plugins.sites.at_server import delivery, hub
from manyhands.plugins.sites.at_site import site
from manyhands.runs.folder import RunFolder
from manyhands.trainer.record_privacy import ACCOUNTED
from manyhands.updates import secret_noise
from manyhands.updates.privacy import NoisyRounds, epsilon_of_rounds
from manyhands.utils.errors import UserError
from waiting import PATIENCE, until

pytestmark = pytest.mark.slow

KEEPING = replace(IMPATIENT, keep_quorum=True)
PLAIN, PRIVATE = specified("fedavg", 2, workers=1), specified("fedavg:privacy=dp-sgd:3", 3, workers=1)


def linear():
    return nn.Linear(6, 3)


NORTH = own("north", model=linear)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(site, "PAUSES", (0.001, 0.05))
    monkeypatch.setattr(hub, "TICK", 0.01)


@pytest.fixture
def alone(tmp_path):
    return Federation(tmp_path, NAMES[:1])


def start(federation, specification, observer=None):
    """Start a new run. The folder of the last one moves away."""
    if federation.out.exists():
        federation.out.rename(federation.folder / f"run-{len(federation.connections)}")
    return in_thread(federation.serve, specification, task=Task(model=linear), observer=observer)


def last_sent(federation):
    return [json.loads(message[0]) for message in split(federation.connections[-2].sent)]


def account(federation):
    return list(json.loads((federation.folder / "north/privacy/account.json").read_text())["runs"].values())


def stop_after_a_round(row):
    if row["completed"]:
        raise Killed


@pytest.mark.parametrize("second", [specified("fedsgd", 1, workers=1), PLAIN], ids=["other", "same options"])
def test_another_job_needs_a_new_join(second, alone):
    north = alone.join("north", NORTH)
    assert isinstance(start(alone, PLAIN, stop_after_a_round).exception(PATIENCE), Killed)
    server = start(alone, second)
    with pytest.raises(UserError, match="it has joined another job"):
        north.result(PATIENCE)
    assert [head["kind"] for head in last_sent(alone)] == ["hello"]
    finish(alone.join("north", NORTH), server)


def test_a_site_can_allow_other_jobs(alone):
    north = alone.join("north", NORTH, any_job=True)
    assert isinstance(start(alone, PLAIN, stop_after_a_round).exception(PATIENCE), Killed)
    finish(start(alone, specified("fedsgd", 1, workers=1)), north)
    assert weights(north.result()) == weights(alone.out)


def test_a_site_holds_the_server_to_what_it_has_shown(alone, capsys):
    server = start(alone, PLAIN)
    alone.take_part("north", NORTH, show=True)
    (code,) = re.findall(r"--job (\w+)", capsys.readouterr().err)
    finish(alone.join("north", NORTH, job=code), server)
    server = start(alone, replace(PLAIN, batch_size=1))
    with pytest.raises(UserError, match=f"it has agreed to --job {code}"):
        alone.take_part("north", NORTH, job=code)
    finish(alone.join("north", NORTH), server)


@pytest.mark.parametrize(
    ("strategy", "demands"),
    [
        ("fedavg", {"min_sites": 2}),
        ("fedavg", {"max_epsilon": 3}),
        ("fedavg:privacy=dp-sgd:3.1", {"max_epsilon": 3}),
        ("fedavg:privacy=dp-sgd:3", {"max_epsilon": 3, "delta": 1e-6}),
    ],
)
def test_a_job_that_misses_a_demand_gets_nothing(strategy, demands, tmp_path):
    server = start(federation := Federation(tmp_path), specified(strategy))
    with pytest.raises(UserError, match="north refuses the job: it demands"):
        federation.take_part("north", NORTH, **demands)
    assert [head["kind"] for head in last_sent(federation)] == ["hello"]
    federation.kill_server()
    assert isinstance(server.exception(PATIENCE), Killed)


# ---- the quorum


def test_a_round_waits_until_it_has_its_quorum(tmp_path):
    """South leaves in round 2. West, which has not joined before, can complete that round."""
    federation = Federation(tmp_path)
    north = federation.join("north", min_sites=2)
    server = in_thread(federation.serve, specified("scaffold"), replace(KEEPING, quorum=2))
    with pytest.raises(Killed):
        federation.take_part("south", tamper=at_answer(2, die))
    assert until(lambda: "waiting for south, west" in events(federation.out))
    assert RunFolder(federation.out).read_last_row()["completed"] == 1
    finish(federation.join("west"), north, server)
    assert [one["answered"] for one in states(federation.out).values()] == [3, 1, 2]
    assert weights(lab.replay(federation.out, task=everything(), out=tmp_path / "again")) == weights(federation.out)


def test_a_round_with_too_many_empty_replies_does_not_count(tmp_path):
    federation = Federation(tmp_path)
    sites = [federation.join(name, min_sites=3) for name in NAMES]
    real = federation.serve(specified("scaffold", 6, faults=(Fault.family.parse("drop-out:0.2"),)), KEEPING)
    finish(*sites)
    figures = RunFolder(real).read_last_row()["figures"]
    assert 0 < figures["skipped"] < 6
    assert figures["replies"] == 3 * (6 - figures["skipped"])
    assert weights(lab.replay(real, task=everything(), out=tmp_path / "again")) == weights(real)


@pytest.mark.parametrize(
    ("strategy", "why"),
    [("fedasync", "needs rounds"), ("fedavg:fraction=0.7", "only 2"), ("fedavg:fraction=0.7,cohort=poisson", "fixed")],
)
def test_a_quorum_that_cannot_be_kept_is_refused(strategy, why):
    with pytest.raises(UserError, match=why):
        lab.prepare(specified(strategy, cluster=KEEPING), Task(model=linear))


# ---- DP-SGD


@pytest.fixture
def states_20(monkeypatch):
    """The noise turns the 22 samples of the site into 20."""
    draw = secret_noise.with_noise
    monkeypatch.setattr(secret_noise, "with_noise", lambda x, noise: x - 2 if len(x) == 1 else draw(x, noise))


def test_a_site_draws_secret_noise_and_adds_up_its_jobs(alone, states_20):
    finish(start(alone, PRIVATE), alone.join("north", NORTH, max_epsilon=3))
    first, (entry,) = weights(alone.out), account(alone)
    assert (entry["rate"], entry["steps"]) == (1 / 5, 15)
    (size,) = json.loads((alone.folder / "north/privacy/account.json").read_text())["sizes"]
    spent = epsilon_of_rounds([NoisyRounds(size["noise"], 1, 1), NoisyRounds(entry["noise"], 1 / 5, 15)], 1e-5)
    assert 2.94 < spent < 3.01
    assert {(head["loss_sum"], head["samples"]) for head in last_sent(alone) if head["kind"] == "done"} == {(0, 20)}
    assert not RunView.read(alone.out).problems
    with pytest.raises(UserError, match="cannot be replayed"):
        lab.replay(alone.out, task=NORTH)

    server = start(alone, PRIVATE)
    with pytest.raises(UserError, match=r"with its earlier jobs, ε would reach (3\.9|4)"):
        alone.take_part("north", NORTH, max_epsilon=3)
    finish(alone.join("north", NORTH, max_epsilon=5), server)
    assert account(alone) == [entry, entry]
    assert weights(alone.out) != first


def test_a_repeated_round_counts_again_and_the_site_stays_within_epsilon(alone, states_20):
    server = start(alone, PRIVATE)
    with pytest.raises(Killed):
        alone.take_part("north", NORTH, tamper=at_answer(2, die))
    assert account(alone)[0]["steps"] == 10
    file = alone.folder / "north/privacy/account.json"
    whole = file.read_text()
    file.write_text(whole[:20])
    with pytest.raises(UserError, match=r"account\.json"):
        alone.take_part("north", NORTH)
    file.write_text(whole)
    finish(north := alone.join("north", NORTH, max_epsilon=3), server)
    assert [len(head["tensors"]) for head in last_sent(alone) if head["kind"] == "done"] == [1, 0]
    assert account(alone)[0]["steps"] == 15
    assert weights(north.result()) == weights(alone.out)


@pytest.mark.parametrize("name", ACCOUNTED)
def test_each_strategy_takes_the_steps_that_were_planned(name, alone, states_20):
    def model():
        return nn.Sequential(nn.Linear(6, 4), nn.LayerNorm(4), nn.Linear(4, 3))

    alone.train(specified(f"{name}:privacy=dp-sgd:3", 3, workers=1), lambda site: own(site, model=model))
    assert account(alone)[0]["steps"] == (3 if name == "fedsgd" else 15)
    assert RunFolder(alone.out).read_last_row()["figures"]["replies"] == 3


# ---- the final model


@pytest.mark.parametrize(("strategy", "keep"), [("fedper", "last"), ("fedavg", "best"), ("local-sgd", "last")])
def test_a_site_that_was_away_at_the_end_fetches_the_model(strategy, keep, tmp_path, monkeypatch):
    specification = specified(strategy, 2, workers=2, keep=keep, batch_size=5)
    tasks = {name: own(name, validation=TEST[name]) for name in NAMES}
    Federation(tmp_path / "usual", NAMES[:2]).train(specification, tasks.get)
    (expected,) = tmp_path.glob("usual/south/2*")

    federation, usual = Federation(tmp_path, NAMES[:2]), site.SiteWorker.finish
    with monkeypatch.context() as patch:
        patch.setattr(site.SiteWorker, "finish", lambda self, order: die(order) if self._rank else usual(self, order))
        north, south = (federation.join(name, tasks[name]) for name in NAMES[:2])
        real = federation.serve(specification, IMPATIENT)
        finish(north)
        assert isinstance(south.exception(PATIENCE), Killed)
    assert "the final model has not reached south" in events(real)[-1]
    before = {file: file.read_bytes() for file in real.rglob("*") if file.is_file() and file.name != "sites.json"}

    monkeypatch.setattr(delivery, "PATIENCE", 0)
    federation.serve(specification, IMPATIENT)  # nobody comes
    monkeypatch.setattr(delivery, "PATIENCE", PATIENCE)
    server = in_thread(federation.serve, specification, IMPATIENT)
    assert federation.take_part("north", tasks["north"]) == north.result()
    finish(south := federation.join("south", tasks["south"]), server)
    assert weights(south.result()) == weights(expected)
    assert [one["state"] for one in states(real).values()] == ["finished"] * 2
    assert {file: file.read_bytes() for file in before} == before
