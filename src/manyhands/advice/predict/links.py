"""Measures the network between the hosts on which torchrun, or another launcher, has started this program.

Each host sends to the next one over Gloo, as in a ring all-reduce, but one at a time. Every time is taken by the sender
alone, so the clocks of the hosts need not agree.
"""

import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta
from statistics import median

import torch
import torch.distributed as dist

from manyhands.clusters.link_speed import time_transfer
from manyhands.clusters.processes.start.rendezvous import Rendezvous, meet
from manyhands.clusters.processes.start.worker_process import BACKEND, ProcessRank, is_loss
from manyhands.nodes.accounts.ledger import HEADERS, SEGMENT
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import format_rate, format_seconds
from manyhands.utils.errors import RunError, UserError

PINGS, REPEATS = 50, 5
LARGEST = 2**28
"""bytes of a message"""
SECONDS, ROUND_TRIPS = 0.4, 20
"""a message must take so long, and so many round trips, that bursts and the slow start of TCP do not count"""


@dataclass(frozen=True, kw_only=True)
class MeasuredLink:
    """What was measured from one host to another."""

    sender: str
    receiver: str
    bytes_per_second: tuple[float, ...]
    """of each large message, with the headers of TCP over Ethernet, like the bandwidth of every other network"""
    latency_seconds: float
    """half of the shortest round trip of a byte"""

    @property
    def bandwidth(self) -> float:
        return median(self.bytes_per_second)

    def __str__(self) -> str:
        spread = f"{format_rate(min(self.bytes_per_second))} to {format_rate(max(self.bytes_per_second))}"
        return f"{format_rate(self.bandwidth)} ({spread}), latency {format_seconds(self.latency_seconds)}"


def describe_network(links: Sequence[MeasuredLink]) -> Json:
    """The file that ``--network`` reads. It has the lowest bandwidth and the longest latency: all wait for these."""
    bandwidth = format_rate(min(link.bandwidth for link in links))
    latency = format_seconds(max(link.latency_seconds for link in links))
    return {
        "network": {"bandwidth": bandwidth.replace(" ", ""), "latency": latency.replace(" ", "")},
        "links": list(map(asdict, links)),
        "source": f"manyhands calibrate, {datetime.now(UTC).date().isoformat()}",
    }


@contextmanager
def connected(place: ProcessRank, cluster: Processes) -> Iterator[Rendezvous]:
    """Connect all processes of the launcher. Raises UserError if there is only one, and RunError if one is lost."""
    if place.world < 2:
        raise UserError("a network needs two hosts or more: start torchrun on each of them, with --nnodes")
    cluster.check(place.world)
    if cluster.interface:
        os.environ["GLOO_SOCKET_IFNAME"] = cluster.interface
    with meet(place, cluster.timeout) as rendezvous:
        try:
            timeout = timedelta(seconds=cluster.timeout)
            dist.init_process_group(
                BACKEND, store=rendezvous.store, rank=place.rank, world_size=place.world, timeout=timeout
            )
            yield rendezvous
            dist.barrier()  # the store may end with rank 0
        except RuntimeError as error:
            if not is_loss(error):
                raise
            raise RunError(f"rank {place.rank} has lost its connection to another host: see the output there") from None
        finally:
            if dist.is_initialized():
                dist.destroy_process_group()


def from_all[T](value: T) -> list[T]:
    """The values of all `connected` processes, by rank. JSON must be able to hold them."""
    own = json.dumps(value).encode()
    longest = torch.tensor(len(own), dtype=torch.int64, device="cpu")
    dist.all_reduce(longest, dist.ReduceOp.MAX)
    padded = torch.tensor(list(own.ljust(int(longest))), dtype=torch.uint8, device="cpu")
    gathered = [torch.empty_like(padded) for _ in range(dist.get_world_size())]
    dist.all_gather(gathered, padded)
    return [json.loads(bytes(one.tolist())) for one in gathered]


def first_of_hosts(rendezvous: Rendezvous) -> list[int]:
    """The lowest rank on each host."""
    hosts = [(member.host, member.address) for member in rendezvous.members]
    return [hosts.index(host) for host in dict.fromkeys(hosts)]


def measure_ring(rendezvous: Rendezvous, ranks: Sequence[int], tell: Callable[[str], None]) -> list[MeasuredLink]:
    """The link from each of the ranks to the next. All `connected` processes must call this."""
    links, own = [], rendezvous.place.rank
    for number, (sender, receiver) in enumerate(zip(ranks, [*ranks[1:], ranks[0]], strict=True), 1):
        start, end = rendezvous.members[sender].address, rendezvous.members[receiver].address
        tell(f"measuring link {number} of {len(ranks)}, from {start} to {end}")
        if own == receiver:
            _answer(sender)
        rates, latency = from_all(_ask(receiver) if own == sender else ([], 0.0))[sender]
        links.append(MeasuredLink(sender=start, receiver=end, bytes_per_second=tuple(rates), latency_seconds=latency))
        tell(f"  {links[-1]}")
    return links


def fit_link(trip: Callable[[int], float]) -> tuple[list[float], float]:
    """The numbers of a `MeasuredLink`. ``trip`` times a message of so many bytes until its answer."""
    ping = min(trip(1) for _ in range(PINGS))
    size, _ = time_transfer(trip, ping, seconds=max(SECONDS, ROUND_TRIPS * ping), largest=LARGEST)
    on_wire = size * (SEGMENT + HEADERS) / SEGMENT
    return [on_wire / (trip(size) - ping) for _ in range(REPEATS)], ping / 2


def _ask(other: int) -> tuple[list[float], float]:
    def trip(size: int) -> float:
        message = _bytes(size)
        ready, answer = (dist.irecv(_bytes(1), other) for _ in range(2))
        dist.send(torch.tensor(size, dtype=torch.int64, device="cpu"), other)
        _wait(ready)
        start = time.perf_counter()
        dist.send(message, other)
        _wait(answer)
        return time.perf_counter() - start

    found = fit_link(trip)
    dist.send(torch.tensor(0, dtype=torch.int64, device="cpu"), other)
    return found


def _answer(other: int) -> None:
    """Gloo sends only what the receiver has asked for. So both ask in advance, and no time includes that request."""
    size, answer = torch.tensor(0, dtype=torch.int64, device="cpu"), _bytes(1)
    dist.recv(size, other)
    while size:
        message = dist.irecv(_bytes(int(size)), other)
        dist.send(answer, other)
        _wait(message)
        dist.send(answer, other)
        dist.recv(size, other)


def _bytes(size: int) -> torch.Tensor:
    """Random ones, which a tunnel cannot compress."""
    return torch.randint(256, (min(size, 2**20),), dtype=torch.uint8, device="cpu").repeat(max(1, size // 2**20))


def _wait(work: dist.Work | None) -> None:
    assert work is not None
    work.wait()
