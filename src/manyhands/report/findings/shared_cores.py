"""Whether real processes had to share cores, which makes their measured times too long.

A process is short of a core only while it is ready to run and has none. So its share compares the time in which it ran
with the time in which it stood in the system's queue. Sleeping counts for neither, and spinning for both alike.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from manyhands.report import numbers
from manyhands.runs.reading import RunView, node_accounts
from manyhands.utils.config.json_files import Json

ENOUGH = 0.85
"""the share of a core that counts as a whole one"""
LEAST_LOSS, LEAST_SECONDS = 0.1, 0.02
"""what a process must have lost for it to matter: as a share of the measured time, and in seconds"""


class CoreShare(NamedTuple):
    """What one process got."""

    share: float
    """of a physical core, for each of its threads, from 0 to 1"""
    has_lost_time: bool
    threads: int
    """that compute on the same cores, in all processes"""
    cores: int


def core_shares(accounts: Sequence[Json]) -> list[CoreShare | None]:
    """Return the share for each of the ledger's entries of one run; None if it was not measured."""
    records = [account.get("processor") for account in accounts]
    return [
        _share(own, [other for other in records if other and other["group"] == own["group"]]) if own else None
        for own in records
    ]


def _share(own: Json, group: Sequence[Json]) -> CoreShare | None:
    """``group``: the records of all processes that run on the same cores."""
    running, elapsed, cores = own["running"], own["elapsed"], own["cores"]
    if not (running > 0 and elapsed > 0):
        return None
    threads = sum(other["threads"] for other in group)
    busy_threads = sum(other["all_threads"] for other in group) / elapsed
    if "queued" in own:
        # The backend's own threads may take the core from the one that computes. The process still has it then.
        own_helpers = max(0.0, own["all_threads"] - running) if own["threads"] == 1 else 0.0
        wanted = running + own["queued"]
        share = min(1.0, (running + own_helpers) / wanted) / max(1.0, busy_threads / cores)  # hyperthreads share one
    else:  # only Linux shows its queue; elsewhere, only the run's own threads are known to fill the cores
        share = min(1.0, cores / threads) if busy_threads > ENOUGH * cores else 1.0
        wanted = min(elapsed, running / share)
    has_lost_time = (1 - share) * wanted >= max(LEAST_LOSS * elapsed, LEAST_SECONDS)
    return CoreShare(share, has_lost_time, threads, cores)


def lacking(accounts: Sequence[Json], quota: float = 0.0) -> list[CoreShare]:
    """Return the processes that got too little. ``quota``: the cores that the user has given each emulated host."""
    enough = ENOUGH * min(1.0, quota or 1.0)
    return [one for one in core_shares(accounts) if one and one.has_lost_time and one.share < enough]


def in_words(shares: Iterable[CoreShare]) -> list[str]:
    """Return one sentence about the process that got least; none without any."""
    if not (least := min(shares, default=None)):
        return []
    cause, advice = "Other programs or a quota took the rest", "close other programs"
    if least.threads > least.cores:
        cause = f"There were {least.threads} threads for {numbers.count(least.cores, 'physical core')}"
        advice = "use fewer workers or threads"
    return [
        f"The measured times are too long, because the processes had to share cores: one got only "
        f"{numbers.percent(least.share, 0)} of a core. {cause}, so {advice}."
    ]


def about_shared_cores(runs: Iterable[RunView]) -> list[str]:
    """Return a sentence if processes of these runs had to share. Hosts that were slowed on purpose do not count."""
    shares: list[CoreShare] = []
    for run in runs:
        cluster = run.specification.get("cluster") or {}
        if run.clock == "real" and not run.is_script and not cluster.get("slow"):
            shares += lacking(node_accounts(run), cluster.get("cpus") or 0.0)
    return in_words(shares)
