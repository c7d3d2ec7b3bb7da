"""How long computing takes in the simulated cluster: the profile's device, slow nodes, jitter, and shares of a core."""

from collections.abc import Mapping, Sequence
from math import ceil, floor

import numpy as np
from numpy.typing import NDArray

from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.trainer.options.cluster import PERIOD_NS
from manyhands.utils import seeds

SPELL_NS = 500_000_000
"""for how long a core keeps its speed; measured: correlations of 0.7, 0.5 and 0.4 after 0.1, 0.2 and 0.4 s"""
_BLOCK = 256  # random numbers drawn at once

Use = tuple[int, int, int]
"""of a quota: the last period with any work, the time used in it (ns), and the last period with computing. What is used
beyond the quota is a debt, which later periods pay."""
Busy = tuple[int, int]
"""of a node with a quota: for how long it computes in all, and when it ends (ns)"""
Mark = tuple[int, tuple[Use, Busy] | None]
"""the state of a node's device: how many durations it has drawn, and the use of its quota"""


class Devices:
    """One device per node. All have the same profile, some are slower, and each has its own jitter.

    cpus: the share of a core that each node may use, as on emulated hosts (see `Quota`); 0 for whole cores.
    slow: the factor by which everything takes longer, by rank (4.0: four times as long; below 1: faster).
    jitter: σ of the log-normal factor of each duration. Its mean is 1: exp(σ z - σ² / 2), z standard normal.

    Draw k of node r depends only on (seed, r, k). So the number of draws of each node and the use of the quotas are the
    whole state. The profile's ``speed_spread`` is the σ of a second factor, which each core keeps for a while. Nodes
    with a share of a core share the cores of the profile's machine, as emulated hosts do.
    """

    def __init__(
        self,
        profile: DeviceProfile,
        nodes: int,
        *,
        seed: int,
        slow: Mapping[int, float] | None = None,
        jitter: float = 0.0,
        cpus: float = 0.0,
    ) -> None:
        factors = dict.fromkeys(range(nodes), 1.0) | dict(slow or {})
        assert len(factors) == nodes, f"slow nodes must be among the {nodes} nodes, not {slow}"
        self.profile = profile
        self.factors = tuple(factors.values())
        self._seed = seed
        self._jitter = jitter
        self._draws = [0] * nodes
        self._blocks: dict[tuple[int, str], tuple[int, NDArray[np.float64]]] = {}  # the last, by rank and purpose
        self._cores = int(profile.hardware.get("cores", nodes)) if cpus else nodes
        self._quotas: list[Quota] = []
        self._busy: list[Busy] = [(0, 0)] * nodes
        self._steady = not (cpus or jitter or profile.speed_spread)  # no duration is random
        if cpus:
            phases = seeds.stream(seed, "quota").random(nodes).tolist()
            warm_up = round(profile.warm_up_seconds * 1e9)
            self._quotas = [
                Quota(cpus / factor, phase, warm_up) for factor, phase in zip(self.factors, phases, strict=True)
            ]

    @property
    def draws(self) -> tuple[int, ...]:
        """How many durations each node has drawn."""
        return tuple(self._draws)

    @property
    def quotas(self) -> list[Use]:
        """The use of each node's quota; empty if nodes have whole cores."""
        return [quota.used for quota in self._quotas]

    def restore(self, draws: Sequence[int], quotas: Sequence[Use] = ()) -> None:
        """Set the state of all nodes."""
        assert len(draws) == len(self._draws), (len(draws), len(self._draws))
        self._draws = list(draws)
        for quota, used in zip(self._quotas, quotas, strict=True):
            quota.used = (used[0], used[1], used[2])

    def mark(self, rank: int) -> Mark:
        """The state of a node's device now, for `rewind`."""
        return self._draws[rank], (self._quotas[rank].used, self._busy[rank]) if self._quotas else None

    def rewind(self, rank: int, mark: Mark) -> None:
        """Undo everything that a node's device has done since the mark."""
        self._draws[rank], use = mark
        if use is not None:
            self._quotas[rank].used, self._busy[rank] = use

    def duration_ns(self, rank: int, nominal_ns: int, start: int) -> int:
        """How long a node needs, from ``start`` (ns), for work that takes ``nominal_ns`` by the profile.

        Makes one draw. With quotas, ``start`` must not be before the end of the node's previous work.
        """
        draw = self._draws[rank]
        self._draws[rank] += 1
        if self._steady:
            return round(nominal_ns * self.factors[rank])
        chance = self.jitter(rank, draw) * self.speed(rank, start)
        if self._quotas:
            end = self._quotas[rank].run(start, round(nominal_ns * self.profile.quota_slowdown * chance))
            self._busy[rank] = self._busy[rank][0] + end - start, end
            return end - start
        return round(nominal_ns * self.factors[rank] * chance)

    def occupy(self, ranks: Sequence[int], work: int, start: int, share: float = 1.0) -> int:
        """When joint work of some nodes is done (ns) that takes ``work`` (ns) and needs a share of each one's core.

        Slow nodes and jitter do not make it longer, but it uses up the nodes' quotas.
        """
        if not (self._quotas and share):
            return start + work
        if share > 1 and self.profile.backend.transfer:  # a node has one core at most
            work, share = round(work * share), 1.0
        return together([self._quotas[rank] for rank in ranks], start, work, share)

    # ---- threads beside the one that computes; without quotas, they have cores of their own

    def computed(self, rank: int, now: int) -> int:
        """A clock (ns) that runs only while a node with a quota computes."""
        total, end = self._busy[rank]
        return total - max(0, end - now)

    def wakes(self, rank: int, now: int) -> int:
        """When a thread gets the node's core (ns): after the time slice of the one that computes, and with a quota."""
        if not self._quotas:
            return now
        quota, end = self._quotas[rank], self._busy[rank][1]
        turn = now + round(self.profile.backend.transfer.slice_seconds * 1e9 / quota.share)
        return turn if turn < end else quota.free_at(max(now, end))

    def charge(self, rank: int, work: int, start: int, now: int, computed: int) -> int:
        """Book the work (ns) of a node's threads for a transfer from ``start`` until now; returns when it is done.

        ``computed``: the clock of that name at the start. The work first fills the time in which the node was idle. The
        rest is a debt, which delays what the node computes next.
        """
        if not self._quotas:
            return now
        quota, end = self._quotas[rank], self._busy[rank][1]
        idle = max(0, min(end, now) - start - (self.computed(rank, now) - computed))
        quota.owe(max(start, end), max(0, work - round(idle * quota.share)))
        return max(now, start + round(work / quota.share) - PERIOD_NS) if end > now else quota.free_at(now)

    # ---- chance

    def jitter(self, rank: int, draw: int) -> float:
        """The factor of a node's draw-th duration, whatever was drawn before."""
        return self._factor(rank, draw, self._jitter, "jitter")

    def speed(self, rank: int, now: int) -> float:
        """The factor of everything that a node starts to compute at a time (ns), from the speed of its core."""
        return self._factor(rank % self._cores, now // SPELL_NS, self.profile.speed_spread, "speed")

    def _factor(self, rank: int, draw: int, sigma: float, purpose: str) -> float:
        if not sigma:
            return 1.0
        number, place = divmod(draw, _BLOCK)
        held, block = self._blocks.get((rank, purpose), (-1, np.empty(0)))
        if held != number:
            normal = seeds.stream(self._seed, rank, purpose, number).standard_normal(_BLOCK)
            block = np.exp(sigma * normal - sigma**2 / 2)
            self._blocks[rank, purpose] = number, block
        return float(block[place])


class Quota:
    """A node's share of a core, as Linux's control groups assign it: a quota of time in each period.

    The node can use its quota as soon as it wants, and then stands still until the next period. This is CFS bandwidth
    control (Turner, Rao & Rao 2010, "CPU bandwidth control for CFS", Linux Symposium) without bursts: time that is not
    used in a period is lost. So a node has a whole quota after a wait, and is fast for a moment. A node that computes
    all the time gets exactly its share.

    phase: where in a period the node begins, 0 to 1. A share of 1 or more is the whole core.
    warm_up: the part of the quota (ns) that is lost when the node begins to compute in a period with cold caches.
    """

    def __init__(self, share: float, phase: float = 0.0, warm_up: int = 0) -> None:
        self._quota = min(PERIOD_NS, max(1, round(share * PERIOD_NS)))
        self._offset = round(phase * PERIOD_NS) % PERIOD_NS
        self._warm_up = min(warm_up, self._quota // 2)
        self.used: Use = (-1, 0, -1)

    @property
    def share(self) -> float:
        """The fraction of the core's time that the quota allows."""
        return self._quota / PERIOD_NS

    def until(self, now: int, share: float) -> int:
        """When work that needs a share of the core must stop (ns): the quota is used up, or the period ends."""
        period, into = divmod(now + self._offset, PERIOD_NS)
        return now + min(floor((self._quota - self._gone(period)) / share), PERIOD_NS - into)

    def _gone(self, period: int) -> int:
        """How much of a period's quota is used (ns); more than all of it if there is a debt."""
        last, gone, _ = self.used
        return max(0, gone - (period - last) * self._quota) if period >= last else 0

    def owe(self, since: int, work: int) -> None:
        """Add work (ns) that could begin at an earlier time; it comes before all that the node does next."""
        period, into = divmod(since + self._offset, PERIOD_NS)
        period = max(period, self.used[0])
        unusable = max(0, into - (PERIOD_NS - self._quota))  # too little of the period is left
        self.used = period, max(self._gone(period), unusable) + work, self.used[2]

    def free_at(self, now: int) -> int:
        """When the node has paid its debt and can use the core (ns)."""
        period, into = divmod(now + self._offset, PERIOD_NS)
        gone = self._gone(period)
        if self._quota == PERIOD_NS:
            return now + max(0, gone - into)
        return now if gone < self._quota else now - into + gone // self._quota * PERIOD_NS

    def run(self, start: int, work: int, share: float = 1.0) -> int:
        """When work is done (ns) that begins at ``start``, takes ``work`` (ns) and needs a share of the core meanwhile.

        It stands still while the quota is used up. Work that begins in an earlier period than the last work is not
        limited and uses nothing.
        """
        period = (start + self._offset) // PERIOD_NS
        if period < self.used[0]:
            return start + work
        if self._quota == PERIOD_NS:
            return self.free_at(start) + work
        if self._gone(period) > self._quota:
            start = self.free_at(start)
        warm_up = self._warm_up if share == 1.0 else 0
        each = min(PERIOD_NS, floor((self._quota - warm_up) / share))  # work done in a whole period
        now, left = start, work
        while left:
            period, into = divmod(now + self._offset, PERIOD_NS)
            gone, warm = self._gone(period), self.used[2]
            if share == 1.0 and warm != period:
                lost = min(warm_up, self._quota - gone, PERIOD_NS - into)
                now, into, gone, warm = now + lost, into + lost, gone + lost, period
            ran = min(left, floor((self._quota - gone) / share), PERIOD_NS - into)
            self.used = period, gone + ceil(ran * share), warm
            left -= ran
            if not left:
                return now + ran
            whole = (left - 1) // each  # further periods whose quota is used up
            now, left = now - into + (1 + whole) * PERIOD_NS, left - whole * each
        return now


def together(quotas: Sequence[Quota], start: int, work: int, share: float) -> int:
    """When joint work is done (ns) that needs a share of each core: it stands still while any quota is used up."""
    now, left = start, work
    while left:
        ran = min(left, max(1, min([quota.until(now, share) for quota in quotas]) - now))  # at least 1 ns, to progress
        end = max([quota.run(now, ran, share) for quota in quotas])
        now, left = end, left - ran
    return now
