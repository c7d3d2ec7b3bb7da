"""Describes the hosts of a job in a few lines, however many they are."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from manyhands.clusters.link_speed import LinkSpeed
from manyhands.scripts.job.addresses import name_some

MOST_LINES = 3


class HostDescription(NamedTuple):
    name: str
    """the user's name for the host, or else its address"""
    devices: str
    processes: int
    link: tuple[float, float] | None = None
    """the fields of its `LinkSpeed`"""


def describe_hosts(hosts: Sequence[HostDescription]) -> Iterator[str]:
    """Yield a line for each host, or for each kind of host if they are many. ``hosts``: in the order of their ranks."""
    if len(hosts) <= MOST_LINES:
        for number, host in enumerate(hosts):
            link = f"; {LinkSpeed(*host.link)}" if host.link else ""
            yield f"host {number} is {host.name}: {host.devices}{link}"
        return
    names_by_devices = defaultdict(list)
    for host in hosts:
        names_by_devices[host.devices].append(host.name)
    kinds = list(names_by_devices.items())
    if len(kinds) > MOST_LINES:
        kinds[MOST_LINES - 1 :] = [("other devices", [name for _, names in kinds[MOST_LINES - 1 :] for name in names])]
    for devices, names in kinds:
        count = "1 host has" if len(names) == 1 else f"{len(names)} hosts each have"
        yield f"{count} {devices}: {name_some(names)}"
    if links := [(LinkSpeed(*host.link), host.name) for host in hosts if host.link]:
        slowest, name = min(links)
        yield f"{name} has the slowest link: {slowest}"
