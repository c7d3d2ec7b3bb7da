"""Keeps a host with another strategy, model or checkpoint out of a job whose hosts come and go."""

from collections.abc import Sequence, Set

from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.start.checks import check_alike
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.processes import launcher


def require_alike(job: ScriptJob, settings: Sequence[Json]) -> None:
    """Raise UserError at all ranks unless they have the same ``settings``, which are given by rank."""
    _keep_out_unlike_hosts(job, settings)
    advice = "all ranks need the same"
    if len({(other.get("steps"), other.get("epochs")) for other in settings}) > 1:
        advice += job.hints.after_unequal_steps
    check_alike(settings, [f"rank {rank}" for rank in range(len(settings))], advice)


def _keep_out_unlike_hosts(job: ScriptJob, settings: Sequence[Json]) -> None:
    """Compare the ``settings`` of all ranks with those of the host that has been in the job longest.

    If a host differs, all ranks raise UserError, and ``manyhands launch`` restarts the script without that host. Under
    other launchers, or with a fixed number of hosts, this function does nothing.
    """
    if all(other == settings[0] for other in settings):
        return
    arrivals = job.gather("distribute()", launcher.arrival())
    if None in arrivals:
        return
    oldest = min(arrivals)
    reasons = {}
    for arrival, other in zip(arrivals, settings, strict=True):
        names = ["the job", f"the host at {arrival[1]}"]
        try:
            check_alike([settings[arrivals.index(oldest)], other], names, "the job goes on without that host")
        except UserError as error:
            reasons[arrival] = str(error)
    if not reasons or oldest in reasons:  # the ranks within that host disagree
        return
    if own_reason := reasons.get(arrivals[job.place.rank]):
        launcher.stay_out(own_reason)
    job.gather("distribute()")  # the first rank that ends makes the launchers stop all others
    raise UserError(own_reason or reasons[min(reasons)])


def keep_out_unlike_folders(job: ScriptJob, runs: Sequence[Set[str]], reason: str) -> None:
    """Before all ranks refuse their checkpoints: keep out the hosts whose ``runs`` are not those of the oldest host."""
    arrivals = job.gather("run.load()", launcher.arrival())
    if None in arrivals:
        return
    oldest = runs[arrivals.index(min(arrivals))]
    brings_others = [not own <= oldest for own in runs]
    is_unlike = brings_others if any(brings_others) else [own != oldest for own in runs]
    if is_unlike[job.place.rank]:
        launcher.stay_out(reason)
    job.gather("run.load()")
