"""A cluster's own subclass of `Node` takes the keywords of release 0.5, and its overrides get the same calls."""

import importlib
from dataclasses import dataclass, replace
from functools import partial
from inspect import iscoroutinefunction
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close

import manyhands as mh
from manyhands import Node, lab
from manyhands.trainer.runtime import Runtime
from manyhands.updates.replay import Memory

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated in manyhands", "error::UserWarning")
SMALL = {"task": "mnist-mini/logistic", "workers": 2, "samples": 64, "batch_size": 16}
REQUIRED = "rank role workers servers layout initial_weights plan seed optimizer sampler samples_per_worker decay_mask"


def make(kind=Node):
    runtime = Runtime(lab.prepare(mh.Specification(**SMALL)))
    return runtime.make_nodes(runtime.make_learner(), kind)(0)


def spying(base, name, calls):
    """Return a subclass that notes each call of a method."""

    def method(self, *args, **kwargs):
        calls.append(args or kwargs)
        return getattr(super(kind, self), name)(*args, **kwargs)

    async def coroutine(self, *args):
        return await method(self, *args)

    kind = type("Spy", (base,), {name: coroutine if iscoroutinefunction(getattr(base, name)) else method})
    return kind


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "strategy", "count"),
    [
        ("shards", "parameter-server:servers=2", 8),
        ("number", "push-sum", 6),
        ("reach", "fednova", 2),
        ("reach", "scaffold", 2),
        ("post", "streaming-sgd:period=1", 6),
        ("statistics_aside", "gossip", 4),
        ("gradient", "all-reduce", 0),
        ("gradient", "all-reduce:compression=top-k:0.1", 4),
        ("gradient", "all-reduce:compression=eden:2", 4),
        ("count", "all-reduce:compression=top-k:0.9", 2),
    ],
)
def test_an_override_gets_its_calls_and_super_gives_the_usual_weights(name, strategy, count, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples")
    example, calls = importlib.import_module("own_cluster"), []
    length = {"rounds" if strategy in ("fednova", "scaffold") else "epochs": 1}
    specification = mh.Specification(strategy=strategy, cluster=example.Asyncio(), **SMALL, **length)
    usual = load_file(mh.train(specification, out=tmp_path / "usual") / "model.safetensors")
    monkeypatch.setattr(example, "AsyncioNode", spying(example.AsyncioNode, name, calls))
    assert_close(load_file(mh.train(specification, out=tmp_path / "own") / "model.safetensors"), usual, rtol=0, atol=0)
    assert len(calls) == count


def test_a_replay_memory_draws_with_the_override():
    class Mine(Node):
        def draw(self, size, shares, *purpose):
            return 7 - super().draw(size, shares, *purpose)

    def places(kind):
        steps = torch.ones(8, 2, 3), torch.ones(8, 5)
        memory = Memory(make(kind), 8, steps)
        memory.add(steps)
        return memory.draw(4, 0, 0.6, 0.4).places

    assert places(Mine).equal(7 - places(Node))


@pytest.mark.parametrize("names", [["average"], ["average", "by_weight"], ["by_weight", "average"]], ids=str)
def test_gradients_are_weighted_with_the_override_of_average(names):
    kind, calls = Node, []
    for name in names:
        kind = spying(kind, name, calls)
    assert make(kind).by_weight(torch.ones(2), torch.tensor([1.0, 3.0])) == [0.5, 1.5]
    assert len(calls) == len(names)


@pytest.mark.parametrize("name", ["count", "kept"])
def test_the_loss_scaler_uses_the_overrides(name):
    node = make(spying(Node, name, calls := []))
    node.scales_loss = True
    assert not node.scaler.accepts(torch.tensor(torch.inf))
    assert (len(calls), node.account.figures) == (1, {"overflows": 1})


@dataclass(eq=False, kw_only=True)
class WithField(Node):
    room: str = "hall"

    def __post_init__(self):
        self.size = len(self.weights)


class WithInit(WithField):
    def __init__(self, *, layout, **fields):
        super().__init__(layout=layout, **fields)


@pytest.mark.parametrize("kind", [Node, WithField, WithInit])
def test_a_node_takes_the_old_keywords(kind):
    model = make()
    fields = {name: getattr(model, name) for name in REQUIRED.split()}
    node = kind(**fields, completed=3, wire=torch.bfloat16, state={"mass": torch.ones(1)}, ties=())
    assert (node.saved_numbers()["completed"], node.kept("mass"), len(node.next_batch())) == (3, 1, 16)
    assert node.rounded(node.weights).dtype == torch.bfloat16
    for one in (node, model):
        one.step(torch.ones_like(one.parameters))
    assert node.weights.equal(model.weights)
    with pytest.raises(TypeError, match="colour"):
        kind(**fields, colour=1)
    with pytest.raises(TypeError, match="plan"):
        kind(layout=model.layout)


def test_an_old_keyword_changes_only_the_new_node():
    node = make(partial(WithField, completed=2))
    assert (replace(node, completed=3).saved_numbers()["completed"], node.saved_numbers()["completed"]) == (3, 2)
