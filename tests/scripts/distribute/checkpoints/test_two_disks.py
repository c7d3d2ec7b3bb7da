"""Hosts with their own folders lose no checkpoint, and mix no runs or weights."""

import errno
import os
import shutil
import signal
import threading
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from torch import nn

from hosts import on_hosts, own_rank
from manyhands import RunView, UserError, distribute
from manyhands.scripts.distribute.checkpoints.origins import LONGEST_ABSENCE, Origin, SavedRun, choose_run
from manyhands.scripts.job.place import SKIPS_CHECKS

pytestmark = pytest.mark.usefixtures("nothing_stays")


def launched(test):
    return pytest.mark.slow(pytest.mark.unix(test))


# ---- which run is meant

NOW = 1_700_000_000  # Windows has no times before 1970
TODAY = Origin(settings={"lr": 0.1, "out": "today"}, world=2, length=100, began=NOW)


def saved(step, host="a", at=0, began=0, settings=None, **origin):
    origin = replace(TODAY, run=host * 12, began=NOW + began, settings=TODAY.settings | (settings or {}), **origin)
    return SavedRun(origin=origin, place=f"host {host}", step=step, saved=NOW + at)


@pytest.mark.parametrize(
    "other",
    [
        saved(10, "b", began=60),
        saved(30, "b", settings={"lr": 0.5}),
        saved(30, "b", settings={"out": "old"}),
        saved(30, "b", length=50),
        saved(100, "b"),
        replace(saved(30, "b"), mismatch="another model"),
    ],
    ids=["started alone", "rate", "out", "length", "finished", "model"],
)
def test_the_run_of_the_script_prevails(other):
    choice = choose_run([[other], [saved(20)]], TODAY)
    assert (choice.saved.step, choice.origin.run) == (20, "a" * 12)
    assert "host b" in choice.warnings[0]
    assert not choose_run([[other], [replace(saved(21), origin=choice.origin)]], TODAY).warnings


@pytest.mark.parametrize(
    "held",
    [
        [[], [saved(30, "b", settings={"lr": 0.5})]],
        [[saved(20, settings={"lr": 0.2})], [saved(30, "b", settings={"lr": 0.5})]],
        [[saved(20, began=7 * LONGEST_ABSENCE)], [saved(30, "b")]],
        [[saved(100, began=7 * LONGEST_ABSENCE)], [saved(30, "b")]],
        [[], [saved(30, "b", at=-7 * LONGEST_ABSENCE, length=50)]],
    ],
    ids=[
        "only a stale folder",
        "two other runs",
        "the same script last week",
        "beside a finished run",
        "old and shorter",
    ],
)
def test_hosts_stop_if_they_cannot_tell(held):
    with pytest.raises(UserError, match=r"host b \(step 30.* move "):
        choose_run(held, TODAY)


@pytest.mark.parametrize(
    ("step", "settings", "out", "is_refused"),
    [
        (20, {"lr": 0.5, "out": "other"}, "today", True),
        (20, {"lr": 0.5, "out": "runs/12345"}, "runs/12346", True),
        (20, {"lr": 0.5, "out": None}, None, True),
        (100, {"out": "other seed"}, "today", True),
        (100, {"lr": 0.5}, "today", True),
        (20, {"out": "renamed"}, "today", True),
        (20, {"lr": 0.5}, "today", True),
        (100, {}, None, False),  # a script that only evaluates
        (100, {"out": "runs/12345"}, "runs/12346", False),  # a job that was queued again
    ],
)
def test_another_experiment_is_refused_with_the_settings_of_both(step, settings, out, is_refused):
    held, present = [[saved(step, settings=settings)]] * 2, replace(TODAY, settings=TODAY.settings | {"out": out})
    if is_refused:
        with pytest.raises(UserError, match=r"of another experiment: host a \(.* instead of .*choose another folder"):
            choose_run(held, present)
    assert choose_run(held, present, skips_checks=is_refused).saved.step == step


def test_a_rate_may_follow_the_number_of_ranks():
    assert not choose_run([[saved(20, settings={"lr": 0.05}, world=1)], []], TODAY).warnings


def train(until, lr=0.1, out="today", before_step=None, loads=True, strategy="diloco:period=5", **options):
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=lr)
    with distribute(model, optimizer, strategy, out=out, **options) as run:
        torch.manual_seed(run.rank)
        for step in range(first := run.load("checkpoints") if loads else 0, until):
            if before_step:
                before_step(step)
            optimizer.zero_grad()
            run.model(torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
            if step % 10 == 9 or run.should_save:
                run.save("checkpoints")
    return first, model.weight.tolist()


def files(folder):
    return {file: file.read_bytes() for file in folder.glob("**/checkpoints/*.pt")}


def test_a_changed_script_continues_only_if_it_insists_and_keeps_the_old_files(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    train(10, lr=0.5)
    old = files(tmp_path)
    with pytest.raises(UserError, match=SKIPS_CHECKS):
        train(40)
    monkeypatch.setenv(SKIPS_CHECKS, "1")
    assert [train(40)[0], train(40)[0]] == [10, 40]
    assert old.items() <= files(tmp_path).items()
    printed = capsys.readouterr().err
    assert printed.count("lr=0.5 instead of 0.1") == 1
    assert f"continuing from step 10, from {tmp_path / 'checkpoints'} on host" in printed
    assert "that training had already ended" in printed


def test_a_return_to_earlier_settings_loses_no_step(tmp_path, monkeypatch):
    monkeypatch.setenv(SKIPS_CHECKS, "1")
    monkeypatch.chdir(tmp_path)
    assert [train(until, lr)[0] for until, lr in [(10, 0.1), (20, 0.5), (30, 0.1)]] == [0, 10, 20]


def test_out_may_have_the_time_of_the_start():
    present = replace(TODAY, settings=TODAY.settings | {"out": "runs/2026-05-01_12-40"})
    held = [[], [saved(20, settings={"out": "runs/2026-05-01_12-20"})]]
    first, second = (choose_run(held, present) for _ in held)
    assert (first.saved.step, first.origin.continues) == (20, ["a" * 12])
    assert first.origin == second.origin  # or the ranks' next files would seem to be of different runs


def test_a_script_that_starts_anew_later_continues_its_new_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    train(40)
    old = files(tmp_path)
    train(30, loads=False)
    assert train(30)[0] == 30
    assert old.items() <= files(tmp_path).items()


@launched
def test_a_stale_folder_neither_takes_over_nor_is_deleted(tmp_path):
    on_hosts(tmp_path, train, 30, 0.5, "old", disks="b")
    stale = files(tmp_path)
    for rank in on_hosts(tmp_path, train, 20):
        assert rank.status == 1
        assert f"other settings: {tmp_path / 'b' / 'checkpoints'} on host" in rank.printed
    assert files(tmp_path) == stale

    on_hosts(tmp_path, train, 20, disks="a")
    for rank in on_hosts(tmp_path, train, 50):
        assert rank.result[0] == 20
        assert f"continuing from step 20, from {tmp_path / 'a'}" in rank.printed
    assert stale.items() <= files(tmp_path).items()


@launched
def test_a_host_that_has_started_alone_joins_the_others(tmp_path):
    on_hosts(tmp_path, train, 30, disks="bc")
    on_hosts(tmp_path, train, 10, disks="a")
    assert [rank.result[0] for rank in on_hosts(tmp_path, train, 40, disks="abc")] == [30, 30, 30]


# ---- failures during a save


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    return on_hosts(tmp_path_factory.mktemp("undisturbed"), train, 40)[0].result[1]


def fails_in_a_save(how):
    def fail(file):
        if how == "died":
            os.kill(os.getpid(), signal.SIGKILL)
        raise OSError(errno.ENOSPC, how)

    def before_step(step):
        if (own_rank(), step) == (1, 25):
            os.fsync = fail

    train(40, before_step=before_step)


@launched
@pytest.mark.parametrize("how", ["died", "No space left"])
def test_a_failed_save_leaves_the_previous_checkpoint(how, undisturbed, tmp_path):
    assert how in on_hosts(tmp_path, fails_in_a_save, how)[0].printed
    assert on_hosts(tmp_path, train, 40)[0].result == (20, undisturbed)


def fails_in_a_load():
    """Only rank 0 has a checkpoint. Returns the error for each failure, and the step of a load without one."""
    patch("manyhands.scripts.distribute.checkpoints.disks.CHUNK", 1000).start()
    model, messages = nn.Linear(4, 1), []
    optimizer = torch.optim.SGD(model.parameters())
    with distribute(model, optimizer) as run:
        run.model(torch.ones(4)).sum().backward()
        optimizer.step()
        run.save("checkpoints")
        if run.rank == 1:
            shutil.rmtree("checkpoints")
        failures = [(0, Path, "iterdir"), (0, Path, "open"), (1, Path, "open"), (1, os, "fsync")]
        for rank, owner, name in failures:
            failing = patch.object(owner, name, side_effect=OSError(errno.EIO, name))
            with failing if run.rank == rank else nullcontext(), pytest.raises(UserError) as raised:
                run.load("checkpoints")
            messages.append(str(raised.value))
            assert run.rank == 0 or not list(Path().glob("checkpoints/*"))
        return messages, run.load("checkpoints")


@launched
def test_a_script_can_catch_a_failed_disk_and_load_again(tmp_path):
    first, second = (rank.result for rank in on_hosts(tmp_path, fails_in_a_load))
    assert first == second
    messages, step = first
    for message, cause in zip(messages, ["iterdir", "open", "open", "fsync"], strict=True):
        assert f"({cause}): choose a writeable folder" in message
    assert step == 1


# ---- SIGTERM


def gets_sigterm(signalled, grace, *, hangs=False):
    def before_step(step):
        if (own_rank(), step) == (signalled, 21):
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
            if hangs:
                threading.Event().wait()

    train(40, before_step=before_step, grace=grace)


@launched
@pytest.mark.parametrize(("signalled", "disks"), [(0, "ab"), (1, "ab"), (1, "aa")])
def test_sigterm_on_one_host_loses_no_step(signalled, disks, undisturbed, tmp_path):
    ranks = on_hosts(tmp_path, gets_sigterm, signalled, 500, disks=disks)
    assert [rank.status for rank in ranks] == [-signal.SIGTERM] * 2, ranks[0].printed
    assert RunView.read(tmp_path / "a" / "today").status == "stopped"
    first, weights = on_hosts(tmp_path, train, 40, disks=disks)[0].result
    assert 22 <= first <= 25
    assert weights == undisturbed


def is_too_slow():
    gets_sigterm(1, 0.1, hangs=True)


@launched
def test_the_older_checkpoint_stands_if_the_time_runs_out(undisturbed, tmp_path):
    first, second = on_hosts(tmp_path, is_too_slow)
    assert first.status
    assert "s of `grace` are over" in second.printed
    assert on_hosts(tmp_path, train, 40)[0].result == (20, undisturbed)


@pytest.mark.parametrize("grace", [None, 30])
def test_only_grace_touches_the_signal_and_only_during_the_run(grace):
    model, usual = nn.Linear(1, 1), signal.getsignal(signal.SIGTERM)
    with distribute(model, torch.optim.SGD(model.parameters()), grace=grace) as run:
        assert (signal.getsignal(signal.SIGTERM) == usual) == (grace is None)
        assert not run.should_save
    assert signal.getsignal(signal.SIGTERM) == usual


# ---- weights that only one rank loads


def loads_at_one_rank():
    """For each case, whether the run has ended with the loaded weights."""
    outcomes = {}
    for strategy, options in [("all-reduce", {}), ("diloco:period=2", {}), ("gossip", {"ranks_per_worker": 2})]:
        for puts_back in (False, True):
            torch.manual_seed(0)
            model = nn.Linear(4, 2)
            optimizer, best = torch.optim.SGD(model.parameters(), lr=0.1), deepcopy(model.state_dict())
            with distribute(model, optimizer, strategy, **options) as run:
                for _ in range(3):
                    run.model(torch.full([4], 1.0 + run.rank)).sum().backward()
                    optimizer.step()
                with run.averaged():
                    expected = model.weight.clone() if puts_back else best["weight"]
                if run.rank == 1:
                    own = deepcopy(model.state_dict())
                    model.load_state_dict(best)
                    model.load_state_dict(own if puts_back else best)
            outcomes[strategy, puts_back] = model.weight.equal(expected)
    return outcomes


@launched
def test_weights_that_one_rank_loads_are_not_averaged(tmp_path):
    first, second = on_hosts(tmp_path, loads_at_one_rank)
    assert first.result == second.result == dict.fromkeys(first.result, True)
    assert first.printed.count("rank 1 has loaded weights, but rank 0 has not") == 3
