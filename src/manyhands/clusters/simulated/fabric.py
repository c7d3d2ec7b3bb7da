"""How long collective operations take between workers in hosts and sites, if all groups communicate at once.

A group is a ring, as in NCCL. It leaves each host once, so the workers of one group do not compete for the link of
their host, but those of different groups do.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import ceil, log2
from typing import NamedTuple

from manyhands.clusters.simulated.profile import DeviceProfile

HOP_SECONDS = 1e-6
"""of each step of a collective operation within a host"""
PAYLOAD = 0.95
"""share of the bytes on a link that are not headers"""


class Tier(NamedTuple):
    """Units of consecutive workers, such as hosts, and the link that connects each unit with the others."""

    workers: int
    bandwidth: float
    """in each direction (bytes/s)"""
    latency: float
    """seconds; 0 for the links within a host"""


class Way(NamedTuple):
    """What a message gets of the links between two workers."""

    bandwidth: float
    latency: float


@dataclass(frozen=True)
class Fabric:
    """The links of a cluster of devices of a profile."""

    profile: DeviceProfile
    workers: int
    tiers: Sequence[Tier]
    """from single workers upwards"""

    def gather_seconds(self, members: int, stride: int, size: float) -> float:
        """An all-gather or a reduce-scatter of ``size`` bytes in all, in groups whose ranks are ``stride`` apart."""
        return self._phase(members, stride, size, steps=members - 1)

    def all_reduce_seconds(self, members: int, stride: int, size: float) -> float:
        """A reduce-scatter and an all-gather. NCCL changes to a tree where the steps of a ring would matter."""
        return 2 * self._phase(members, stride, size, ceil(log2(members)) if self.profile.gpu else members - 1)

    def between(self, first: int, second: int, senders: int) -> Way:
        """From one rank to another, while so many consecutive workers send as far."""
        tiers = [tier for tier, _ in self.exits(first, second)]
        return Way(
            1 / max(self.wire(tier, senders) + self._software(tier, 1) for tier in tiers),
            max(tier.latency for tier in tiers),
        )

    def exits(self, sender: int, receiver: int) -> Iterator[tuple[Tier, int]]:
        """The units that a message leaves, each as its tier and its number."""
        for tier in self.tiers:
            if sender // tier.workers != receiver // tier.workers:
                yield tier, sender // tier.workers

    def wire(self, tier: Tier, streams: int) -> float:
        """Seconds for a byte of each of so many streams from consecutive workers."""
        payload = PAYLOAD if self.profile.gpu else self.profile.backend.efficiency
        return min(streams, tier.workers) / (payload * tier.bandwidth)

    def _phase(self, members: int, stride: int, size: float, steps: int) -> float:
        if members == 1:
            return 0.0
        span = members * stride
        tiers = [tier for tier in self.tiers if tier.workers < self.workers and tier.workers % span]
        levels = {tier: max(1.0, log2(min(members, span / tier.workers))) for tier in tiers}  # of a tree of its units
        sent = (members - 1) / members  # the software also copies a worker's own part
        wire = size * max(sent * self.wire(tier, stride) + self._software(tier, levels[tier]) for tier in tiers)
        if not self.profile.gpu:  # Gloo pays the latency in every step
            return wire + steps * (max(tier.latency for tier in tiers) + self.profile.backend.collective_seconds)
        hop = self.profile.gpu.efficiency.hop_seconds if any(tier.latency for tier in tiers) else HOP_SECONDS
        return wire + steps * hop + max(levels[tier] * tier.latency for tier in tiers)

    def _software(self, tier: Tier, levels: float) -> float:
        """Seconds that a byte takes besides that."""
        if not self.profile.gpu:
            return 0.0
        efficiency = self.profile.gpu.efficiency
        return levels / efficiency.network_rate if tier.latency else 1 / efficiency.copy_rate
