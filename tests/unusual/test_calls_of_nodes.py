"""Unusual arguments and habits, which the guard of a node's calls must let pass."""

import asyncio
import functools

import numpy as np
import pytest
import torch
from unusual_programs import SPLIT, assert_same_weights

import manyhands as mh
from manyhands.strategies import FedAvg
from manyhands.utils.errors import RunError

pytestmark = pytest.mark.slow


async def swapped(node, vector, to, source):
    await node.send(to, vector)
    (other,) = await node.receive(source)
    return (vector + other) / 2


async def gathered(node, vector, ranks):
    await node.broadcast(ranks(), vector)
    ((other,),) = await node.gather(ranks())
    return (vector + other) / 2


async def awaited_later(node, vector):
    receiving, sending = node.receive(1 - node.rank), node.send(1 - node.rank, vector)
    node.average([vector])
    await sending
    return (vector + (await receiving).tensors[0]) / 2


async def with_a_spare_call(node, vector):
    ways = {"exact": node.all_reduce(vector), "spare": node.all_gather(vector)}
    ways.pop("spare").close()
    node.average([vector])
    return await ways["exact"]


async def averaged(node, vector, container, weights=None):
    return node.average(container(list(await node.all_gather(vector))), weights)


async def mixed(node, vector):
    before, node.weights = node.weights.clone(), vector
    mean = (await node.mix({np.int64(rank): np.float32(0.5) for rank in node.workers})).clone()
    node.weights = before
    return mean


MEANS = {
    "ranks of NumPy": lambda node, vector: swapped(node, vector, *np.array([1 - node.rank] * 2)),
    "truth values as ranks": lambda node, vector: swapped(node, vector, not node.rank, not node.rank),
    "any source": lambda node, vector: swapped(node, vector, 1 - node.rank, None),
    "a set of ranks": lambda node, vector: gathered(node, vector, lambda: {1 - node.rank}),
    "keys as ranks": lambda node, vector: gathered(node, vector, {1 - node.rank: 0.5}.keys),
    "a dict as ranks": lambda node, vector: gathered(node, vector, lambda: {1 - node.rank: 0.5}),
    "an array of ranks": lambda node, vector: gathered(node, vector, lambda: np.array([1 - node.rank])),
    "calls that are awaited later": awaited_later,
    "a call that is closed": with_a_spare_call,
    "a matrix to average": lambda node, vector: averaged(node, vector, torch.stack),
    "an array of weights": lambda node, vector: averaged(node, vector, list, np.array([2, 2])),
    "a tensor of weights": lambda node, vector: averaged(node, vector, tuple, torch.ones(2)),
    "a parameter": lambda node, vector: node.all_reduce(torch.nn.Parameter(vector, requires_grad=False)),
    "keywords": lambda node, vector: functools.partial(node.all_reduce, tensor=vector)(),
    "a mixing of NumPy": mixed,
}


@pytest.mark.parametrize("name", MEANS)
def test_any_way_to_a_mean_gives_the_weights_of_all_reduce(name, train):
    class Mine(mh.Strategy):
        async def worker(self, node):
            async for batch in node.batches():
                node.step(await MEANS[name](node, await node.gradient(batch)))

    run = train(strategy=Mine(), lr=0.1)
    assert_same_weights(run, train(strategy="all-reduce", lr=0.1))
    assert not run.warnings


def by_augmented_assignment(node, change):
    node.parameters -= change


def by_weights(node, change):
    node.weights -= change


def by_doubles(node, change):
    node.weights = node.weights.double() - change


@pytest.mark.parametrize("assign", [by_augmented_assignment, by_weights, by_doubles])
def test_any_way_to_assign_the_weights_works(assign, train):
    class Mine(mh.Strategy):
        async def worker(self, node):
            async for batch in node.batches():
                assign(node, node.lr * await node.mean_gradient(batch))

    assert_same_weights(train(strategy=Mine(), lr=0.1), train(strategy="all-reduce", lr=0.1))


def test_a_strategy_may_have_an_event_loop_of_its_own(train):
    async def nothing():
        await asyncio.sleep(0)

    class Mine(FedAvg):
        def update(self, node, mean, clients):
            asyncio.run(nothing())
            super().update(node, mean, clients)

    assert_same_weights(train(strategy=Mine()), train(strategy="fedavg"))


@pytest.mark.parametrize("reply_as", [list, iter, torch.stack])
def test_a_client_may_reply_with_any_sequence(reply_as, train):
    class Mine(FedAvg):
        async def client(self, node, received):
            return reply_as(await super().client(node, received))

    run = train(strategy=Mine())
    assert_same_weights(run, train(strategy="fedavg"))
    assert not run.warnings


def test_local_steps_take_a_tuple_of_batches(train):
    class Mine(FedAvg):
        def batches(self, node):
            return tuple(super().batches(node))

    assert_same_weights(train(strategy=Mine()), train(strategy="fedavg"))


def test_a_method_that_keeps_the_shared_weights_unchanged_at_first_is_not_blamed(train):
    class Waiting(FedAvg):
        def update(self, node, mean, clients):
            if node.round_number:
                super().update(node, mean, clients)

    assert not train(strategy=Waiting(), rounds=3, optimizer="adamw").warnings


CALLS = {
    "a slice of workers": lambda node: sum(node.samples_of(slice(None))) == SPLIT,
    "a shape as a size": lambda node: node.choose([4, 5, 6], (2,), "pair") == node.choose([4, 5, 6], 2, "pair"),
    "a number without compression": lambda node: node.decompress(node.compress(0.5), 1) == 0.5,
    "a list without compression": lambda node: len(node.decompress(node.compress([node.weights] * 2), 1)) == 2,
    "a choice of NumPy": lambda node: len(node.choose(np.arange(3), np.int64(2), "pair", shares=np.ones(3) / 3)) == 2,
    "single numbers to average": lambda node: node.average([torch.tensor(1.0), torch.tensor(2.0)]) == 1.5,
    "a generator of weights": lambda node: node.average([torch.zeros(1), torch.ones(1)], iter([1, 3])) == 0.75,
    "more weights than tensors": lambda node: node.average([node.weights], [1, 2]).shape == node.weights.shape,
    "a model from the parameters": lambda node: node.weights_of(node.model(node.parameters)).equal(node.weights),
    "a model from doubles": lambda node: node.weights_of(node.model(node.weights.double())).equal(node.weights),
}


def calling(call):
    class Mine(mh.Strategy):
        async def worker(self, node):
            async for batch in node.batches():
                assert call(node)
                node.step(await node.mean_gradient(batch))

    return Mine


@pytest.mark.parametrize("name", CALLS)
def test_a_call_that_works_is_not_refused(name, train):
    assert not train(strategy=calling(CALLS[name])()).warnings


async def empty_message(node):
    await node.send(to=1 - node.rank)
    await node.receive(source=1 - node.rank)


IDLE_CALLS = {
    "no batches to train on": lambda node: node.train([]),
    "a single number to reduce": lambda node: node.all_reduce(node.weights.sum()),
    "nobody to broadcast to": lambda node: node.broadcast(iter(()), node.weights),
    "an empty message": empty_message,
}


@pytest.mark.parametrize("name", IDLE_CALLS)
def test_a_call_with_nothing_to_do_changes_nothing(name, train):
    class Mine(mh.Strategy):
        async def worker(self, node):
            async for batch in node.batches():
                node.step(await node.mean_gradient(batch))
                await IDLE_CALLS[name](node)

    run = train(strategy=Mine())
    assert_same_weights(run, train(strategy="all-reduce"))
    assert not run.warnings


def test_a_compression_still_names_a_number(train):
    with pytest.raises(RunError, match="takes a tensor, but it got the number"):
        train(strategy=calling(CALLS["a number without compression"])(compression="sign"))
