"""Code that was written for a model inside ``DataParallel`` or ``torch.compile``."""

from collections import OrderedDict
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim.lr_scheduler import StepLR
from unusual_programs import assert_same_weights, specify, task, weights_of

import manyhands as mh
from manyhands import lab
from manyhands.strategies import FedAvg

pytestmark = pytest.mark.slow

WRAPPERS = {"module.": nn.DataParallel, "_orig_mod.": partial(torch.compile, backend="eager")}


def named_network():
    return nn.Sequential(OrderedDict(backbone=nn.Linear(6, 8), bend=nn.ReLU(), head=nn.Linear(8, 3)))


def parallel_network():
    return nn.DataParallel(named_network())


def freezing(prefix):
    def optimizer(model):
        named = dict(model.named_parameters())
        backbone = [named.pop(name) for name in list(named) if name.startswith(f"{prefix}backbone")]
        return torch.optim.SGD([{"params": backbone, "lr": 0.0}, {"params": list(named.values())}], lr=0.3)

    return optimizer


@pytest.mark.parametrize("prefix", WRAPPERS)
def test_an_optimizer_finds_its_groups_by_their_prefix(prefix, train):
    model = named_network()
    own = task(WRAPPERS[prefix](model), optimizer=freezing(prefix))
    run = train(own)
    assert weights_of(run)["backbone.weight"].equal(model.backbone.weight)
    assert_same_weights(run, train(task(model, optimizer=freezing(""))))
    assert lab.evaluate(run.folder, task=own).loss == pytest.approx(run.history[-1]["test_loss"])
    WRAPPERS[prefix](model).load_state_dict(mh.load_model(run.folder, task=own).module.state_dict())


@pytest.mark.parametrize("strategy", ["pipeline", "zero:stage=3", "tensor-parallel", "fedper", "moon"])
def test_a_wrapped_model_with_own_code_can_be_divided(strategy, train):
    own = partial(task, optimizer=freezing("module."))
    runs = (train(own(model), strategy=strategy, optimizer="sgd") for model in (parallel_network, named_network))
    assert_same_weights(*runs)


def test_a_scheduler_and_real_processes_keep_the_groups(train):
    def own(model, prefix):
        return task(model, optimizer=freezing(prefix), scheduler=partial(StepLR, step_size=1, gamma=0.5))

    expected = train(own(named_network, ""))
    assert_same_weights(train(own(parallel_network, "module.")), expected)
    assert_same_weights(train(own(parallel_network, "module."), cluster="processes"), expected)


def test_clients_keep_the_norm_layers_of_a_wrapped_model(train):
    def normalised():
        return nn.Sequential(nn.BatchNorm1d(6), named_network())

    models = normalised, lambda: nn.DataParallel(normalised())
    assert_same_weights(*(train(task(model, optimizer=freezing("")), strategy="fedbn") for model in models))


def test_a_wrapper_may_be_inside_the_model(train):
    run = train(task(lambda: nn.Sequential(parallel_network())))
    assert run.history[-1]["test_loss"] == pytest.approx(train(task(named_network)).history[-1]["test_loss"])


def test_a_step_can_follow_the_wrappers_to_their_end(train):
    def step(model, batch):
        for _ in range(3):
            model = getattr(model, "module", model)
        assert not hasattr(model, "module")
        return F.cross_entropy(model(batch[0]), batch[1])

    assert_same_weights(train(task(parallel_network, step=step)), train(task(named_network)))


class Looking(FedAvg):
    def local_loss(self, model, batch, local):
        assert "module.head.weight" in model.state_dict()
        return local.task_loss(model.module, batch)


def test_a_strategy_sees_the_wrapper_and_is_compared_with_the_others(tmp_path):
    runs = [specify(strategy="single", workers=1), specify(strategy="fedavg"), specify(strategy=Looking())]
    study = mh.compare(runs, task=task(parallel_network), out=tmp_path, jobs=1, quiet=True)
    by_name = {run.strategy: run for run in study.runs}
    assert_same_weights(by_name["looking"], by_name["fedavg"])
    assert all(all(row.series.baselines) for row in study.contents.rows if not row.series.is_baseline)


@pytest.mark.parametrize("fields", [{}, {"optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=0.05)}])
@pytest.mark.parametrize("layers", ["module.head", "head"])
def test_lora_takes_a_name_with_or_without_its_prefix(layers, fields, train):
    run = train(task(parallel_network, **fields), lora=f"rank=2,layers={layers}")
    assert_same_weights(run, train(task(named_network, **fields), lora="rank=2,layers=head"))


def test_the_hook_of_a_wrapper_still_runs(train):
    def doubling(model):
        model.register_forward_hook(lambda _, __, outputs: 2 * outputs)
        return model

    assert_same_weights(
        train(task(lambda: doubling(parallel_network()))), train(task(lambda: doubling(named_network())))
    )


def test_a_wrapped_lightning_module_has_its_own_step(train):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = named_network()

        def training_step(self, batch, number):
            self.log("loss", loss := F.cross_entropy(self.network(batch[0]), batch[1]))
            return loss

    wrapped = task(lambda: WRAPPERS["_orig_mod."](Module()), optimizer=freezing("_orig_mod.network."))
    assert_same_weights(train(wrapped), train(task(Module, optimizer=freezing("network."))))
