"""The process belongs to the script: its clean-up runs, its settings return, and it can train again."""

import atexit
import logging
import os
import pickle
import signal
import subprocess
import sys
import threading
from contextlib import suppress

import pytest
import torch
import torch.distributed as dist
from torch import nn

import forked
from hosts import on_hosts, running_on_hosts
from manyhands import RunError, RunView, UserError, distribute
from manyhands.clusters.processes import peers, wire
from manyhands.scripts.distribute import watchdog
from manyhands.scripts.distribute.job import ScriptJob

pytestmark = pytest.mark.usefixtures("nothing_stays")


def on_two_hosts(test):
    return pytest.mark.slow(pytest.mark.unix(test))


def parts():
    torch.manual_seed(0)
    model = nn.Linear(4, 2)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def train(run, optimizer, steps):
    torch.manual_seed(run.rank)
    for _ in range(steps):
        optimizer.zero_grad()
        run.model(torch.randn(3, 4)).square().mean().backward()
        optimizer.step()


def time_out_soon(rank):
    """Let the heartbeats of a rank be missing for nearly the whole timeout. Before this, it may be slow."""
    monitor = ScriptJob.current._peers._monitor
    hear = monitor.hear
    monitor.hear = lambda sender, beat: sender == rank or hear(sender, beat)
    monitor._silence[rank] = monitor._timeout - 1


def loses_its_peer(strategy, how, where):
    peers.GRACE = 0.1
    model, optimizer = parts()
    atexit.register(print, "atexit")
    run = distribute(model, optimizer, strategy, out="run")
    try:
        train(run, optimizer, 3)
        group = dist.new_group() if where == "own group" else None
        dist.barrier()
        if run.rank:
            os.kill(os.getpid(), getattr(signal, how))
        if how == "SIGSTOP":
            time_out_soon(1)
        train(run, optimizer, 3) if where == "step" else dist.barrier(group)
    except RuntimeError:
        threading.Event().wait(3 * watchdog.LAST_CALL)  # as a slow disk would
        print("saved")
    finally:
        print("finally")


@on_two_hosts
@pytest.mark.parametrize(
    "case",
    [
        ("diloco:period=2", "SIGKILL", "own collective"),
        ("all-reduce", "SIGKILL", "step"),
        ("diloco:period=2", "SIGSTOP", "step"),
        ("all-reduce", "SIGSTOP", "step"),
        ("all-reduce", "SIGSTOP", "own collective"),
    ],
    ids=str,
)
def test_a_survivor_saves_and_cleans_up(case, tmp_path):
    with running_on_hosts(tmp_path, loses_its_peer, *case) as (survivor, _):
        assert survivor.status == 0, survivor.printed
    assert {"saved", "finally", "atexit"} <= set(survivor.printed.splitlines())
    assert RunView.read(tmp_path / "a" / "run").status == "failed"


@on_two_hosts
def test_a_wait_that_cannot_be_interrupted_ends_the_process(tmp_path):
    with running_on_hosts(tmp_path, loses_its_peer, "all-reduce", "SIGSTOP", "own group") as (survivor, _):
        assert survivor.status == 2
    assert "error: node 1 at 127.0.0.1 is lost" in survivor.printed


@pytest.mark.slow
@pytest.mark.linux
def test_an_import_registers_no_fork_handler():
    code = "import os, manyhands; os.register_at_fork = lambda **named: print(*(f.__module__ for f in named.values()))"
    done = subprocess.run(
        [*forked.python_without_manyhands(), "-c", f"{code}; manyhands.distribute, manyhands.train"],
        capture_output=True,
    )
    assert (done.returncode, b"manyhands" in done.stdout) == (0, False)


def test_finish_restores_the_interval_of_thread_switches():
    sys.setswitchinterval(0.005)
    with distribute(*parts()):
        wire.in_thread(lambda: None)
        assert sys.getswitchinterval() < 0.005
    assert sys.getswitchinterval() == 0.005


def test_a_pickled_model_needs_no_manyhands():
    model, optimizer = parts()
    with distribute(model, optimizer, "diloco:period=2"):
        content = pickle.dumps(model)
    assert b"manyhands" not in content
    assert not pickle.loads(content).load_state_dict(model.state_dict()).missing_keys


def warns():
    model, _ = parts()
    distribute(model, torch.optim.SGD([model.weight])).finish()


def test_a_script_can_filter_warnings(capsys, caplog):
    with caplog.at_level(logging.ERROR, "manyhands"):
        warns()
    assert not capsys.readouterr().err
    warns()
    assert capsys.readouterr().err == f"manyhands: warning: {caplog.messages[0]}\n"


def test_a_script_with_its_own_handler_sees_each_warning_once(capsys, monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler()])
    warns()
    assert capsys.readouterr().err.count("lacks the trainable parameter") == 1


def test_an_exception_releases_the_hooks_and_the_folder(tmp_path):
    model, optimizer = parts()
    with suppress(LookupError), distribute(model, optimizer, "diloco:period=2", out=tmp_path / "run") as run:
        train(run, optimizer, 3)
        raise LookupError("pruned")
    assert "pruned" in RunView.read(tmp_path / "run").record["error"]
    assert not optimizer._optimizer_step_pre_hooks
    assert not model.weight._post_accumulate_grad_hooks
    with pytest.raises(RunError, match="pruned"):
        train(run, optimizer, 1)
    with distribute(model, optimizer, out=tmp_path / "run") as run:
        train(run, optimizer, 1)
    assert RunView.read(tmp_path / "run").status == "finished"


def test_two_new_runs_cannot_share_a_folder(tmp_path):
    with distribute(*parts(), out=tmp_path), pytest.raises(UserError, match="or choose another `out`"):
        distribute(*parts(), out=tmp_path)


def gathers(lengths):
    with distribute(*parts()):
        return [ScriptJob.current.gather("a test", "x" * pair[dist.get_rank()]) for pair in lengths]


@on_two_hosts
def test_ranks_gather_short_and_long_values(tmp_path):
    lengths = [(0, 100), (1, 5000), (9000, 5000)]
    for rank in on_hosts(tmp_path, gathers, lengths):
        assert rank.result == [["x" * length for length in pair] for pair in lengths]


def search(strategy):
    """Three trials are left without a word, as in a notebook. Returns the weights of the first and the last."""
    weights = []
    for is_left in (False, True, True, True, False):
        model, optimizer = parts()
        run = distribute(model, optimizer, strategy, out="run")
        train(run, optimizer, 5)
        if not is_left:
            run.finish()
            weights.append(model.weight.tolist())
    return weights


def searches():
    return {strategy: search(strategy) for strategy in ("all-reduce", "diloco:period=50", "streaming-diloco:period=4")}


@on_two_hosts
def test_a_new_run_takes_the_place_of_one_that_was_left(tmp_path):
    for rank in on_hosts(tmp_path, searches):
        for strategy, (first, last) in rank.result.items():
            assert first == last, strategy
