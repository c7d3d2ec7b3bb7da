"""What "auto" gives an unchanged script. The link and the step's time are stated: a step takes 1 s."""

import re
import time
from dataclasses import replace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.modules import module

from ddp_scripts import (
    IMPORTED,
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
from hosts import on_hosts, own_rank
from manyhands.own_loop import choosing
from manyhands.own_loop.drop_in.choosing import DropInChooser
from manyhands.own_loop.drop_in.training import DropInTraining
from manyhands.own_loop.link import WorkersLink
from manyhands.strategies.auto import DdpConditions, choose

pytestmark = [pytest.mark.slow, pytest.mark.unix]
FAST, SLOW, VERY_SLOW = 1e-4, 8, 60
"""the steps that an exchange takes"""
EXACT, EDEN, STREAMING = "all-reduce", "all-reduce:compression=eden:", "streaming-sgd:period="
LINKS = {
    (FAST, FAST): [EXACT],
    (1, 1): [EDEN + "4"],
    (SLOW, SLOW): [EDEN + "2"],
    (FAST, SLOW): [EXACT, EDEN + "2"],
    (SLOW, FAST): [EDEN + "2", EXACT],
    (SLOW, VERY_SLOW): [EDEN + "2", STREAMING + "3"],
    (VERY_SLOW, 4 * VERY_SLOW): [STREAMING + "3", STREAMING + "10"],
    (VERY_SLOW, FAST): [STREAMING + "3", STREAMING + "1"],
}
"""at the start and from step 10 on, and the choices"""
HABITS = {
    "pseudo-labels": "outside of training passes",
    "cached features": "outside of training passes",
    "samples at rank 1": "outside of training passes",
    "layer outside": "outside of the wrapper",
    "parameter outside": "outside of the wrapper",
    "no backward pass": "no backward pass",
    "ZeRO": "ZeroRedundancyOptimizer",
    "communicating optimizer": "communicate within the step",
    "own update": "no optimizer",
    "full memory": "do not fit",
    "compiled pseudo-labels": "outside of training passes",  # last, because a process remembers its compilations
}


def loss_with(habit, net):
    samples = torch.randn(16, 8)
    with torch.no_grad():
        if habit in ("pseudo-labels", "cached features"):
            net(samples)
        if habit == "compiled pseudo-labels" or (habit, own_rank()) == ("samples at rank 1", 1):
            net.module(samples)
    for _ in range(7 * (habit == "cached features")):  # more passes than a trial has
        loss_of(net).backward()
    if habit == "no backward pass":
        net(samples)
    if habit == "parameter outside":
        samples = samples + 0 * net.module[-1].bias
    penalty = 1e-3 * net.module[0](samples).square().mean() if habit == "layer outside" else 0
    return loss_of(net, samples) + penalty


def optimizer_for(habit, model):
    if habit == "own update":
        return lambda: [parameter.data.sub_(parameter.grad, alpha=0.1) for parameter in model.parameters()]
    if habit == "ZeRO":
        return ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.02).step
    if habit == "schedule-free":
        import schedulefree

        (optimizer := schedulefree.AdamWScheduleFree(model.parameters(), 0.05)).train()
        return optimizer.step
    optimizer = adam(model)
    for _ in range(5 * (habit == "resumed")):
        step(model, optimizer)
    if habit == "communicating optimizer":
        optimizer.register_step_post_hook(lambda *_: dist.broadcast(model[0].weight.data, 1))
    return optimizer.step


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
        update = optimizer_for(habit, model) if habit == "resumed" else None
        net = wrap(torch.compile(model, backend="eager") if "compiled" in habit else model, strategy)
        update = update or optimizer_for(habit, model)
        for number in range(50):
            if number in (0, 1, 15):
                with torch.no_grad():
                    loss_of(net)  # an evaluation is no habit
            model.zero_grad()
            loss_with(habit, net).backward()
            update()
            seen.append(bits(model))
    assert (VERY_SLOW in links and not habit) or habit == "resumed" or not module._global_forward_pre_hooks
    if strategy:
        DropInTraining.running[-1].end()
    return torch.stack(seen), held_out_loss(model), said()


def everything(all_links, habits):
    results = {links: train(links) for links in all_links}
    results["resumed"] = train((SLOW, SLOW), "resumed")
    results |= {habit: train((VERY_SLOW, VERY_SLOW), habit) for habit in habits}
    return results | {"ddp": train((), strategy=None), "pause": train((SLOW, VERY_SLOW), "pause")}


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    hosts = on_hosts(tmp_path_factory.mktemp("hosts"), everything, list(LINKS), list(HABITS), imported=IMPORTED)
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
    assert ranks[0][links][2].count("unlike with DDP") == (VERY_SLOW in links)


def test_a_fast_link_gives_the_bits_of_ddp(ranks):
    assert_same_bits(ranks[0][FAST, FAST][0], ranks[0]["ddp"][0])


def test_hosts_that_resume_from_their_own_optimizers_end_with_one_model(ranks):
    assert_same_bits(*(rank["resumed"][0][5:] for rank in ranks))
    assert "resumed from optimizers that differ" in ranks[0]["resumed"][2]


def test_a_short_pause_of_the_link_changes_nothing(ranks):
    assert choices_in("pause", ranks) == [EDEN + "2"]


@pytest.mark.parametrize("habit", HABITS)
def test_only_plain_steps_get_a_second_set_of_weights(habit, ranks):
    assert choices_in(habit, ranks) == [EDEN + "1"]
    assert re.search(f"streaming-sgd would be faster, but .*{HABITS[habit]}", ranks[0][habit][2])


def test_hosts_of_two_ranks_follow_the_link(tmp_path):
    cases = [(FAST, SLOW), (SLOW, VERY_SLOW), (VERY_SLOW, FAST)]
    ranks = [rank.result for rank in on_hosts(tmp_path, everything, cases, [], per_host=2, imported=IMPORTED)]
    for links in cases:
        assert choices_in(links, ranks) == LINKS[links]


def train_with_slices(all_links):
    """The rule finds this model too small for them."""

    def with_slices(conditions):
        choice = choose(conditions)
        return replace(choice, strategy=re.sub("^streaming-sgd:.*", r"\g<0>,reduce=slices", choice.strategy))

    with patch.object(choosing, "choose", with_slices):
        return {links: train(links) for links in all_links}


def test_three_hosts_follow_the_link_with_slices(tmp_path):
    cases = [(SLOW, VERY_SLOW), (VERY_SLOW, FAST)]
    ranks = [rank.result for rank in on_hosts(tmp_path, train_with_slices, cases, disks="abc", imported=IMPORTED)]
    for links in cases:
        assert len(choices_in(links, ranks)) == 2
        assert "reduce=slices" in ranks[0][links][2]


def conditions_with_a_slow_optimizer(seconds):
    model = network()
    net, optimizer = wrap(model, "auto"), adam(model)
    optimizer.register_step_post_hook(lambda *_: time.sleep(seconds))
    with patch.object(choosing, "choose", wraps=choosing.choose) as rule:
        while not rule.called:
            step(net, optimizer)
    return rule.call_args.args[0]


def test_one_host_would_run_the_optimizer_only_once(tmp_path):
    conditions = on_hosts(tmp_path, conditions_with_a_slow_optimizer, 0.05, imported=IMPORTED)[0].result
    assert 0.05 <= conditions.update_seconds < conditions.alone_seconds <= 2 * conditions.step_seconds - 0.05


def test_a_schedule_free_optimizer_gets_compressed_gradients(tmp_path):
    pytest.importorskip("schedulefree")
    ranks = [rank.result for rank in on_hosts(tmp_path, everything, [], ["schedule-free"], imported=IMPORTED)]
    assert choices_in("schedule-free", ranks) == [EDEN + "1"]
