"""The strategy "auto" in a script. Tests state the link and the step's time, so no choice depends on the machine."""

import json
import re
from dataclasses import replace
from itertools import chain, repeat
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.testing import assert_close

from ddp_scripts import follower_with_slow_steps
from hosts import on_hosts, own_rank
from manyhands import RunView, distribute
from manyhands.scripts.distribute.auto import choosing, link
from manyhands.scripts.distribute.auto.link import WorkersLink, measure_link
from manyhands.scripts.distribute.steps.step import LoopStep
from manyhands.strategies import parse_strategy
from manyhands.strategies.auto import choose

pytestmark = pytest.mark.slow
FAST, SLOW = WorkersLink(1e9, 0, 1e-6), WorkersLink(500, 0, 1)


class WithModes(torch.optim.AdamW):
    def train(self):
        pass


def train(
    strategy="auto", *, link=SLOW, step_seconds=0.05, stop=30, save=None, folder="saved", kind="AdamW", overflow=None
):
    """The strategy at the end, and this rank's own weights. ``overflow``: a step in which rank 1 has one."""
    choosing.measure_link = lambda *arguments: measure_link(*arguments) and (link() if callable(link) else link)
    stated = {"step_seconds": step_seconds, "alone_seconds": None, "overlap_seconds": 0, "eden_seconds": None}
    choosing.choose = lambda conditions: choose(replace(conditions, **stated))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 10), nn.BatchNorm1d(10), nn.Linear(10, 2))
    optimizer = {"AdamW": torch.optim.AdamW, "plain": torch.optim.SGD, "modes": WithModes}[kind](
        model.parameters(), 0.01
    )
    scaler = torch.amp.GradScaler("cpu", 8, enabled=overflow is not None)
    options = {"steps": 100, "intervals": 10, "out": f"{folder}-run", "ranks_per_worker": "host", "scaler": scaler}
    with distribute(model, optimizer, strategy, **options) as run:
        for step in range(run.load(folder) + 1, stop + 1):
            inputs = torch.randn(6, 8, generator=torch.Generator().manual_seed(10 * step + run.rank))
            optimizer.zero_grad()
            loss = F.mse_loss(run.model(inputs), inputs[:, :2])
            scaler.scale(loss * (torch.inf if (step, run.rank) == (overflow, 1) else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            if step == save:
                run.save(folder)
        return str(run.strategy), [parameter.detach().clone() for parameter in model.parameters()]


def train_with(options):
    return train(**options)


def train_and_paste(link, kind):
    chosen, weights = train(link=link, kind=kind)
    return chosen, weights, train(chosen, folder="pasted", kind=kind)[1]


@pytest.mark.parametrize(
    ("link", "kind", "name", "per_host"), [(FAST, "AdamW", "all-reduce", 1), (SLOW, "plain", "diloco", 2)]
)
def test_the_printed_choice_gives_the_same_weights_when_it_is_pasted(link, kind, name, per_host, tmp_path):
    for rank in on_hosts(tmp_path, train_and_paste, link, kind, per_host=per_host)[::per_host]:
        chosen, weights, pasted = rank.result
        assert "find_unused_parameters" not in rank.printed
        (printed,) = re.findall(r'auto chose "(.*)": \w', rank.printed)
        assert (parse_strategy(printed).name, str(parse_strategy(printed))) == (name, chosen)
        assert_close(weights, pasted, atol=0, rtol=0)
    record, expected = (json.loads((tmp_path / f"a/{run}-run/run.json").read_text()) for run in ("saved", "pasted"))
    assert record["auto"]["strategy"] == printed
    assert (record["specification"], record["method"]) == (expected["specification"], expected["method"])
    assert RunView.read(tmp_path / "a/saved-run").history[-1]["step"] == 30


def train_in_unusual_ways():
    quick_but_thin = SLOW._replace(exchange_seconds=0)
    ways = [{"step_seconds": 100}, {"link": quick_but_thin}, {"step_seconds": 100, "overflow": 4}, {"kind": "modes"}]
    return [train(stop=100, **way) for way in ways]


def test_the_workers_agree_after_a_trial_with_the_other_kind_of_strategy(tmp_path):
    first, second = (rank.result for rank in on_hosts(tmp_path, train_in_unusual_ways))
    assert [chosen.partition(":")[0] for chosen, _ in first] == [
        "all-reduce",
        "streaming-sgd",
        "local-sgd",
        "all-reduce",
    ]
    assert_close([weights for _, weights in first], [weights for _, weights in second], atol=0, rtol=0)


def train_on_a_link_that_slows(first):
    """The follower's clock is stated too, so that each step seems slow."""
    links = chain([first], repeat(WorkersLink(50, 0, 10)))
    with patch.object(choosing, "LinkFollower", follower_with_slow_steps):
        return train(link=links.__next__, stop=100)


@pytest.mark.parametrize("first", [FAST, SLOW], ids=["all-reduce", "streaming-sgd"])
def test_the_choice_follows_the_link(first, tmp_path):
    hosts = on_hosts(tmp_path, train_on_a_link_that_slows, first)
    for host in hosts:
        (changed,) = re.findall(r'the link now has .*, so auto changes to "(.*)"', host.printed)
        assert parse_strategy(changed) == parse_strategy(host.result[0])
        assert parse_strategy(changed).period > 4
    assert_close(*(host.result[1] for host in hosts), atol=0, rtol=0)


def train_with_pauses(pauses, compiles):
    """The steps of the trial, and the step's time that the rule gets. Steps take 1 s, and rank 1 has the pauses."""
    given, step = [], 0
    choosing.measure_link = lambda *_: SLOW
    choosing.choose = lambda conditions: given.append((step, conditions.step_seconds)) or choose(conditions)
    choosing.count_compilations = lambda: own_rank() * sum(number <= step for number in compiles)
    moment = choosing._Moment
    choosing._Moment = lambda *sums: moment(*[step + own_rank() * sum(pauses[:step])] * 2, *sums[2:])
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with distribute(model, optimizer, "auto", steps=100) as run:
        for step in range(1, 26):  # noqa: B007
            run.model(torch.ones(2)).sum().backward()
            optimizer.step()
    choosing._Moment = moment
    return given


def train_with_all_pauses(cases):
    return [train_with_pauses(pauses, compiles) for pauses, compiles, _ in cases]


def test_one_time_work_does_not_count_as_the_time_of_a_step(tmp_path):
    cases = [
        ([20], [1], 4),
        ([20, 20, 15], [1, 2, 3], 5),
        ([20] * 6, range(1, 7), 8),
        ([20, 50, 20, 5], [], 6),
        ([], range(100), choosing.MOST_TRIAL_STEPS),
    ]
    for rank in on_hosts(tmp_path, train_with_all_pauses, cases):
        assert rank.result == [[(steps, 1)] for *_, steps in cases]


def train_in_a_full_host():
    choosing.free_memory_of_rank = lambda ranks: 1e9 if own_rank() == 0 else 100
    change, strategies = LoopStep.change_strategy, []
    LoopStep.change_strategy = lambda steps, new, *args, **options: (
        strategies.append(new) or change(steps, new, *args, **options)
    )
    train()
    return strategies


def test_neither_the_trial_nor_the_choice_keeps_weights_for_which_one_host_has_no_room(tmp_path):
    for rank in on_hosts(tmp_path, train_in_a_full_host):
        assert [strategy.name for strategy in rank.result] == ["local-sgd"]
        assert "the memory is too full for diloco" in rank.printed


def train_and_resume():
    whole = train(save=13)
    return whole, train(link=FAST), train(whole[0])


def test_a_resumed_run_keeps_its_choice_on_another_link_and_when_it_is_pasted(tmp_path):
    for rank in on_hosts(tmp_path, train_and_resume):
        whole, *resumed = rank.result
        assert rank.printed.count("continuing from step 13") == 2
        for chosen, weights in resumed:
            assert chosen == whole[0]
            assert_close(weights, whole[1], atol=0, rtol=0)


@pytest.mark.parametrize(("disks", "step"), [("a", 13), ("ab", 2)], ids=["started alone", "saved in the trial"])
def test_a_run_without_a_choice_makes_it_when_it_resumes(disks, step, tmp_path):
    on_hosts(tmp_path, train_with, {"save": step, "stop": step}, disks=disks)
    first, second = on_hosts(tmp_path, train_with, {"stop": 100})
    assert f"continuing from step {step}" in first.printed
    assert first.result[0].startswith("streaming-sgd")
    assert_close(first.result[1], second.result[1], atol=0, rtol=0)


@pytest.mark.parametrize(
    ("first_link", "words"),
    [(FAST, "a step takes"), (SLOW, "the run keeps its choice")],
    ids=["all-reduce", "streaming-sgd"],
)
def test_when_a_worker_joins_only_all_reduce_is_chosen_again(first_link, words, tmp_path):
    on_hosts(tmp_path, train_with, {"link": first_link, "save": 13, "stop": 13})
    first, *others = on_hosts(tmp_path, train_with, {"stop": 100}, disks="abc")
    assert words in first.printed
    assert first.result[0].startswith("streaming-sgd")
    for other in others:
        assert_close(first.result[1], other.result[1], atol=0, rtol=0)


def test_a_kept_choice_names_no_batch_that_was_for_other_workers():
    chooser, remark = Mock(), "If your training suits a batch 4 times as large, that would give a speedup of 1.5."
    choice = {"strategy": "diloco", "reason": "", "seconds_per_step": 1, "worth": 0.5, "remark": remark}
    choosing.StrategyChooser.load_state_dict(chooser, {"choice": choice, "workers": 2})
    assert str(chooser._adopt.call_args.args[0]).endswith("although workers have joined or left.")


def test_a_short_run_with_the_defaults_of_diloco_hears_of_auto(tmp_path):
    first, _ = on_hosts(tmp_path, train_with, {"strategy": "diloco:period=50", "stop": 1})
    assert first.printed.count('"auto"') == 1


@pytest.mark.parametrize(("bandwidth", "latency"), [(4e6, 0.02), (1e5, 1e-4), (1e10, 1e-5)])
@pytest.mark.parametrize(("workers", "ranks"), [(2, 1), (4, 2)])
def test_the_link_of_a_huge_model_is_measured_in_moments(bandwidth, latency, workers, ranks, monkeypatch):
    def ring_seconds(size):
        spent.append(2 * (workers - 1) * (latency + size / workers / bandwidth))
        return spent[-1]

    spent = []
    monkeypatch.setattr(link, "_time_sum", lambda _, device, numbers: ring_seconds(4 * ranks * numbers))
    grid = SimpleNamespace(workers=workers, ranks_per_worker=ranks)
    measured = measure_link(SimpleNamespace(grid=grid), None, 16 * 10**9)
    assert sum(spent) < 5
    assert measured.bandwidth == pytest.approx(bandwidth, rel=0.01)
    assert measured.latency == pytest.approx(latency, rel=0.25)
    assert measured.exchange_seconds == pytest.approx(ring_seconds(16e9), rel=0.01)


@pytest.mark.parametrize("first_of_ring", [2**12, 2**15, 2**22])
def test_the_pause_in_which_nccl_connects_a_ring_does_not_count(first_of_ring, monkeypatch):
    def seconds(_, device, numbers):
        pause = pauses.pop() if numbers >= first_of_ring and pauses else 0
        return pause + 2 * (1e-3 + 2 * numbers / 1e10)

    pauses = [0.2]
    monkeypatch.setattr(link, "_time_sum", seconds)
    measured = measure_link(SimpleNamespace(grid=SimpleNamespace(workers=2, ranks_per_worker=1)), None, 10**9)
    assert measured.bandwidth == pytest.approx(1e10, rel=0.01)
