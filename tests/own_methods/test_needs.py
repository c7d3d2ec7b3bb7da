"""What methods need: values beside an update, several tested models, kept modules, and errors that name a mistake."""

import asyncio
from contextlib import closing
from dataclasses import replace
from itertools import count

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

from manyhands import RunError, RunView, Specification, Strategy, UserError, train
from manyhands.nodes.layout import Layout
from manyhands.strategies import FedAvg, FedBuff, FedPer
from manyhands.studies.conformance.runs import difference
from manyhands.studies.conformance.trials import VariantRuns

pytestmark = pytest.mark.slow
BASE = Specification(task="mnist-mini/logistic", strategy="fedavg", samples=128, test_samples=50, workers=2, rounds=3)


@pytest.fixture
def run(tmp_path):
    numbers = count()

    def run(strategy, **options):
        length = {} if strategy.servers else {"rounds": None, "epochs": 1}
        specification = replace(BASE, strategy=strategy, **length, **options)
        return RunView.read(train(specification, out=tmp_path / str(next(numbers)), quiet=True))

    return run


# ---- values beside an update


class Reports:
    async def client(self, node, received):
        info = {"seconds": 0.011, "rank": 2**60 + node.rank, "counts": torch.tensor([[1, 200, 3]], dtype=torch.uint8)}
        return *await super().client(node, received), info

    def read(self, node, client, info):
        assert (info["seconds"], info["rank"], info["counts"].tolist()) == (0.011, 2**60 + client, [[1, 200, 3]])
        node.count(read=1)


class Reporting(Reports, FedAvg):
    def aggregate(self, node, replies):
        for reply in replies:
            self.read(node, reply.source, reply.info)
        return super().aggregate(node, replies)


class ReportingLate(Reports, FedBuff):
    def merge(self, node, updates):
        for update in updates:
            self.read(node, update.client, update.info)
        super().merge(node, updates)


@pytest.mark.parametrize(
    ("kind", "base", "cluster"),
    [(Reporting, FedAvg, "simulated"), (Reporting, FedAvg, "processes"), (ReportingLate, FedBuff, "simulated")],
)
def test_named_values_travel_exactly_and_count_as_bytes(kind, base, cluster, run):
    ours = run(kind(compression="sign"), faults="sign-flip:0.5", cluster=cluster).history[-1]
    theirs = run(base(compression="sign"), faults="sign-flip:0.5").history[-1]
    assert ours["figures"]["read"] == 6
    assert ours["test_loss"] == pytest.approx(theirs["test_loss"])
    assert ours["bytes"] - theirs["bytes"] == 6 * (8 + 8 + 3 + len("seconds rank counts "))


def test_an_interrupted_client_sends_no_values(run):
    figures = run(Reporting(deadline="20ms"), slow="1:1000").history[-1]["figures"]
    assert (figures["read"], figures["late"]) == (3, 3)


@pytest.mark.parametrize(("option", "value"), [("privacy", "dp:1,1"), ("secure", True)])
def test_privacy_refuses_named_values(option, value, run):
    pytest.importorskip("dp_accounting")
    with pytest.raises(RunError, match=f"sends seconds, rank, counts beside its update, but --strategy.{option}"):
        run(Reporting(**{option: value}))


def test_a_number_in_a_compressed_vector_gets_a_warning(run):
    class InVector(FedAvg):
        async def client(self, node, received):
            return *await super().client(node, received), torch.tensor([272, 0.011])

        def reply_sizes(self, node):
            return 7850, 2

        def update(self, node, mean, clients):
            super().update(node, mean[:1], clients)

    assert "reply.info" in str(run(InVector(compression="sign")).warnings)
    assert "reply.info" in str(run(InVector(), faults="sign-flip:0.5").warnings)
    assert "reply.info" not in str(run(InVector()).warnings)


# ---- the tested model


class Hidden(FedAvg):
    def outgoing(self, node):
        return (node.kept("model", node.initial_weights),)

    def update(self, node, mean, clients):
        node.state["model"] += mean[0]


class Shown(Hidden):
    def tested_weights(self, node, client):
        return node.average(self.outgoing(node) * 2)


def test_the_tested_weights_take_no_time_and_no_bytes(run):
    options = {"validation": 0.25, "keep": "best", "evaluate_train": True}
    ours, theirs = (run(kind(fraction=0.5), **options).history[-1] for kind in (Shown, FedAvg))
    assert (ours["seconds"], ours["bytes"]) == (theirs["seconds"], theirs["bytes"])
    for name in ("test_loss", "validation_loss", "train_set_loss"):
        assert ours[name] == pytest.approx(theirs[name])


@pytest.mark.parametrize("cluster", ["simulated", "processes"])
def test_weights_that_never_change_name_the_hook(cluster, run):
    said = str(run(Hidden(), cluster=cluster).warnings)
    assert "tested_weights(node, client)" in said
    assert "--lr" not in said


def test_skipped_rounds_are_not_blamed_on_the_method(run):
    assert "no round has had enough replies" in str(run(Shown(deadline="1us")).warnings)


def test_sending_a_model_only_for_its_test_names_the_hook(run):
    class Sending(Hidden):
        def personal(self, layout):
            return ~layout.mask(())

        async def update(self, node, mean, clients):
            super().update(node, mean, clients)
            await self.ask_clients(node, node.workers, node.state["model"])

        def client_answer(self, node, question):
            node.kept("personal", question[0]).copy_(question[0])
            return 0

    assert "for free, define tested_weights" in str(run(Sending()).warnings)


def test_a_wrong_hook_is_refused(run):
    hook = {"tested_weights": lambda self, node, client: node.model()}
    with pytest.raises(RunError, match="must return a vector of 7,850 weights"):
        run(type("Wrong", (FedAvg,), hook)())
    with pytest.raises(UserError, match="both say what is tested"):
        type("Both", (FedPer,), hook)()


# ---- local steps and kept objects


def test_a_local_loss_sees_its_message_its_step_and_its_own_random_numbers(run):
    seen = []

    class Seeing(FedAvg):
        def outgoing_to(self, node, client):
            return node.weights, torch.tensor([node.round_number, client])

        async def client(self, node, received):
            return await super().client(node, received[:1])

        def local_loss(self, model, batch, local):
            assert local.received[1].tolist() == [local.number, local.rank]
            seen.append((local.step, local.random.random()))
            return local.task_loss(model, batch)

    run(Seeing())
    assert [step for step, _ in seen] == [0, 1] * 6
    assert len({number for _, number in seen}) == 12
    run(Seeing())
    assert seen[:12] == seen[12:]


class WithHead(FedAvg):
    async def client(self, node, received):
        head = node.kept("head", lambda: nn.Sequential(nn.BatchNorm1d(10), nn.Linear(10, 10)))
        adam = node.kept("adam", lambda: torch.optim.Adam(head.parameters(), 0.1))
        adam.zero_grad()
        await node.load(node.whole_batch())  # which the backward passes through the head must not count
        reply = await super().client(node, received)
        adam.step()
        adam.param_groups[0]["lr"] /= 2
        head.eval()
        return *reply, {"steps": adam.state[head[1].bias]["step"]}

    def local_loss(self, model, batch, local):
        return F.cross_entropy(local.kept["head"](model(batch[0])) * local.random.uniform(1, 2), batch[1])

    def aggregate(self, node, replies):
        for reply in replies:
            assert reply.info["steps"] == node.kept(f"replies of {reply.source}", torch.zeros(())).add_(1)
        return super().aggregate(node, replies)


def test_kept_modules_and_optimizers_survive_a_resume(tmp_path):
    trials = VariantRuns(replace(BASE, strategy=WithHead(fraction=0.5), rounds=6), None, tmp_path)
    assert not difference(trials.reference, trials.resumed([1, 2, 3]))
    assert not difference(trials.reference, trials.train(cluster="processes"), 1e-5)


def test_a_rejected_reply_leaves_no_trace_in_them(run):
    figures = run(WithHead(aggregation="krum:0"), workers=4, faults="drop-out:0.4", rounds=8).history[-1]["figures"]
    assert 0 < figures["skipped"] < 7  # in the other rounds, the server has checked each optimizer's steps


def test_a_layer_is_found_by_its_name():
    model = nn.ModuleDict({"fc": nn.Linear(2, 3), "fc2": nn.Linear(3, 1), "norm": nn.BatchNorm1d(1)})
    layout, weights = Layout.of(model), nn.utils.parameters_to_vector(model.parameters())
    assert layout.take(weights, layout.positions("fc2.weight")).equal(model["fc2"].weight[0])
    assert layout.positions("norm", "fc") == (range(9), range(13, 17))
    with pytest.raises(UserError, match=r"no layer or tensor 'f': they have fc\.weight, fc\.bias"):
        layout.positions("f")


# ---- mistakes


def doing(action, is_awaited):
    class Doing(Strategy):
        async def worker(self, node):
            async for batch in node.batches():
                if is_awaited:
                    await action(node, batch)
                else:
                    action(node, batch)

    return Doing()


@pytest.mark.parametrize(
    ("action", "words"),
    [
        (lambda node, _: node.step(node.weights[1:]), r"step at test_needs.py:\d+ .* 7,850 parameters.* \[7849\]"),
        (lambda node, _: node.step(None), "lack its return"),
        (lambda node, batch: node.step(node.gradient(batch)), r"write await before node\.gradient"),
        (lambda node, _: setattr(node, "weights", node.weights[1:]), "each of the 7,850 weights"),
        (lambda node, _: node.send(0, 64), r"torch.tensor\(\[number\]\), but it got the number 64"),
        (lambda node, _: node.send(0, node.weights.chunk(2)), r"\*chunks"),
        (lambda node, _: node.send(node.weights, 1), "the rank of a node"),
        (lambda node, _: node.receive(node.rank - 1), "from 0 to 1, but it got the number -1"),
        (lambda node, _: node.broadcast(1, node.weights), "a list of ranks"),
        (lambda node, _: node.gradient(node.weights), "one batch"),
        (lambda node, batch: node.train(batch), "a list of batches"),
        (lambda node, _: node.send(None, node.weights), "the rank of a node"),
        (lambda node, _: node.average({0: node.weights}.values()), "a list of tensors"),
        (lambda node, _: node.average([]), "at least one"),
        (lambda node, _: node.average([node.weights, node.weights[:2]]), "one shape"),
        (lambda node, _: node.average([node.weights[:1], node.weights]), "one shape"),
        (lambda node, _: node.average([node.weights] * 2, [1]), "one weight for each"),
        (lambda node, _: node.all_reduce(1.5), "takes a tensor"),
        (lambda node, _: node.mix([0, 1]), "a dict"),
        (lambda node, _: node.loss(node.model()), "weights_of"),
        (lambda node, _: node.choose(node.workers, 3), "at most 2"),
        (lambda node, _: node.kept("steps", 0), "takes a tensor"),
        (lambda node, _: node.kept("sgd", torch.optim.SGD(node.model().parameters())), "outlive its parameters"),
    ],
)
def test_a_wrong_argument_is_named(action, words, run):
    with pytest.raises(RunError, match=words):
        run(doing(action, is_awaited=True))


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(
    "action",
    [
        lambda node, batch: node.learn(batch),
        lambda node, batch: batch.ends_epoch and node.send(1 - node.rank, node.weights),
        lambda node, batch: node.weights - node.gradient(batch),
        lambda node, _: [*node.receive(0)],
    ],
)
def test_a_forgotten_await_is_named(action, run):
    with pytest.raises(RunError, match="await"):
        run(doing(action, is_awaited=False))


@pytest.mark.parametrize(
    ("odd", "plain", "words"),
    [
        (lambda node: torch.tensor(0.5), lambda node: 0.5, "fills all of them"),
        (lambda node: torch.tensor([0.5]), lambda node: 0.5, "fills all of them"),
        (lambda node: node.average([node.weights, torch.zeros(1)]), lambda node: node.weights / 2, "repeats to fit"),
        (lambda node: node.average([node.weights[None], 0.0])[0], lambda node: node.weights / 2, "repeats to fit"),
    ],
)
def test_an_argument_that_broadcasts_gets_a_warning(odd, plain, words, run):
    def assigning(weights):
        async def action(node, batch):
            node.weights = weights(node)
            await node.learn(batch)

        return run(doing(action, is_awaited=True))

    warned, usual = assigning(odd), assigning(plain)
    assert warned.history[-1]["test_loss"] == usual.history[-1]["test_loss"]
    assert (words in str(warned.warnings), words in str(usual.warnings)) == (True, False)


def test_a_number_may_be_the_anchor_of_all_parameters(run):
    def loss(anchor):
        pulling = doing(lambda node, batch: node.train([batch], pull=0.5, anchor=anchor(node)), is_awaited=True)
        return run(pulling).history[-1]["test_loss"]

    plain = loss(lambda node: torch.full_like(node.parameters, 0.25))
    assert loss(lambda node: torch.tensor(0.25)) == loss(lambda node: 0.25) == plain


def test_unusual_calls_are_no_mistakes(run):
    async def exchange(node, batch):
        other = torch.tensor([1, 0]).numpy()[node.rank]
        later = node.receive(source=int(other))
        gradient = await node.gradient(batch=batch)
        await node.broadcast((rank for rank in node.workers if rank == other), gradient)
        node.step(node.average(torch.stack([gradient, *await later]), torch.ones(2)))

    async def usual(node, batch):
        node.step(await node.mean_gradient(batch))

    ours, right = (run(doing(action, is_awaited=True)).history[-1] for action in (exchange, usual))
    assert ours["test_loss"] == pytest.approx(right["test_loss"])


@pytest.mark.parametrize("array", [np.array, torch.tensor])
def test_ranks_may_come_from_an_array(array, run):
    def exchanging(ranks):
        async def exchange(node, batch):
            others = ranks([1 - node.rank])
            await node.send(others[0], await node.gradient(batch))
            node.step(*await node.receive(source=others[0]))
            await node.broadcast(others, node.weights)
            await node.gather(others)
            node.weights = await node.mix(dict.fromkeys(ranks([0, 1]), 0.5))

        row = run(doing(exchange, is_awaited=True)).history[-1]
        return row["test_loss"], row["bytes"], row["seconds"]

    assert exchanging(array) == exchanging(list)


def test_asyncio_is_named(run):
    with closing(asyncio.new_event_loop()) as loop, pytest.raises(RunError, match="cannot use asyncio"):
        run(doing(lambda *_: loop.create_future(), is_awaited=True))
