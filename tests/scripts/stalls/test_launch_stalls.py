"""The notice about a job that hangs. The judge gets its seconds from the tests, so none of them waits for a clock."""

import os
import shlex
import signal
import sys
import sysconfig
from types import SimpleNamespace

import pytest

from launches import FIRST, terminals_in
from manyhands.scripts.stalls.judge import StallJudge
from manyhands.scripts.stalls.notice import MAY_BE_HARMLESS, MAY_BE_NETWORK, OUT_OF_STEP, describe_stall
from manyhands.scripts.stalls.reporter import C10D, RankReporter, locate
from manyhands.scripts.stalls.state import RankState, forget_states, read_states, write_state
from manyhands.scripts.stalls.watch import current_ranks
from manyhands.utils.processes.call_stack import StackCall

LAUNCHER = """
import math, os, sys
from manyhands.cli.main import main
from manyhands.scripts.stalls import judge, watch

def look(self, states, seconds, usual=judge.StallJudge.look):
    places = [state.activity or state.lines if state.condition == "runs" else state.condition for state in states]
    return usual(self, states, 60 if sorted(places) == sorted(os.environ["AWAITED"].split(";")) else 0)

judge.StallJudge.look, judge.SILENCE, watch.SILENCE = look, math.inf, math.inf
sys.executable = os.environ.get("RANKS_PYTHON", sys.executable)
sys.exit(main(sys.argv[1:]))
"""
TRAINING = """\
import os, signal, sys, threading, time, torch, torch.distributed as dist

def pause():
    while not os.path.exists("go"): time.sleep(0.05)

def train(rank):
    dist.init_process_group("gloo", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters())
    for step in range(5):
        if step == 3 and rank == 1:
            HANG
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    print("has finished with", len(threading.enumerate()), "thread")

if __name__ == "__main__":
    START
"""
OWN_RANK = 'train(int(os.environ["RANK"]))'
SPAWN = "torch.multiprocessing.set_executable(sys.executable); torch.multiprocessing.spawn(train, nprocs=2)"


def rank(number, line=10, *, world=2, **fields):
    state = RankState(number, world, 100 + number, {}, position=line, lines=f"train.py:{line}", host="lab")
    return state._replace(**fields)


def in_barrier(number, line=20, **fields):
    return rank(number, line, activity="in dist.barrier()", waits="yes", **fields)


class Job:
    def __init__(self):
        self.judge, self.now, self.notices = StallJudge(), 0, []

    def stay(self, seconds, *states, moves=lambda state, now: state):
        for _ in range(0, seconds, 2):
            self.now += 2
            if self.judge.look([moves(state._replace(beat=self.now), self.now) for state in states], 2):
                self.notices.append(self.now)


# ---- when


def test_a_hang_is_told_once_after_a_minute():
    job = Job()
    job.stay(10_000, rank(0), in_barrier(1))
    assert job.notices == [62]


@pytest.mark.parametrize(
    "moves",
    [
        lambda state, now: state._replace(step=now // 50),
        lambda state, now: state._replace(step=now * state.rank),
        lambda state, now: state._replace(operations={"0": now}),
        lambda state, now: state._replace(position=now % 7),
        lambda state, now: state._replace(condition="ended"),
    ],
    ids=["slow steps", "only one rank steps", "no optimizer", "inference", "ended"],
)
def test_a_job_that_moves_gets_no_notice(moves):
    job = Job()
    job.stay(1000, rank(0), rank(1), moves=moves)
    assert job.notices == []


def test_very_slow_steps_get_one_notice_and_a_hang_among_them_gets_another():
    job = Job()
    for step in range(20):
        job.stay(100 + 10 * (step % 5), rank(0, step=step), rank(1, step=step))
    assert len(job.notices) == 1
    job.stay(1000, rank(0, step=20), rank(1, step=20))
    assert len(job.notices) == 2


def test_all_evaluations_together_get_one_notice_and_a_hang_elsewhere_gets_its_own_after_a_minute():
    job = Job()
    for epoch in range(5):
        for line in (30, 31, 32):
            job.stay(200, rank(0, line, step=epoch), in_barrier(1, step=epoch))
    assert len(job.notices) == 1
    job.stay(64, rank(0, 40, step=5), in_barrier(1, step=5))
    assert len(job.notices) == 2


def test_a_download_in_several_parts_gets_one_notice_and_a_hang_after_it_gets_another():
    job = Job()
    for line, seconds in [(1, 70), (2, 150), (3, 100)]:
        job.stay(seconds, rank(0, line), rank(1, line))
    assert len(job.notices) == 1
    job.stay(64, rank(0), in_barrier(1))
    assert len(job.notices) == 2


def test_a_deadlock_right_after_a_download_is_told_too():
    job = Job()
    job.stay(200, rank(0), in_barrier(1))
    job.stay(1000, in_barrier(0, 25), in_barrier(1))
    assert job.notices == [62, 262]


def test_a_rank_without_new_states_is_silent():
    job = Job()
    job.stay(62, rank(0), rank(1), moves=lambda state, now: state._replace(beat=now * state.rank))
    assert [state.condition for state in job.judge.states] == ["silent", "runs"]


# ---- what


def test_equal_ranks_are_grouped_and_the_odd_one_comes_first():
    states = [in_barrier(number, world=8, step=30, host=f"lab{number // 4}") for number in range(8)]
    states[5] = rank(5, 8, world=8, step=30, host="lab1")
    assert describe_stall(states, 60) == [
        "no progress for 60 s: ranks 0-4, 6-7 wait for rank 5",
        "  rank 5 on lab1: after step 30, at train.py:8",
        "  ranks 0-4, 6-7 on lab0, lab1: after step 30, at train.py:20, in dist.barrier()",
        f"  {MAY_BE_HARMLESS}",
    ]


@pytest.mark.parametrize(
    ("states", "verdict", "advice"),
    [
        ([in_barrier(0), in_barrier(1, 25)], ": the ranks wait for each other", OUT_OF_STEP),
        ([in_barrier(0), rank(1, waits="maybe")], ": the ranks probably wait for each other", OUT_OF_STEP),
        ([in_barrier(0), in_barrier(1)], ": all ranks are in the same call", MAY_BE_NETWORK),
        ([in_barrier(0), in_barrier(1, condition="ended")], ": rank 0 waits for rank 1", OUT_OF_STEP),
        ([in_barrier(0), in_barrier(1, condition="unreachable")], ": rank 0 waits for rank 1", MAY_BE_HARMLESS),
        ([in_barrier(0)], ": rank 0 waits for rank 1", MAY_BE_HARMLESS),
        ([rank(0), rank(1)], ": no rank is known to wait for another", MAY_BE_HARMLESS),
        ([rank(0, world=1, waits="maybe")], "", MAY_BE_HARMLESS),
        (
            [rank(0, operations={"0": 8}), rank(1, operations={"0": 9})],
            ": rank 1 probably waits for rank 0",
            MAY_BE_HARMLESS,
        ),
        (
            [in_barrier(0, operations={"0": 8}), rank(1, operations={"0": 16})],
            ": rank 0 waits for rank 1",
            MAY_BE_HARMLESS,
        ),
    ],
)
def test_who_waits_for_whom(states, verdict, advice):
    lines = describe_stall(states, 60)
    assert (lines[0], lines[-1].strip()) == (f"no progress for 60 s{verdict}", advice)


def test_many_places_take_few_lines():
    assert len(describe_stall([rank(number, number, world=500) for number in range(500)], 60)) == 10


@pytest.mark.parametrize(
    ("modules", "activity", "waits"),
    [
        ([C10D, "torch.distributed.c10d_logger"], "in dist.barrier()", "yes"),
        ([C10D, "accelerate.state"], "in dist.barrier()", "yes"),
        (
            [C10D, "manyhands.clusters.processes.wire", "manyhands.scripts.distribute.run"],
            "in an exchange of manyhands",
            "yes",
        ),
        (["threading", "queue", "torch.utils.data.dataloader"], "waiting for its DataLoader", "no"),
        (["socket", "urllib3.response"], "in urllib3", "unknown"),
        ([], "", "unknown"),
    ],
)
def test_what_a_rank_does(modules, activity, waits):
    calls = [StackCall(module, "barrier", f"{sysconfig.get_path('purelib')}/{module}.py", 1) for module in modules]
    own = [StackCall("data", "load", "data.py", 7), StackCall("__main__", "<module>", "train.py", 31)]
    state = locate(rank(0), [*calls, *own])
    assert (state.lines, state.activity, state.waits) == ("data.py:7, called from train.py:31", activity, waits)


def test_only_the_present_ranks_count():
    present = [rank(0), rank(1, condition="unreachable")]
    gone = [rank(1, condition="ended"), rank(2, world=3, condition="unreachable"), rank(0, is_spawner=True)]
    assert sorted(current_ranks([*present, *gone])) == present


def test_a_damaged_file_is_skipped_and_a_restart_forgets_all(tmp_path):
    write_state(tmp_path, rank(0))
    (tmp_path / "state-1.json").write_text("[0, ")
    assert read_states(tmp_path) == [rank(0)]
    forget_states(tmp_path)
    assert read_states(tmp_path) == []


def test_a_spawned_rank_is_known_before_its_next_report(tmp_path):
    RankReporter(SimpleNamespace(folder=tmp_path, rank=0, world=1)).note_rank(1, 2)
    assert [(state.rank, state.world, state.is_spawner) for state in read_states(tmp_path)] == [(1, 2, False)]


# ---- real jobs


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Start a command. For its judge, time passes only while the ranks are at the ``awaited`` places."""
    with terminals_in(tmp_path) as start_terminal:

        def start(command, awaited, *, hang="pause()", main=OWN_RANK):
            monkeypatch.setenv("AWAITED", awaited)
            command = command.replace("manyhands", shlex.join(["python", "-c", LAUNCHER]), 1)
            return start_terminal(command, TRAINING.replace("HANG", hang).replace("START", main))

        yield start


@pytest.mark.slow
@pytest.mark.linux
def test_both_hosts_name_the_rank_and_the_job_goes_on(start, monkeypatch):
    monkeypatch.setenv("RANKS_PYTHON", sys.executable)  # a copy would have lines of its server in its stack
    awaited = "in backward();train.py:4, called from train.py:12, called from train.py:18"
    first = start(f"{FIRST} --hosts 2 train.py", awaited)
    hosts = [first, start(first.join, awaited)]
    for host in hosts:
        host.shows(r"manyhands: warning: no progress for \d+ s: rank 0 probably waits for rank 1\n")
        host.shows(r"rank 1 on 127.0.0.1: after step 3, at train.py:4, called from train.py:12")
        host.shows(r"rank 0 on 127.0.0.1: after step 3, at train.py:13, called from train.py:18, in backward\(\)")
    for host in hosts:
        host.allow("go")
    for host in hosts:
        host.ends(0, "has finished with 1 thread")
        assert host.output.count("no progress") == 1


@pytest.mark.slow
@pytest.mark.linux
def test_a_spawned_rank_that_is_stopped_is_named(start):
    hang = "os.kill(os.getpid(), signal.SIGSTOP)"
    job = start(f"{FIRST} --hosts 1 --per-host 1 train.py", "in backward();stopped", hang=hang, main=SPAWN)
    pid = job.shows(r"rank 1 on \S+: a signal or a debugger has stopped its process (\d+)")
    os.kill(int(pid), signal.SIGCONT)
    job.ends(0)
