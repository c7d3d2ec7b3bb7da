"""Collective operations as a whole, not message by message: when all workers have arrived, the mean is formed."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.clusters.simulated.clock import Clock, Resume, resumed
from manyhands.clusters.simulated.hardware.costs import Costs, traffic
from manyhands.clusters.simulated.hardware.devices import Devices
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.clusters.simulated.local_steps import Pending
from manyhands.learner.mesh import Ranks
from manyhands.nodes.accounts.coded_traffic import as_collective
from manyhands.nodes.accounts.ledger import Ledger
from manyhands.nodes.collectives import ALL_GATHER, REDUCE_SCATTER, Collective, Native, Share, Slices, sum_of_parts
from manyhands.nodes.node import Node
from manyhands.tasks.sampler import Batch
from manyhands.updates.chunks import chunks, equal_parts
from manyhands.updates.codes.eden_coder import EdenCoder
from manyhands.updates.exchange import Update
from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.spill import release_pages


@dataclass(eq=False, slots=True)
class Vector[T]:
    """A vector that all workers combine with theirs."""

    tensor: Tensor
    collective: Collective
    combine: Callable[[Sequence[Tensor]], T]
    """makes what each worker gets of the vectors of all workers, in the order of their ranks"""
    leads: Sequence[int] = (0,)
    """for each of the equal parts in which it travels, how long before the call it was ready (ns)"""
    update: Update | None = None
    """if given, the workers get the mean of their updates, and the tensor only says how long these are"""


@dataclass(eq=False, slots=True)
class Computation:
    """A gradient to be averaged while it is still being computed, bucket by bucket."""

    batch: Batch
    backward: float
    """duration of the backward pass (ns); with several micro-batches, of the last one, which ends with the sums"""
    pending: Pending[tuple[Tensor, Tensor | None]]
    """the gradient and the loss"""
    coder: EdenCoder | None = None
    """None if the buckets travel exactly"""
    step: int = 0
    """the number of this one among the coded steps"""


@dataclass(eq=False, slots=True)
class Arrival:
    """A worker that has called a collective operation."""

    node: Node
    ready: int
    """when its own computation, if any, is done (ns)"""
    brings: Vector[Any] | Computation

    def brought(self) -> Tensor:
        if isinstance(self.brings, Vector):
            return self.brings.tensor
        gradient, loss = self.brings.pending.result()
        if loss is not None:
            self.node.meter.note_loss(loss, len(self.brings.batch), self.brings.batch.number)
        if self.brings.coder:
            return self.brings.coder.encode(gradient, self.brings.step)
        return self.node.compressor.rounded(gradient) if len(self.node.workers) > 1 else gradient


@dataclass(eq=False, slots=True)
class BackgroundCollective:
    """A collective operation that goes on while the workers compute."""

    arrivals: dict[int, Arrival] = field(default_factory=dict)
    """of those that have started it, by rank"""
    waiting: list[int] = field(default_factory=list)
    """the ranks that need its result now"""
    span: tuple[int, int] = (0, 0)
    """when it travels (ns), once all have started it"""
    has_ended: bool = False
    result: Any = None


class Parcel(NamedTuple):
    """A vector, or a bucket of a gradient, that a collective operation averages."""

    numbers: int
    ready: int
    """when all workers have it (ns)"""


class CollectiveCalls:
    """The collective operation for which the workers gather.

    simulated: how many of them there are in the simulation. Each stands for the same number of workers.
    """

    def __init__(
        self,
        workers: Ranks,
        simulated: int,
        costs: Costs,
        profile: DeviceProfile,
        devices: Devices,
        buckets: Sequence[tuple[int, float]],
        clock: Clock,
        resume: Resume,
    ) -> None:
        self._resume = resume
        self._workers, self._costs, self._profile, self._buckets = workers, costs, profile, buckets
        self._devices, self._clock = devices, clock
        self._simulated, self._alike = simulated, len(workers) // simulated
        self._arrivals: list[Arrival] = []
        self._starting: list[BackgroundCollective] = []
        """the operations that some workers have started, and others not yet"""
        self._free = 0
        """when the last of those before them ends (ns)"""
        self._times: dict[tuple[Collective, int, int], int] = {}  # by numbers, and bytes of each (ns)
        self._shares: dict[tuple[Collective, int, int, int], list[Share]] = {}  # and by messages in place of one
        self._uses: Counter[tuple[Collective, int, int, int]] = Counter()

    async def meet(self, arrival: Arrival) -> Any:
        """The mean over all workers, or what else they make of their vectors; all get the same objects."""
        self._arrivals.append(arrival)
        if len(self._arrivals) == self._simulated:
            arrivals, self._arrivals = sorted(self._arrivals, key=_rank), []
            self._clock.push(self._simulate(arrivals), self._conclude, arrivals)
        return await resumed()

    def start(self, arrival: Arrival) -> BackgroundCollective:
        """Join the next operation in the background. It travels when all have joined it, and after the one before."""
        rank = arrival.node.rank
        if not (operation := next((one for one in self._starting if rank not in one.arrivals), None)):
            self._starting.append(operation := BackgroundCollective())
        operation.arrivals[rank] = arrival
        if len(operation.arrivals) == self._simulated:
            self._starting.remove(operation)
            arrivals, start = sorted(operation.arrivals.values(), key=_rank), max(arrival.ready, self._free)
            collective, itemsize, ((numbers, _),) = self._parcels(arrivals, start)
            self._free = start + self._time(collective, numbers, itemsize)
            operation.span = start, self._free
            shares = self._shares_of(collective, numbers, itemsize, 1)
            for one in arrivals:
                one.node.account.ledger.note_collective(*shares[self._workers.index(one.node.rank)])
            if self._costs.backend.transfer:
                self._clock.push(start, self._charge, arrivals, self._wire_work(shares), *operation.span)
            self._clock.push(self._free, self._end, operation, arrivals)
        return operation

    def _charge(self, arrivals: list[Arrival], work: int, start: int, end: int) -> None:
        """An operation begins in the background: at its end, each worker owes the ``work`` (ns) of its threads."""
        computed = {rank: self._devices.computed(rank, start) for rank in map(_rank, arrivals)}

        def charge() -> None:
            for rank, before in computed.items():
                self._devices.charge(rank, work, start, end, before)

        self._clock.push(end, charge)

    def _end(self, operation: BackgroundCollective, arrivals: list[Arrival]) -> None:
        operation.result, operation.has_ended = self._result(arrivals), True
        operation.arrivals.clear()
        for rank in sorted(operation.waiting):
            self._resume(rank, None)

    def _simulate(self, arrivals: list[Arrival]) -> int:
        """Book the operation for each worker; returns when it ends (ns)."""
        last = max([arrival.ready for arrival in arrivals])
        collective, itemsize, parcels = self._parcels(arrivals, last)
        brings = arrivals[0].brings
        if isinstance(brings, Computation) and brings.coder:
            times, flight = self._coded_times(collective, parcels)
        else:
            times, flight = [self._time(collective, parcel.numbers, itemsize) for parcel in parcels], 0
        spans = schedule(parcels, times, last, self._costs.backend.collective_slowdown)
        start, end = spans[-1][0], spans[-1][1] + flight
        shares = self._shares_of(collective, sum(parcel.numbers for parcel in parcels), itemsize, len(parcels))
        load = self._load(collective, shares, sum(times))
        spans[-1] = start, self._processed(arrivals, collective, last, end, load)
        for arrival in arrivals:
            self._book(arrival, spans, last)
            arrival.node.account.ledger.note_collective(*shares[self._workers.index(arrival.node.rank)])
        return max(spans[-1][1], last)

    def _coded_times(self, collective: Collective, parcels: Sequence[Parcel]) -> tuple[list[int], int]:
        """Return for how long each bucket of eden occupies the links, and for how long the last one flies on (ns).

        Over Gloo, messages go straight to their hosts, and no bucket waits for the one before. NCCL runs one operation
        at a time, and gathers around a ring.
        """
        sizes, trips = [parcel.numbers for parcel in parcels], 1
        if isinstance(collective, Slices):
            trips = 2
            if not self._costs.is_shared:  # there, only the sum of all slices counts
                sizes = list(map(collective.as_gathered, sizes))
        rings = [self._time(ALL_GATHER, size, 1) for size in sizes]
        hops, empty_ring = len(self._workers) - 1, self._time(ALL_GATHER, 0, 1)
        if self._profile.gpu and trips == 1:
            return rings, 0
        if self._profile.gpu:
            return [ring - empty_ring + trips * empty_ring // hops for ring in rings], 0
        handling = max(0, empty_ring - hops * self._costs.latency)
        return [ring - empty_ring + trips * handling for ring in rings], trips * self._costs.latency

    def _load(self, collective: Collective, shares: Sequence[Share], wire: int) -> float:
        """The cores that each worker would need to keep up with an operation that uses the wire for so long (ns)."""
        if not self._costs.backend.transfer:
            return self._costs.backend.collective_share if isinstance(collective, Native) else 0.0
        return self._wire_work(shares) / max(1, wire)

    def _wire_work(self, shares: Sequence[Share]) -> int:
        """The processor time (ns) of the worker that sends and receives the most."""
        moved = max([sum(share.to.values()) + share.bytes_received for share in shares])
        return self._costs.wire_ns(moved, *self._workers)

    def _processed(self, arrivals: list[Arrival], collective: Collective, last: int, end: int, load: float) -> int:
        """When an operation ends (ns) that needs the wire until ``end``, and a ``load`` of cores meanwhile.

        After ``last``, when all are ready, the processors do their part. If one has used up its quota, all wait for it.
        """
        work = self._costs.collective_ns(collective, len(self._workers))
        begun = max([self._devices.occupy([arrival.node.rank], work, arrival.ready) for arrival in arrivals])
        ranks = [arrival.node.rank for arrival in arrivals]
        return self._devices.occupy(ranks, max(0, end - last), begun, load)

    @staticmethod
    def _book(arrival: Arrival, spans: Sequence[tuple[int, int]], last: int) -> None:
        """Communication before the last worker is ready counts as hidden, communication after that as exposed."""
        node = arrival.node
        node.account.book("waiting", arrival.ready, last, "for all")
        for number, (start, end) in enumerate(spans):
            name = f"bucket {number}" if isinstance(arrival.brings, Computation) else "all-reduce"
            node.account.book("hidden", start, min(end, last), name)
            node.account.book("exposed", max(start, last), end, name)

    def _parcels(self, arrivals: list[Arrival], last: int) -> tuple[Collective, int, list[Parcel]]:
        """The collective, the bytes of a number, and what travels: a vector, or the buckets of a gradient."""
        brings = arrivals[0].brings
        if isinstance(brings, Vector):
            sizes = [arrival.brought().numel() for arrival in arrivals]
            _check_alike(arrivals, brings)
            numbers = sum(sizes) * self._alike if brings.collective == ALL_GATHER else sizes[0]
            return brings.collective, brings.tensor.element_size(), _parts(arrivals, numbers, last)
        node = arrivals[0].node
        readies = [max([self._ready(arrival, share) for arrival in arrivals]) for _, share in self._buckets]
        if brings.coder:
            collective, sizes = coded_buckets(self._buckets, brings.coder, len(self._workers))
            return collective, 1, list(map(Parcel, sizes, readies))
        sizes = [size // 4 for size, _ in self._buckets]
        return Native(), (node.compressor.wire or node.initial_weights).itemsize, list(map(Parcel, sizes, readies))

    def _ready(self, arrival: Arrival, share: float) -> int:
        """When this share of a worker's backward pass is done (ns)."""
        backward = arrival.brings.backward if isinstance(arrival.brings, Computation) else 0
        return arrival.ready - math.floor(backward * (1 - share))

    def _time(self, collective: Collective, numbers: int, itemsize: int) -> int:
        key = collective, numbers, itemsize
        if key not in self._times:
            self._times[key] = self._costs.time_of(collective, self._profile, self._workers, numbers, itemsize)
        return self._times[key]

    def _shares_of(self, collective: Collective, numbers: int, itemsize: int, parcels: int) -> list[Share]:
        """The share of each worker, by rank."""
        key = collective, numbers, itemsize, parcels
        self._uses[key] += 1
        if key not in self._shares:
            workers = self._workers
            self._shares[key] = [
                each.in_bytes(workers, itemsize, parcels) for each in traffic(collective, len(workers), numbers)
            ]
        return self._shares[key]

    def traffic_of(self, rank: int) -> Ledger:
        """What a worker has sent and received in all operations, also if another one was simulated in its place."""
        ledger, place = Ledger(), self._workers.index(rank)
        for key, uses in self._uses.items():
            share = self._shares[key][place]
            sent = {to: uses * size for to, size in share.to.items()}
            ledger.note_collective(sent, uses * share.bytes_received, uses * share.messages)
        return ledger

    def _conclude(self, arrivals: list[Arrival]) -> None:
        result = self._result(arrivals)
        for arrival in arrivals:
            self._resume(arrival.node.rank, result)

    def _result(self, arrivals: list[Arrival]) -> Any:
        brings = arrivals[0].brings
        vectors = [one.brings for one in arrivals if isinstance(one.brings, Vector)]
        if any(vector.update for vector in vectors):
            return _mean_of_updates([vector.update or Update(vector.tensor) for vector in vectors])
        if isinstance(brings, Vector):
            return brings.combine([arrival.brought() for arrival in arrivals] * self._alike)
        if brings.coder:
            return brings.coder.mean_of([arrival.brought() for arrival in arrivals], brings.step)
        # Each gradient is freed when it has been added. Those of workers that stand for others have no values.
        gradient = total(arrival.brought() for arrival in arrivals).div_(len(arrivals))
        return gradient.to(arrivals[0].node.initial_weights.dtype)


def schedule(parcels: Sequence[Parcel], times: Sequence[int], last: int, slowdown: float) -> list[tuple[int, int]]:
    """When each bucket starts and ends to travel (ns): one after another, each as soon as all workers have it.

    s_b = max(r_b, e_{b-1}), e_b = s_b + T(M_b). Until the last worker is ready, at ``last``, transfers take
    ``slowdown`` times as long.
    """
    spans, end = [], 0
    for parcel, time in zip(parcels, times, strict=True):
        start = max(parcel.ready, end)
        behind = max(0, last - start)  # computing
        end = start + round(time * slowdown)
        if end > last:
            end = max(start, last) + time - round(behind / slowdown)
        spans.append((start, end))
    return spans


def coded_buckets(buckets: Sequence[tuple[int, float]], coder: EdenCoder, workers: int) -> tuple[Collective, list[int]]:
    """Return what carries a coded gradient, and its bytes for each of these buckets, in proportion to theirs."""
    collective, payload = as_collective(coder.whole, workers)
    ends = list(accumulate((size for size, _ in buckets), initial=0))
    return collective, [end - start for start, end in pairwise(payload * end // ends[-1] for end in ends)]


def _check_alike(arrivals: list[Arrival], first: Vector[Any]) -> None:
    """Raise RunError unless all workers have come for the same operation. Real processes would hang or fail."""
    for arrival in arrivals[1:]:
        if not isinstance(other := arrival.brings, Vector):
            continue
        has_same_size = other.collective == ALL_GATHER or other.tensor.numel() == first.tensor.numel()
        if not (has_same_size and other.collective == first.collective):
            raise RunError(
                f"worker {_rank(arrivals[0])} calls {_described(first)}, but worker {_rank(arrival)} calls "
                f"{_described(other)}: all workers must call the same operations in the same order"
            )


def _described(vector: Vector[Any]) -> str:
    names: dict[Collective, str] = {ALL_GATHER: "an all-gather", REDUCE_SCATTER: "a reduce-scatter"}
    return f"{names.get(vector.collective, 'an all-reduce')} of the shape {list(vector.tensor.shape)}"


def _parts(arrivals: list[Arrival], numbers: int, last: int) -> list[Parcel]:
    """The parts of the workers' vectors. A vector in one part leaves at ``last`` (ns)."""
    times = [[one.ready - lead for lead in one.brings.leads] for one in arrivals if isinstance(one.brings, Vector)]
    if len(times[0]) == 1:
        return [Parcel(numbers, last)]
    lengths = equal_parts(numbers, len(times[0]))
    return [Parcel(length, max(ready)) for length, *ready in zip(lengths, *times, strict=True)]


def _rank(arrival: Arrival) -> int:
    return arrival.node.rank


def mean(tensors: Sequence[Tensor]) -> Tensor:
    """The mean, summed in the order given."""
    return total(tensors).div_(len(tensors))


def _mean_of_updates(updates: Sequence[Update]) -> Tensor:
    """Like `mean`, but only a chunk of one update exists at a time."""
    result = torch.empty_like(updates[0].vector[:])
    for chunk in chunks(len(result), result):
        torch.div(total(update.at(chunk) for update in updates), len(updates), out=result[chunk])
    return result


def scattered(tensors: Sequence[Tensor]) -> list[Tensor]:
    """For each worker, its part of the mean; the numbers are added in the order of `reduce_scatter`."""
    workers = len(tensors)
    if tensors[0].is_meta:
        return list(tensors[0].tensor_split(workers))
    parts = [tensor.tensor_split(workers) for tensor in tensors]
    return [sum_of_parts([own[place] for own in parts], place) / workers for place in range(workers)]


def gathered(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Copies of all tensors."""
    return [tensor.clone() for tensor in tensors]


def total(tensors: Iterable[Tensor]) -> Tensor:
    """The sum, in the order given."""
    remaining = iter(tensors)
    result = torch.clone(next(remaining))
    for tensor in remaining:
        result += tensor
        del tensor  # before the next one is made
        release_pages()
    return result
