"""The backends of `Processes`: new processes on this machine, or those that torchrun has started."""

import json
import os
import time
from dataclasses import replace
from datetime import timedelta

import torch.distributed as dist
from torch._C._distributed_c10d import Store

from manyhands.clusters.backend import Backend
from manyhands.clusters.processes.pool import GRACE, ProcessPool
from manyhands.clusters.processes.wire import PeerLost
from manyhands.clusters.processes.worker_process import BACKEND, ProcessRank, options_of, run_node, set_threads
from manyhands.config.json_files import Json
from manyhands.errors import RunError, UserError
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.hardware import PLAIN_CPU, Hardware
from manyhands.experiment.runtime import Runtime
from manyhands.experiment.writer import Run
from manyhands.nodes.calls import CALLS
from manyhands.runs.folder import Stage

NEW_STORE = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
"""with this variable, torchrun gives processes an empty store after each restart; otherwise, Gloo cannot connect"""


class ProcessBackend(Backend):
    """Runs each node in a process on this machine: in those of a ``pool``, or in new ones.

    If one fails, it raises RunError, which names the node. No new process is left behind, whatever happens.
    """

    offers = frozenset(CALLS)
    starts_processes = True

    def __init__(self, pool: ProcessPool | None = None) -> None:
        self._pool = pool

    def check(self, experiment: Experiment) -> None:
        super().check(experiment)
        specification = experiment.specification
        if options_of(specification).hosts and specification.device not in ("cpu", "auto"):
            raise UserError("emulated hosts only work with --device cpu: use it, or remove --cluster.hosts")

    def choose_hardware(self, experiment: Experiment) -> Hardware:
        """This only describes the run. The nodes choose theirs together, once they are connected."""
        return PLAIN_CPU

    def describe(self, runtime: Runtime) -> Json:
        return {}

    def run(self, runtime: Runtime, run: Run) -> None:
        specification = runtime.experiment.specification
        if self._pool:
            self._pool.run(runtime.experiment, run.folder, run.observer, resume=run.resume)
            return
        with ProcessPool(specification.nodes, options_of(specification)) as pool:
            pool.run(runtime.experiment, run.folder, run.observer, resume=run.resume)


class TorchrunBackend(ProcessBackend):
    """Runs the node that torchrun has given to this process. Only the lead has the folder."""

    starts_processes = False

    def __init__(self, place: ProcessRank) -> None:
        super().__init__()
        self._place = place

    def check(self, experiment: Experiment) -> None:
        super().check(experiment)
        specification, world = experiment.specification, self._place.world
        if options_of(specification).hosts:
            raise UserError("torchrun has its own hosts: remove --cluster.hosts, or start manyhands without torchrun")
        if "crash" in experiment.needs:
            raise UserError("torchrun restarts all processes after a crash: use --faults crash without it")
        if specification.nodes != world:
            count = specification.strategy.servers
            servers = f" and {count} server{'s' * (count > 1)}" if count else ""
            raise UserError(
                f"torchrun started {world} processes, but --workers {specification.size}{servers} "
                f"need {specification.nodes}: set --workers, or --nnodes and --nproc-per-node of torchrun"
            )

    def follow(self, experiment: Experiment) -> bool:
        if self._place.rank == experiment.coordinators[0]:
            return False
        self._join(experiment)
        return True

    def dismiss(self, experiment: Experiment) -> None:
        self._join(experiment, "finished")

    def run(self, runtime: Runtime, run: Run) -> None:
        self._join(runtime.experiment, "stopped" if run.resume else "new", run)

    def _join(self, experiment: Experiment, stage: Stage | None = None, run: Run | None = None) -> None:
        """Connect, and run the node. The lead tells the others how far the run is, and on which hardware it began."""
        options = options_of(experiment.specification)
        if options.interface:
            os.environ["GLOO_SOCKET_IFNAME"] = options.interface
        set_threads(options, self._place)
        store = _connect(options.timeout)
        try:
            if stage:
                chosen = {part: getattr(experiment.specification, part) for part in ("device", "precision", "kernels")}
                store.set("stage", json.dumps([stage, chosen, experiment.one_block]))
            stage, chosen, one_block = json.loads(store.get("stage"))
            if stage != "finished":
                specification = replace(experiment.specification, **chosen)
                experiment = replace(experiment, specification=specification, one_block=one_block)
                run_node(experiment, self._place, store, run, resume=stage == "stopped")
            else:
                dist.barrier()  # nobody may end before all are connected
        except PeerLost as error:
            raise self._name_the_dead(error, store) from None
        finally:
            dist.destroy_process_group()

    def _name_the_dead(self, error: PeerLost, store: Store) -> RunError:
        """Find out which node has died. torchrun does not tell: all that are alive write it to the store."""
        try:
            store.set(f"alive/{self._place.rank}", "yes")
            time.sleep(GRACE)
            dead = [rank for rank in range(self._place.world) if not store.check([f"alive/{rank}"])]
        except RuntimeError:
            return RunError(f"the process that holds the cluster's store has ended: {error}")
        names = ", ".join(map(str, dead))
        return RunError(f"node {names} died; the run was stopped" if dead else str(error))


def _connect(timeout: float) -> Store:
    """Join the process group of torchrun; returns its store."""
    try:
        dist.init_process_group(BACKEND, timeout=timedelta(seconds=timeout))
    except RuntimeError:
        if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0" or NEW_STORE in os.environ:
            raise
        raise RunError(
            f"after a restart, the processes find only the addresses of those before: set {NEW_STORE}=1 for torchrun"
        ) from None
    return dist.distributed_c10d._get_default_store()


def process_backend(pool: ProcessPool | None = None) -> ProcessBackend:
    """The backend for the way in which this program was started."""
    place = ProcessRank.of_torchrun()
    return TorchrunBackend(place) if place else ProcessBackend(pool)
