"""Launched scripts whose ranks have begun differently. Only those that would train two models are stopped."""

import importlib
import os
import sys
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.optim import optimizer as optimizers

from hosts import LivingHosts, own_rank
from manyhands.scripts.job.place import DIFFERENCE, Place
from manyhands.scripts.ranks import same_model
from manyhands.scripts.ranks.same_start import counters_in, holds_training

pytestmark = [pytest.mark.slow, pytest.mark.unix]
STEPS, ARGUMENTS = 12, "the script's arguments differ"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with LivingHosts(tmp_path_factory.mktemp("hosts")) as living:
        yield living


class Stop(Exception):
    pass


class PlaceWithoutAgent(Place):
    def stop_script(self, reason):
        raise Stop(reason)


def network(seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    torch.manual_seed(100 + own_rank())
    return model


def sgd(model, **options):
    return torch.optim.SGD(model.parameters(), **{"lr": 0.1, "momentum": 0.5} | options)


def backward(net):
    net.zero_grad()
    inputs = torch.randn(8, 8)
    (net(inputs) - inputs[:, :1]).square().mean().backward()


def fit(net, optimizer, after_backward=lambda step: None):
    """Yield after each step, where a script may save."""
    for step in range(1, STEPS + 1):
        backward(net)
        after_backward(step)
        optimizer.step()
        yield


def snapshot(make_optimizer=sgd, **counters):
    """Return one without taking a step, which the check would see."""
    optimizer = make_optimizer(model := network(seed=1))
    for parameter in model.parameters():
        ones = torch.ones_like(parameter)
        optimizer.state[parameter] = {"momentum_buffer": ones}
        if isinstance(optimizer, torch.optim.Adam):
            optimizer.state[parameter] = {"step": torch.tensor(9.0), "exp_avg": ones, "exp_avg_sq": ones.clone()}
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict(), **counters}


def resume(model, optimizer, saved):
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])


def other_arguments():
    os.environ[DIFFERENCE] = ARGUMENTS if own_rank() else ""


# ---- mistakes. A script gets the function that stands for torch.load


def snapshot_at_one_host(note_file):
    net = DistributedDataParallel(model := network())
    optimizer = sgd(model)
    if own_rank() == 0:
        note_file("snapshot.pt", saved := snapshot(epoch=8))
        resume(model, optimizer, saved)
    return fit(net, optimizer)


def pickled_snapshot_before_the_wrapper(_):
    optimizer = sgd(model := network(), nesterov=True, foreach=True)  # which overwrites the gradients
    if own_rank() == 1:
        resume(model, optimizer, snapshot(lambda model: sgd(model, nesterov=True, foreach=True)))
    return fit(DistributedDataParallel(model), optimizer)


def snapshot_at_one_host_without_ddp(_):
    model = network()
    if own_rank() == 0:
        model.load_state_dict(snapshot()["model"])
    return fit(model, sgd(model), lambda step: [dist.all_reduce(parameter.grad) for parameter in model.parameters()])


def rate_from_the_environment_with_a_closure(_):
    net = DistributedDataParallel(network())
    optimizer = sgd(net, lr=[0.1, 0.2][own_rank()])
    return (optimizer.step(lambda: backward(net)) for _ in range(STEPS))


def argument_that_matters_late(_):
    other_arguments()
    net = DistributedDataParallel(network())

    def clip(step):
        nn.utils.clip_grad_norm_(net.parameters(), 0.01 if step >= 9 and own_rank() else 100)

    return fit(net, sgd(net), clip)


def module_that_is_imported_by_its_name(_):
    Path("recipe.py").write_text(f"scale = {own_rank()}")
    with patch.object(sys, "path", [os.getcwd(), *sys.path]):
        importlib.import_module("recipe")
    return fit(model := network(), sgd(model))


def read_settings(files):
    """Read files that were there before the script. Each host has one of the two texts."""
    for name, texts in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path("part").write_text(texts[own_rank()])
        Path("part").replace(name)
        Path(name).read_text()
    net = DistributedDataParallel(network())
    return fit(net, sgd(net))


def settings_that_change_only_the_data(_):
    files = {"base.yaml": ["crop: 32", "crop: 28"], "config.json": ['"/data/v1"', '"/data/v2"']}
    return read_settings(files | {"data.toml": ["'new/train'", "'old/train'"]})


def two_versions_of_one_file(note_file):
    note_file("last.pt", snapshot(epoch=8 - own_rank()))
    return fit(model := network(), sgd(model))


def only_one_worker_resumes(_):
    optimizer = torch.optim.Adam((model := network()).parameters())
    if own_rank() == 0:
        resume(model, optimizer, snapshot(lambda model: torch.optim.Adam(model.parameters())))
    return fit(model, optimizer)


MISTAKES = {
    "snapshot_at_one_host": (0, "rank 0 has loaded snapshot.pt with epoch 8, but rank 1 nothing"),
    "pickled_snapshot_before_the_wrapper": (1, "rank 0 has loaded nothing, but rank 1 a snapshot"),
    "snapshot_at_one_host_without_ddp": (0, "the weights differ between ranks 0 and 1"),
    "rate_from_the_environment_with_a_closure": (1, "`lr` of SGD is 0.1 at rank 0, but 0.2 at rank 1"),
    "argument_that_matters_late": (9, ARGUMENTS),
    "module_that_is_imported_by_its_name": (0, "differ between ranks 0 and 1: recipe.py"),
    "settings_that_change_only_the_data": (0, "ranks 0 and 1: base.yaml, config.json, data.toml"),
    "two_versions_of_one_file": (0, "last.pt with epoch 8, but rank 1 last.pt with epoch 7"),
    "only_one_worker_resumes": (0, "would train from different checkpoints"),
}
"""the steps after which rank 0 may have saved, and the reason for the stop"""


# ---- right scripts, all of which have other arguments at each host


def first_rank_loads_for_all(note_file):
    model = network()
    if own_rank() == 0:
        note_file("pretrained.pt", saved := snapshot()["model"])
        model.load_state_dict(saved)
    return fit(DistributedDataParallel(model), sgd(model))


def weight_noise(_):
    net = DistributedDataParallel(network())
    optimizer, weights = sgd(net), net.module[0].weight.data
    for _ in range(STEPS):
        weights += (noise := 0.1 * torch.randn_like(weights))
        backward(net)
        weights -= noise
        yield optimizer.step()


def embedding_with_max_norm(_):
    model = network()
    model.insert(0, nn.Embedding(50, 8, max_norm=1))
    net, optimizer = DistributedDataParallel(model), sgd(model, weight_decay=0.01)
    for _ in range(STEPS):
        optimizer.zero_grad()
        net(torch.randint(50, (8,))).square().mean().backward()
        yield optimizer.step()


def sharded_optimizer(_):
    net = DistributedDataParallel(network())
    return fit(net, ZeroRedundancyOptimizer(net.parameters(), torch.optim.Adam))


def workers_with_their_own_weights_and_files(note_file):
    optimizer = torch.optim.Adam((model := network()).parameters())
    saved = snapshot(lambda model: torch.optim.Adam(model.parameters()), epoch=3)
    for state in saved["optimizer"]["state"].values():
        state["step"] -= own_rank()  # its scaler has skipped one
    note_file(f"worker-{own_rank()}.pt", saved)
    resume(model, optimizer, saved)
    return fit(model, optimizer)


def each_rank_tries_its_own_rate_on_the_same_batches(_):
    model = network()
    torch.manual_seed(0)
    return fit(model, sgd(model, lr=[0.01, 0.02][own_rank()]))


def only_the_first_rank_has_an_optimizer(_):
    patch.object(same_model, "PATIENCE", 0.1).start()
    net = DistributedDataParallel(network())
    optimizer = sgd(net) if own_rank() == 0 else None
    for _ in range(STEPS):
        backward(net)
        yield optimizer and optimizer.step()
        for parameter in net.parameters():
            dist.broadcast(parameter.data, 0)


def noise_of_a_sampler_without_any_other_difference(_):
    del os.environ[DIFFERENCE]
    net = DistributedDataParallel(network())
    return fit(net, sgd(net), lambda step: net.module[0].weight.data.add_(0.01 * torch.randn(16, 8)))


def each_host_has_its_own_paths_data_and_outputs(_):
    Path("written.yaml").write_text(f"rank: {own_rank()}")
    Path("written.yaml").read_text()
    own = dict.fromkeys([".env", "data/train.json", "data/train.txt", "logs/hparams.yaml"], "01")
    own |= {"confocal/labels.json": "01"}
    Path("part").write_text(f"{own_rank()}")
    Path("part").replace("args.json")  # of an earlier start
    Path("args.json").write_text(Path("args.json").read_text())
    return read_settings(own | {"paths.yaml": ["data: /mnt/ssd/cifar/\r\n", "data: ~/cifar/"]})


RIGHT = [
    each_host_has_its_own_paths_data_and_outputs,
    first_rank_loads_for_all,
    weight_noise,
    embedding_with_max_norm,
    sharded_optimizer,
    workers_with_their_own_weights_and_files,
    each_rank_tries_its_own_rate_on_the_same_batches,
    only_the_first_rank_has_an_optimizer,
    noise_of_a_sampler_without_any_other_difference,
]


def launch(name, last_step):
    """Return the steps that a script ends, and why it is stopped. No rank goes on beyond the ``last_step``."""
    store = dist.PrefixStore(name, same_model._store())
    with ExitStack() as undo:
        for owner, member in ((nn.Module, "load_state_dict"), (torch.optim.Optimizer, "load_state_dict")):
            undo.enter_context(patch.object(owner, member, getattr(owner, member)))
        for changed in (optimizers._global_optimizer_pre_hooks, optimizers._global_optimizer_post_hooks, os.environ):
            undo.enter_context(patch.dict(changed))
        undo.enter_context(patch.multiple(same_model, _store=lambda: store, PATIENCE=60))
        undo.callback(sys.modules.pop, "recipe", None)
        (check := same_model.ModelCheck(PlaceWithoutAgent(os.getcwd(), 0, "", "", 0, own_rank(), 2, 2))).install()
        if name not in MISTAKES:
            other_arguments()
        steps, script = count(), globals()[name](check.loads.note_file)
        try:
            for _ in zip(range(last_step), script, steps, strict=False):
                pass
        except Stop as stop:
            return next(steps), str(stop)
        finally:
            patch.stopall()
        return next(steps), ""


@pytest.mark.parametrize("name", MISTAKES)
def test_rank_0_is_stopped_before_it_can_save_a_step_with_different_weights(name, hosts, tmp_path):
    expected, words = MISTAKES[name]
    (steps, reason), _ = hosts.call(tmp_path, launch, name, expected + 1)
    assert steps == expected
    assert words in reason
    assert "--skip-checks" in reason


@pytest.mark.parametrize("name", [script.__name__ for script in RIGHT])
def test_a_right_script_goes_on(name, hosts, tmp_path):
    assert hosts.call(tmp_path, launch, name, STEPS) == [(STEPS, "")] * 2


def test_data_with_a_number_of_steps_is_no_checkpoint():
    assert not holds_training({"num_steps": 7, "data": {"x": [1]}})
    for content in ({"0.weight": 1}, {"epoch": 1, "model": {"weight": 1}}, {"state": {}, "param_groups": []}):
        assert holds_training(content)


def test_counters_are_found_in_the_usual_checkpoints():
    content = {"EPOCHS_RUN": 8, "iter_num": 3, "global_step": 2, "filters": 4, "epoch_loss": 0.5, 1: 2}
    assert counters_in(content) == {"EPOCHS_RUN": 8, "iter_num": 3, "global_step": 2}
    assert counters_in([1]) == {}
