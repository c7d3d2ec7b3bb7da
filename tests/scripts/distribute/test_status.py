"""The status line and ``step.json``. Each rank has a clock that only its script moves."""

import json
import os
import random
import time
from functools import partial
from types import SimpleNamespace
from unittest.mock import MagicMock, create_autospec, patch

import pytest
import torch
import torch.distributed as dist
from tqdm import tqdm

from emulated_gpu import emulated_gpu
from hosts import on_hosts, own_rank
from manyhands import DistributedDataParallel, UserError, distribute
from manyhands.clusters.processes.means.coded_mean import CodedMean
from manyhands.runs.pace import read_pace
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.watchers.slowed_passes import (
    PLAIN_INTERVAL,
    PassSlowdown,
    is_plain,
    pace_after_checks,
)
from manyhands.scripts.distribute.watchers.status import StatusLine
from manyhands.scripts.distribute.watchers.step_times import StepTimer
from manyhands.updates.codes.eden import Eden

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("nothing_stays")]


def take_step(run, optimizer, inputs):
    optimizer.zero_grad()
    run.model(inputs).square().mean().backward()
    optimizer.step()


def train(gathers_every):
    """The second host is three times as slow, and wants no lines. The first waits for it in the script's own sums."""
    rank, clock = own_rank(), SimpleNamespace(tenths=0)
    os.environ["MANYHANDS_STATUS"] = "0" if rank else "1e-9"
    time.perf_counter_ns = lambda: clock.tenths * 10**8
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    with distribute(model, optimizer, "local-sgd:period=10", steps=30, out="run", batch_size=30) as run:
        for step in tqdm(range(1, 31)):
            clock.tenths += 3 if rank else 1
            if step % gathers_every == 0:
                dist.all_reduce(torch.zeros(1))
                clock.tenths = 3 * step
            take_step(run, optimizer, torch.full((30, 4), rank + 1.0))
            if step == 10:
                with run.averaged():  # no heartbeat may have come yet
                    pass


def test_the_line_and_the_folder_name_a_slow_host(tmp_path):
    fast, slow = on_hosts(tmp_path, train, 5)
    assert fast.result is slow.result is None
    pace = read_pace(tmp_path / "a/run")
    assert (pace.speedup, pace.waiting, pace.samples_per_second) == pytest.approx((2 / 3, 2 / 3, 200))
    assert 0.5 * pace.speedup < pace.worth < 0.95 * pace.speedup
    assert pace.line(30) in fast.printed
    assert fast.printed.count("the same total batch") == 1
    assert fast.printed.count("weight=0.75, weight=0.25") == 1
    assert "slows the others: it takes 3.0 times as long per step" in fast.printed
    assert all(line.startswith("manyhands: ") for line in fast.printed.splitlines() if "throughput" in line)
    assert "throughput" not in slow.printed


def test_waits_in_every_step_are_counted_and_admitted(tmp_path):
    fast, _ = on_hosts(tmp_path, train, 1)
    assert "at most 2.00 times" in fast.printed
    assert json.loads((tmp_path / "a/run/step.json").read_text())["round_trips"] == 1


def evaluate_at_first_rank():
    """Every fifth step of both hosts takes twice as long, and the first one also evaluates before every fourth."""
    rank, clock = own_rank(), SimpleNamespace(tenths=0)
    time.perf_counter_ns = lambda: clock.tenths * 10**8
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    with distribute(model, optimizer, "local-sgd:period=10", steps=30, out="run") as run:
        for step in range(1, 31):
            clock.tenths += 2 if step % 5 == 0 else 1
            clock.tenths += 4 if step % 4 == 0 and rank == 0 else 0
            take_step(run, optimizer, torch.full((2, 4), rank + 1.0))


def test_work_that_only_one_rank_does_now_and_then_makes_no_slow_host(tmp_path):
    first, _ = on_hosts(tmp_path, evaluate_at_first_rank)
    assert first.result is None
    pace = read_pace(tmp_path / "a/run")
    assert [host["seconds"] for host in pace.hosts] == pytest.approx([0.12, 0.12], abs=0.005)
    assert pace.speedup == pytest.approx(2 * 0.12 / 0.22, abs=0.1)


def update_slowly(wrap, strategy):
    """A pass takes 4 ticks, clipping 1, and the optimizer 15. One host would need 24 for both halves of the batch."""
    clock = SimpleNamespace(ticks=0)
    time.perf_counter_ns = lambda: clock.ticks * 10**7
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    optimizer.register_step_pre_hook(lambda *_: setattr(clock, "ticks", clock.ticks + 15))
    if wrap == "distribute":
        run = distribute(model, optimizer, strategy, out="run")
    else:
        dist.init_process_group("gloo")
        run = SimpleNamespace(model=DistributedDataParallel(model, strategy=strategy, out="run"), finish=int)
    for _ in range(26):
        clock.ticks += 4
        optimizer.zero_grad()
        run.model(torch.randn(2, 4) + own_rank()).square().mean().backward()
        clock.ticks += 1
        optimizer.step()
    run.finish()


@pytest.mark.parametrize(
    ("wrap", "strategy"),
    [("distribute", "all-reduce"), ("distribute", "local-sgd:period=2"), ("unchanged", "all-reduce")],
)
def test_the_optimizers_time_counts_once_in_the_speedup_and_in_the_record_for_advise(tmp_path, wrap, strategy):
    assert [host.result for host in on_hosts(tmp_path, update_slowly, wrap, strategy)] == [None, None]
    assert read_pace(tmp_path / "a/run").speedup == pytest.approx(24 / 20)
    assert json.loads((tmp_path / "a/run/step.json").read_text())["update"] == pytest.approx(0.16)


def code_at_a_cost(wrap):
    """A step takes 10 ticks, and each piece of eden's work 2 more. Returns those of a step, and the meetings."""
    clock, run_in_order, pieces = SimpleNamespace(ticks=0), CodedMean._run_in_order, []
    os.environ["MANYHANDS_STATUS"] = "1e-9"
    time.perf_counter_ns = lambda: clock.ticks * 10**7

    def at_a_cost(work):
        clock.ticks += 2
        pieces.append(work())

    CodedMean._run_in_order = lambda mean, work, waits: run_in_order(mean, partial(at_a_cost, work), waits=waits)
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512, bias=False) for _ in range(3)))
    optimizer, strategy = torch.optim.SGD(model.parameters()), "all-reduce:compression=eden:2"
    if wrap == "distribute":
        run = distribute(model, optimizer, strategy, out="run")
    else:
        dist.init_process_group("gloo")
        run = SimpleNamespace(model=DistributedDataParallel(model, strategy=strategy, out="run"))
    for step in range(40):
        if step == 39:
            pieces.clear()
        if step == 20:
            ScriptJob.gather = meetings = create_autospec(ScriptJob.gather, side_effect=ScriptJob.gather)
        clock.ticks += 10
        take_step(run, optimizer, torch.ones(2, 512))
    met = meetings.call_count
    if wrap == "distribute":
        run.finish()
    return len(pieces), met


@pytest.mark.parametrize("wrap", ["distribute", "unchanged"])
def test_a_pass_that_eden_has_slowed_is_no_work_and_the_line_needs_no_meeting(tmp_path, wrap):
    first, _ = on_hosts(tmp_path, code_at_a_cost, wrap)
    pieces, meetings = first.result
    assert pieces > 2
    assert meetings <= 1, "a rare check may meet, but not the 16 lines"
    last_line = [line for line in first.printed.splitlines() if "throughput" in line][-1]
    assert float(last_line.split()[3]) == pytest.approx(2 * 10 / (10 + 2 * pieces), rel=0.02)


def test_steps_that_only_vary_show_no_slowdown():
    def factor(seed, slowdown, spread):
        generator, measured = random.Random(seed), PassSlowdown()
        for step in range(1, 100):
            seconds = generator.lognormvariate(0, spread) * (1 if is_plain(step) else slowdown)
            measured.note(seconds, was_plain=is_plain(step))
        return measured.factor

    assert sum(factor(seed, 1, 0.3) == 1 for seed in range(50)) >= 42
    assert [factor(seed, 1.4, 0.04) for seed in range(50)] == pytest.approx([1.4] * 50, rel=0.1)


def test_the_pace_has_the_pauses_of_the_link_but_not_the_first_checks_of_eden():
    seconds = [0.9 if step in (1, 2, 4, 8, 16, 24) else 0.5 for step in range(1, 45)]
    assert [pace_after_checks(seconds[3:steps], steps) for steps in (12, 24, 44)] == [0.5] * 3
    seconds[40] += 2
    assert pace_after_checks(seconds[4:], 44) == pytest.approx(0.6)


@pytest.mark.parametrize("change", [4, 5, 11, PLAIN_INTERVAL])
def test_a_pace_has_only_steps_since_auto_has_changed_its_choice(change):
    node, status, seconds = MagicMock(booked_collectives=0), MagicMock(interval=0), 0
    node.compressor.compression, node.timer.later = Eden(), lambda book: book(None)
    node.updates.seconds = 0
    timer = StepTimer(node, None, status, None)
    for number in range(1, change + 30):
        seconds += 3 if number <= change else 1
        node.account.ledger.compute = node.watch.now.return_value = seconds * 10**9
        if number == change:
            node.strategy = "another"
            status.reset_mock()
        timer.after_step(SimpleNamespace(number=number, has_overflowed=False))
    assert {(*set(call.args[0]), call.args[1]) for call in status.tell.call_args_list} == {(1, 1)}


def take_a_long_trial(steps):
    """Each step of the trial takes 3 s, and each later one 1 s."""
    clock = SimpleNamespace(seconds=0)
    os.environ["MANYHANDS_STATUS"] = "1e-9"
    time.perf_counter_ns = lambda: clock.seconds * 10**9
    choosing.TRIAL_STEPS = 10
    choosing.measure_link = lambda *_: WorkersLink(bandwidth=1e10, latency=0, exchange_seconds=1e-6)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with (
        patch.object(StatusLine, "tell", autospec=True, side_effect=StatusLine.tell) as tell,
        distribute(model, optimizer, "auto", steps=steps, out="run") as run,
    ):
        for step in range(1, steps + 1):
            clock.seconds += 3 if step <= choosing.TRIAL_STEPS else 1
            take_step(run, optimizer, torch.ones(2, 4))
    return {call.args[2] for call in tell.call_args_list}


@pytest.mark.parametrize("steps", [13, 30])
def test_no_pace_has_the_steps_of_a_trial(steps, tmp_path):
    assert [host.result for host in on_hosts(tmp_path, take_a_long_trial, steps)] == [{1}, {1}]
    record = json.loads((tmp_path / "a/run/step.json").read_text())
    assert record["pace"]["seconds"] == 1
    assert record["steps"] >= steps - 4


def test_a_wrong_interval_is_refused(monkeypatch):
    monkeypatch.setenv("MANYHANDS_STATUS", "often")
    model = torch.nn.Linear(4, 1)
    with pytest.raises(UserError, match="or 0 for none"):
        distribute(model, torch.optim.AdamW(model.parameters()))


def test_steps_that_compile_again_are_not_recorded(tmp_path, monkeypatch):
    clock = SimpleNamespace(seconds=0, compilations=0)
    monkeypatch.setattr(time, "perf_counter_ns", lambda: clock.seconds * 10**9)
    monkeypatch.setattr(
        "manyhands.scripts.distribute.watchers.step_times.count_compilations", lambda: clock.compilations
    )
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with distribute(model, optimizer, "single", out=tmp_path) as run:
        for step in range(1, 13):
            compiles = step in (1, 5, 6, 9)
            clock.seconds += 20 if compiles else 1
            clock.compilations += compiles
            take_step(run, optimizer, torch.ones(2, 4))
    assert json.loads((tmp_path / "step.json").read_text())["seconds"] == 1


def test_a_short_trial_on_a_gpu_has_its_times_before_it_ends(tmp_path):
    with emulated_gpu("cuda") as gpu, pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "mem_get_info", lambda device: (600, 1000))
        patch.setattr(torch.cuda, "memory_reserved", lambda device: 300)
        patch.setattr(torch.cuda, "max_memory_reserved", lambda device: 500)
        model = torch.nn.Linear(4, 1).to(gpu.device)
        optimizer = torch.optim.SGD(model.parameters())
        with distribute(model, optimizer, "single", out=tmp_path) as run:
            for _ in range(6):
                take_step(run, optimizer, torch.ones(2, 4).to(gpu.device))
            step = json.loads((tmp_path / "step.json").read_text())
    assert (step["free_memory"], step["used_memory"], step["kept_memory"]) == (400, 600, 0)
