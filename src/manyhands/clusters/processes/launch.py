"""Runs a specification on processes: on new ones on this machine, or on those that torchrun has started."""

import json
import os
import time
from dataclasses import replace
from datetime import timedelta

import torch.distributed as dist
from torch._C._distributed_c10d import Store

from manyhands.clusters.processes.pool import GRACE, ProcessPool
from manyhands.clusters.processes.wire import PeerLost
from manyhands.clusters.processes.worker_process import BACKEND, ProcessRank, options_of, run_node, set_threads
from manyhands.errors import RunError, UserError
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.recorder import Observer
from manyhands.experiment.specification import Specification
from manyhands.nodes.faults import Crash
from manyhands.runs.folder import RunFolder, Stage

NEW_STORE = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
"""with this variable, torchrun gives processes an empty store after each restart; otherwise, Gloo cannot connect"""


def check_world(specification: Specification, world: int) -> None:
    """Raise UserError unless torchrun has started one process for each node."""
    if options_of(specification).hosts:
        raise UserError("torchrun has its own hosts: remove --cluster.hosts, or start manyhands without torchrun")
    if any(isinstance(fault, Crash) for fault in specification.faults):
        raise UserError("torchrun restarts all processes after a crash: use --faults crash without it")
    if specification.nodes != world:
        count = specification.strategy.servers
        servers = f" and {count} server{'s' * (count > 1)}" if count else ""
        raise UserError(
            f"torchrun started {world} processes, but --workers {specification.size}{servers} "
            f"need {specification.nodes}: set --workers, or --nnodes and --nproc-per-node of torchrun"
        )


def join(
    experiment: Experiment,
    place: ProcessRank,
    observer: Observer | None,
    folder: RunFolder | None = None,
    stage: Stage | None = None,
) -> None:
    """Run the node that torchrun has given to this process. Only the lead has a folder, and knows how far the run is.

    It tells the others, and also on which device and in which precision the run has begun.
    """
    options = options_of(experiment.specification)
    if options.interface:
        os.environ["GLOO_SOCKET_IFNAME"] = options.interface
    set_threads(options, place)
    try:
        dist.init_process_group(BACKEND, timeout=timedelta(seconds=options.timeout))
    except RuntimeError:
        if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0" or NEW_STORE in os.environ:
            raise
        raise RunError(
            f"after a restart, the processes find only the addresses of those before: set {NEW_STORE}=1 for torchrun"
        ) from None
    store = dist.distributed_c10d._get_default_store()
    try:
        if stage:
            chosen = {part: getattr(experiment.specification, part) for part in ("device", "precision", "kernels")}
            store.set("stage", json.dumps([stage, chosen, experiment.one_block]))
        stage, chosen, one_block = json.loads(store.get("stage"))
        if stage != "finished":
            specification = replace(experiment.specification, **chosen)
            experiment = replace(experiment, specification=specification, one_block=one_block)
            run_node(experiment, place, store, folder, stage == "stopped", observer)
        else:
            dist.barrier()  # nobody may end before all are connected
    except PeerLost as error:
        raise _name_the_dead(error, store, place) from None
    finally:
        dist.destroy_process_group()


def launch(experiment: Experiment, folder: RunFolder, observer: Observer | None, *, resume: bool) -> None:
    """Run each node in a new process on this machine; returns when all have finished.

    Raises RunError, which names the node, if one fails. No process is left behind, whatever happens.
    """
    specification = experiment.specification
    with ProcessPool(specification.nodes, options_of(specification)) as pool:
        pool.run(experiment, folder, observer, resume=resume)


def _name_the_dead(error: PeerLost, store: Store, place: ProcessRank) -> RunError:
    """Find out which node has died. torchrun does not tell: all that are alive write it to the store."""
    try:
        store.set(f"alive/{place.rank}", "yes")
        time.sleep(GRACE)
        dead = [rank for rank in range(place.world) if not store.check([f"alive/{rank}"])]
    except RuntimeError:
        return RunError(f"the process that holds the cluster's store has ended: {error}")
    names = ", ".join(map(str, dead))
    return RunError(f"node {names} died; the run was stopped" if dead else str(error))
