"""A run of your own strategy claims nothing that did not happen."""

from dataclasses import replace
from itertools import count

import pytest
import torch

from manyhands import RunError, RunView, Specification, UserError, compare, train
from manyhands.strategies import AllReduce, FedAvg, FedBuff
from manyhands.studies.conformance.runs import difference
from manyhands.studies.conformance.trials import VariantRuns
from manyhands.studies.retime import retime
from manyhands.trainer.options.networks import parse_network
from manyhands.trainer.options.traits import traits_of
from own_methods.exercises import Averaging
from shortcuts import write_no_page

pytestmark = pytest.mark.slow
BASE = Specification(task="mnist-mini/logistic", strategy="fedavg", samples=128, test_samples=50, workers=4, rounds=3)


@pytest.fixture
def run(tmp_path):
    numbers = count()

    def run(strategy, **options):
        specification = replace(BASE, strategy=strategy, **options)
        return RunView.read(train(specification, out=tmp_path / str(next(numbers)), quiet=True))

    return run


# ---- options


class OwnServer(FedAvg):
    async def server(self, node):
        async for number in node.rounds():
            await node.broadcast(node.workers, node.weights, tag=number)
            node.weights += node.average([reply.tensors[0] for reply in await node.gather(node.workers)])


class OwnLoops(OwnServer):
    async def worker(self, node):
        async for message in node.incoming(node.server):
            await node.send(node.server, *await self.client(node, message.tensors))


class Largest(FedAvg):
    def combine(self, node, replies, samples):
        return max(replies, key=lambda reply: reply[0].norm())


class FirstTwo(FedAvg):
    def choose_clients(self, node, number):
        return [1, 0]


class Stashing(FedAvg):
    def combine(self, node, replies, samples):
        node.kept("first", node.weights).copy_(replies[0][0])
        return super().combine(node, replies, samples)


class Inverted(FedAvg):
    async def choose_clients(self, node, number):
        return set(node.workers) - set(await super().choose_clients(node, number))


class InPairs(FedAvg):
    def combine(self, node, replies, samples):
        return super().combine(node, replies[:2], samples[:2])


@pytest.mark.parametrize(
    ("kind", "option", "value"),
    [
        *((kind, "privacy", "dp:1,1") for kind in (OwnLoops, OwnServer, Largest, FirstTwo, Stashing)),
        *((kind, "aggregation", "median") for kind in (OwnServer, Largest)),
        *((kind, "secure", True) for kind in (OwnLoops, OwnServer)),
        (OwnLoops, "compression", "int8"),
        (OwnLoops, "faults", "sign-flip:0.5"),
        (OwnLoops, "faults", "drop-out:0.5"),
        (OwnServer, "deadline", "1s"),
        (FirstTwo, "cohort", "weighted"),
    ],
)
def test_an_ignored_option_stops_the_first_round(kind, option, value, run, tmp_path):
    if option == "privacy":
        pytest.importorskip("dp_accounting")
    options = {option: value}
    faults = options.pop("faults", ())
    with pytest.raises(RunError, match=f"[-.]{option}"):
        run(kind(fraction=0.75, **options), faults=faults)
    stopped = RunView.read(tmp_path / "0")
    assert [row["completed"] for row in stopped.history] == [0]
    assert "epsilon" not in stopped.facts


def test_privacy_needs_the_clients_that_were_drawn(run):
    pytest.importorskip("dp_accounting")
    with pytest.raises(RunError, match="relies on the random choice"):
        run(Inverted(fraction=0.25, privacy="dp:1,1"))


def test_an_aggregation_cannot_end_with_a_warm_up(run):
    class Later(FedAvg):
        def combine(self, node, replies, samples):
            return replies[0] if node.round_number else super().combine(node, replies, samples)

    with pytest.raises(RunError, match=r"ignores --strategy\.aggregation"):
        run(Later(aggregation="median"))


def test_a_robust_aggregation_refuses_too_few_replies(run):
    with pytest.raises(RunError, match="combines 2 replies"):
        run(InPairs(aggregation="krum:0"))


class AsAdvised(FedAvg):
    async def server(self, node):
        async for number in node.rounds():
            cohort = await self.choose_clients(node, number)
            await node.broadcast(cohort, node.weights)
            replies = [reply for reply in await node.gather(cohort) if reply.tensors]
            self.update(node, self.aggregate(node, replies), cohort)

    async def worker(self, node):
        async for message in node.incoming(node.server):
            if node.drops_out(node.round_number):
                await node.send(node.server)
            else:
                await node.send(node.server, *self.encode(node, await self.client(node, message.tensors)))


@pytest.mark.parametrize("options", [{"privacy": "dp:1,0.5"}, {"compression": "int8", "aggregation": "median"}])
def test_with_the_advised_calls_own_loops_are_fedavg(options, run, capsys):
    pytest.importorskip("dp_accounting")
    faults = ["sign-flip:0.25", "drop-out:0.2"]
    ours, theirs = (run(kind(fraction=0.75, **options), faults=faults) for kind in (AsAdvised, FedAvg))
    assert ours.history[-1]["test_loss"] == theirs.history[-1]["test_loss"]
    assert ours.facts == theirs.facts
    assert any("ε holds only if" in warning for warning in ours.warnings) == ("privacy" in options)
    assert capsys.readouterr().err.count("ε holds only if") == ("privacy" in options)


def test_a_strategy_can_state_that_it_applies_an_option(run):
    class Stated(Largest):
        def combine(self, node, replies, samples):
            node.applied("aggregation")
            return super().combine(node, replies, samples)

    assert run(Stated(aggregation="median")).finished


# ---- a client's weights


class Mixing(FedAvg):
    def start(self, node, weights):
        return (node.weights + weights) / 2

    async def client(self, node, received):
        node.weights = self.start(node, received[0])
        await node.train(self.batches(node))
        node.kept("last", node.weights).copy_(node.weights)
        return (node.weights - received[0],)


class MixingKept(Mixing):
    def start(self, node, weights):
        return (node.kept("last", node.initial_weights) + weights) / 2


class MixingLater(Mixing):
    def start(self, node, weights):
        return super().start(node, weights) if node.round_number else weights


class MixingDeclared(MixingLater):
    workers_keep_weights = True


@pytest.mark.parametrize("kind", [Mixing, MixingDeclared])
def test_a_client_that_reads_its_weights_has_its_own(kind, tmp_path):
    trials = VariantRuns(replace(BASE, strategy=kind(), workers=2), None, tmp_path)
    right = trials.train(strategy=MixingKept())
    for other in (trials.reference, trials.train(evaluate_every=3), trials.resumed([2])):
        assert not difference(right, other)
    assert not difference(right, trials.train(cluster="processes", evaluate_every=3), 1e-6)


@pytest.mark.parametrize("kind", [Mixing, MixingDeclared])
def test_a_rejected_reply_leaves_no_trace_in_the_weights(kind, run):
    options = {"faults": "drop-out:0.4", "rounds": 8}
    ours, right = (run(one(aggregation="krum:0"), **options) for one in (kind, MixingKept))
    losses = [row["test_loss"] for row in right.history]
    assert 2 < len(set(losses)) < len(losses), "some rounds count, and some have too few replies"
    assert [row["test_loss"] for row in ours.history] == losses


def test_freed_weights_cannot_be_read(run):
    with pytest.raises(RunError, match=r"node\.kept, or set workers_keep_weights"):
        run(MixingLater())


# ---- time


def multiply():
    torch.ones(100, 200) @ torch.ones(200, 300)  # 2 · 100 · 200 · 300 operations


class BusyServer(FedAvg):
    async def update(self, node, mean, clients):
        multiply()
        super().update(node, mean, clients)


class BusyClients(FedAvg):
    async def client(self, node, received):
        with torch.inference_mode():
            multiply()
        return await super().client(node, received)


class StatedWork(FedAvg):
    def outgoing(self, node):
        node.count_flops(12e6)
        return super().outgoing(node)


@pytest.mark.parametrize("kind", [BusyServer, BusyClients, StatedWork])
def test_own_computing_takes_the_time_of_its_operations(kind, run):
    ours, theirs = run(kind()).history[-1], run(FedAvg()).history[-1]
    assert ours["test_loss"] == theirs["test_loss"]
    assert ours["seconds"] - theirs["seconds"] == pytest.approx(3 * 12e6 / 30e9)


class Sparse(AllReduce):
    async def worker(self, node):
        mask = torch.arange(7850) % 2 == 0
        async for batch in node.batches():
            gradient = await node.gradient(batch)
            gradient[mask] = await node.all_reduce(gradient[mask])
            node.step(gradient)


class ReadsValues(FedAvg):
    def update(self, node, mean, clients):
        self.apply(node, mean[0], 1 / mean[0].norm().item())


class TwoPasses(FedAvg):
    def local_loss(self, model, batch, local):
        return (local.task_loss(model, batch) + local.task_loss(model, batch)) / 2


@pytest.mark.parametrize("kind", [Sparse, ReadsValues, BusyServer, TwoPasses, OwnLoops])
def test_times_on_another_network_are_those_of_a_training_there(kind, tmp_path, monkeypatch):
    write_no_page(monkeypatch)
    specification = replace(BASE, strategy=kind(), rounds=None, epochs=2, batch_size=8)
    (both,) = compare([specification], networks=["1G", "10Mbit/s"], out=tmp_path / "both", jobs=1).runs
    (slow,) = compare([specification], networks=["10Mbit/s"], out=tmp_path / "slow", jobs=1).runs
    assert both.record["networks"][1] == slow.record["networks"][0]
    if kind is OwnLoops:
        assert RunView.read(retime(both.folder, parse_network("10Mbit/s"), out=tmp_path / "again")).finished
    else:
        with pytest.raises(UserError, match="Train it again"):
            retime(both.folder, parse_network("10Mbit/s"), out=tmp_path / "again")


# ---- classes


def test_a_subclass_inherits_no_description():
    assert not any(traits_of(Largest()).method().values())


def test_a_coroutine_that_nothing_awaits_is_refused():
    class Lost(FedBuff):
        async def merge(self, node, updates):
            super().merge(node, updates)

    with pytest.raises(UserError, match="nothing awaits merge of Lost"):
        Lost()


def test_an_own_server_counts_what_the_run_gives(run):
    assert run(Averaging()).history[-1]["round"] == 3
    assert replace(replace(BASE, strategy=Averaging()), rounds=None).strategy.unit == "epoch"


def test_a_client_in_plain_pytorch_cannot_ignore_an_attack(run):
    class Plain(OwnLoops):
        async def client(self, node, received):
            inputs, _ = await node.load(node.next_batch())
            return (received[0] * inputs.mean(),)

    with pytest.raises(RunError, match="ignores --faults"):
        run(Plain(), faults="sign-flip:0.5")


# ---- what hooks return


def replying(change):
    class Replying(FedAvg):
        async def client(self, node, received):
            return change(*await super().client(node, received))

    return Replying()


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda vector: vector, "tuple of tensors"),
        (lambda vector: (vector, 1.0), "tuple of tensors"),
        (lambda vector: (vector[:1],), r"lengths \[1\], but the server expects \[7850\]"),
    ],
)
def test_a_reply_that_the_server_would_misread_is_refused(change, words, run):
    with pytest.raises(RunError, match=words):
        run(replying(change))


class Returning(FedAvg):
    def update(self, node, mean, clients):
        return node.weights + mean[0]


@pytest.mark.parametrize(
    ("strategy", "words"),
    [(replying(lambda _: None), "returns None"), (Returning(), "ignores what update")],
)
def test_work_that_does_not_count_gets_a_warning(strategy, words, run, capsys):
    run(strategy)
    assert capsys.readouterr().err.count(words) == 1


def test_a_loss_that_nothing_can_await_is_refused(run):
    class Lost(BusyServer):
        async def local_loss(self, model, batch, local):
            return 2 * local.task_loss(model, batch)

    with pytest.raises(UserError, match="be a plain method"):
        run(Lost())
