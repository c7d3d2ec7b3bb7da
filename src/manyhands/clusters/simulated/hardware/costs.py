"""What communication costs in the simulated cluster: messages, and collective operations as a whole.

The time of a collective operation is found by running its own code once on an idle network, with meta tensors. Rings
send too many messages for that, so they have formulas.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Coroutine, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import ceil
from typing import Any

import torch
from torch import Tensor

from manyhands.clusters.simulated.clock import Clock, resumed
from manyhands.clusters.simulated.hardware.fabric import HOP_SECONDS, Fabric, Tier
from manyhands.clusters.simulated.hardware.network import Channels, Flows, Network, round_ns
from manyhands.clusters.simulated.hardware.profile import BackendCosts, DeviceProfile
from manyhands.learner.mesh import Ranks
from manyhands.nodes.collectives import Collective, HalfRing, Native, RingAllReduce, Slices, Traffic
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import is_shared, link_rate
from manyhands.utils.config.units import nanoseconds


@dataclass(frozen=True, kw_only=True)
class Costs:
    """The network and the backend of a cluster. Each node has its own host, and the workers come first."""

    backend: BackendCosts
    bandwidth: float
    """of each host's interface, in each direction, headers included (bytes/s)"""
    latency: int
    """of the network, from host to host (ns)"""
    links: Mapping[int, float]
    """the factor by which a host's interface is slower, by host"""
    racks: Sequence[int]
    """the rack of each host; empty if all are on one switch"""
    uplink: float
    """bandwidth of each rack's uplink, in each direction, headers included (bytes/s)"""
    machines: bool = False
    """whether each rack is a machine: only messages that leave it have the latency, and its groups share its link"""
    is_shared: bool = False
    """whether the hosts, or else the racks if there are any, share one channel of their bandwidth"""

    @classmethod
    def of(cls, experiment: Experiment, profile: DeviceProfile) -> "Costs":
        """Racks of GPUs are always machines."""
        specification = experiment.specification
        options, workers = specification.cluster.require(Simulated), specification.size
        nodes, seed = specification.nodes, specification.seed
        return cls(
            backend=profile.backend,
            machines=options.racks > 1 and (bool(profile.gpu) or experiment.racks_are_machines),
            bandwidth=link_rate(options.bandwidth),
            latency=nanoseconds(options.latency),
            links=options.link_factors(workers, seed),
            racks=[options.rack_of(rank, workers) for rank in range(nodes)] if options.racks > 1 else (),
            uplink=link_rate(options.uplink or options.bandwidth),
            is_shared=is_shared(options.uplink or options.bandwidth),
        )

    def rate_while_all_send(self, workers: int) -> float:
        """Return the bytes/s of the slowest link, headers included."""
        senders = len(set(self.racks)) or workers
        uplink = self.uplink / senders if self.is_shared else self.uplink
        return min(self.bandwidth / max([1, *self.links.values()]), uplink)

    def network(self, nodes: int) -> Network:
        """The network for messages."""
        return self._network(nodes, self.backend.latency_seconds)

    def network_of(self, collective: Collective, workers: int) -> Network:
        """The network for the steps of a collective operation that is simulated as a whole."""
        backend, native = self.backend, isinstance(collective, Native)
        return self._network(workers, backend.collective_seconds if native else backend.message_seconds)

    def _network(self, hosts: int, delay: float) -> Network:
        """The first hosts of the network, with ``delay`` seconds more latency."""
        bandwidth = self.bandwidth * self.backend.efficiency
        own = {host: bandwidth / factor for host, factor in self.links.items() if host < hosts}
        outside = self.latency if self.machines else 0
        connect = Network.channel if self.is_shared and not self.racks else Network.star
        network = connect(hosts, bandwidth, self.latency - outside + round(delay * 1e9), own)
        if not self.racks:
            return network
        uplink = self.uplink * self.backend.efficiency
        return network.in_racks(self.racks[:hosts], uplink, outside, is_shared=self.is_shared)

    def time_of(self, collective: Collective, profile: DeviceProfile, ranks: Ranks, numbers: int, itemsize: int) -> int:
        """The time (ns) of a collective operation of some workers. GPUs on even links use NCCL's own."""
        is_ring = isinstance(collective, Native | HalfRing) and (profile.gpu or self.machines)
        if self.links or self.is_shared or not (is_ring and isinstance(ranks, range)):
            return time_ns(collective, self.network_of(collective, max(ranks) + 1), ranks, numbers, itemsize)
        latency = self.latency / 1e9
        tiers = [Tier(1, self.bandwidth, 0.0 if self.racks or latency <= HOP_SECONDS else latency)]  # 0: within a host
        if self.racks:
            tiers.append(Tier(self.racks.index(1) if 1 in self.racks else len(self.racks), self.uplink, latency))
        fabric = Fabric(profile, max(len(self.racks), ranks.stop), tiers)
        seconds = fabric.all_reduce_seconds if isinstance(collective, Native) else fabric.gather_seconds
        return round(seconds(len(ranks), ranks.step, numbers * itemsize) * 1e9)

    @property
    def latency_ns(self) -> int:
        """How long a message without content travels (ns)."""
        return self.latency + round(self.backend.latency_seconds * 1e9)

    @cached_property
    def send_ns(self) -> int:
        """Processor time (ns) of the sender of a message."""
        return round(self.backend.send_seconds * 1e9)

    @cached_property
    def receive_ns(self) -> int:
        """Processor time (ns) of the receiver of a message."""
        return round(self.backend.receive_seconds * 1e9)

    def wire_ns(self, size: float, *hosts: int) -> int:
        """Processor time (ns) of one end to send or receive some bytes; the slowest link of the hosts sets the pace."""
        slowest = max([self.links.get(host, 1.0) for host in hosts])
        return self.backend.transfer.wire_ns(size, self.bandwidth / slowest)

    def collective_ns(self, collective: Collective, workers: int) -> int:
        """Processor time (ns) of each worker for a collective operation that is simulated as a whole."""
        if not isinstance(collective, Native):  # the others' processor time counts as latency, see `network_of`
            return 0
        call = self.backend.transfer.collective_seconds if workers > 1 else 0.0
        return round((call + 2 * (workers - 1) * self.backend.collective_processor_seconds) * 1e9)


def time_ns(collective: Collective, network: Network, hosts: Sequence[int], numbers: float, itemsize: int = 4) -> int:
    """The time (ns) to average vectors of this many numbers, of ``itemsize`` bytes each, on an idle network.

    Worker r runs on hosts[r]. All workers start together; the operation ends when the last of them has the mean.
    """
    part = numbers / len(hosts)
    if isinstance(collective, Native):
        return _ring_ns(network, hosts, part * itemsize)
    if isinstance(collective, RingAllReduce | HalfRing):  # in each step, some worker sends the longest part
        return _ring_ns(network, hosts, ceil(part) * itemsize, phases=1 if isinstance(collective, HalfRing) else 2)
    return _run(collective, network, hosts, int(numbers), itemsize)[0]


@lru_cache(maxsize=256)
def traffic(collective: Collective, workers: int, numbers: float) -> list[Traffic]:
    """What each worker sends and receives, by rank: exact."""
    if isinstance(collective, Native | RingAllReduce | HalfRing | Slices):
        return collective.traffic(workers, numbers)
    _, peers = _run(collective, Network.star(1, 1.0), [0] * workers, int(numbers), itemsize=4)
    return [Traffic(peer.sent, peer.received, peer.messages) for peer in peers]


@lru_cache(maxsize=256)
def exchange(collective: Collective, workers: int, numbers: int, itemsize: int) -> list[list[list[Any]]]:
    """What each worker does in a collective operation: ``["send", to, bytes]`` and ``["receive", from, None]``."""
    _, peers = _run(collective, Network.star(1, 1.0), [0] * workers, numbers, itemsize)
    return [peer.operations for peer in peers]


def _ring_ns(network: Network, hosts: Sequence[int], part_bytes: float, phases: int = 2) -> int:
    """The time (ns) of a ring with N - 1 steps in each phase. All steps are alike, so one is solved and multiplied.

    Steps follow each other without a break, also where links are uneven: the ring goes at the pace of the slowest link.
    """
    n = len(hosts)
    if n == 1:
        return 0
    return phases * (n - 1) * round_ns(network, [(hosts[r], hosts[(r + 1) % n], part_bytes) for r in range(n)])


def _run(
    collective: Collective, network: Network, hosts: Sequence[int], numbers: int, itemsize: int
) -> tuple[int, list["_Peer"]]:
    """Run a collective operation alone on the network; return its time (ns), and the workers after it."""
    clock, peers = Clock(), list[_Peer]()
    channels = Channels(Flows(network, clock), hosts)
    peers += [_Peer(rank, range(len(hosts)), peers, channels, itemsize) for rank in range(len(hosts))]
    vector = torch.empty(numbers, dtype=torch.float32, device="meta")
    for peer in peers:
        peer.process = collective.mean(peer, vector)  # type: ignore[arg-type]
        peer.resume()
    clock.run()
    assert all(peer.finished for peer in peers), f"{collective} waits for messages that nobody sends"
    return clock.now, peers


class _Peer:
    """The part of a node that a collective operation needs."""

    process: Coroutine[None, None, Tensor]

    def __init__(self, rank: int, workers: range, peers: Sequence["_Peer"], channels: Channels, itemsize: int) -> None:
        self.rank, self.workers, self._peers, self._channels, self._itemsize = rank, workers, peers, channels, itemsize
        self.inbox: defaultdict[int, deque[Tensor]] = defaultdict(deque)
        self.sent: Counter[int] = Counter()
        """numbers sent to each other worker, by rank"""
        self.received = self.messages = 0
        self.operations: list[list[Any]] = []
        """see `exchange`"""
        self.finished = False

    async def send(self, to: int, tensor: Tensor) -> None:
        self.sent[to] += tensor.numel()
        self.messages += 1
        size = tensor.numel() * self._itemsize
        self.operations.append(["send", to, size])
        self._channels.send(self.rank, to, size, self._peers[to].deliver, self.rank, tensor)

    def deliver(self, source: int, tensor: Tensor) -> None:
        self.received += tensor.numel()
        self.inbox[source].append(tensor)
        self.resume()

    async def receive(self, source: int) -> tuple[Tensor]:
        while not self.inbox[source]:
            await resumed()
        self.operations.append(["receive", source, None])
        return (self.inbox[source].popleft(),)

    def resume(self) -> None:
        try:
            self.process.send(None)
        except StopIteration:
            self.finished = True
