"""What to predict: strategies, workers and batch sizes on networks that you choose by name or in numbers.

The rates of the named networks are those of the standard or the data sheet, headers included, in each direction. If the
two directions differ, it is the slower one, because collectives and servers send as much as they receive. Latencies are
round numbers, one way, from host to host. Measure your own network with ``manyhands calibrate`` if they matter.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import product
from math import ceil
from typing import Any

from manyhands.clusters.simulated.profile import DeviceProfile
from manyhands.config.lists import check_combinations
from manyhands.config.units import bytes_per_second, nanoseconds
from manyhands.errors import UserError
from manyhands.experiment.cluster import Simulated
from manyhands.experiment.heterogeneity import Even
from manyhands.experiment.specification import Specification
from manyhands.strategies import Single, Strategy

DEFAULT_LATENCY = "50us"
"""between hosts at one Ethernet switch"""
INSIDE = "1us"
"""the latency within a host"""


@dataclass(frozen=True)
class NetworkKind:
    """A network with the bandwidth and latency of `Simulated`. ``name`` is what the user writes."""

    name: str
    bandwidth: str
    latency: str
    source: str = ""

    def __str__(self) -> str:
        return self.name


NETWORKS = {
    kind.name: kind
    for kind in (
        NetworkKind("loopback", "40Gbit/s", "10us", "TCP within one host: no standard, the order of magnitude today"),
        NetworkKind("1G", "1Gbit/s", "50us", "IEEE 802.3ab (1000BASE-T), one switch"),
        NetworkKind("10G", "10Gbit/s", "20us", "IEEE 802.3ae, one switch, kernel TCP"),
        NetworkKind("25G", "25Gbit/s", "15us", "IEEE 802.3by, one switch, kernel TCP"),
        NetworkKind(
            "100G-roce",
            "100Gbit/s",
            "3us",
            "IEEE 802.3ba with RDMA over Converged Ethernet (InfiniBand Trade Association, RoCEv2, 2014)",
        ),
        NetworkKind(
            "400G-infiniband",
            "400Gbit/s",
            "2us",
            "NDR, four lanes of 100 Gbit/s (InfiniBand Trade Association, roadmap)",
        ),
        NetworkKind(
            "nvlink",
            "450GB/s",
            "2us",
            "NVLink 4, 18 links of 25 GB/s each way (NVIDIA H100 Tensor Core GPU Architecture, 2022)",
        ),
        NetworkKind(
            "wan",
            "100Mbit/s",
            "40ms",
            "between data centres of a continent; the order of magnitude, see Hsieh et al. 2017, Gaia, "
            "https://www.usenix.org/conference/nsdi17/technical-sessions/presentation/hsieh",
        ),
        NetworkKind(
            "home-dsl",
            "10Mbit/s",
            "15ms",
            "the upstream of a VDSL2 line (ITU-T G.993.2) sold as 50 Mbit/s down and 10 Mbit/s up",
        ),
        NetworkKind(
            "4g",
            "10Mbit/s",
            "30ms",
            "LTE upstream; an assumption: a fifth of the 50 Mbit/s peak of category 4 (3GPP TS 36.306)",
        ),
    )
}


def parse_network(text: str) -> NetworkKind:
    """Read a name (``10G``), a bandwidth (``1Gbit/s``), or a bandwidth and a latency (``300Mbit/s,1ms``).

    Raises UserError for anything else.
    """
    if text in NETWORKS:
        return NETWORKS[text]
    bandwidth, comma, latency = text.partition(",")
    latency = latency if comma else DEFAULT_LATENCY
    try:
        bytes_per_second(bandwidth)
        nanoseconds(latency)
    except UserError as error:
        raise UserError(
            f"unknown network '{text}': {error}. Use one of {', '.join(NETWORKS)}, or BANDWIDTH,LATENCY, e.g. "
            "300Mbit/s,1ms"
        ) from None
    return NetworkKind(text, bandwidth.strip(), latency.strip())


def link_inside(profile: DeviceProfile, given: str) -> str:
    """The rate of a worker's link within its host."""
    return given or (profile.gpu.link if profile.gpu else NETWORKS["loopback"].bandwidth)


def in_hosts(cluster: Simulated, workers: int, per_host: int, inside: str, network: NetworkKind) -> Simulated:
    """The cluster with several workers in each host, which share the host's network. A host is a rack."""
    if per_host == 1:
        return replace(cluster, bandwidth=network.bandwidth, latency=network.latency)
    if workers <= per_host:
        return replace(cluster, bandwidth=inside, latency=INSIDE)
    hosts = ceil(workers / per_host)
    return replace(cluster, bandwidth=inside, latency=network.latency, racks=hosts, uplink=network.bandwidth)


@dataclass(frozen=True, kw_only=True)
class Configuration:
    """What to predict. ``cluster`` has everything but the network, and ``base`` has everything else."""

    strategy: Strategy
    workers: int
    network: NetworkKind
    batch_size: int
    cluster: Simulated
    base: Specification
    per_host: int = 1
    """workers that share the network of a host"""
    inside: str = ""
    """the rate of their links to each other"""
    mixed: bool = False
    """whether numbers travel in 16 bits, where the strategy can send them like that"""

    @property
    def specification(self) -> Specification:
        """Raises UserError if such a run is impossible."""
        cluster = in_hosts(self.cluster, self.workers, self.per_host, self.inside, self.network)
        run = replace(
            self.base, strategy=self.strategy, workers=self.workers, batch_size=self.batch_size, cluster=cluster
        )
        can_round = self.strategy.rounds_to_wire or (run.mesh is not None and run.mesh.holders > 1)
        return replace(run, wire="bf16") if self.mixed and can_round else run

    def __str__(self) -> str:
        return f"{self.strategy} ×{self.workers} {self.network} batch {self.batch_size}"

    def to_json(self) -> dict[str, Any]:
        return {
            "strategy": str(self.strategy),
            "name": self.strategy.name,
            "workers": self.workers,
            "servers": self.strategy.servers,
            "network": str(self.network),
            "bandwidth": self.network.bandwidth,
            "latency": self.network.latency,
            "batch_size": self.batch_size,
            "accumulate": self.base.accumulate,
            "stragglers": list(self.cluster.slow),
            "speeds": str(self.cluster.speeds),
            "links": str(self.cluster.links),
            "per_host": self.per_host,
            "precision": "mixed" if self.mixed else "fp32",
            "racks": self.cluster.racks,
            "uplink": self.cluster.uplink,
        }


def undivided(run: Specification) -> Specification:
    """The same run with a whole model at each worker."""
    return replace(run, mesh=None, micro_batch=None, sequence_parallel=False, wire="fp32")


def grid(
    base: Specification,
    cluster: Simulated,
    *,
    strategies: Iterable[Strategy],
    workers: Iterable[int],
    networks: Iterable[NetworkKind],
    batch_sizes: Iterable[int],
    per_host: int = 1,
    inside: str = "",
    mixed: bool = False,
) -> list[Configuration]:
    """All combinations, without duplicates. ``single`` always has one worker, and this worker is never slow."""
    lists = list(networks), list(batch_sizes), list(strategies), list(workers)
    check_combinations(*lists)
    configurations = {}
    for network, batch_size, strategy, count in product(*lists):
        alone = isinstance(strategy, Single)
        one = Configuration(
            strategy=strategy,
            workers=1 if alone else count,
            network=network,
            batch_size=batch_size,
            cluster=replace(cluster, slow=(), speeds=Even(), links=Even()) if alone else cluster,
            base=undivided(base) if alone else base,
            per_host=per_host,
            inside=inside,
            mixed=mixed,
        )
        configurations[str(one)] = one
    return list(configurations.values())
