"""`manyhands.DistributedDataParallel` keeps the contract of PyTorch's class, whatever a script does between steps."""

import json
import os
import pickle
import subprocess
import sys
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

import manyhands
from ddp_scripts import (
    STREAMING,
    adam,
    assert_same_bits,
    bits,
    held_out_loss,
    listening,
    loss_of,
    needs_torch,
    network,
    step,
    wrap,
)
from hosts import on_hosts, own_rank
from manyhands import RunView, UserError
from manyhands.report.contents import Contents
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.drop_in.replacement import replace_ddp
from manyhands.scripts.drop_in.supported import read_ddp_strategy

pytestmark = [pytest.mark.slow, pytest.mark.unix]
STEPS = 30
"""some more than those in which the ranks meet"""


# ---- scripts, each of which yields its model after every step


def plain(strategy):
    net = wrap(model := network(), strategy)
    optimizer = adam(model)
    for _ in range(STEPS):
        step(net, optimizer)
        yield model


def skips_at_one_host(strategy):
    net, host = wrap(model := network(), strategy), int(os.environ["GROUP_RANK"])
    optimizer = adam(model)
    for number in range(STEPS):
        optimizer.zero_grad()
        loss_of(net).backward()
        if not (strategy and host == 1 and number % 3 == 0):
            optimizer.step()
        dist.barrier()
        yield model


def overflows_at_one_rank(strategy):
    net, scaler = wrap(model := network(), strategy), torch.amp.GradScaler("cpu")
    optimizer = adam(model)
    for number in range(STEPS):
        optimizer.zero_grad()
        scaler.scale(loss_of(net) * (1e38 if own_rank() == 1 and number in (0, 7) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        yield model


def accumulates(strategy):
    net = wrap(model := network(), strategy)
    optimizer = adam(model)
    for number in range(STEPS):
        with net.no_sync() if number % 3 == 0 else nullcontext():
            net.require_backward_grad_sync &= number % 3 != 1
            loss_of(net).backward()
        net.require_backward_grad_sync = True
        loss_of(net).backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
        yield model


def has_two_optimizers_and_a_closure(strategy):
    net = wrap(model := network(), strategy)
    first, second = adam(model[:-1]), adam(model[-1])
    for _ in range(STEPS):
        first.step(lambda: (model.zero_grad(), loss_of(net).backward()))
        second.step()
        yield model


def makes_its_optimizer_after_a_pass(strategy):
    net = wrap(model := network(has_statistics=False), strategy)
    loss_of(net).backward()
    optimizer = adam(model)
    for _ in range(STEPS):
        step(net, optimizer)
        yield model


def has_two_models(strategy):
    model = network()
    chain = nn.Sequential(wrap(model[:-1], strategy), wrap(model[-1], strategy))
    optimizer = adam(model)
    for _ in range(STEPS):
        step(chain, optimizer)
        yield model


def has_16_bits_and_tied_weights(strategy):
    first, *others = network(has_statistics=False)
    tied = nn.Linear(8, 8)
    model = nn.Sequential(tied, tied, first, *others).bfloat16()
    net, optimizer = wrap(model, strategy), torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(STEPS):
        step(net, optimizer)
        yield model


def evaluates_at_rank_0(strategy):
    """In eval mode with gradients, and with a moving average that it swaps in and out."""
    net = wrap(model := network(has_statistics=bool(strategy)), strategy)
    optimizer, average = adam(model), deepcopy(model.state_dict())
    for _ in range(STEPS):
        step(net, optimizer)
        if own_rank() == 0 and strategy:
            samples, present = torch.ones(2, 8), deepcopy(model.state_dict())
            assert net.eval()(samples).equal(model(samples))
            model.load_state_dict(average)
            with torch.no_grad():
                net(samples)
            model.load_state_dict(present)
            net.train()
        dist.barrier()
        yield model


def clamps_and_decays(strategy):
    net = wrap(model := network(), strategy)
    optimizer = adam(model)
    for number in range(STEPS):
        step(net, optimizer)
        for parameter in model.parameters() if number % 5 < 3 else ():
            parameter.data.mul_(0.99).clamp_(-0.5, 0.5)
        yield model


def perturbs_for_a_second_pass(strategy):
    net = wrap(model := network(), strategy)
    optimizer = adam(model)
    for _ in range(STEPS):
        loss_of(net).backward()
        before = [parameter.data.clone() for parameter in model.parameters()]
        for parameter in model.parameters():
            parameter.data.add_(parameter.grad, alpha=0.01)
        optimizer.zero_grad()
        loss_of(net).backward()
        for parameter, values in zip(model.parameters(), before, strict=True):
            parameter.data = values
        optimizer.step()
        optimizer.zero_grad()
        yield model


def is_compiled(strategy):
    net = torch.compile(wrap(model := network(), strategy), backend="aot_eager", disable=not strategy)
    optimizer = adam(model)
    for _ in range(STEPS):
        step(net, optimizer)
        yield model


def averages_its_weights_later(strategy):
    net = wrap(model := network(has_statistics=False), strategy)
    optimizer = adam(model)
    for number in range(STEPS):
        with net.no_sync() if number > 2 else nullcontext():
            step(net, optimizer)
        for parameter in model.parameters():
            dist.all_reduce(parameter.data.div_(2))
        yield model


def samples_at_rank_0(strategy):
    """The pass changes its batch statistics, and the next step has a collective before its update."""
    net = wrap(model := network(), strategy)
    optimizer = adam(model)
    for _ in range(STEPS):
        if own_rank() == 0:
            with torch.no_grad():
                model(torch.randn(4, 8))
            model[1].num_batches_tracked -= 1  # integers stay local
        optimizer.zero_grad()
        (loss := loss_of(net)).backward()
        dist.all_reduce(loss.detach())
        optimizer.step()
        yield model


SCRIPTS = [
    averages_its_weights_later,
    samples_at_rank_0,
    plain,
    skips_at_one_host,
    overflows_at_one_rank,
    accumulates,
    has_two_optimizers_and_a_closure,
    makes_its_optimizer_after_a_pass,
    has_two_models,
    has_16_bits_and_tied_weights,
    evaluates_at_rank_0,
    clamps_and_decays,
    perturbs_for_a_second_pass,
    is_compiled,
]


def observe(script, strategy):
    """What the script has seen after each step, its last loss, and what was said."""
    said, seen = listening(), []
    for model in script(strategy):
        seen.append(bits(model))
    return torch.stack(seen), held_out_loss(model), said()


# ---- scripts that check one thing each


@dataclass
class Output:
    guess: torch.Tensor


class Recomputed(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 32), nn.LayerNorm(32), nn.Linear(32, 1))
        self.used = None

    def forward(self, samples):
        self.used = parameters_to_vector(self.parameters()).detach()
        return Output(checkpoint(self.layers, samples, use_reentrant=False))


def gradients_and_weights():
    """In eval mode: the gradient, the right one for the weights of the forward pass, these, and the shown."""
    net, twin, samples = wrap(model := Recomputed().eval()), Recomputed(), torch.randn(16, 8)
    optimizer = adam(model)
    for _ in range(5):
        step(net, optimizer)
    optimizer.zero_grad()
    loss_of(net, samples).backward()
    nn.utils.vector_to_parameters(model.used, twin.parameters())
    loss_of(twin, samples).backward()
    gradients = [parameters_to_vector(one.grad for one in module.parameters()) for module in (model, twin)]
    return *gradients, model.used, bits(model)


def rolled_back():
    """The weights that a script loads after a NaN at rank 1, and those after further steps that change nothing."""
    net, said = wrap(model := network(has_statistics=False)), listening()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number in range(STEPS):
        step(net, optimizer)
        if number == 4:
            saved, loaded = deepcopy(model.state_dict()), bits(model)
        if number == 7 and own_rank() == 1:
            optimizer.param_groups[0]["lr"] = float("nan")
    model.load_state_dict(saved)
    optimizer.param_groups[0]["lr"] = 0
    for _ in range(6):
        step(net, optimizer)
    return loaded, bits(model), loss_of(net).detach(), said()


def changed_unequally():
    net, said = wrap(model := network()), listening()
    optimizer = adam(model)
    for number in range(6):
        if number == 2:
            model[0].bias.data += 1 + own_rank()
        step(net, optimizer)
    return bits(model), said()


def trained_on_alone():
    """The loss before and after rank 0 has gone on with the bare model."""
    net = wrap(model := network())
    optimizer = adam(model)
    for _ in range(3):
        step(net, optimizer)
    before = held_out_loss(model)
    for _ in range(STEPS * (own_rank() == 0)):
        step(model, optimizer)
    return before, held_out_loss(model)


def own_buffers():
    net = wrap(model := network(), broadcast_buffers=False)
    optimizer = adam(model)
    for _ in range(6):
        step(net, optimizer)
    return parameters_to_vector(model.parameters()).detach(), model[1].running_mean


def sets_buffers(strategy):
    """Beside batch statistics, the script counts, decays what the model adds to, and sums up a rank's own numbers."""
    model = network()
    for name in ("count", "decayed", "total", "switch"):
        model.register_buffer(name, torch.zeros(()))
    model.register_forward_pre_hook(lambda model, inputs: (model.decayed.add_(1), inputs)[1])
    net, optimizer, switches = wrap(model, strategy), adam(model), []
    for number in range(STEPS):
        step(net, optimizer)
        switches.append(float(model.switch))
        model.count += 1
        model.decayed *= 0.95
        model.total += 1 + own_rank()
        model.switch += number == 25
    step(net, optimizer)
    return [float(model.count), float(model.total), *switches], float(model.decayed)


def changes_buffers():
    return sets_buffers(STREAMING), sets_buffers(None)


def rank_0_sets_a_buffer(strategy):
    model = network()
    model.register_buffer("shift", torch.zeros(8))
    model.register_forward_pre_hook(lambda model, inputs: inputs[0] - model.shift)
    net, optimizer = wrap(model, strategy), adam(model)
    for _ in range(4):
        model.shift += own_rank() == 0
        step(net, optimizer)
    return parameters_to_vector(model.parameters()).detach()


def broadcasts_buffers():
    return rank_0_sets_a_buffer("all-reduce"), rank_0_sets_a_buffer(None)


def prunes_once():
    net, said = wrap(model := network()), listening()
    optimizer, mask = torch.optim.SGD(model.parameters(), 0.1), torch.arange(8) % 2
    for number in range(STEPS):
        if number == 23:
            model[0].weight.data *= mask
            model[0].weight.register_hook(lambda gradient: gradient * mask)
        step(net, optimizer)
    return model[0].weight.detach(), said()


def divides_its_update():
    """Like the distributed Muon, an optimizer gathers the weights that each rank has updated."""

    net = wrap(model := network())
    optimizer = adam(model)
    optimizer.register_step_post_hook(lambda *_: dist.broadcast(model[0].weight.data, 1))
    with pytest.raises(UserError) as error:
        step(net, optimizer)
    return str(error.value)


def resumed(*, differs, has_optimizer=False, is_late=False):
    """The last weights. Without an optimizer, the snapshots have only weights."""
    torch.manual_seed(0)
    snapshot, model = nn.Linear(8, 32), network()
    snapshot.weight.data += 0.01 * torch.randn(32, 8) * own_rank() * differs
    optimizer = adam(model)
    if has_optimizer:
        step(model, optimizer)
    elif not is_late:
        model[0].load_state_dict(snapshot.state_dict())
    net = wrap(model)
    if is_late:
        model[0].load_state_dict(snapshot.state_dict())
    for _ in range(4):
        step(net, optimizer)
    return bits(model)


def resumes():
    return {
        "the same": resumed(differs=False),
        "the same, after wrapping": resumed(differs=False, is_late=True),
        "other weights": resumed(differs=True),
        "other weights, after wrapping": resumed(differs=True, is_late=True),
        "other optimizers": resumed(differs=True, has_optimizer=True),
    }


def ends_with_lbfgs(strategy):
    with patch.object(choosing, "measure_link", return_value=WorkersLink(1e9, 0, 1e-6)):
        net, said = wrap(model := network(has_statistics=False), strategy), listening()
    step(net, adam(model))
    torch.optim.LBFGS(model.parameters(), 0.1, 1).step(lambda: ((loss := loss_of(net)).backward(), loss)[-1])
    return bits(model), said()


FEATURES = ["LBFGS", "communication hook", "join()", "share their memory", "quantization"]


def features_of_torch():
    results = {feature: [needs_torch(feature, strategy) for strategy in (STREAMING, None)] for feature in FEATURES}
    return results | {"trains with LBFGS": [ends_with_lbfgs(strategy) for strategy in ("auto", None)]}


def too_late():
    net, errors = wrap(model := network()), []
    step(net, optimizer := adam(model))
    for call in (net.join, lambda: (wrap(model), step(net, optimizer))):
        with pytest.raises(UserError) as error:
            call()
        errors.append(str(error.value))
    return errors


def trains_with(habit):
    """The last weights, and what was said."""
    torch.manual_seed(own_rank())
    model = nn.Sequential(nn.Unflatten(1, (2, 2, 2)), nn.Conv2d(2, 4, 2), nn.Flatten(), nn.Linear(4, 1))
    first_address, addresses = model[1].weight.data_ptr(), set()
    model.register_forward_pre_hook(lambda *_: addresses.add(model[1].weight.data_ptr()))
    net, optimizer, said = wrap(model), adam(model), listening()
    kept = model.state_dict() if habit == "aliases" else {}
    if habit == "view changed in place":
        model.register_forward_hook(lambda layer, inputs, outputs: outputs.view(-1, 1))
        net.register_forward_hook(lambda layer, inputs, outputs: outputs.div_(1))
    if habit == "channels_last":
        net.to(memory_format=torch.channels_last)
    for number in range(10):
        optimizer.zero_grad()
        samples = torch.randn(16, 8)
        with torch.autocast("cpu", enabled="autocast" in habit):
            if "no_grad" in habit:
                with torch.no_grad():
                    net(samples)
            loss = loss_of(net, samples + 0 * model[3].bias if habit == "parameter outside" else samples)
        loss.backward()
        optimizer.step()
        if habit == "validation" and number == 4:
            net(samples)
    assert all(tensor.equal(model.state_dict()[name]) for name, tensor in kept.items())
    assert habit not in ("plain", "aliases") or addresses == {first_address}, "a CUDA graph would read other weights"
    assert habit != "plain" or model[1].weight.data_ptr() != first_address, "weights are copied without need"
    return bits(model), said()


def habits():
    names = ["plain", "channels_last", "autocast", "autocast and no_grad", "parameter outside", "validation"]
    names += ["aliases", "view changed in place"]
    return {habit: trains_with(habit) for habit in names}


class Halves(nn.Sequential):
    def forward(self, samples, *, only_middle=False):
        return self[1](samples) if only_middle else super().forward(samples)


def calls_layers_itself():
    """The weights if the wrapper calls all layers, and if the script calls the first and the last."""

    def train(*, is_outside):
        torch.manual_seed(own_rank())
        model = Halves(nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 1))
        net, optimizer = wrap(model, "streaming-sgd:period=4,overlap=2"), torch.optim.SGD(model.parameters(), 0)
        for number in range(STEPS):
            optimizer.param_groups[0]["lr"] = 0.05 * (number > 1)  # a layer is known after its first gradient
            optimizer.zero_grad()
            samples = torch.randn(16, 8)
            outputs = model[2](net(model[0](samples), only_middle=True)) if is_outside else net(samples)
            (outputs - samples[:, :1]).square().mean().backward()
            optimizer.step()
        assert b"manyhands" not in pickle.dumps(model[0])
        return bits(model)

    said = listening()
    return train(is_outside=False), train(is_outside=True), said()


def syncs_buffers_only_at_first():
    model = network()
    model.register_buffer("frequencies", torch.randn(3))
    wrap(model, "all-reduce", forward_sync_buffers=False)
    return model.frequencies


CHECKS = [
    habits,
    calls_layers_itself,
    syncs_buffers_only_at_first,
    gradients_and_weights,
    rolled_back,
    changed_unequally,
    trained_on_alone,
    own_buffers,
    changes_buffers,
    broadcasts_buffers,
    prunes_once,
    divides_its_update,
    resumes,
    features_of_torch,
    too_late,
]


def everything():
    results = {check.__name__: check() for check in CHECKS}  # before anything is compiled
    return results | {script.__name__: [observe(script, STREAMING), observe(script, None)] for script in SCRIPTS}


@pytest.fixture(scope="module")
def at_ranks(tmp_path_factory):
    """Gives what a function has returned at each of two hosts."""
    results = [rank.result for rank in on_hosts(tmp_path_factory.mktemp("hosts"), everything)]
    return lambda function: [result[function.__name__] for result in results]


@pytest.mark.parametrize("script", SCRIPTS)
def test_all_ranks_see_the_same_weights_after_each_step_and_learn_as_with_ddp(script, at_ranks):
    ((seen, loss, said), (seen_with_ddp, loss_of_ddp, _)), ((other, _, _), _) = at_ranks(script)
    assert_same_bits(seen, other)
    assert not seen[-1].equal(seen_with_ddp[-1])
    assert loss < max(0.2, 2 * loss_of_ddp)  # it begins at 2
    assert "did nothing" not in said
    assert "changed weights" not in said
    assert ("can pass a bound" in said) == (script is clamps_and_decays)
    assert "snapshots" not in said
    assert "no backward pass" not in said
    assert "outside of the wrapper" not in said


def test_both_passes_use_the_workers_own_weights(at_ranks):
    for gradient, expected, used, shown in at_ranks(gradients_and_weights):
        assert_close(gradient, expected)
        assert not used.double().equal(shown)


def test_memory_formats_aliases_and_the_cache_of_autocast_change_no_weights(at_ranks):
    for results in at_ranks(habits):
        assert_close(results["channels_last"][0], results["plain"][0], atol=0.01, rtol=0)
        assert_same_bits(results["autocast and no_grad"][0], results["autocast"][0])
        assert_same_bits(results["plain"][0], results["aliases"][0], results["view changed in place"][0])


def test_habits_that_need_one_set_of_weights_get_one_warning(at_ranks):
    reasons = {
        "autocast and no_grad": "in every step",
        "parameter outside": "outside of",
        "validation": "no backward pass",
    }
    for habit, (_, said) in at_ranks(habits)[0].items():
        assert said.count("all-reduce:compression=eden:2") == (habit in reasons), habit
        assert reasons.get(habit, "") in said


def test_layers_outside_of_the_wrapper_train_with_the_same_weights(at_ranks):
    for inside, outside, said in at_ranks(calls_layers_itself):
        assert_same_bits(inside, outside)
        assert "eden" not in said


def test_forward_sync_buffers_does_not_concern_the_start(at_ranks):
    assert_same_bits(*at_ranks(syncs_buffers_only_at_first))


def test_loaded_weights_last_and_what_was_under_way_is_forgotten(at_ranks):
    for rank, (loaded, later, loss, said) in enumerate(at_ranks(rolled_back)):
        assert_same_bits(loaded, later)
        assert loss.isfinite()
        assert ("the weights of rank 1 are not finite" in said) == (rank == 1)


def test_a_change_that_differs_between_ranks_gets_a_warning(at_ranks):
    (first, said), (second, _) = at_ranks(changed_unequally)
    assert_same_bits(first, second)
    assert "not to the same values at all ranks" in said


def test_a_rank_can_go_on_with_the_bare_model(at_ranks):
    (before, after), _ = at_ranks(trained_on_alone)
    assert after < 0.2 < before


def test_buffers_stay_local_if_the_script_says_so(at_ranks):
    (first, first_mean), (second, second_mean) = at_ranks(own_buffers)
    assert_same_bits(first, second)
    assert not first_mean.equal(second_mean)


def test_buffers_that_a_script_changes_have_the_values_that_ddp_gives_them(at_ranks):
    for (exact, lagging), (exact_with_ddp, decayed_with_ddp) in at_ranks(changes_buffers):
        assert exact == exact_with_ddp
        assert lagging == pytest.approx(decayed_with_ddp, rel=0.1)


def test_all_reduce_gives_all_ranks_a_buffer_that_rank_0_sets(at_ranks):
    for ours, with_ddp in at_ranks(broadcasts_buffers):
        assert_same_bits(ours, with_ddp)


def test_pruned_weights_stay_zero(at_ranks):
    for weight, said in at_ranks(prunes_once):
        assert (weight != 0).equal((torch.arange(8) % 2 == 1).expand(32, 8))
        assert "weights" not in said


def test_an_optimizer_that_communicates_is_refused(at_ranks):
    for error in at_ranks(divides_its_update):
        assert "the ranks communicate within the step of Adam: use the strategy all-reduce" in error


def test_hosts_with_different_snapshots_stream_from_the_weights_of_rank_0(at_ranks):
    first, second = at_ranks(resumes)
    for case in first:
        assert_same_bits(first[case], second[case])


def test_a_script_that_needs_pytorchs_class_gets_its_bits_and_one_line(at_ranks):
    for results in at_ranks(features_of_torch):
        for feature, ((ours, said), (theirs, _)) in results.items():
            assert_same_bits(ours, theirs)
            words = "trains alone from here on" if feature == "trains with LBFGS" else "did nothing"  # after a step
            (line,) = (line for line in said.splitlines() if words in line)
            assert feature in line


def test_streaming_cannot_hand_back_to_pytorch(at_ranks):
    late_join, old_wrapper = at_ranks(too_late)[0]
    assert "use the strategy all-reduce" in late_join
    assert "a newer wrapper" in old_wrapper


def on_larger_hosts():
    streamed = [observe(script, STREAMING) for script in (skips_at_one_host, accumulates, clamps_and_decays)]
    return streamed, [observe(accumulates, strategy)[0] for strategy in ("all-reduce", None)]


def test_hosts_of_two_ranks_keep_the_contract_and_all_reduce_has_the_bits_of_ddp(tmp_path):
    results = [rank.result for rank in on_hosts(tmp_path, on_larger_hosts, per_host=2)]
    first = results[0]
    for streamed, (with_all_reduce, with_ddp) in results:
        assert_same_bits(with_ddp, with_all_reduce)
        for (seen, loss, _), (seen_at_first, _, _) in zip(streamed, first[0], strict=True):
            assert_same_bits(seen_at_first, seen)
            assert loss < 0.2


# ---- in the place of PyTorch's class


def launched(strategy, script):
    replace_ddp(strategy, "run")
    dist.init_process_group("gloo")
    model = network()
    optimizer = adam(model)
    if script == "distribute":
        torch.nn.parallel.DistributedDataParallel(model)  # which it never calls
        with manyhands.distribute(model, optimizer, "all-reduce") as run:
            step(run.model, optimizer)
        return bits(model)
    net = torch.nn.parallel.DistributedDataParallel(model)
    for _ in range(STEPS + 10 * own_rank() * (script == "uneven")):
        step(net, optimizer)
        if script == "gathers":
            dist.all_reduce(torch.ones(1))
    if script in ("tidy", "gathers"):
        dist.destroy_process_group()
    return bits(model)


@pytest.mark.parametrize(("strategy", "script"), [(STREAMING, "tidy"), ("auto", "abrupt")])
def test_a_launched_script_ends_with_a_line_and_a_run_folder(strategy, script, tmp_path):
    first, second = on_hosts(tmp_path, launched, strategy, script)
    assert_same_bits(first.result, second.result)
    for rank in (first, second):
        assert "instead of PyTorch's" in rank.printed.splitlines()[0]
        assert f"in {STEPS} steps, this host has sent" in rank.printed.splitlines()[-1]
        assert "warning" not in rank.printed
    if strategy == STREAMING:
        assert "DDP would have sent 46.2 kB" in first.printed  # 30 times 385 weights of 4 bytes
    record = json.loads((tmp_path / "a/run/run.json").read_text())
    assert (record["status"], record["specification"]["optimizer"]["name"]) == ("finished", "Adam")
    assert RunView.read(tmp_path / "a/run").history[-1]["step"] == STEPS
    page = manyhands.write_report([tmp_path / "a/run"], tmp_path / "report.html").read_text("utf-8")
    assert "those of rank 0 alone" in page
    assert "cluster network" not in page  # nobody has told it
    assert ">epochs<" not in page
    assert ("expect" in " ".join(Contents.read([tmp_path / "a/run"]).answers[0].notes)) == (strategy == "auto")


def test_a_script_can_end_while_its_last_message_is_held_back(tmp_path):
    for rank in on_hosts(tmp_path, launched, STREAMING, "gathers"):
        assert rank.status == 0, rank.printed
        assert f"in {STEPS} steps, this host has sent" in rank.printed.splitlines()[-1]


def test_a_script_with_a_strategy_of_its_own_runs_as_it_is(tmp_path):
    for rank in on_hosts(tmp_path, launched, STREAMING, "distribute"):
        assert rank.status == 0, rank.printed
        (line,) = (line for line in rank.printed.splitlines() if "did nothing" in line)
        assert "strategy of its own" in line


def test_a_rank_that_takes_more_steps_gets_an_error_and_does_not_hang(tmp_path):
    first, second = on_hosts(tmp_path, launched, STREAMING, "uneven")
    assert (first.status, second.status) == (0, 1)
    assert "resume from the same snapshot" in second.printed
    assert "Traceback" not in second.printed


def test_libraries_and_the_compiler_import_the_replacement_but_distribute_does_not():
    program = """
from manyhands.scripts.drop_in.replacement import replace_ddp
replace_ddp("auto")
import manyhands, torch._dynamo.convert_frame as compiler
from manyhands.clusters.processes.means import ddp
from torch.nn.parallel.distributed import DistributedDataParallel
assert DistributedDataParallel is compiler.DistributedDataParallel is manyhands.DistributedDataParallel
assert ddp._pytorchs_class() is DistributedDataParallel.__base__
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("strategy", ["diloco:period=5", "all-reduce:compression=bf16"])
def test_other_strategies_are_refused(strategy):
    with pytest.raises(UserError, match="use auto, streaming-sgd or all-reduce"):
        read_ddp_strategy(strategy)
