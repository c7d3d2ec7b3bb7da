"""The network of a simulated cluster: hosts, links, and flows that share the links max-min fairly."""

import heapq
import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from manyhands.clusters.simulated.clock import Clock
from manyhands.utils.errors import UserError


@dataclass(frozen=True, kw_only=True)
class Link:
    """One direction of a cable: bandwidth in bytes per second, latency in nanoseconds."""

    bandwidth: float
    latency: int = 0

    def __post_init__(self) -> None:
        if not 0 < self.bandwidth < math.inf:
            raise UserError(f"a bandwidth must be positive, e.g. 1Gbit/s, not {self.bandwidth} bytes/s")
        assert self.latency >= 0, self.latency


@dataclass(frozen=True, kw_only=True)
class Network:
    """Hosts 0 to hosts - 1, links, and a route between any two different hosts.

    ``route(source, destination)`` gives the indices in ``links`` of all links that a flow crosses: at least one, and
    none twice. Messages within a host use no link and take no time.
    """

    hosts: int
    links: tuple[Link, ...]
    route: Callable[[int, int], tuple[int, ...]]

    @classmethod
    def star(
        cls, hosts: int, bandwidth: float, latency: int = 0, overrides: Mapping[int, float] | None = None
    ) -> "Network":
        """All hosts on one non-blocking switch.

        bandwidth: of each host's interface, in each direction (bytes/s); ``overrides`` replaces it for some hosts.
        latency: one way, from host to host (ns).
        """
        bandwidths = dict.fromkeys(range(hosts), bandwidth) | dict(overrides or {})
        assert len(bandwidths) == hosts >= 1, (hosts, overrides)
        up = [Link(bandwidth=own, latency=latency) for own in bandwidths.values()]
        down = [Link(bandwidth=own) for own in bandwidths.values()]
        return cls(hosts=hosts, links=(*up, *down), route=lambda source, destination: (source, hosts + destination))

    @classmethod
    def channel(
        cls, hosts: int, bandwidth: float, latency: int = 0, overrides: Mapping[int, float] | None = None
    ) -> "Network":
        """All hosts on one channel, which all flows share. The arguments are those of `star`.

        A host in ``overrides`` also has a link of its own, for both directions together.
        """
        overrides = overrides or {}
        own_links = {host: number for number, host in enumerate(overrides, 1)}

        def route(source: int, destination: int) -> tuple[int, ...]:
            return 0, *[own_links[host] for host in (source, destination) if host in own_links]

        links = Link(bandwidth=bandwidth, latency=latency), *(Link(bandwidth=own) for own in overrides.values())
        return cls(hosts=hosts, links=links, route=route)

    def in_racks(self, racks: Sequence[int], uplink: float, latency: int = 0, *, is_shared: bool = False) -> "Network":
        """A copy with the hosts in racks: flows from one rack to another also cross the uplinks of both.

        racks: the rack of each host, from 0.
        uplink: bandwidth between a rack and the non-blocking core switch, in each direction (bytes/s). It is
        oversubscribed if it is less than the sum of the rack's hosts.
        latency: what the way from one rack to another adds (ns).
        is_shared: whether the racks have no uplinks of their own, but one channel of that bandwidth.
        """
        assert len(racks) == self.hosts, (racks, self.hosts)
        route, out = self.route, len(self.links)
        into = out + max(racks) + 1

        def through_channel(source: int, destination: int) -> tuple[int, ...]:
            links = route(source, destination)
            return links if racks[source] == racks[destination] else (*links, out)

        if is_shared:
            return replace(self, links=(*self.links, Link(bandwidth=uplink, latency=latency)), route=through_channel)

        def through_core(source: int, destination: int) -> tuple[int, ...]:
            here, there = racks[source], racks[destination]
            links = route(source, destination)
            return links if here == there else (*links, out + here, into + there)

        up, down = [Link(bandwidth=uplink, latency=latency)] * (into - out), [Link(bandwidth=uplink)] * (into - out)
        return replace(self, links=(*self.links, *up, *down), route=through_core)


@dataclass(slots=True, eq=False)
class _Flow:
    number: int  # in order of start
    route: tuple[int, ...]
    remaining: float  # bytes left at the time `since` (ns); from then on they travel at `rate` (bytes/s)
    on_delivered: Callable[..., None]
    arguments: tuple[Any, ...]
    rate: float = 0.0
    since: int = 0
    end: int = 0  # ns
    departure: int | None = None  # the event at its end, if it is among the first to end


@dataclass(slots=True, eq=False)
class _Pool:
    """Flows that share one link and nothing else, such as all flows to a server. They all have the same rate.

    One counter, ``given``, serves all of them: the bytes that each flow has transferred since the pool began. A flow
    ends when the counter reaches its mark. So a flow that joins or leaves changes one rate, however many flows there
    are.
    """

    link: int
    narrowest: float  # the smallest bandwidth of the flows' other links, or less
    marks: list[tuple[float, int]]  # a heap, with the flows' numbers
    given: float = 0.0  # bytes at the time `since` (ns); from then on each flow gets `rate` (bytes/s)
    rate: float = 0.0
    since: int = 0
    departure: int | None = None  # the event of the first flow to end


class Flows:
    """The flows in a network. Each waits for the latency of its route, then shares its links max-min fairly.

    A flow ends on the whole nanosecond at or after the moment of its last byte, and keeps its share until then. A
    later flow between the same hosts can overtake it.

    Flows depend on each other if shared links connect them, directly or through other flows. Their rates are solved
    together, once for all flows that join or leave at the same time. Only the first flow to end has an event in the
    queue, because the ends of the others can still change. A flow alone on its links needs no solving, and a pool needs
    almost none.
    """

    def __init__(self, network: Network, clock: Clock) -> None:
        self._network = network
        self._clock = clock
        self._capacities = [link.bandwidth for link in network.links]
        self._latencies = [link.latency for link in network.links]
        self._flows: dict[int, _Flow] = {}  # those on the links, by number
        self._routes: dict[int, tuple[int, ...]] = {}
        self._members: list[dict[int, None]] = [{} for _ in network.links]  # dicts as ordered sets
        self._pools: dict[int, _Pool] = {}  # by each link that one of their flows crosses
        self._started = 0
        self._touched: dict[int, None] = {}  # links whose flows have changed since the last solution

    def start(
        self, source: int, destination: int, size_bytes: float, on_delivered: Callable[..., None], *arguments: Any
    ) -> None:
        """Send bytes from host to host; ``on_delivered(*arguments)`` is called when the last one arrives."""
        network, now = self._network, self._clock.now
        assert 0 <= source < network.hosts, source
        assert 0 <= destination < network.hosts, destination
        assert 0 <= size_bytes < math.inf, size_bytes
        if source == destination:
            self._clock.push(now, on_delivered, *arguments)
            return
        route, arrival = network.route(source, destination), now
        for link in route:
            arrival += self._latencies[link]
        if not size_bytes:
            self._clock.push(arrival, on_delivered, *arguments)
            return
        self._started += 1
        self._clock.push(arrival, self._join, _Flow(self._started, route, size_bytes, on_delivered, arguments))

    def _join(self, flow: _Flow) -> None:
        shared = []
        for link in flow.route:
            if self._members[link]:
                shared.append(link)
            self._members[link][flow.number] = None
        self._flows[flow.number], self._routes[flow.number] = flow, flow.route
        if not shared:
            self._set_rate(flow, min([self._capacities[link] for link in flow.route]))
            flow.departure = self._clock.push(flow.end, self._leave, flow)
        elif not (len(shared) == 1 and self._admit(flow, shared[0])):
            for link in shared:
                if link in self._pools:
                    self._dissolve(self._pools[link])
            self._touch(flow.route)

    def _leave(self, flow: _Flow) -> None:
        self._remove(flow)
        self._touch([link for link in flow.route if self._members[link]])
        flow.on_delivered(*flow.arguments)

    def _remove(self, flow: _Flow) -> None:
        for link in flow.route:
            del self._members[link][flow.number]
        del self._flows[flow.number], self._routes[flow.number]

    def _touch(self, links: Sequence[int]) -> None:
        if links and not self._touched:
            self._clock.push(self._clock.now, self._solve)
        for link in links:
            self._touched[link] = None

    def _solve(self) -> None:
        touched, self._touched = self._touched, {}
        solved: set[int] = set()
        for link in touched:
            if link not in solved and self._members[link]:
                links, flows = self._neighbourhood(link)
                solved.update(links)
                self._share_out(links, sorted(flows))

    def _neighbourhood(self, start: int) -> tuple[list[int], Iterable[int]]:
        """All flows that a chain of shared links connects with a link, and all links that they cross."""
        links, known, flows = [start], {start}, dict[int, None]()
        for link in links:  # grows on the way
            for flow in self._members[link]:
                if flow not in flows:
                    flows[flow] = None
                    for other in self._routes[flow]:
                        if other not in known:
                            known.add(other)
                            links.append(other)
        return links, flows

    def _share_out(self, links: Sequence[int], numbers: Sequence[int]) -> None:
        """Set the rates of connected flows, and the event of the first to end."""
        flows = [self._flows[number] for number in numbers]
        shares = [self._capacities[link] / len(self._members[link]) for link in links]
        least = min(shares)
        bottleneck = links[shares.index(least)]
        private = sum([len(flow.route) - 1 for flow in flows])  # other links, if no two flows share any
        if len(self._members[bottleneck]) == len(flows) > 1 and len(links) == 1 + private:
            self._make_pool(bottleneck, links, flows)
            return
        if least == max(shares):
            rates = dict.fromkeys(numbers, least)
        else:
            rates = max_min_rates({link: self._members[link] for link in links}, self._routes, self._capacities)
        planned = [flow.end for flow in flows]
        for flow in flows:
            rate = rates[flow.number]
            if rate != flow.rate:
                self._set_rate(flow, rate)
        first = min([flow.end for flow in flows])
        for flow, before in zip(flows, planned, strict=True):
            if flow.departure is not None and not flow.end == before == first:
                self._clock.cancel(flow.departure)
                flow.departure = None
            if flow.end == first and flow.departure is None:
                flow.departure = self._clock.push(first, self._leave, flow)

    def _set_rate(self, flow: _Flow, rate: float) -> None:
        now = self._clock.now
        left = flow.remaining - flow.rate * (now - flow.since) * 1e-9
        flow.remaining = left = left if left > 0 else 0.0
        flow.rate, flow.since = rate, now
        flow.end = now + math.ceil(left / rate * 1e9 - 1e-6)  # rounding errors must not cost a nanosecond

    # ---- pools

    def _make_pool(self, link: int, links: Sequence[int], flows: Sequence[_Flow]) -> None:
        pool = _Pool(link, min([self._capacities[other] for other in links if other != link], default=math.inf), [])
        pool.since = self._clock.now
        for flow in flows:
            if flow.departure is not None:
                self._clock.cancel(flow.departure)
                flow.departure = None
            pool.marks.append((flow.remaining - flow.rate * (pool.since - flow.since) * 1e-9, flow.number))
        heapq.heapify(pool.marks)
        self._pools.update(dict.fromkeys(links, pool))
        self._pace(pool)

    def _admit(self, flow: _Flow, link: int) -> bool:
        """Take the flow into the link's pool. False if there is no pool, or if another link would limit a flow."""
        pool = self._pools.get(link)
        if pool is None or pool.link != link:
            return False
        narrowest = min([pool.narrowest, *[self._capacities[other] for other in flow.route if other != link]])
        if self._capacities[link] / (len(pool.marks) + 1) > narrowest:
            return False
        self._count(pool)
        pool.narrowest = narrowest
        heapq.heappush(pool.marks, (pool.given + flow.remaining, flow.number))
        self._pools.update(dict.fromkeys(flow.route, pool))
        self._pace(pool)
        return True

    def _count(self, pool: _Pool) -> None:
        now = self._clock.now
        pool.given += pool.rate * (now - pool.since) * 1e-9
        pool.since = now

    def _pace(self, pool: _Pool) -> None:
        """Set the rate of the pool's flows, and the event of the first to end."""
        pool.rate = self._capacities[pool.link] / len(pool.marks)
        left = max(0.0, pool.marks[0][0] - pool.given)
        end = pool.since + math.ceil(left / pool.rate * 1e9 - 1e-6)
        if pool.departure is not None:
            self._clock.cancel(pool.departure)
        pool.departure = self._clock.push(end, self._leave_pool, pool)

    def _leave_pool(self, pool: _Pool) -> None:
        """The first flow of the pool ends."""
        self._count(pool)
        pool.departure = None
        _, number = heapq.heappop(pool.marks)
        flow = self._flows[number]
        self._remove(flow)
        for link in flow.route:
            if not self._members[link]:
                del self._pools[link]
        if pool.marks and self._capacities[pool.link] / len(pool.marks) <= pool.narrowest:
            self._pace(pool)
        elif pool.marks:
            self._dissolve(pool)
            self._touch([pool.link])
        flow.on_delivered(*flow.arguments)

    def _dissolve(self, pool: _Pool) -> None:
        """From now on, its flows are solved like all others."""
        self._count(pool)
        if pool.departure is not None:
            self._clock.cancel(pool.departure)
        for mark, number in pool.marks:
            flow = self._flows[number]
            flow.remaining, flow.rate, flow.since = max(0.0, mark - pool.given), 0.0, pool.since
            for link in flow.route:
                self._pools.pop(link, None)


class Channels:
    """Messages between two nodes keep their order, as in TCP: each flow starts when the one before has arrived.

    hosts: the host of each node.
    """

    def __init__(self, flows: Flows, hosts: Sequence[int]) -> None:
        self._flows, self._hosts = flows, hosts
        self._queues: dict[tuple[int, int], deque[tuple[float, Callable[..., None], tuple[Any, ...]]]] = {}
        """by source and destination, while in use"""

    def send(self, source: int, to: int, size_bytes: float, on_delivered: Callable[..., None], *arguments: Any) -> None:
        """Send bytes from node to node; ``on_delivered(*arguments)`` is called when the last one arrives."""
        if queue := self._queues.get((source, to)):
            queue.append((size_bytes, on_delivered, arguments))
        else:
            self._queues[source, to] = deque([(size_bytes, on_delivered, arguments)])
            self._flows.start(self._hosts[source], self._hosts[to], size_bytes, self._deliver, source, to)

    def _deliver(self, source: int, to: int) -> None:
        queue = self._queues[source, to]
        _, on_delivered, arguments = queue.popleft()
        if queue:
            self._flows.start(self._hosts[source], self._hosts[to], queue[0][0], self._deliver, source, to)
        else:
            del self._queues[source, to]
        on_delivered(*arguments)


def max_min_rates(
    members: Mapping[int, Collection[int]],
    routes: Mapping[int, Sequence[int]] | Sequence[Sequence[int]],
    capacities: Sequence[float],
) -> dict[int, float]:
    """The max-min fair rate of each flow, in the unit of the capacities: to raise one, a lower or equal one must fall.

    ``members``: the numbers of the flows on each link; ``routes``: the links of each flow, none twice.

    Progressive filling (Bertsekas & Gallager 1992, Data Networks, §6.5.2): the link with the smallest fair share is
    the bottleneck of its flows. They get this share, it is taken from their other links, and the next link follows.
    """
    left = {link: capacities[link] for link in members}
    waiting = {link: len(flows) for link, flows in members.items()}
    rates: dict[int, float] = {}
    heap = [(left[link] / waiting[link], link) for link in members]
    heapq.heapify(heap)
    while heap:
        known, bottleneck = heapq.heappop(heap)
        if not waiting[bottleneck]:
            continue
        share = left[bottleneck] / waiting[bottleneck]
        if share > known:  # shares only grow, so an outdated one is too small
            heapq.heappush(heap, (share, bottleneck))
            continue
        for flow in members[bottleneck]:
            if flow not in rates:
                rates[flow] = share
                for link in routes[flow]:
                    left[link] -= share
                    waiting[link] -= 1
    return rates


def round_ns(network: Network, transfers: Iterable[tuple[int, int, float]]) -> int:
    """Time (ns) of one round of a collective on an idle network.

    All transfers (source host, destination host, bytes) start together. The round ends when the last one is delivered.
    """
    clock = Clock()
    flows = Flows(network, clock)
    for source, destination, size_bytes in transfers:
        flows.start(source, destination, size_bytes, lambda: None)
    clock.run()
    return clock.now
