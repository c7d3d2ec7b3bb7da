"""Faults in a script's coded means and weights. Wrong means become exact, and weights that differ are named.

If the ranks also have other settings or have begun differently, the run stops.
"""

import os
from contextlib import contextmanager
from copy import deepcopy
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.testing import assert_close

import ddp_scripts
import emulated_gpu
import manyhands
from emulated_nccl import own_gpus
from hosts import LivingHosts, on_hosts, own_rank
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.drop_in.training import DropInTraining
from manyhands.scripts.job.place import SKIPS_CHECKS
from manyhands.updates.codes import eden_codes
from manyhands.utils.machine.plain import PLAIN

pytestmark = [pytest.mark.slow, pytest.mark.unix]
EDEN, STEPS = "all-reduce:compression=eden:2", 14


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with LivingHosts(tmp_path_factory.mktemp("hosts")) as living:
        yield living


def train(way, strategy, before_step=lambda step, model, optimizer: None, steps=STEPS):
    """Return the last weights. ``way``: DDP, wrapper or distribute."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 16))
    optimizer, run = torch.optim.Adam(model.parameters(), 0.01), None
    slow = WorkersLink(1e6, 0, 1)
    patch.object(choosing, "measure_link", lambda *_: slow).start()
    if way == "distribute":
        net = (run := manyhands.distribute(model, optimizer, strategy=strategy, steps=steps)).model
    elif way == "wrapper":
        net = manyhands.DistributedDataParallel(model, strategy=strategy)
    else:
        net = nn.parallel.DistributedDataParallel(model)
    for step in range(1, steps + 1):
        before_step(step, model, optimizer)
        torch.manual_seed(2 * step + own_rank())
        optimizer.zero_grad()
        (net(torch.randn(8, 64)) - torch.randn(8, 16)).square().mean().backward()
        optimizer.step()
    weights = deepcopy(model.state_dict())
    if run:
        run.finish()
    for training in DropInTraining.running.copy():  # as at the end of a script
        training.end()
    return weights


@contextmanager
def listening():
    """Yield a list, which gets the lines of the block at its end."""
    said, lines = ddp_scripts.listening(), []
    yield lines
    lines += said().splitlines()


def one_line_with(words, lines):
    (line,) = [line for line in lines if words in line]
    return line


# ---- the mean


def spoil_decoding(ranks):
    decode_mean = eden_codes.decode_mean

    def with_wrong_sign(messages, layout, out):
        decode_mean(messages, layout, out)
        for tensor in layout.tensors if own_rank() in ranks else ():
            out[tensor.numbers] *= -1

    patch.object(eden_codes, "decode_mean", with_wrong_sign).start()


def train_with_wrong_means(way, strategy, ranks):
    spoil_decoding(ranks)
    with listening() as lines:
        return train(way, strategy), train("DDP", None), lines


@pytest.mark.fails_a_trial
@pytest.mark.parametrize(
    ("way", "strategy", "ranks"),
    [
        ("wrapper", EDEN, [0, 1]),
        ("wrapper", "auto", [1]),
        ("wrapper", f"{EDEN},reduce=slices", [0]),
        ("distribute", EDEN, [1]),
    ],
)
def test_after_a_wrong_first_mean_all_get_the_weights_of_ddp(way, strategy, ranks, hosts, tmp_path):
    for weights, expected, lines in hosts.call(tmp_path, train_with_wrong_means, way, strategy, ranks):
        assert_close(weights, expected, rtol=0, atol=0)
        assert "manyhands doctor" in one_line_with("travel uncompressed from now on", lines)


def train_with_wrong_messages(way, strategy, factor):
    encode = eden_codes.encode
    if own_rank():
        patch.object(eden_codes, "encode", lambda numbers, *others: encode(factor * numbers, *others)).start()
    return train(way, strategy), train("DDP", None)


@pytest.mark.fails_a_trial
@pytest.mark.parametrize("factor", [0, 0.5, torch.nan])
@pytest.mark.parametrize(("way", "strategy"), [("wrapper", EDEN), ("distribute", f"{EDEN},reduce=slices")])
def test_after_a_wrong_first_message_all_get_the_weights_of_ddp(way, strategy, factor, hosts, tmp_path):
    for weights, expected in hosts.call(tmp_path, train_with_wrong_messages, way, strategy, factor):
        assert_close(weights, expected, rtol=0, atol=0)


def train_with_other_bits(way, strategy, first_step=1, steps=STEPS):
    """From this step on, the second rank decodes like a device that rounds differently."""
    decode_mean, begun = eden_codes.decode_mean, []

    def with_other_rounding(messages, layout, out):
        decode_mean(messages, layout, out)
        for tensor in layout.tensors if own_rank() and len(begun) >= first_step else ():
            out[tensor.numbers] *= 1 + 2**-22

    patch.object(eden_codes, "decode_mean", with_other_rounding).start()
    gradients = []

    def before_step(step, model, optimizer):
        begun.append(step)
        gradients.append(model[0].weight.grad)

    with listening() as lines:
        return train(way, strategy, before_step, steps), train("DDP", None), gradients, lines


@pytest.mark.fails_a_trial
@pytest.mark.parametrize(("way", "strategy"), [("wrapper", EDEN), ("wrapper", "auto"), ("distribute", EDEN)])
def test_a_device_with_other_bits_is_caught_in_the_first_step(way, strategy, hosts, tmp_path):
    for weights, expected, _, lines in hosts.call(tmp_path, train_with_other_bits, way, strategy):
        assert_close(weights, expected, rtol=0, atol=0)
        assert "decoded different means" in one_line_with("travel uncompressed from now on", lines)


@pytest.mark.fails_a_trial
@pytest.mark.parametrize("step", [2, 24, 48])
def test_a_later_wrong_mean_becomes_exact_before_the_script_gets_it(step, hosts, tmp_path):
    ranks = hosts.call(tmp_path, train_with_other_bits, "wrapper", EDEN, step, step + 1)
    (first, _, gradients, lines), (second, *_) = ranks
    assert_close(first, second, rtol=0, atol=0)
    assert gradients[step].any()
    assert one_line_with("travel uncompressed", lines)


# ---- the weights


def train_with_a_change(way, strategy, change):
    def before_step(step, model, optimizer):
        if step == 8 and own_rank() == 1:
            model[2].weight.data[3, 5] += change

    with listening() as lines:
        return train(way, strategy, before_step), train("DDP", None, before_step), lines


@pytest.mark.parametrize("way", ["wrapper", "distribute"])
@pytest.mark.parametrize("strategy", [EDEN, "all-reduce"])
def test_ranks_that_drift_apart_are_named_twice_and_keep_their_weights(way, strategy, hosts, tmp_path):
    (first, _, lines), (second, *_) = hosts.call(tmp_path, train_with_a_change, way, strategy, 1e-3)
    assert (second["2.weight"] - first["2.weight"])[3, 5] == pytest.approx(1e-3, abs=1e-6)
    assert "in step 12, '2.weight' differed between ranks 0 and 1" in one_line_with("ranks train different", lines)
    assert "'2.weight' differed" in one_line_with("may have trained different", lines)
    assert not [line for line in lines if "uncompressed" in line]


def train_until_stopped(way, strategy, mistake, skips_checks=False):
    """Return the step that the second rank's mistake lets the run reach, and the error."""
    steps = []

    def before_step(step, model, optimizer):
        steps.append(step)
        if own_rank() == 1 and (step, mistake) == (8, "rate"):
            optimizer.param_groups[0]["lr"] = 0.02
        if own_rank() == 1 and (step, mistake) == (1, "weights"):
            model[0].reset_parameters()
        if own_rank() == 1 and (step, mistake) == (1, "optimizer"):
            bias = model[0].bias
            optimizer.state[bias] = {
                "step": torch.tensor(0.0),
                "exp_avg": bias.detach() + 1,
                "exp_avg_sq": bias.detach() ** 2,
            }

    if not dist.is_initialized():
        dist.init_process_group("gloo")
    patch.dict(os.environ, {SKIPS_CHECKS: "1"} if skips_checks and own_rank() else {}).start()
    try:
        train(way, strategy, before_step)
    except manyhands.UserError as error:
        return steps[-1], str(error)
    return steps[-1], ""


@pytest.mark.parametrize(
    ("way", "strategy", "mistake", "step", "words"),
    [
        ("wrapper", "all-reduce", "rate", 12, "`lr` of Adam is 0.01 at rank 0, but 0.02 at rank 1"),
        ("distribute", EDEN, "rate", 12, "`lr` of Adam is 0.01 at rank 0, but 0.02 at rank 1"),
        ("wrapper", "auto", "optimizer", 3, "begun with different weights or optimizers"),
        ("distribute", "all-reduce", "weights", 3, "begun with different weights or optimizers"),
        ("distribute", "diloco:period=4", "weights", 1, "begin with different weights"),
    ],
)
def test_different_weights_with_a_cause_stop_the_run(way, strategy, mistake, step, words, tmp_path):
    for rank in on_hosts(tmp_path, train_until_stopped, way, strategy, mistake):
        assert rank.result[0] == step
        assert words in rank.result[1]
        assert "--skip-checks" in rank.result[1]


@pytest.mark.parametrize(("strategy", "mistake"), [("all-reduce", "rate"), ("diloco:period=4", "weights")])
def test_one_rank_can_overrule_that(strategy, mistake, hosts, tmp_path):
    assert hosts.call(tmp_path, train_until_stopped, "distribute", strategy, mistake, True) == [(STEPS, "")] * 2


def test_rounding_is_no_drift(hosts, tmp_path):
    (first, _, lines), (second, *_) = hosts.call(tmp_path, train_with_a_change, "wrapper", EDEN, 2e-8)
    assert not first["2.weight"].equal(second["2.weight"])
    assert not [line for line in lines if "different" in line]


# ---- the variable


def train_plainly(way, strategy):
    patch.dict(os.environ, {PLAIN: str(own_rank())}).start()
    with listening() as lines:
        return train(way, strategy), train("DDP", None), lines


@pytest.mark.parametrize(
    ("way", "strategy"),
    [("wrapper", EDEN), ("wrapper", "streaming-sgd"), ("distribute", EDEN), ("distribute", "auto")],
)
def test_the_variable_at_one_rank_gives_all_the_weights_of_ddp(way, strategy, hosts, tmp_path):
    for weights, expected, lines in hosts.call(tmp_path, train_plainly, way, strategy):
        assert_close(weights, expected, rtol=0, atol=0)
        assert one_line_with(PLAIN, lines).endswith("is set at rank 1")


# ---- waits for a GPU


def record_steps(strategies):
    """Return for each strategy the waits in steps 10 and 11, those in the recording of step 12, and what was said."""
    own_gpus(ProcessRank.of_torchrun())
    dist.init_process_group("nccl")
    gpu, results = emulated_gpu.the_gpu(), {}
    for strategy in strategies:
        model = nn.Linear(64, 16)
        model.register_buffer("mask", torch.ones(128, 128).tril())
        model.register_buffer("queue", torch.arange(2.0**13))
        net = manyhands.DistributedDataParallel(model.to(gpu.device), strategy=strategy)
        optimizer, inputs = torch.optim.SGD(model.parameters(), 0.1), torch.ones(8, 64).to(gpu.device) + own_rank()
        waits = []
        with listening() as lines:
            for step in range(1, 13):
                gpu.waits.clear()
                gpu.graph = torch.cuda.CUDAGraph() if step == 12 else None
                model.queue.copy_(model.queue.roll(own_rank()))
                optimizer.zero_grad()
                net(inputs).square().mean().backward()
                optimizer.step()
                waits.append(sum(count for place, count in gpu.waits.items() if not place.startswith("elsewhere")))
                assert model.queue.cpu()[0] == 0
        gpu.graph = None
        results[strategy] = waits[-3:], lines
    return results, list(gpu.faults)


def test_large_buffers_need_one_wait_and_a_recorded_step_none(tmp_path):
    for rank in on_hosts(tmp_path, record_steps, ["all-reduce", EDEN]):
        results, faults = rank.result
        assert not faults
        assert [waits for waits, _ in results.values()] == [[0, 0, 0], [1, 1, 0]]
        assert all(one_line_with("records its step as a CUDA graph", lines) for _, lines in results.values())
