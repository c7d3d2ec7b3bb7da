"""Strategies that apply an option where no node sees it, and options with the names of inner members."""

from dataclasses import make_dataclass

import pytest
import torch
from unusual_programs import as_of_an_earlier_release, assert_same_weights, specify, task

import manyhands as mh
from manyhands.strategies import FedAvg, FedBN, FedPer, FedRep, Gossip, Moon

pytestmark = pytest.mark.slow
MOMENTUM = {"optimizer": "sgd:momentum=0.9", "lr": 0.1}


class HeavyBall(mh.Strategy):
    async def worker(self, node):
        async for batch in node.batches():
            gradient = await node.mean_gradient(batch)
            velocity = node.kept("velocity", torch.zeros_like(gradient)).mul_(0.9).add_(gradient)
            self.step(node, velocity)

    def step(self, node, velocity):
        node.parameters.sub_(node.lr * velocity)


def test_momentum_by_hand_finishes_with_a_warning_that_the_report_shows(train, tmp_path):
    study = mh.compare([specify(strategy=HeavyBall(), **MOMENTUM)], task=task(), out=tmp_path / "study", quiet=True)
    (run,) = study.runs
    assert_same_weights(run, train(strategy="all-reduce", **MOMENTUM))
    assert "heavy-ball seems to ignore --optimizer" in str(run.warnings)
    assert "heavy-ball seems to ignore --optimizer" in study.summary


def test_such_a_run_of_an_earlier_release_can_be_resumed_and_can_grow(train, tmp_path):
    def interrupt(row):
        if row["completed"] == 2:
            raise KeyboardInterrupt

    folder, options = tmp_path / "stopped", {"strategy": HeavyBall(), **MOMENTUM}
    with pytest.raises(KeyboardInterrupt):
        mh.train(specify(epochs=3, **options), task=task(), out=folder, observer=interrupt, quiet=True)
    (run,) = as_of_an_earlier_release([mh.RunView.read(folder)])
    mh.resume(folder, task=task(), quiet=True)
    assert_same_weights(run, train(strategy="all-reduce", epochs=3, **MOMENTUM))
    mh.train(specify(epochs=4, **options), task=task(), out=folder, quiet=True)
    assert_same_weights(run, train(strategy="all-reduce", epochs=4, **MOMENTUM))


def test_the_advice_of_that_warning_ends_it(train):
    class Stating(HeavyBall):
        def step(self, node, velocity):
            node.applied("optimizer")
            super().step(node, velocity)

    class OwnStep(FedAvg):
        def local_step(self, model, optimizer, batch, local):
            model.zero_grad()
            (loss := local.task_loss(model, batch)).backward()
            torch.optim.SGD(model.parameters(), optimizer.param_groups[0]["lr"], momentum=0.9).step()
            return loss

        def update(self, node, mean, clients):
            node.applied("optimizer")
            super().update(node, mean, clients)

    assert not train(strategy=Stating(), **MOMENTUM).warnings
    assert not train(strategy=OwnStep(), **MOMENTUM).warnings
    assert not train(strategy=HeavyBall(), lr=0.1).warnings


def test_an_optimizer_that_is_used_only_later_leaves_no_warning(train):
    class Late(mh.Strategy):
        async def worker(self, node):
            async for batch in node.batches():
                gradient = await node.mean_gradient(batch)
                if batch.epoch:
                    node.step(gradient)
                else:
                    node.parameters.sub_(node.lr * gradient)

    assert not train(strategy=Late(), **MOMENTUM).warnings


NAMES = {"algorithm": "second", "symmetric": True, "family": "normal", "shown": True, "sharded": True}
NAMES |= {"contrastive": True, "pools_data": True, "own_step": 3, "method": "mean", "rounds": 3, "facts": 1}


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("parent", [FedAvg, Gossip])
def test_options_may_have_inner_names(parent, train):
    options = [(name, type(default), default) for name, default in NAMES.items()]
    kind = make_dataclass(
        "Mine", options, bases=(parent,), namespace={"__module__": __name__}, frozen=True, kw_only=True
    )
    run = train(strategy=kind())
    assert_same_weights(run, train(strategy=parent()))
    assert run.specification["strategy"]["algorithm"] == "second"


@pytest.mark.parametrize(("value", "expected"), [("second", "ppo"), ("a2c", "a2c")])
def test_an_option_chooses_how_to_learn_from_actions_only_if_it_names_a_way(value, expected):
    members = {"__module__": __name__}
    kind = make_dataclass("Mine", [("algorithm", str, value)], bases=(Gossip,), namespace=members, frozen=True)
    point = mh.StartingPoint(mh.Specification(task="cartpole/mlp", strategy=kind(), workers=2))
    assert point.algorithm.name == expected


@pytest.mark.parametrize(
    ("parent", "name", "value"),
    [
        (FedPer, "personal_layers", 2),
        (FedRep, "personal_layers", (0, 1)),
        (FedBN, "personal_layers", True),
        (Moon, "head", 128),
    ],
)
def test_an_option_with_numbers_is_not_taken_for_names_of_layers(parent, name, value, train):
    members, kind = {"__module__": __name__}, tuple[int, ...] if isinstance(value, tuple) else type(value)
    mine = make_dataclass("Mine", [(name, kind, value)], bases=(parent,), namespace=members, frozen=True, kw_only=True)
    assert_same_weights(train(strategy=mine()), train(strategy=parent()))
