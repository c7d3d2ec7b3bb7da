"""The cluster of a plan: GPUs in hosts, and hosts in sites."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from math import ceil, inf

from manyhands.clusters.simulated.hardware.fabric import Fabric, Tier
from manyhands.clusters.simulated.hardware.gpus import USABLE
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.studies.networks import INSIDE, in_hosts
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import SHARED, NetworkKind, is_shared
from manyhands.utils.config.units import bytes_of, bytes_per_second, nanoseconds
from manyhands.utils.errors import UserError


@dataclass(frozen=True, kw_only=True, eq=False)
class Machines:
    """Ranks fill one host after another, and hosts one site after another."""

    profile: DeviceProfile
    memory: float
    """bytes that each GPU has for tensors"""
    size: int
    """the number of GPUs"""
    per_host: int
    inside: str
    """rate of each GPU's link within its host"""
    network: NetworkKind
    """of each host"""
    sites: int = 1
    uplink: NetworkKind | None = None
    """of each site"""
    slow: Mapping[int, float] = field(default_factory=dict)
    """by rank, how many times as long a GPU computes"""
    unlike_hosts: tuple["Machines", ...] = ()
    """if the hosts have different GPUs: a cluster of one host for each kind"""

    def __post_init__(self) -> None:
        bytes_per_second(self.inside)
        for network in filter(None, (self.network, self.uplink)):
            if is_shared(network.bandwidth):
                raise UserError(f"a plan needs a link for each host, but {network} is one channel: remove {SHARED}")
        if self.hosts % self.sites:
            raise UserError(f"--hosts {self.hosts} cannot be divided equally among --sites {self.sites}")
        if (self.sites > 1) != bool(self.uplink):
            raise UserError("--uplink connects sites: give both, as in --sites 2 --uplink 1Gbit/s,20ms")

    @property
    def hosts(self) -> int:
        return ceil(self.size / self.per_host)

    @property
    def per_machine(self) -> int:
        """The GPUs behind each of the outermost links: those of a site, or else of a host, or else a single one."""
        if self.uplink:
            return self.size // self.sites
        return self.per_host if self.hosts > 1 else 1

    @property
    def machine(self) -> str:
        """What the network connects."""
        return "site" if self.uplink else "host"

    @property
    def outer_rate(self) -> int:
        """Bits/s of the links between the sites, or else between the hosts."""
        return round(8 * bytes_per_second((self.uplink or self.network).bandwidth))

    def at_rate(self, bits_per_second: int) -> "Machines":
        """A copy with another rate of the outermost links."""
        rate = f"{bits_per_second}bit/s"
        if self.uplink:
            return replace(self, uplink=replace(self.uplink, name=rate, bandwidth=rate))
        return replace(self, network=replace(self.network, name=rate, bandwidth=rate))

    @cached_property
    def factors(self) -> list[float]:
        """`slow` for all ranks."""
        return [self.slow.get(rank, 1.0) for rank in range(self.size)]

    def fastest(self, size: int) -> "Machines":
        """The cluster of only so many GPUs: the fastest ones of a host, the fastest hosts of a site, or of sites."""
        per_site = self.size // self.sites
        groups = [[factor] for factor in self.factors]
        for count in (self.per_host, ceil(per_site / self.per_host), self.sites):
            units = (sorted(groups[start : start + count], key=max) for start in range(0, len(groups), count))
            groups = [list(chain(*unit))[:size] for unit in units]
        sites = max(1, size // per_site)
        return replace(
            self,
            size=size,
            per_host=min(size, self.per_host),
            sites=sites,
            uplink=self.uplink if sites > 1 else None,
            slow={rank: factor for rank, factor in enumerate(groups[0]) if factor != 1},
            unlike_hosts=(),
        )

    @cached_property
    def fabric(self) -> Fabric:
        tiers = [Tier(1, bytes_per_second(self.inside), 0.0)] if self.per_host > 1 else []
        tiers.append(self._tier(self.per_host, self.network))
        if self.uplink:
            tiers.append(self._tier(self.size // self.sites, self.uplink))
        return Fabric(self.profile, self.size, tiers)

    def _tier(self, workers: int, network: NetworkKind) -> Tier:
        """Each worker is taken to have one TCP connection. A calibrated profile has its own measure of a link."""
        reached = network.reached(workers, stalls=bool(self.profile.gpu))
        return Tier(workers, bytes_per_second(reached.bandwidth), nanoseconds(network.latency) / 1e9)

    def simulated(self, holders: int) -> Simulated:
        """A cluster with one worker for each copy of a model, which so many consecutive GPUs hold.

        Each has the links of one of these GPUs. The racks are the units whose links are slowest.
        """
        shares = [
            Tier(max(1, tier.workers // holders), tier.bandwidth / min(holders, tier.workers), tier.latency)
            for tier in self.fabric.tiers
            if tier.workers < self.size
        ]
        slowest = min(shares, key=lambda tier: tier.bandwidth)
        outside = NetworkKind("", f"{slowest.bandwidth}B/s", f"{slowest.latency}s" if slowest.latency else INSIDE)
        inside = min((tier.bandwidth for tier in shares if tier.workers < slowest.workers), default=slowest.bandwidth)
        return in_hosts(Simulated(), self.size // holders, slowest.workers, f"{inside}B/s", outside)


def memory_for_tensors(profile: DeviceProfile, given: str) -> float:
    """The bytes that a device has for tensors. Unless they are ``given``, only a GPU has a known limit."""
    if given:
        return bytes_of(given)
    return USABLE * profile.gpu.memory if profile.gpu else inf
