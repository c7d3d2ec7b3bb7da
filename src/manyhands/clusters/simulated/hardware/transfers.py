"""A message that its receiver fetches, as with Gloo: its way over the wire, and the work of both processors.

The receiver reads the header and requests the tensors; then the sender sends them. Each needs its core for that, so it
answers late if it is computing or has used up its quota.
"""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from manyhands.clusters.simulated.clock import Clock
from manyhands.clusters.simulated.hardware.costs import Costs
from manyhands.clusters.simulated.hardware.devices import Devices
from manyhands.clusters.simulated.hardware.network import Flows


class _Transfer(NamedTuple):
    source: int
    to: int
    size: int
    """bytes"""
    hidden: bool
    on_end: Callable[[int], None]


class Transfers:
    """The messages that receivers are fetching."""

    def __init__(self, clock: Clock, flows: Flows, devices: Devices, costs: Costs) -> None:
        self._clock, self._flows, self._devices, self._costs = clock, flows, devices, costs
        self._measured = costs.backend.transfer
        self._sending: Counter[int] = Counter()  # by rank

    def start(self, source: int, to: int, size: int, on_end: Callable[[int], None], *, hidden: bool) -> None:
        """Fetch some bytes. ``hidden``: whether the receiver goes on meanwhile.

        ``on_end`` is called when they have left the wire, with the time (ns) at which both processors are done.
        """
        transfer, now = _Transfer(source, to, size, hidden, on_end), self._clock.now
        if not self._measured:
            self._sending[source] += 1
            self._flows.start(source, to, size, self._end_with_share, transfer, now)
        elif size <= self._measured.small_bytes:
            self._send(transfer)
        else:
            exchange = round(2 * self._measured.request_seconds * 1e9)
            self._clock.push(self._devices.wakes(to, now) + exchange, self._requested, transfer)

    def _requested(self, transfer: _Transfer) -> None:
        self._clock.push(self._devices.wakes(transfer.source, self._clock.now), self._send, transfer)

    def _send(self, transfer: _Transfer) -> None:
        source, to, now = transfer.source, transfer.to, self._clock.now
        computed = {rank: self._devices.computed(rank, now) for rank in (source, to)}
        self._flows.start(source, to, transfer.size, self._end, transfer, now, computed)

    def _end(self, transfer: _Transfer, start: int, computed: dict[int, int]) -> None:
        work = dict.fromkeys(computed, self._costs.wire_ns(transfer.size, *computed))
        if transfer.size > self._measured.small_bytes:
            for rank in work:
                thread = self._measured.thread_seconds if transfer.hidden and rank == transfer.to else 0.0
                work[rank] += round((self._measured.request_seconds + thread) * 1e9)
        now = self._clock.now
        transfer.on_end(max([self._devices.charge(rank, work[rank], start, now, computed[rank]) for rank in work]))

    def _end_with_share(self, transfer: _Transfer, start: int) -> None:
        """End a transfer for a profile with only `BackendCosts.transfer_share`: it is free while a node computes."""
        self._sending[transfer.source] -= 1
        now, share = self._clock.now, self._costs.backend.transfer_share
        ends = [
            self._devices.occupy([rank], now - start, start, share * (2 if self._sending[rank] else 1))
            for rank in (transfer.source, transfer.to)
        ]
        transfer.on_end(max([now, *ends]))
