"""Strategies and values as programs for the first release wrote them.

Each function returns the options of a run. With the first release on the path, ``python first_release.py`` prints the
results that ``test_hooks.py`` expects.
"""

import tempfile
from dataclasses import dataclass
from pathlib import Path

import torch

from manyhands import RunView, Simulated, Specification, Strategy, register, train
from manyhands.strategies import DiLoCo, FedAvg, Gossip, LocalSGD, ParameterServer, parse_strategy

PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def strategy(kind):
    return register(kind.__name__.lower())(dataclass(frozen=True, kw_only=True)(kind))


@program
def calls_move():
    @strategy
    class Extrapolating(FedAvg):
        def update(self, node, mean, clients):
            self.move(node, mean[0], length=1.5 * self.share(node, clients))

    return {"strategy": Extrapolating(fraction=0.5), "rounds": 2}


@program
def overrides_move_and_chosen():
    from manyhands.strategies import Scaffold

    class Timid:
        def move(self, node, change, length=1.0):
            super().move(node, change, length / 2)

        def chosen(self, workers):
            return super().chosen(workers) - 1

    @strategy
    class Slow(Timid, Scaffold):
        pass

    @strategy
    class Slower(Slow):
        def move(self, node, change, length=1.0):
            super().move(node, change, length / 3)

    return {"strategy": Slower(), "rounds": 2}


@program
def overrides_the_handling_of_replies():
    @strategy
    class Picky(FedAvg):
        def opened(self, node, message):
            (weights,), masks = super().opened(node, message)
            return (weights * 0.9,), masks

        def packed(self, node, reply, masks=None):
            return super().packed(node, (reply[0] * 2,), masks)

        def unpacked(self, node, reply):
            return (super().unpacked(node, reply)[0].clamp(-0.01, 0.01),)

        def enough(self, replies, asked):
            return super().enough(replies, asked) and asked == 4

        def combine(self, node, replies):
            return super().combine(node, replies[:2])

        @staticmethod
        def mend(node):
            node.weights *= 0.95

    return {"strategy": Picky(), "rounds": 2}


@program
def collects_until_replies_are_due():
    from manyhands.strategies.base import positive

    @strategy
    class Punctual(FedAvg):
        async def collect(self, node, cohort, number, due):
            positive(self.name, "deadline", due - await node.now())
            replies = await super().collect(node, cohort, number, due)
            return replies[1:]

    return {"strategy": Punctual(deadline="5ms"), "rounds": 2, "cluster": Simulated(slow=("3:12",))}


@program
def accepts_a_model():
    @strategy
    class Fitting(FedAvg):
        def fit(self, parameters):
            super().fit(parameters)

    @strategy
    class Layered(Fitting):
        def fit_layers(self, layout):
            super().fit_layers(layout)

    return {"strategy": Layered(), "rounds": 1}


@program
def has_its_own_server():
    @strategy
    class Own(FedAvg):
        async def server(self, node):
            async for number in node.rounds():
                cohort, due = await self.choose(node, number)
                await node.broadcast(cohort, node.weights, *self.announced(node, cohort, number), tag=number)
                replies = await self.collect(node, cohort, number, due)
                if self.enough(len(replies), len(cohort)) and not self.hurries and self.patience() is None:
                    self.move(node, self.combine(node, replies)[0], 0.5)
                    self.mend(node)

    return {"strategy": Own(), "rounds": 2}


@program
def merges_arrivals():
    from manyhands.strategies.staleness import Constant

    from manyhands.strategies.asynchronous import Asynchronous

    @strategy
    class Pairs(Asynchronous):
        replies_per_update = 2

        def merge(self, node, arrivals):
            node.weights = node.average([arrival.start.weights + arrival.reply[0] for arrival in arrivals])

    return {"strategy": Pairs(staleness=Constant()), "rounds": 1}


@program
def overrides_mix():
    @strategy
    class Lazy(Gossip):
        async def mix(self, node, step):
            return await super().mix(node, step) if step % 2 else node.weights

    return {"strategy": Lazy(), "epochs": 2}


@program
def overrides_pull_and_aggregate():
    @strategy
    class Noisy(ParameterServer):
        async def pull(self, node, server, version):
            message = await super().pull(node, server, version)
            message.tensors[0].mul_(0.5)
            return message

        def aggregate(self, node, pushed, version):
            super().aggregate(node, {0: pushed[0]}, version)

    return {"strategy": Noisy(servers=2), "epochs": 1}


@program
def overrides_due_and_agree():
    @strategy
    class Eager(LocalSGD):
        def due(self, batch, offset=0):
            return batch.step < 2 or super().due(batch, offset)

        def agree(self, node, weights):
            super().agree(node, weights * 0.9)

    return {"strategy": Eager(period=3), "epochs": 2}


@program
def overrides_offset_and_outer_step():
    @strategy
    class Together(DiLoCo):
        fragments: int = 2

        def offset(self, number):
            return super().offset(number) + 1

        async def outer_step(self, node, fragment, velocity, number):
            await super().outer_step(node, fragment, velocity, number)
            velocity *= 0.5

    return {"strategy": Together(period=4), "epochs": 2}


@program
def gives_diloco_fragments():
    assert parse_strategy("diloco:fragments=2") == DiLoCo(fragments=2)
    return {"strategy": DiLoCo(fragments=2), "epochs": 2}


@program
def names_conductors():
    @strategy
    class Star(Strategy):
        """The first worker leads, and the others follow."""

        followers_keep_weights = True
        admits = Strategy.admits | {"reply"}

        def conductors(self, workers, servers):
            return super().conductors(workers, servers)[:1]

        async def worker(self, node):
            if node.rank in node.conductors:
                async for batch in node.batches():
                    await node.broadcast(node.workers[1:], node.weights)
                    replies = await node.gather(node.workers[1:])
                    node.step(node.average([await node.gradient(batch), *(reply.tensors[0] for reply in replies)]))
            else:
                async for message in node.incoming(0):
                    node.weights = message.tensors[0]
                    await node.send(0, await node.gradient(node.next_batch()))

    return {"strategy": Star(), "epochs": 1}


@program
def uses_the_node():
    @strategy
    class OneWay(Strategy):
        async def worker(self, node):
            before, after = (node.rank - 1) % 4, (node.rank + 1) % 4
            async for batch in node.batches():
                inputs, targets = await node.load(batch)
                gradient = await node.gradient(node.batch_of(inputs, targets, batch.number))
                node.step(gradient, node.samples / (node.ledger.messages_sent + 1) / 16)
                node.weights = await node.mix({node.rank: 0.5, before: 0.5}, to=[after])

    return {"strategy": OneWay(), "epochs": 1}


@program
def has_its_own_values():
    from manyhands.aggregation import AGGREGATIONS, Aggregation
    from manyhands.clusters.spread import UniformSpread
    from manyhands.privacy import PRIVACIES, Privacy

    from manyhands.tasks.partition import Square

    @AGGREGATIONS.register("longest")
    @dataclass(frozen=True)
    class Longest(Aggregation):
        whole = True
        least = 2

        def combine(self, vectors, samples, server):
            return max(vectors, key=lambda vector: float(vector.norm()))

    @PRIVACIES.register("halving")
    @dataclass(frozen=True)
    class Halving(Privacy):
        def clipped(self, reply):
            return (reply[0] / 2,)

        def released(self, mean, replies, expected, seed, number):
            return (mean[0].clamp(-0.01, 0.01),)

        def facts(self, rate, rounds):
            return {}

    assert FedAvg(aggregation=Longest()).aggregation.least == 2
    cluster = Simulated(speeds=UniformSpread(1, 2), executor="single")
    return {"strategy": FedAvg(privacy=Halving()), "rounds": 2, "partition": Square(), "cluster": cluster}


@program
def has_its_own_compression():
    from manyhands.clusters.collectives import Ring
    from manyhands.compression import COMPRESSIONS, Compression

    from manyhands.strategies import AllReduce

    @COMPRESSIONS.register("largest")
    @dataclass(frozen=True)
    class Largest(Compression):
        def encode(self, vector, memory):
            return vector.to(torch.bfloat16)

        def decode(self, payload, memory):
            return payload.float()

        async def mean(self, vector, memory, all_reduce, all_gather):
            mean, own = await super().mean(vector, memory, all_reduce, all_gather)
            lengths = await all_gather(vector.norm().reshape(1))
            return mean * max(lengths) / mean.norm(), own

    return {"strategy": AllReduce(compression=Largest(), collective=Ring()), "epochs": 1}


def result(name: str, folder: Path) -> float:
    specification = Specification(task="mnist-mini/logistic", workers=4, samples=256, batch_size=16, **PROGRAMS[name]())
    return RunView.read(train(specification, out=folder / name)).history[-1]["test_loss"]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        for each in PROGRAMS:
            print(f'    "{each}": {result(each, Path(temporary)):.5f},')
