"""What a strategy can ask of its node, with a cluster that notes what it is asked and answers from a list."""

import json
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass, field, replace
from inspect import isfunction
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from manyhands.clusters.processes.node import ProcessNode
from manyhands.clusters.simulated.node import SimulatedNode
from manyhands.nodes.accounts.meter import WorkMeter
from manyhands.nodes.batch_source import BatchSource
from manyhands.nodes.cluster_calls import ClusterCalls
from manyhands.nodes.compressor import Compressor
from manyhands.nodes.layout import Layout
from manyhands.nodes.message import NOTHING, Message
from manyhands.nodes.node import Node
from manyhands.nodes.node_setup import NodeSetup
from manyhands.nodes.storage import Storage
from manyhands.nodes.timeline import Timeline
from manyhands.nodes.weighting import Weighting
from manyhands.optim.optimizers import SGD
from manyhands.optim.schedule import Cosine, TrainingPlan
from manyhands.tasks.sampler import Sampler
from manyhands.utils.errors import RunError


@dataclass(eq=False, kw_only=True)
class Asked(Node):
    """Never waits."""

    asked: list[tuple[str, int | None]] = field(default_factory=list)
    messages: Iterator[Message | None] = field(default_factory=lambda: iter(()))

    async def _end_round(self) -> None:
        self.asked.append(("rest", None))

    async def send(self, to: int, *tensors: Tensor, tag: int = 0) -> None:
        self.asked.append(("send", to))

    async def _next_message(self, source: int | None, until: float | None = None) -> Message | None:
        self.asked.append(("receive", source))
        return next(self.messages)

    async def _train(self, *_: Any) -> bool:
        """Are halted."""
        self.weights += 1
        return False


def make_node(
    rank: int = 0, workers: int = 3, servers: int = 1, optimizer: SGD | None = None, kind: type[Asked] = Asked
) -> Asked:
    """A node of a model with four parameters and two buffers, in a plan of three epochs of two steps."""
    works = rank < workers
    plan = TrainingPlan(total=3, steps_per_epoch=2, lr=0.5, schedule=Cosine())
    timeline = Timeline(plan=plan)
    meter = WorkMeter(rank=rank, timeline=timeline)
    storage = Storage(meter=meter, layout=Layout(parameters=4, buffers=2), initial_weights=torch.arange(6.0))
    return kind(
        rank=rank,
        role="worker" if works else "server",
        workers=range(workers),
        servers=range(workers, workers + servers),
        seed=0,
        optimizer=optimizer or SGD(),
        setup=NodeSetup(samples_per_worker=[5] * workers),
        timeline=timeline,
        batch_source=BatchSource(timeline=timeline, sampler=Sampler(np.arange(5), 2, 0, rank) if works else None),
        storage=storage,
        compressor=Compressor(storage=storage, meter=meter, rank=rank, workers=range(workers), seed=0),
        weighting=Weighting(storage=storage),
        meter=meter,
    )


def carry_out(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a strategy's coroutine, which never waits, to its end; its result."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("it waits")


@pytest.mark.parametrize("kind", [SimulatedNode, ProcessNode])
def test_each_cluster_does_what_a_node_leaves_to_it(kind: type[Node]) -> None:
    methods = {name: own for name, own in vars(ClusterCalls).items() if isfunction(own)}
    left = {
        name for name, method in methods.items() if {"NotImplementedError", "missing"} & {*method.__code__.co_names}
    }
    assert {"_gradient", "send", "_end_round", "halt"} < left
    assert not [name for name in left if getattr(kind, name) is methods[name]]


def test_each_node_has_weights_of_its_own() -> None:
    one, other = make_node(0), make_node(1)
    one.weights += 1
    assert other.weights.tolist() == [0, 1, 2, 3, 4, 5]
    assert (one.parameters.tolist(), one.buffers.tolist()) == ([1, 2, 3, 4], [5, 6])
    one.buffers = torch.tensor([7.0, 8.0])
    assert one.weights.tolist() == [1, 2, 3, 4, 7, 8]


def test_setting_the_weights_copies_into_the_vector_that_the_model_looks_at() -> None:
    node = make_node()
    vector, given = node.weights, torch.zeros(6)
    node.weights = given
    given += 1
    assert node.weights is vector
    assert not vector.any()


def test_a_client_forgets_weights_that_are_not_its_own() -> None:
    client, server = make_node(0), make_node(3)
    client.storage.keeps_weights, client.timeline.evaluates_after = False, lambda completed: completed % 2 == 0
    for node in (client, server):
        node.weights = torch.ones(6)
    client.storage.forget(2)
    assert client.weights.tolist() == [1] * 6, "an evaluation is to look at them"
    client.storage.forget(3)
    server.storage.forget(3)
    server.storage.forget()
    assert not client.storage.holds_weights
    assert server.weights.tolist() == [1] * 6
    client.weights = torch.arange(12.0)[::2]
    assert client.weights.tolist() == [0, 2, 4, 6, 8, 10]
    assert client.weights.is_contiguous()
    client.storage.forget()
    assert client.weights.tolist() == [0, 1, 2, 3, 4, 5], "those that all begin with"


def test_a_step_moves_the_parameters_and_no_buffers() -> None:
    node = make_node(optimizer=SGD(momentum=0.9))
    for expected in ([-0.5, 0.5, 1.5, 2.5, 4, 5], [-1.45, -0.45, 0.55, 1.55, 4, 5]):
        node.step(torch.ones(4))
        assert node.weights.tolist() == pytest.approx(expected)
    assert node.storage.optimizer_state["momentum"].tolist() == pytest.approx([1.9] * 4)


def test_vector_arithmetic_is_put_on_the_account() -> None:
    node = make_node()
    node.step(torch.ones(4))
    assert node.vector_bytes == 3 * 16  # read weights and gradient, write weights
    node.average([torch.ones(6), torch.zeros(6)])
    assert node.vector_bytes == 3 * 16 + 2 * 3 * 24


@pytest.mark.slow
@settings(derandomize=True, deadline=None)
@given(st.lists(st.tuples(st.floats(-10, 10), st.floats(0.1, 10)), min_size=1, max_size=10))
def test_an_average_is_numpys(pairs: list[tuple[float, float]]) -> None:
    values, weights = zip(*pairs, strict=True)
    tensors = [torch.full((2,), value) for value in values]
    mean = make_node().average(tensors, list(weights))
    assert mean.tolist() == pytest.approx([np.average(values, weights=weights)] * 2, rel=1e-5, abs=1e-5)
    assert make_node().average(tensors).tolist() == pytest.approx([np.mean(values)] * 2, rel=1e-5, abs=1e-5)
    assert [tensor[0].item() for tensor in tensors] == pytest.approx(values)


def test_the_cluster_evaluates_before_the_first_epoch_and_after_each() -> None:
    async def loop(node: Node) -> list[Any]:
        return [(epoch, node.progress, node.completed) async for epoch in node.epochs()]

    node = make_node()
    assert carry_out(loop(node)) == [(0, 0, 0), (1, pytest.approx(1 / 3), 1), (2, pytest.approx(2 / 3), 2)]
    assert node.asked == [("rest", None)] * 4
    assert (node.completed, node.progress) == (3, 1)


def test_a_resumed_node_goes_on_where_it_was() -> None:
    async def loop(node: Node) -> list[int]:
        return [step async for step in node.steps()]

    node = make_node()
    node.restore(make_node().saved_numbers() | {"completed": 2}, {})
    assert carry_out(loop(node)) == [4, 5]
    assert len(node.asked) == 1


def test_batches_know_their_step_and_the_rate_follows_it() -> None:
    async def loop(node: Node) -> list[Any]:
        return [(b.step, b.number, len(b), b.ends_epoch, node.lr) async for b in node.batches()]

    seen = carry_out(loop(make_node()))
    assert [each[:4] for each in seen] == [(i, i, 2, i % 2 == 1) for i in range(6)]
    assert [each[4] for each in seen] == pytest.approx([Cosine().factor(i / 6) / 2 for i in range(6)])


def test_the_last_batch_of_an_epoch_has_the_rest() -> None:
    """The default counts this worker's own batches; shared steps have a number."""
    node = make_node()
    node.plan = replace(node.plan, last_batch=1)
    assert [len(node.next_batch()) for _ in range(5)] == [2, 1, 2, 1, 2]
    assert [len(node.next_batch(number // 3)) for number in range(6)] == [2, 2, 2, 1, 1, 1]


def test_local_batches_are_whole_passes() -> None:
    batches = make_node().local_batches(2)
    assert [len(batch) for batch in batches] == [2, 2, 1] * 2
    assert [batch.number for batch in batches] == list(range(6))


def test_a_choice_is_the_same_at_every_node_and_another_for_every_purpose() -> None:
    chosen = make_node(0).choose(range(100), 10, "cohort", 4)
    assert chosen == make_node(2).choose(range(100), 10, "cohort", 4) == sorted(set(chosen))
    assert len(chosen) == 10
    assert chosen != make_node(0).choose(range(100), 10, "cohort", 5)
    assert make_node().choose([7, 8, 9], 3) == [7, 8, 9]


def test_mixing_sends_to_the_neighbours_and_averages_what_they_send() -> None:
    node = make_node(rank=1)
    node.messages = iter([Message(source, (torch.full((6,), 10.0 * source),)) for source in (0, 2)])
    mixed = carry_out(node.mix({0: 0.25, 1: 0.5, 2: 0.25}))
    assert mixed.tolist() == [5.0, 5.5, 6.0, 6.5, 7.0, 7.5]
    assert node.asked == [("send", 0), ("send", 2), ("receive", 0), ("receive", 2)]
    assert node.weights.tolist() == [0, 1, 2, 3, 4, 5], "mixing itself changes nothing"


def test_gathered_messages_come_in_the_order_asked_for() -> None:
    node = make_node(3)
    node.messages = iter([Message(source, (torch.tensor(source),)) for source in (2, 0, 1)])
    assert [int(tensor) for (tensor,) in carry_out(node.gather([2, 0, 1]))] == [2, 0, 1]
    assert node.asked == [("receive", 2), ("receive", 0), ("receive", 1)]


def test_a_listening_node_stops_when_the_coordinators_have_finished() -> None:
    async def listen(node: Node) -> int:
        heard = 0
        async for (tensor,) in node.incoming(node.server):
            heard += int(tensor)
        return heard

    node = make_node()
    node.messages = iter([Message(3, (torch.tensor(1),)), Message(3, (torch.tensor(2),)), None])
    assert carry_out(listen(node)) == 3
    assert node.asked == [("receive", 3)] * 3


def test_waiting_for_a_message_that_will_not_come_is_an_error() -> None:
    node = make_node(1)
    node.messages = iter([None])
    with pytest.raises(RunError, match="node 1 waits for a message that will not come: the coordinators have finished"):
        carry_out(node.receive(0))


@pytest.mark.parametrize("loss", [float("nan"), float("inf"), -float("inf")])
def test_a_loss_that_is_no_number_ends_the_run_and_names_step_and_worker(loss: float) -> None:
    with pytest.raises(RunError, match=rf"the loss is {loss} at step 7 of worker 2: .*--lr \(now 0.5\)"):
        make_node(2).meter.note_loss(loss, 8, step=7)


def test_losses_add_up_by_samples() -> None:
    node = make_node()
    node.meter.note_loss(1.0, 8, step=0)
    node.meter.note_loss(4.0, 4, step=1)
    assert (node.account.samples, node.account.loss_sum / node.account.loss_samples) == (12, 2.0)


def states(node: Node) -> tuple[Any, dict[str, list[float]]]:
    tensors: dict[str, Tensor] = node.saved_tensors()
    return node.saved_numbers(), {name: tensor.tolist() for name, tensor in tensors.items()}


def test_what_is_kept_makes_a_node_whole_again() -> None:
    node, copy = make_node(optimizer=SGD(momentum=0.5)), make_node(optimizer=SGD(momentum=0.5))
    node.next_batch()
    node.step(torch.ones(4))
    node.state["control"] = torch.tensor([3.0])
    node.completed, node.progress = 1, 0.3
    node.account.ledger.compute, node.account.ledger.bytes_sent = 5, 7
    node.meter.note_loss(1.0, 2, step=0)
    copy.restore(node.saved_numbers(), node.saved_tensors())
    assert states(copy) == states(node)
    node.state["control"].zero_()
    assert copy.state["control"] == 3
    node.storage.keeps_weights = False
    assert set(node.saved_tensors()) == {"state/control", "optimizer/momentum"}


def test_local_steps_are_passes_or_batches_of_the_stream() -> None:
    """Five samples in batches of two."""
    node = make_node()
    passes = node.local_batches(2)
    assert [len(batch) for batch in passes] == [2, 2, 1] * 2
    assert [batch.number for batch in passes] == list(range(6))
    for whole in (passes[:3], passes[3:]):
        assert sorted(np.concatenate([batch.indices for batch in whole])) == list(range(5))
    steps = node.local_batches(1, 5)
    assert [len(batch) for batch in steps] == [2] * 5
    assert [batch.number for batch in steps] == list(range(6, 11))
    assert sorted(np.concatenate([batch.indices for batch in steps])) == sorted([*range(5), *range(5)])


def test_a_whole_batch_is_a_pass() -> None:
    node, other = make_node(), make_node()
    batch = node.whole_batch()
    assert batch.indices.tolist() == np.concatenate([each.indices for each in other.local_batches(1)]).tolist()
    assert batch.number == 0
    assert node.whole_batch().number == 3


def test_how_far_steps_go_depends_on_the_optimiser_and_what_pulls() -> None:
    assert SGD().reach(4, 0.0) == 4
    assert SGD(momentum=0.5).reach(2, 0.0) == 1 + 1.5
    assert SGD().reach(2, 0.1) == pytest.approx(1 + (1 - 0.1))


@pytest.mark.parametrize(("job", "keeps", "expected"), [(3, True, 0.0), (3, False, 1.0), (NOTHING, True, 1.0)])
def test_a_node_whose_steps_are_halted_has_the_weights_of_before_if_they_are_its_own(
    job: int, keeps: bool, expected: float
) -> None:
    node = make_node()
    node.timeline.job, node.storage.keeps_weights = job, keeps
    node.weights = torch.zeros(6)
    assert carry_out(node.train([])) is False
    assert node.weights.tolist() == [expected] * 6


def test_figures_add_up_and_are_kept() -> None:
    node, other = make_node(), make_node()
    node.count(replies=3, late=0)
    node.count(replies=2, skipped=True)
    assert node.account.figures == {"replies": 5, "late": 0, "skipped": 1}
    other.restore(json.loads(json.dumps(node.saved_numbers())), {})
    assert other.account.figures == node.account.figures
    assert other.account.figures is not node.account.figures
