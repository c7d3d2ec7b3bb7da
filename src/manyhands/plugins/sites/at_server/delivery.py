"""Gives the final model to the sites: at the end of a run, and later to those that were away then."""

import time
from collections.abc import Callable
from functools import partial

from torch import Tensor

from manyhands.plugins.sites.at_server.hub import Hub, Member, SiteRequest
from manyhands.plugins.sites.messages import Begin, Finish, Finished, Packet
from manyhands.runs.folder import RunFolder
from manyhands.runs.format import SiteRecord
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.trainer.results.recorder import BEST
from manyhands.trainer.runtime import Runtime
from manyhands.utils.config.json_files import Json
from manyhands.utils.processes import shell

PATIENCE = 60.0
"""the fewest seconds for which a finished run waits for the sites that lack its model"""


def lacks_model(site: SiteRecord) -> bool:
    """Whether a site has taken part, and has not got the final model."""
    return site["samples"] is not None and site["state"] != "finished"


def deliver(hub: Hub, folder: RunFolder, weights: Tensor, order: Callable[[int, int], Json]) -> None:
    """Send the weights to the sites that are there or awaited. ``order`` gives the head for a rank and a number."""

    def make(rank: int, number: int) -> Packet:
        return Packet(Finish, order(rank, number), (weights,))

    def take(member: Member, finished: Packet) -> None:
        hub.dismiss(member)

    for member in hub.members:
        if member.record["state"] != "finished":
            request = SiteRequest(
                make=partial(make, member.rank), answer=Finished, take=partial(take, member), optional=True
            )
            hub.ask(member.rank, request)
    hub.wait(lambda: hub.is_idle)
    if away := ", ".join(member.name for member in hub.members if lacks_model(member.record)):
        command = shell.join(["manyhands", "train", "--resume", str(folder.path)])
        hub.note("", f"the final model has not reached {away}: while they try to join, run {command}")


def deliver_later(hub: Hub, folder: RunFolder, experiment: Experiment, seconds: float) -> None:
    """Serve the last checkpoint of a finished run, which also says where each site has its personal weights."""
    checkpoint, initial = Checkpoint.load(folder), Runtime(experiment).make_learner().initial_weights
    weights = checkpoint.tensors.get(BEST)
    if weights is None:
        weights = checkpoint.tensors_of(experiment.coordinators[0])["weights"]

    def order(rank: int, number: int) -> Json:
        position = checkpoint.nodes[rank]["position"]
        return {"order": number, "after": position, "keep": [position["file"]], "scores": []}

    hub.begin = lambda member: Packet(Begin, {"sizes": experiment.split.sizes}, (initial,))
    for member in hub.members:
        if lacks_model(member.record):
            member.awaited_until = time.monotonic() + seconds
    deliver(hub, folder, weights, order)
