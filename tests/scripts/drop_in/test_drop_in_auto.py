"""What "auto" gives an unchanged script. The link and the step's time are stated: a step takes 1 s."""

import re
import sys
import time
from dataclasses import replace
from unittest.mock import patch

import pytest
import torch
from torch.distributed.optim import ZeroRedundancyOptimizer

from ddp_scripts import (
    adam,
    assert_same_bits,
    bits,
    follower_with_slow_steps,
    held_out_loss,
    listening,
    loss_of,
    network,
    step,
    wrap,
)
from hosts import on_hosts
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.drop_in.choosing import DropInChooser
from manyhands.scripts.drop_in.training import DropInTraining
from manyhands.strategies.auto import DdpConditions

pytestmark = [pytest.mark.slow, pytest.mark.unix]
FAST, SLOW, VERY_SLOW = 1e-4, 8, 60
"""the steps that an exchange takes"""
EXACT, EDEN = "all-reduce", "all-reduce:compression=eden:"
LINKS = {
    (FAST, FAST): [EXACT],
    (1, 1): [EDEN + "4"],
    (FAST, SLOW): [EXACT, EDEN + "2"],
    (SLOW, VERY_SLOW): [EDEN + "2", EDEN + "1"],
    (VERY_SLOW, FAST): [EDEN + "1", EXACT],
}
"""at the start and from step 10 on, and the choices"""
HABITS = {"plain": True, "penalty": True, "ZeRO": False, "own update": False, "full memory": False}
"""and whether streaming-sgd is recommended on a very slow link"""


def loss_with(habit, net):
    weights = net.module[0].weight
    penalty = 0.01 * (weights.T @ weights - torch.eye(8)).square().sum() if habit == "penalty" else 0
    return loss_of(net) + penalty


def optimizer_for(habit, model):
    if habit == "own update":
        return lambda: [parameter.data.sub_(parameter.grad, alpha=0.1) for parameter in model.parameters()]
    if habit == "ZeRO":
        return ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.02).step
    return adam(model).step


def train(links, habit="", strategy="auto"):
    """The weights after each step, the last loss, and what was said."""
    model, said, seen, measured = network(has_statistics=False), listening(), [], DropInChooser._conditions

    def link(ranks, device, gradient_bytes):
        is_over = habit == "pause" and len(seen) > 25
        seconds = links[len(seen) >= 10 and not is_over]
        return WorkersLink(gradient_bytes / seconds, 0, seconds)

    def conditions(*arguments):
        ddp = DdpConditions(buckets=tuple((1 / 8, lead / 12) for lead in reversed(range(8))))
        stated = {"step_seconds": 1, "alone_seconds": None, "overlap_seconds": 0, "eden_seconds": 0, "ddp": ddp}
        stated["eden_bytes"] = None  # as for a large model, whose exact tensors hardly count
        return replace(measured(*arguments), **stated, free_memory=10 * 321 if habit == "full memory" else None)

    with (
        patch.multiple(choosing, measure_link=link, LinkFollower=follower_with_slow_steps, PAUSE=1000),
        patch("manyhands.strategies.auto.MESSAGE_BYTES", 0),  # they would exceed this model
        patch.object(DropInChooser, "_conditions", conditions),
    ):
        net, update = wrap(model, strategy), optimizer_for(habit, model)
        for _ in range(50):
            model.zero_grad()
            loss_with(habit, net).backward()
            update()
            seen.append(bits(model))
    if strategy:
        DropInTraining.running[-1].end()
    return torch.stack(seen), held_out_loss(model), said()


def on_links(all_links):
    return {links: train(links) for links in all_links}


def everything():
    results = on_links(LINKS) | {habit: train((VERY_SLOW, VERY_SLOW), habit) for habit in HABITS}
    return results | {"ddp": train((), strategy=None), "pause": train((SLOW, VERY_SLOW), "pause")}


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    hosts = on_hosts(tmp_path_factory.mktemp("hosts"), everything)
    return [host.result for host in hosts]


def choices_in(case, ranks):
    """Also checks that all ranks have had the same weights after each step, and have learned."""
    assert_same_bits(*(rank[case][0] for rank in ranks))
    _, loss, said = ranks[0][case]
    assert loss < 0.3  # it begins at 2
    return re.findall(r'auto (?:chose|changes to) "([^,"]*)', said)


@pytest.mark.parametrize("links", LINKS, ids=str)
def test_the_choice_follows_the_link_with_one_line_for_each_change(links, ranks):
    assert choices_in(links, ranks) == LINKS[links]


def test_a_fast_link_gives_the_bits_of_ddp(ranks):
    assert_same_bits(ranks[0][FAST, FAST][0], ranks[0]["ddp"][0])


def test_a_short_pause_of_the_link_changes_nothing(ranks):
    assert choices_in("pause", ranks) == [EDEN + "2"]


@pytest.mark.parametrize("habit", HABITS)
def test_a_very_slow_link_gets_one_bit_and_streaming_is_at_most_recommended(habit, ranks):
    assert choices_in(habit, ranks) == [EDEN + "1"]
    assert ('The strategy "streaming-sgd:period=3' in ranks[0][habit][2]) == HABITS[habit]


def test_hosts_of_two_ranks_follow_the_link(tmp_path):
    cases = [(FAST, SLOW), (SLOW, VERY_SLOW), (VERY_SLOW, FAST)]
    ranks = [rank.result for rank in on_hosts(tmp_path, on_links, cases, per_host=2)]
    for links in cases:
        assert choices_in(links, ranks) == LINKS[links]


def conditions_with_a_slow_optimizer(seconds):
    model = network()
    net, optimizer = wrap(model, "auto"), adam(model)
    optimizer.register_step_post_hook(lambda *_: time.sleep(seconds))
    with patch.object(choosing, "choose", wraps=choosing.choose) as rule:
        while not rule.called:
            step(net, optimizer)
    return rule.call_args.args[0]


def test_one_host_would_run_the_optimizer_only_once(tmp_path):
    conditions = on_hosts(tmp_path, conditions_with_a_slow_optimizer, 0.05)[0].result
    assert 0.05 <= conditions.update_seconds < conditions.alone_seconds <= 2 * conditions.step_seconds - 0.05


def modules_in_a_late_step():
    """Return those of manyhands that a step calls, after the choice and between two of the ranks' meetings."""
    model = network()
    with patch.object(choosing, "measure_link", lambda *_: WorkersLink(1e9, 0, 1e-6)):
        net, optimizer = wrap(model, "auto"), adam(model)
        for _ in range(30):
            step(net, optimizer)
    by_step = []
    for _ in range(5):
        by_step.append(called := set())
        sys.setprofile(lambda frame, *_, called=called: called.add(frame.f_globals.get("__name__", "")))
        step(net, optimizer)
        sys.setprofile(None)
    return {name for name in set.intersection(*by_step) if name.startswith("manyhands.")}


def test_after_the_choice_of_ddp_a_step_passes_only_the_watcher_for_the_status_line(tmp_path):
    modules = on_hosts(tmp_path, modules_in_a_late_step)[0].result
    watchers = {name.rpartition(".")[2] for name in modules if ".watchers." in name}
    assert watchers <= {"step_times", "slowed_passes", "watcher"}
    assert not [name for name in modules if name.endswith(("overflows", "turns")) or ".strategies." in name]
    assert "manyhands.scripts.distribute.equal_weights" in modules
    assert len(modules) <= 30
