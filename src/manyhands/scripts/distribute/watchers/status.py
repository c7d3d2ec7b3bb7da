"""Tells the user now and then whether the other hosts help."""

import os
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from math import inf, isclose
from statistics import fmean, median_low
from typing import NamedTuple

from manyhands.runs.format import HostPaceRecord, PaceRecord
from manyhands.runs.pace import RunPace
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.strategies.auto import expected_efficiency
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.notices import inform

VARIABLE = "MANYHANDS_STATUS"
FIRST_LINE, USUAL_INTERVAL = 10.0, 60.0
"""the seconds before the first line, and between two lines"""
MILLION = 10**6
STEADY = 0.1
"""the share by which a steady rank's step may differ from the one that it has told before"""


class _RankPace(NamedTuple):
    """What a rank tells the others in its heartbeats."""

    computing: int
    """nanoseconds of a step without its exchanges, on average"""
    median: int
    """of those steps"""
    update: int
    """the part of a step that does not grow with the batch"""
    elapsed: int
    """nanoseconds from one step to the next"""
    hides_waits: int
    batch_size: int
    """0 if the script has not told it"""
    weight: int
    """in millionths of the mean weight"""
    host: int
    """the first rank on its host"""


def _comparable_seconds(ranks: Sequence[_RankPace]) -> list[float]:
    """Return each rank's seconds per step, without the work that only some ranks do now and then, such as evaluations.

    That work raises a rank's mean above its median. As far as it does so at all ranks, it is a part of the training.
    """
    common_excess = min(rank.computing / rank.median for rank in ranks)
    return [common_excess * rank.median / 1e9 for rank in ranks]


def read_interval() -> float:
    """The seconds between two lines, which are infinite if the user wants none. Raises UserError for a wrong value."""
    text = os.environ.get(VARIABLE)
    with suppress(ValueError):
        if (seconds := float(text or USUAL_INTERVAL)) >= 0:
            return seconds or inf
    raise UserError(f"{VARIABLE} is '{text}': give the seconds between two status lines, or 0 for none")


class StatusLine:
    """Joins the paces of all ranks. The first rank of each host prints them.

    ``is_adaptive``: whether the optimizer is; see `expected_efficiency`.
    """

    def __init__(self, job: ScriptJob, node: ScriptNode, interval: float, *, is_adaptive: bool) -> None:
        self._job, self._node, self.interval, self._is_adaptive = job, node, interval, is_adaptive
        prints = interval < inf and job.place.local_rank == 0
        self._due = time.monotonic() + min(FIRST_LINE, interval) if prints else inf
        self._has_printed = self._has_given_shares = False
        self._told_median, self._is_steady = 0, True
        """if it is not, the others may have changed too, and their heartbeats have yet to say so"""
        self._shares_job = False
        """whether the script trains another model too, whose exchanges count as the computing of this one"""

    def tell(self, computing: Sequence[float], elapsed: float, *, update: float, hides_waits: bool) -> None:
        """Let the other ranks know the seconds of this rank's steps without exchanges, and their mean with these."""
        place = self._job.place
        self._shares_job |= len(self._job.trainings) > 1
        pace = _RankPace(
            computing=max(1, round(1e9 * fmean(computing))),
            median=max(1, round(1e9 * median_low(computing))),
            update=round(1e9 * update),
            elapsed=round(1e9 * elapsed),
            hides_waits=int(hides_waits),
            batch_size=self._node.batch_size,
            weight=max(1, round(MILLION * self._node.weighting.factor)),
            host=place.rank - place.local_rank,
        )
        self._is_steady = not self._told_median or isclose(pace.median, self._told_median, rel_tol=STEADY)
        self._told_median = pace.median
        self._job.tell_pace(() if self._shares_job else pace)

    def record(self) -> PaceRecord | None:
        """Return the paces of all hosts; None until all ranks have told theirs."""
        told = self._job.paces()
        if not all(told):
            return None
        ranks = [_RankPace(*pace) for pace in told]
        has_batches = all(rank.batch_size for rank in ranks)
        sizes = [rank.batch_size if has_batches else rank.weight for rank in ranks]
        unit, groups = self._groups(ranks)
        seconds = _comparable_seconds(ranks)
        hosts: list[HostPaceRecord] = [
            {
                "name": f"{unit} {number} ({self._job.hostnames[group[0]]})",
                "ranks": len(group),
                "seconds": max(seconds[rank] for rank in group),
                "update": min(ranks[rank].update for rank in group) / 1e9,
                "share": sum(sizes[rank] for rank in group) / sum(sizes),
            }
            for number, group in enumerate(groups)
        ]
        slowest = max(ranks, key=lambda rank: rank.computing)  # the others run ahead of it until the next exchange
        record: PaceRecord = {
            "unit": unit,
            "hosts": hosts,
            "seconds": max(slowest.elapsed, slowest.computing) / 1e9,
            "batch": sum(sizes) if has_batches else 0,
            "hides_waits": any(rank.hides_waits for rank in ranks),
        }
        node = self._node
        if efficiency := expected_efficiency(node.strategy, node.grid.workers, is_adaptive=self._is_adaptive):
            record["efficiency"] = efficiency
        return record

    def _groups(self, ranks: list[_RankPace]) -> tuple[str, list[list[int]]]:
        """What is compared, and the ranks of each: the hosts, or the workers of a single host."""
        workers, hosts = self._node.grid.rows, defaultdict[int, list[int]](list)
        for worker in workers:
            hosts[ranks[worker[0]].host].extend(worker)
        if len(hosts) > 1:
            return "host", list(hosts.values())
        return "worker", list(map(list, workers))

    def show(self, step: int, *, is_last: bool = False) -> None:
        """Print a line if one is due. A run that has had lines also ends with one."""
        is_due = time.monotonic() >= self._due or (is_last and self._has_printed)
        if not (is_due and (record := self.record())):
            return
        is_first = not self._has_printed
        self._due, self._has_printed = time.monotonic() + self.interval, True
        pace, tqdm = RunPace(record), sys.modules.get("tqdm")
        with tqdm.tqdm.external_write_mode(file=sys.stderr) if tqdm else nullcontext():
            inform(pace.line(step))
            if is_first:
                inform(pace.expectation())
            if not self._job.has_said_condition:
                self._job.has_said_condition = True
                inform(f"these figures hold only {pace.condition}")
            if self._is_steady:
                self._name_slow_hosts(pace)

    def _name_slow_hosts(self, pace: RunPace) -> None:
        """The first time, also say how to balance them."""
        give_shares = self._node.hints.give_shares
        if give_shares and not self._has_given_shares and (imbalance := pace.imbalance(give_shares)):
            self._has_given_shares = True
            inform(imbalance)
        elif slow_hosts := pace.slow_hosts():
            inform(slow_hosts)
