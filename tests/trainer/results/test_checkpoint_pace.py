"""Large checkpoints of a simulation are written by elapsed time, at the end, and when the run is stopped."""

import signal
from contextlib import contextmanager
from dataclasses import replace

import pytest
import torch
from torch import nn

from manyhands import Specification, Task, train
from manyhands.runs.folder import RunFolder
from manyhands.strategies import Scaffold
from manyhands.trainer.results import checkpoint_pace
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.utils.processes import signals

pytestmark = pytest.mark.slow

INPUTS = torch.randn(80, 6, generator=torch.Generator().manual_seed(0))
DATA = INPUTS, INPUTS[:, :3].argmax(1)
TASK = Task(model=lambda: nn.Linear(6, 3), train=DATA, test=DATA)
RUN = Specification(strategy="scaffold:fraction=0.5", workers=4, rounds=8, batch_size=8, optimizer="sgd:momentum=0.5")


class Clock:
    """Stands still, unless a test moves it. It also notes the rounds after which checkpoints are written."""

    def __init__(self):
        self.now, self.write_seconds, self.written = 0.0, 0.0, []

    def each_round_takes(self, seconds):
        def observe(row):
            self.now += seconds

        return observe


@pytest.fixture
def clock(monkeypatch):
    clock, save = Clock(), Checkpoint.save

    def noted(checkpoint, folder):
        save(checkpoint, folder)
        clock.now += clock.write_seconds
        clock.written.append(checkpoint.completed)

    monkeypatch.setattr(checkpoint_pace, "SMALL", 0)
    monkeypatch.setattr(checkpoint_pace, "monotonic", lambda: clock.now)
    monkeypatch.setattr(Checkpoint, "save", noted)
    return clock


def results(folder):
    return [(folder / name).read_bytes() for name in ("model.safetensors", "history.jsonl", "ledger.json")]


def interrupt():
    raise KeyboardInterrupt


def kept(folder):
    return [int(path.name) for path in RunFolder(folder).checkpoints()]


@contextmanager
def signalled_in_round(number, names, clock):
    """Let the server raise the signals with these names in the middle of a round, counted from 1."""
    update = Scaffold.update

    def signalling(strategy, node, mean, clients):
        for name in names.split() if node.completed == number - 1 else ():
            signal.raise_signal(getattr(signal, name))
        update(strategy, node, mean, clients)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Scaffold, "update", signalling)
        yield


@contextmanager
def handlers_restored():
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, *signals.shutdown_signals())}
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@pytest.mark.parametrize(
    ("round_seconds", "write_seconds", "written"),
    [(0, 0, [0, 8]), (12, 0, [0, 3, 6, 8]), (40, 0, list(range(9))), (12, 1.4, [0, 5, 8])],
)
def test_the_time_decides_when_they_are_written_but_no_result(round_seconds, write_seconds, written, clock, tmp_path):
    usual = train(RUN, task=TASK, out=tmp_path / "usual")
    clock.written, clock.write_seconds = [], write_seconds
    timed = train(RUN, task=TASK, out=tmp_path / "timed", observer=clock.each_round_takes(round_seconds))
    assert clock.written == written
    assert results(timed) == results(usual)
    assert kept(timed) == [8]


def test_larger_ones_are_rarer(clock, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_pace, "BYTES_PER_SECOND", 1)
    train(RUN, task=TASK, out=tmp_path, observer=clock.each_round_takes(40))
    assert clock.written == [0, 8]


def test_small_ones_follow_each_evaluation(clock, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_pace, "SMALL", 2**20)
    train(RUN, task=TASK, out=tmp_path)
    assert clock.written == list(range(9))


@pytest.mark.parametrize("stop", [5, 8])
def test_a_run_that_its_observer_stops_repeats_no_round(stop, clock, tmp_path):
    def observe(row):
        if row["completed"] == stop:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        train(RUN, task=TASK, out=tmp_path / "run", observer=observe)
    rows = []
    resumed = train(RUN, task=TASK, out=tmp_path / "run", observer=rows.append)
    assert [row["completed"] for row in rows] == list(range(stop + 1, 9))
    assert results(resumed) == results(train(RUN, task=TASK, out=tmp_path / "whole"))


@pytest.mark.unix
@pytest.mark.parametrize(
    ("names", "saved"),
    [("SIGINT", 5), ("SIGTERM", 5), ("SIGTERM SIGHUP", 5), ("SIGINT SIGINT", 0), ("SIGTERM SIGTERM", 0)],
)
def test_a_signal_waits_for_the_end_of_the_round_unless_it_is_repeated(names, saved, clock, tmp_path):
    with handlers_restored(), signalled_in_round(5, names, clock):
        signals.on_termination(interrupt)
        with pytest.raises(KeyboardInterrupt), signals.termination_postponed(0, lambda: None):
            train(RUN, task=TASK, out=tmp_path / "run")
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert kept(tmp_path / "run")[-1] == saved
    assert RunFolder(tmp_path / "run").read_run()["status"] == "stopped"
    resumed = train(RUN, task=TASK, out=tmp_path / "run")
    assert results(resumed) == results(train(RUN, task=TASK, out=tmp_path / "whole"))


@pytest.mark.unix
def test_a_round_that_ends_within_the_grace_is_saved(clock, tmp_path):
    with handlers_restored(), signalled_in_round(1, "SIGTERM", clock):  # just after a checkpoint
        signals.on_termination(lambda: None)
        with signals.termination_postponed(600, lambda: None):
            train(RUN, task=TASK, out=tmp_path)
    assert clock.written == [0, 1, 8]


@pytest.mark.unix
def test_a_run_that_is_stopped_in_its_last_round_keeps_one_checkpoint(clock, tmp_path):
    with handlers_restored(), signalled_in_round(8, "SIGINT", clock), pytest.raises(KeyboardInterrupt):
        train(RUN, task=TASK, out=tmp_path)
    assert kept(train(RUN, task=TASK, out=tmp_path)) == [8]


def test_a_run_that_cannot_grow_writes_and_keeps_nothing_for_that(clock, tmp_path):
    train(replace(RUN, strategy="fedbuff", evaluate_every=3), task=TASK, out=tmp_path)
    assert clock.written == [0, 8]
    assert kept(tmp_path) == [8]


@pytest.mark.parametrize(
    ("options", "finally_kept"), [({}, [8]), ({"evaluate_every": 3}, [6, 8]), ({"until": 0.6, "lr": 0.2}, None)]
)
def test_a_finished_run_keeps_what_it_needs_to_grow(options, finally_kept, clock, tmp_path):
    short = train(replace(RUN, **options), task=TASK, out=tmp_path / "grown")
    assert kept(short) == (finally_kept or [0, short.history[-1]["completed"]])
    longer = replace(RUN, rounds=12, **options)
    grown = train(longer, task=TASK, out=tmp_path / "grown")
    assert results(grown) == results(train(longer, task=TASK, out=tmp_path / "whole"))


def test_a_crash_that_takes_the_run_back_loses_only_its_epoch(clock, tmp_path):
    crashing = Specification(
        strategy="zero", workers=2, epochs=4, batch_size=8, faults=("crash:1@step:12,rejoin@step:13",)
    )
    run = train(crashing, task=TASK, out=tmp_path)
    assert [change["back_to"] for change in RunFolder(run).read_run()["changes"]] == [2]
