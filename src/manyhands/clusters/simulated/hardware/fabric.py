"""What a group of workers gets of the links of hosts and sites, if all groups communicate at once.

In a collective operation, a group is a ring, as in NCCL. It leaves each host once, so the workers of one group do not
compete for the link of their host, but those of different groups do.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import ceil, log2
from typing import NamedTuple

from manyhands.clusters.simulated.hardware.network import Network
from manyhands.clusters.simulated.hardware.profile import DeviceProfile

HOP_SECONDS = 1e-6
"""of each step of a collective operation within a host"""
MOST_HOPS = 16
"""steps of a ring between hosts whose delays add up. MosaicML's runs of FSDP on up to 512 GPUs show that the delay of a
longer ring grows much more slowly than its length."""


class Tier(NamedTuple):
    """Units of consecutive workers, such as hosts, and the link that connects each unit with the others."""

    workers: int
    bandwidth: float
    """in each direction (bytes/s)"""
    latency: float
    """seconds; 0 for the links within a host"""


@dataclass(frozen=True)
class Fabric:
    """The links of a cluster of devices of a profile."""

    profile: DeviceProfile
    workers: int
    tiers: Sequence[Tier]
    """from single workers upwards"""

    def gather_seconds(self, members: int, stride: int, size: float) -> float:
        """An all-gather or a reduce-scatter of ``size`` bytes in all, in groups whose ranks are ``stride`` apart."""
        return self._phase(members, stride, size, steps=members - 1, parts=members)

    def all_reduce_seconds(self, members: int, stride: int, size: float) -> float:
        """A reduce-scatter and an all-gather. NCCL changes to a tree where the steps of a ring would matter.

        It also does on two hosts, which then exchange their sums only once (https://github.com/NVIDIA/nccl/issues/946).
        """
        if not self.profile.gpu:
            return 2 * self.gather_seconds(members, stride, size)
        per_host = next((tier.workers for tier in self.tiers if tier.latency), self.workers)
        parts = 2 if _most_hosts(self.workers, members, stride, per_host) == 2 else members
        return 2 * self._phase(members, stride, size, steps=ceil(log2(members)), parts=parts)

    def networks(self, members: int, stride: int) -> list[Network]:
        """For messages within such groups: a network of the members for each way in which a group lies in the units.

        All groups that leave a unit get equal shares of its link. The same links give the same network, also in another
        fabric, so callers can cache what happens on it.
        """
        groups = _groups(self.workers, members, stride)
        (own, *above), backend, networks = self.tiers, self.profile.backend, []
        for places in dict.fromkeys(zip(*[_places(groups, tier) for tier in self.tiers], strict=True)):
            network = _star(members, own.bandwidth * backend.efficiency, own.latency + backend.message_seconds)
            for tier, (units, sharing) in zip(above, places[1:], strict=True):
                if sharing:
                    network = _in_racks(network, units, tier.bandwidth * backend.efficiency / sharing, tier.latency)
            networks.append(network)
        return networks

    def _wire(self, tier: Tier, streams: int) -> float:
        """Seconds for a byte of each of so many streams from consecutive workers."""
        return min(streams, tier.workers) / (self.profile.backend.efficiency * tier.bandwidth)

    def _phase(self, members: int, stride: int, size: float, steps: int, parts: int) -> float:
        """``parts``: into how many the bytes are cut between hosts; all but one of them cross the network."""
        if members == 1:
            return 0.0
        span = members * stride
        tiers = [tier for tier in self.tiers if tier.workers < self.workers and tier.workers % span]
        levels = {tier: max(1.0, log2(min(members, span / tier.workers))) for tier in tiers}  # of a tree of its units
        sent = {tier: 1 - 1 / (parts if tier.latency else members) for tier in tiers}  # the software copies all parts
        wire = size * max(sent[tier] * self._wire(tier, stride) + self._software(tier, levels[tier]) for tier in tiers)
        if not self.profile.gpu:  # Gloo pays the latency in every step
            return wire + steps * (max(tier.latency for tier in tiers) + self.profile.backend.collective_seconds)
        hop = self.profile.gpu.efficiency.hop_seconds if any(tier.latency for tier in tiers) else HOP_SECONDS
        hops = max(steps * HOP_SECONDS, min(steps, MOST_HOPS) * hop)
        return wire + hops + max(levels[tier] * tier.latency for tier in tiers)

    def _software(self, tier: Tier, levels: float) -> float:
        """Seconds that a byte takes besides that."""
        if not self.profile.gpu:
            return 0.0
        efficiency = self.profile.gpu.efficiency
        return levels / efficiency.network_rate if tier.latency else 1 / efficiency.copy_rate


def _groups(workers: int, members: int, stride: int) -> list[range]:
    firsts = [rank for rank in range(workers) if rank // stride % members == 0]
    return [range(first, first + members * stride, stride) for first in firsts]


@lru_cache(maxsize=1024)
def _most_hosts(workers: int, members: int, stride: int, per_host: int) -> int:
    """On which the members of one group are."""
    return max(len({rank // per_host for rank in group}) for group in _groups(workers, members, stride))


@lru_cache(maxsize=256)
def _star(hosts: int, bandwidth: float, seconds: float) -> Network:
    return Network.star(hosts, bandwidth, round(seconds * 1e9))


@lru_cache(maxsize=256)
def _in_racks(network: Network, racks: tuple[int, ...], bandwidth: float, seconds: float) -> Network:
    return network.in_racks(racks, bandwidth, round(seconds * 1e9))


def _places(groups: Sequence[range], tier: Tier) -> list[tuple[tuple[int, ...], int]]:
    """For each group: the unit of each member, counted from 0, and how many groups share its busiest link, if any."""
    units = [[rank // tier.workers for rank in group] for group in groups]
    leaving = Counter(unit for own in units if own[0] != own[-1] for unit in set(own))
    places = []
    for own in units:
        numbers = {unit: number for number, unit in enumerate(dict.fromkeys(own))}
        places.append((tuple(map(numbers.__getitem__, own)), max(map(leaving.__getitem__, own)) * (len(numbers) > 1)))
    return places
