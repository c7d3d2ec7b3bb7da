"""What students hand in for the exercises: mistakes, and solutions that are odd but correct."""

import sys
from typing import ClassVar

import torch

from manyhands import Strategy
from manyhands.nodes.collectives import RingAllReduce
from manyhands.strategies import FedAvg
from own_methods.exercises import Averaging, Central, Ring

GRADIENTS = {}


def others(node):
    return [rank for rank in node.workers if rank != node.rank]


async def pass_on(node, tensor, direction=1):
    await node.send((node.rank + direction) % len(node.workers), tensor)
    return (await node.receive((node.rank - direction) % len(node.workers))).tensors[0]


async def sum_of_all(node, vector):
    await node.broadcast(others(node), vector)
    return vector + sum(other for (other,) in await node.gather(others(node)))


# ---- mistakes in the ring


class CallsAllReduce(Ring):
    async def mean(self, node, vector):
        return await node.all_reduce(vector)


class CallsBothHalves(Ring):
    async def mean(self, node, vector):
        sizes = [len(chunk) for chunk in vector.tensor_split(len(node.workers))]
        return torch.cat(await node.all_gather(await node.reduce_scatter(vector), sizes))


class ImportsTheRing(Ring):
    async def mean(self, node, vector):
        return await RingAllReduce().mean(node, vector)


class ForwardsWholeVectors(Ring):
    async def mean(self, node, vector):
        total = vector
        for _ in others(node):
            total = vector + await pass_on(node, total)
        return total / len(node.workers)


class SendsToAll(Ring):
    async def mean(self, node, vector):
        return await sum_of_all(node, vector) / len(node.workers)


class Chain(Ring):
    """The sum goes round twice in one piece. In all, that takes exactly the bytes of a ring."""

    async def mean(self, node, vector):
        count, total = len(node.workers), vector
        for hop in range(2 * (count - 1)):
            if node.rank == hop % count:
                await node.send((hop + 1) % count, total)
            elif node.rank == (hop + 1) % count:
                (received,) = await node.receive(hop % count)
                total = received + vector if hop < count - 1 else received
        return total / count


class SendsDoubles(Ring):
    async def mean(self, node, vector):
        return (await super().mean(node, vector.double())).float()


class PadsByTwo(Ring):
    async def mean(self, node, vector):
        rows = torch.cat([vector, torch.zeros(2)]).view(len(node.workers), -1)
        return (await super().mean(node, rows)).flatten()[:-2]


class KnowsTheModelSize(Ring):
    async def mean(self, node, vector):
        return await super().mean(node, vector.view(7_850))


class NeighboursOnSelf(Ring):
    async def mean(self, node, vector):
        self.left, self.right = (node.rank - 1) % len(node.workers), (node.rank + 1) % len(node.workers)
        for chunk in vector.tensor_split(len(node.workers)):
            await node.send(self.right, chunk)
            await node.receive(self.left)
        return vector


class NeverCountsItsTurns(Ring):
    async def mean(self, node, vector):
        turn = 0
        while turn < len(node.workers):
            await pass_on(node, vector)


# ---- mistakes with a central server


class ForgetsTheServer(Central):
    servers = 0


class BroadcastsInALoop(Central):
    async def server(self, node):
        async for _ in node.steps():
            for _ in node.workers:
                await node.broadcast(node.workers, node.weights)
                gradients = [gradient for (gradient,) in await node.gather(node.workers)]
            node.step(node.average(gradients))


class StepsForEachGradient(Central):
    async def server(self, node):
        async for _ in node.steps():
            await node.broadcast(node.workers, node.weights)
            for (gradient,) in await node.gather(node.workers):
                node.step(gradient / len(node.workers))


class NeverClearsItsList(Central):
    async def server(self, node):
        gradients = []
        async for _ in node.steps():
            await node.broadcast(node.workers, node.weights)
            gradients += [gradient for (gradient,) in await node.gather(node.workers)]
            node.step(node.average(gradients))


class UsesTheFirstFour(Central):
    async def server(self, node):
        async for _ in node.steps():
            await node.broadcast(node.workers, node.weights)
            node.step(node.average([gradient for (gradient,) in await node.gather(node.workers)][:4]))


class Exits(Central):
    async def worker(self, node):
        sys.exit(0)


# ---- mistakes without a server


class DividesByFour(Ring):
    async def mean(self, node, vector):
        return await sum_of_all(node, vector) / 4


class AveragesInPairs(Ring):
    async def mean(self, node, vector):
        await node.broadcast(others(node), vector)
        means = [vector, *(other for (other,) in await node.gather(others(node)))]
        while len(means) > 1:
            means = [*means[2:], (means[0] + means[1]) / 2]
        return means[0]


class AveragesWeights(Strategy):
    async def worker(self, node):
        async for batch in node.batches():
            await node.learn(batch)
            node.weights = await sum_of_all(node, node.weights) / len(node.workers)


class ElectsAServer(Ring):
    async def mean(self, node, vector):
        if node.rank:
            await node.send(0, vector)
            return (await node.receive(0)).tensors[0]
        mean = node.average([vector, *(other for (other,) in await node.gather(others(node)))])
        await node.broadcast(others(node), mean)
        return mean


class ReadsAGlobal(Ring):
    async def mean(self, node, vector):
        GRADIENTS[node.rank] = vector
        await sum_of_all(node, torch.zeros(1))
        mean = node.average([GRADIENTS[rank] for rank in node.workers])
        await sum_of_all(node, torch.zeros(1))
        return mean


class ListOfTheClass(Ring):
    received: ClassVar = []

    async def mean(self, node, vector):
        await node.broadcast(others(node), vector)
        self.received[:] = [vector]
        for rank in others(node):
            self.received.extend(await node.receive(rank))
        return node.average(self.received)


# ---- mistakes in federated averaging


class InheritsTheAnswer(FedAvg):
    pass


class KnowsTheSamples(Averaging):
    async def server(self, node):
        async for _ in node.rounds():
            await node.broadcast(node.workers, node.weights)
            replies = await node.gather(node.workers)
            node.weights = sum(reply.tensors[0] * node.samples_of(reply.source) / 192 for reply in replies)


class MixesUpTheSenders(Averaging):
    async def server(self, node):
        async for _ in node.rounds():
            await node.broadcast(node.workers, node.weights)
            models = [(await node.receive_any()).tensors[0] for _ in node.workers]
            node.weights = node.average(models, [node.samples_of(rank) for rank in node.workers])


class KnowsTheRate(Averaging):
    async def worker(self, node):
        async for (weights,) in node.incoming(node.server):
            node.weights = weights
            for batch in node.local_batches(epochs=1):
                node.weights = node.weights - 0.05 * await node.gradient(batch)
            await node.send(node.server, node.weights)


class DrawsItsBatchesOnce(Averaging):
    async def worker(self, node):
        batches = node.local_batches(epochs=1)
        async for (weights,) in node.incoming(node.server):
            node.weights = weights
            await node.train(batches)
            await node.send(node.server, node.weights)


# ---- odd, but correct


class PaddedAndBackwards(Ring):
    async def mean(self, node, vector):
        count = len(node.workers)
        rows = torch.cat([vector / count, torch.zeros(-len(vector) % count)]).view(count, -1)
        for turn in range(2 * count - 2):
            row = await pass_on(node, rows[(node.rank + turn) % count], direction=-1)
            rows[(node.rank + turn + 1) % count].mul_(turn < count - 1).add_(row)
        return rows.flatten()[: len(vector)]


class InOrderOfArrival(Central):
    async def server(self, node):
        async for _ in node.steps():
            await node.broadcast(reversed(node.workers), node.weights)
            mean = torch.zeros_like(node.weights)
            for count in range(1, len(node.workers) + 1):
                (gradient,) = await node.receive_any()
                mean += (gradient - mean) / count
            node.step(mean)


class CountsItsPieces(Ring):
    def __init__(self, pieces=3):
        self.pieces, self.sent = pieces, 0

    async def mean(self, node, vector):
        self.sent += self.pieces
        return torch.cat([await sum_of_all(node, piece) for piece in vector.chunk(self.pieces)]) / len(node.workers)


class SendsChangeAndSize(Strategy):
    servers = 1

    async def server(self, node):
        async for _ in node.rounds():
            await node.broadcast(node.workers, node.weights)
            changes, sizes = zip(*await node.gather(node.workers), strict=True)
            node.weights += node.average(changes, [float(size) for size in sizes])

    async def worker(self, node):
        async for (weights,) in node.incoming(node.server):
            node.weights = weights
            await node.train(node.local_batches(epochs=1))
            await node.send(node.server, node.weights - weights, torch.tensor([node.samples_of(node.rank)]))


class PlainPyTorch(Averaging):
    async def worker(self, node):
        async for (weights,) in node.incoming(node.server):
            model = node.model(weights).train()
            optimizer = torch.optim.SGD(model.parameters(), lr=node.lr)
            for batch in node.local_batches(epochs=1):
                inputs, targets = await node.load(batch)
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(model(inputs), targets).backward()
                optimizer.step()
            await node.send(node.server, node.weights_of(model))
