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
from manyhands._compat.names.members import find
from manyhands._compat.names.node import FUNCTIONS
from manyhands.clusters.simulated.node import SimulatedNode
from manyhands.nodes.layout import Layout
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


def train_with(kind, strategy, out, monkeypatch):
    """Return the weights of a run on the example's cluster, whose node gets the members of the class ``kind``."""
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples")
    example = importlib.import_module("own_cluster")
    with monkeypatch.context() as patch:
        patch.setattr(example, "AsyncioNode", type("Mine", (kind, example.AsyncioNode), {}))
        specification = mh.Specification(strategy=strategy, cluster=example.Asyncio(), epochs=2, **SMALL)
        return load_file(mh.train(specification, out=out, quiet=True) / "model.safetensors")


class Usual:
    pass


class WithOwnVector:
    """Has the weights elsewhere, as in shared memory."""

    @property
    def weights(self):
        return vars(self).setdefault("vector", self.initial_weights.clone())

    @weights.setter
    def weights(self, value):
        self.weights.copy_(value)


class WithOwnProgress:
    @property
    def progress(self):
        return self.percent / 128

    @progress.setter
    def progress(self, value):
        self.percent = 128 * value


@pytest.mark.slow
@pytest.mark.parametrize("kind", [WithOwnVector, WithOwnProgress])
@pytest.mark.parametrize("strategy", ["all-reduce", "diloco:period=2", "fedavg"])
def test_a_node_may_hold_its_state_itself(kind, strategy, tmp_path, monkeypatch):
    usual = train_with(Usual, strategy, tmp_path / "usual", monkeypatch)
    assert_close(train_with(kind, strategy, tmp_path / "own", monkeypatch), usual, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["eager-diloco:period=1", "streaming-diloco:period=2,fragments=1,overlap=1"])
def test_strategies_ask_the_override_whether_a_mean_has_started(strategy, tmp_path, monkeypatch):
    answers = []

    class Asked:
        @property
        def mean_started(self):
            answers.append(super().mean_started)
            return answers[-1]

    usual = train_with(Usual, strategy, tmp_path / "usual", monkeypatch)
    assert_close(train_with(Asked, strategy, tmp_path / "own", monkeypatch), usual, rtol=0, atol=0)
    assert set(answers) == {False, True}


@pytest.mark.slow
def test_local_sgd_averages_chunks_with_the_override(tmp_path, monkeypatch):
    calls = []

    class InChunks:
        @property
        def works_in_chunks(self):
            return True

        async def average_in_place(self, vector):
            calls.append(self.rank)
            await super().average_in_place(vector)

    usual = train_with(Usual, "local-sgd:period=2", tmp_path / "usual", monkeypatch)
    assert_close(train_with(InChunks, "local-sgd:period=2", tmp_path / "own", monkeypatch), usual, rtol=0, atol=0)
    assert sorted(calls) == [0, 0, 1, 1]


def test_an_override_of_the_weights_counts_once_for_the_node_and_for_its_parts():
    class Doubling(Node):
        @property
        def weights(self):
            return 2 * super().weights

        @weights.setter
        def weights(self, value):
            Node.weights.fset(self, value + 1)

    class Later(Doubling):
        @Doubling.weights.setter
        def weights(self, value):
            Doubling.weights.fset(self, value + 2)

    class OnlyAssigning(Node):
        @Node.weights.setter
        def weights(self, value):
            Node.weights.fset(self, value + 1)

    for kind, expected in ((Doubling, 2), (Later, 6), (OnlyAssigning, 1), (Node, 0)):
        node = make(kind)
        node.storage.weights = torch.zeros_like(node.initial_weights)
        for vector in (node.weights, node.parameters, node.saved_tensors()["weights"]):
            assert vector.unique().tolist() == [expected]


def test_an_override_may_build_on_the_property_of_an_old_member():
    class Mine(Node):
        @Node.model_bytes.getter
        def model_bytes(self):
            return Node.model_bytes.fget(self) + 1

    node = make(Mine)
    assert node.model_bytes == node.storage.model_bytes == node.weights.nbytes + 1


def test_loops_and_batches_follow_the_steps_of_the_override():
    node = make(type("Mine", (Node,), {"steps_per_epoch": property(lambda self: 1)}))
    assert (node.next_batch(1).place, make().next_batch(1).place) == (0, 1)


def test_a_field_that_a_subclass_declares_again_is_that_of_the_run():
    with pytest.warns(UserWarning, match="Mine.(mean_factor|samples_per_worker|wire) hides"):

        @dataclass(eq=False, kw_only=True)
        class Mine(Node):
            layout: Layout
            samples_per_worker: list
            wire: torch.dtype = torch.float16  # the trainer has always replaced this default
            mean_factor: float = 2.0
            completed: int = 1

    node = make(Mine)
    node.timeline.completed += 1
    assert (node.weighting.factor, node.completed, node.saved_numbers()["completed"]) == (2.0, 2, 2)
    assert (node.compressor.wire, node.samples_of(1), node.layout.parameters) == (None, 32, 7850)


@pytest.mark.parametrize("name", FUNCTIONS)
def test_an_override_changes_nothing_for_other_nodes(name):
    function = find(FUNCTIONS[name])
    kind = spying(Node, name, [])
    assert find(FUNCTIONS[name]) is function
    assert function.dispatch(Node) is function.dispatch(SimulatedNode) is function.__wrapped__
    assert function.dispatch(kind) is not function.__wrapped__


def test_an_own_gradient_changes_only_the_mean_of_its_class():
    usual = Node.mean_gradient

    class OwnMean(Node):
        async def mean_gradient(self, batch):
            return await super().mean_gradient(batch)

    assert spying(OwnMean, "gradient", []).mean_gradient is OwnMean.mean_gradient
    assert Node.mean_gradient is SimulatedNode.mean_gradient is usual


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
