"""What to predict: all combinations of strategies, workers, networks and batch sizes."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import product
from math import ceil
from typing import Any

from manyhands.clusters.simulated.hardware.gpus import gpu_named
from manyhands.strategies import Single, Strategy
from manyhands.studies.networks import in_hosts
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.heterogeneity import Even
from manyhands.trainer.options.networks import NetworkKind
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.config.lists import check_combinations


@dataclass(frozen=True, kw_only=True)
class Configuration:
    """What to predict. ``cluster`` has everything but the network, and ``base`` has everything else."""

    strategy: Strategy
    workers: int
    network: NetworkKind
    batch_size: int
    is_total: bool = False
    """whether ``batch_size`` is that of all workers together"""
    cluster: Simulated
    base: Specification
    per_host: int = 1
    """workers that share the network of a host"""
    inside: str = ""
    """the rate of their links to each other"""
    mixed: bool = False
    """whether numbers travel in 16 bits, where the strategy can send them like that"""
    is_endless: bool = False
    """whether it stands for a long training, in which periods continue from one epoch to the next"""

    @property
    def reached(self) -> NetworkKind:
        """The network at the rate that TCP reaches, as in a plan. A server has enough connections to fill its link."""
        if self.strategy.servers:
            return self.network
        return self.network.reached(self.per_host, stalls=bool(gpu_named(self.cluster.profile)))

    @property
    def specification(self) -> Specification:
        """Raises UserError if such a run is impossible."""
        cluster = in_hosts(self.cluster, self.workers, self.per_host, self.inside, self.reached)
        batch: dict[str, Any] = {"total_batch" if self.is_total else "batch_size": self.batch_size}
        run = replace(self.base, strategy=self.strategy, workers=self.workers, cluster=cluster, **batch)
        can_round = traits_of(self.strategy).rounds_to_wire or (run.mesh is not None and run.mesh.holders > 1)
        return replace(run, wire="bf16") if self.mixed and can_round else run

    def __str__(self) -> str:
        return f"{self.strategy} ×{self.workers} {self.network} batch {self.batch_size}"

    def to_json(self) -> dict[str, Any]:
        batches = self.workers * self.base.accumulate if self.is_total else 1
        return {
            "strategy": str(self.strategy),
            "name": self.strategy.name,
            "workers": self.workers,
            "servers": self.strategy.servers,
            "network": str(self.network),
            "bandwidth": self.network.bandwidth,
            "latency": self.network.latency,
            "batch_size": ceil(self.batch_size / batches),
            **({"total_batch": self.batch_size} if self.is_total else {}),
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
    """A copy of the run in which each worker has the whole model."""
    return replace(run, mesh=None, micro_batch=None, sequence_parallel=False, wire="fp32")


def grid(
    base: Specification,
    cluster: Simulated,
    *,
    strategies: Iterable[Strategy],
    workers: Iterable[int],
    networks: Iterable[NetworkKind],
    batch_sizes: Iterable[int],
    is_total: bool = False,
    per_host: int = 1,
    inside: str = "",
    mixed: bool = False,
    is_endless: bool = False,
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
            is_total=is_total,
            cluster=replace(cluster, slow=(), speeds=Even(), links=Even()) if alone else cluster,
            base=undivided(base) if alone else base,
            per_host=per_host,
            inside=inside,
            mixed=mixed,
            is_endless=is_endless,
        )
        configurations[str(one)] = one
    return list(configurations.values())
