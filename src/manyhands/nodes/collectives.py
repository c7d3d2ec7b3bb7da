"""All-reduce with send and receive: ring, tree, halving-doubling and star, with their costs.

Each of N workers has a vector of M numbers. At the end all workers have the mean, with the same bits. A message takes a
latency α and β per number. Messages that a worker sends at the same time share its link:

    ====================  ==================================  ==============================================
    collective            a worker sends at most              time, where N is a power of two
    ====================  ==================================  ==============================================
    ring                  2 (N - 1) / N · M                   2 (N - 1) · (α + M β / N)
    halving-doubling      2 (N - 1) / N · M                   2 log N · α + 2 (N - 1) / N · M β
    tree                  (worker 0) log N · M                2 log N · α + log N (log N + 3) / 2 · M β
    star                  (worker 0) (N - 1) · M              2 · α + 2 (N - 1) · M β
    ====================  ==================================  ==============================================

The first two send as little as possible (Patarasuk & Yuan 2009, "Bandwidth optimal all-reduce algorithms for clusters
of workstations", https://doi.org/10.1016/j.jpdc.2008.09.002). The others are good for short vectors. For a survey, see
Thakur, Rabenseifner & Gropp 2005, "Optimization of collective communication operations in MPICH",
https://doi.org/10.1177/1094342005051521.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

from manyhands.nodes.message import Peer
from manyhands.utils.config.values import Family, Value

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.updates.chunks import Piece, Sliced


class Share(NamedTuple):
    """The `Traffic` of a worker as its ledger counts it."""

    to: dict[int, int]
    """bytes sent, by rank"""
    bytes_received: int
    messages: int
    """messages sent; as many are received"""


class Traffic(NamedTuple):
    """What one worker sends and receives in a collective operation."""

    to: Mapping[int, float]
    """numbers sent to each other worker, by rank"""
    numbers_received: float
    messages_sent: int

    def in_bytes(self, ranks: Sequence[int], itemsize: int, parts: int = 1) -> Share:
        """Return the traffic among these ``ranks``, for a vector that travels in so many ``parts``."""
        to = {ranks[place]: round(sent * itemsize) for place, sent in self.to.items()}
        return Share(to, round(self.numbers_received * itemsize), self.messages_sent * parts)


@dataclass(frozen=True)
class Collective(Value):
    """A way to compute the mean over all workers.

    Sums have the type of the vector, which can have any length, also less than N. In simulation, summing takes no time,
    because it is fast compared with the network.
    """

    async def mean(self, node: Peer, vector: "Tensor") -> "Tensor":
        """The mean of the workers' vectors, which are contiguous and have the same shape and type.

        Does not change the vector.
        """
        raise NotImplementedError


COLLECTIVES: Family[Collective] = Family("collective", Collective)


@COLLECTIVES.register("native")
@dataclass(frozen=True)
class Native(Collective):
    """The all-reduce of the backend, such as NCCL or Gloo.

    In simulation, its time and bytes are those of a ring with equal parts. It has no messages of its own.
    """

    def traffic(self, workers: int, numbers: float) -> list[Traffic]:
        sent = 2 * (workers - 1) * numbers / workers
        return [Traffic({(rank + 1) % workers: sent}, sent, 2 * (workers - 1)) for rank in range(workers)]


NATIVE = Native()


@COLLECTIVES.register("ring")
@dataclass(frozen=True)
class RingAllReduce(Collective):
    """Workers form a ring. In each step, every worker sends one of N parts of the vector to the next worker.

    After N - 1 steps, each part has been summed over all workers (reduce-scatter). After N - 1 more steps, all workers
    have all sums (all-gather).
    """

    async def mean(self, node: Peer, vector: "Tensor") -> "Tensor":
        rank, workers = _place(node), len(node.workers)
        right, (before, after) = (rank + 1) % workers, _neighbours(node)
        total = vector.clone()
        parts = total.view(-1).tensor_split(workers)
        for step in range(workers - 1):
            await node.send(after, parts[(rank - step) % workers])
            (part,) = await node.receive(before)
            parts[(rank - step - 1) % workers].add_(part)
        parts[right].div_(workers)  # the part whose sum is complete here
        for step in range(workers - 1):
            await node.send(after, parts[(right - step) % workers])
            (part,) = await node.receive(before)
            parts[(rank - step) % workers].copy_(part)
        return total

    def traffic(self, workers: int, numbers: float) -> list[Traffic]:
        """In each phase, a worker sends all parts but one: worker r omits part r + 1, then part r + 2."""
        return _ring_traffic(workers, numbers, (1, 2))


@dataclass(frozen=True)
class HalfRing(Collective):
    """One phase of a ring, `reduce_scatter` or `all_gather`, each of which is a call of its own."""

    omitted: int
    """worker r sends all parts but r + this number"""

    def traffic(self, workers: int, numbers: float) -> list[Traffic]:
        return _ring_traffic(workers, numbers, (self.omitted,))


REDUCE_SCATTER, ALL_GATHER = HalfRing(0), HalfRing(1)


@dataclass(frozen=True)
class Slices(Collective):
    """Each worker sends a slice straight to its owner, which sends the mean straight back to all.

    The fields have the size of each worker's slice on these trips. `traffic` divides its numbers in their proportions.
    """

    there: tuple[int, ...]
    back: tuple[int, ...]

    def traffic(self, workers: int, numbers: float) -> list[Traffic]:
        return [self._traffic_of(rank, numbers) for rank in range(workers)]

    def _traffic_of(self, rank: int, numbers: float) -> Traffic:
        there, back = self.there, self.back
        unit, others = numbers / (sum(there) + sum(back)), [other for other in range(len(there)) if other != rank]
        to = {other: unit * (there[other] + back[rank]) for other in others if there[other] or back[rank]}
        received = sum(there[rank] + back[other] for other in others)
        return Traffic(to, unit * received, sum(bool(there[other]) + bool(back[rank]) for other in others))

    def as_gathered(self, numbers: int) -> int:
        """Return the numbers of an all-gather that keeps a link as busy as the largest slice does."""
        return numbers * len(self.there) * (max(self.there) + max(self.back)) // (sum(self.there) + sum(self.back))


def _ring_traffic(workers: int, numbers: float, omitted: Sequence[int]) -> list[Traffic]:
    """In each phase, worker r sends all parts to the next worker, but not part r + ``omitted``."""
    each, longer = divmod(numbers, workers)
    size = [each + (part < longer) for part in range(workers)]
    sent = [sum(numbers - size[(rank + part) % workers] for part in omitted) for rank in range(workers)]
    messages = len(omitted) * (workers - 1)
    return [Traffic({(rank + 1) % workers: sent[rank]}, sent[rank - 1], messages) for rank in range(workers)]


@COLLECTIVES.register("tree")
@dataclass(frozen=True)
class TreeAllReduce(Collective):
    """A binomial tree: sums go up to worker 0, and the mean comes down.

    To get a worker's parent, clear the lowest bit of its rank that is set: 6 = 110 sends to 4 = 100, and 4 to 0.
    """

    async def mean(self, node: Peer, vector: "Tensor") -> "Tensor":
        place, ranks = _place(node), node.workers
        children = [ranks[child] for child in self.children(place, len(ranks))]
        mean = vector.clone()
        for child in children:
            (part,) = await node.receive(child)
            mean += part
        if place == 0:
            mean /= len(ranks)
        else:
            parent = ranks[self.parent(place)]
            await node.send(parent, mean)
            (mean,) = await node.receive(parent)
        for child in reversed(children):  # the child with the largest subtree first
            await node.send(child, mean)
        return mean

    @staticmethod
    def parent(rank: int) -> int:
        return rank & (rank - 1)

    @staticmethod
    def children(rank: int, workers: int) -> list[int]:
        """The workers 1, 2, 4, … ranks higher, below the worker's own lowest bit: the smallest subtree first."""
        limit = (rank & -rank) or workers
        hops = [1 << power for power in range((limit - 1).bit_length())]
        return [rank + hop for hop in hops if rank + hop < workers]


@COLLECTIVES.register("halving-doubling")
@dataclass(frozen=True)
class HalvingDoubling(Collective):
    """Recursive halving, then doubling: pairs of workers split the work of summing, then exchange the results.

    Partners are first N/2 ranks apart, then N/4, …, 1, and exchange half as much each time. Then the same happens in
    reverse order. If N is not a power of two, the workers beyond the largest power of two send their vectors at the
    beginning and receive the mean at the end.
    """

    async def mean(self, node: Peer, vector: "Tensor") -> "Tensor":
        ranks = node.workers
        rank, workers = ranks.index(node.rank), len(ranks)
        core = self.core(workers)
        if rank >= core:
            await node.send(ranks[rank - core], vector)
            (mean,) = await node.receive(ranks[rank - core])
            return mean
        total = vector.clone()
        if rank + core < workers:
            (part,) = await node.receive(ranks[rank + core])
            total += part
        mine, halvings = total.view(-1), []
        for distance in self.distances(core):
            partner = rank ^ distance
            lower, upper = mine.tensor_split(2)
            mine, theirs = (lower, upper) if rank < partner else (upper, lower)
            await node.send(ranks[partner], theirs)
            (part,) = await node.receive(ranks[partner])
            mine.add_(part)
            halvings.append((partner, mine, theirs))
        mine.div_(workers)
        for partner, mine, theirs in reversed(halvings):
            await node.send(ranks[partner], mine)
            (part,) = await node.receive(ranks[partner])
            theirs.copy_(part)
        if rank + core < workers:
            await node.send(ranks[rank + core], total)
        return total

    @staticmethod
    def core(workers: int) -> int:
        """The largest power of two up to N."""
        return 1 << (workers.bit_length() - 1)

    @staticmethod
    def distances(core: int) -> list[int]:
        """core / 2, core / 4, …, 1"""
        return [core >> power for power in range(1, core.bit_length())]


@COLLECTIVES.register("star")
@dataclass(frozen=True)
class StarAllReduce(Collective):
    """Worker 0 gathers all vectors and sends the mean to all."""

    async def mean(self, node: Peer, vector: "Tensor") -> "Tensor":
        centre, *others = node.workers
        if node.rank != centre:
            await node.send(centre, vector)
            (mean,) = await node.receive(centre)
            return mean
        mean = vector.clone()
        for rank in others:
            (part,) = await node.receive(rank)
            mean += part
        mean /= len(node.workers)
        for rank in others:
            await node.send(rank, mean)
        return mean


async def reduce_scatter(node: Peer, vector: "Tensor") -> "Tensor":
    """One worker's part of the mean: each part travels once around the ring, and every worker adds its own numbers."""
    place, workers = _place(node), len(node.workers)
    before, after = _neighbours(node)
    parts = vector.tensor_split(workers)
    total = parts[place - 1]
    for step in range(2, workers + 1):
        await node.send(after, total)
        (received,) = await node.receive(before)
        total = received + parts[place - step]
    return total / workers


def sum_of_parts(parts: "Sequence[Tensor]", place: int) -> "Tensor":
    """The sum of what each worker has for the worker at this place, added in the order of `reduce_scatter`."""
    total, *others = (parts[(place + 1 + step) % len(parts)] for step in range(len(parts)))
    for part in others:
        total = total + part
    return total


async def all_to_all(node: Peer, rows: "Tensor") -> "list[Tensor]":
    """Give each worker its row of a matrix [workers, m]; returns the row from each worker, by rank."""
    place, workers = _place(node), node.workers
    received = [rows[place]] * len(workers)
    for step in range(1, len(workers)):
        to, source = (place + step) % len(workers), place - step
        await node.send(workers[to], rows[to])
        (received[source],) = await node.receive(workers[source])
    return received


async def all_gather(node: Peer, tensor: "Tensor") -> "list[Tensor]":
    """The tensors of all workers, by rank. Each travels once around the ring; shapes and types can differ."""
    place, workers = _place(node), len(node.workers)
    before, after = _neighbours(node)
    tensors = [tensor] * workers
    for step in range(workers - 1):
        await node.send(after, tensors[(place - step) % workers])
        (tensors[(place - step - 1) % workers],) = await node.receive(before)
    return tensors


class ChunkPeer(Protocol):
    def mean_in_chunks(self, vector: "Tensor | Sliced") -> "AsyncIterator[Piece]": ...


async def average_in_place(node: ChunkPeer, vector: "Tensor | Sliced") -> None:
    """Replace a vector by its `Node.mean`, chunk by chunk."""
    async for place, mean in node.mean_in_chunks(vector):
        vector[place] = mean


def _neighbours(node: Peer) -> tuple[int, int]:
    """The workers before and after this one in the ring."""
    place, workers = _place(node), node.workers
    return workers[place - 1], workers[(place + 1) % len(workers)]


def _place(node: Peer) -> int:
    return node.workers.index(node.rank)
