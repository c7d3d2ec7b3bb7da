"""Puts clusters on a network: what ``--network`` does to a study, and what ``--per-host`` and ``--inside`` mean."""

from collections.abc import Sequence
from dataclasses import replace
from math import ceil

from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import NETWORKS, NetworkKind, check_window, is_shared, link_rate, parse_network
from manyhands.trainer.options.specification import Specification
from manyhands.utils.config.units import nanoseconds

INSIDE = "1us"
"""the latency within a host"""


def on_named_network(runs: Sequence[Specification], networks: Sequence[str]) -> tuple[Specification, ...]:
    """The runs of a study, with the first of its networks in place of the default one.

    They stay as they are if the default is among the networks, or if one of them has a network of its own.
    Raises UserError if a network has a window that limits it.
    """
    named, default = list(map(parse_network, networks)), _speed(Simulated())
    for network in named:
        check_window(network)
    own = {_speed(run.cluster) for run in runs if isinstance(run.cluster, Simulated)}
    if not named or own != {default} or default in map(_speed, named):
        return tuple(runs)
    return tuple(
        replace(run, cluster=replace(run.cluster, bandwidth=named[0].bandwidth, latency=named[0].latency))
        if isinstance(run.cluster, Simulated)
        else run
        for run in runs
    )


def _speed(network: NetworkKind | Simulated) -> tuple[float, bool, int]:
    return link_rate(network.bandwidth), is_shared(network.bandwidth), nanoseconds(network.latency)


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
