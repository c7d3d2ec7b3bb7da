"""The backends of `Processes`: new processes on this machine, or those that a launcher has started."""

import json
import os
import sys
import time
from dataclasses import asdict, replace
from functools import partial
from typing import NoReturn

import torch.distributed as dist

from manyhands.clusters.processes.heartbeat import waiting
from manyhands.clusters.processes.peers import Ending, Peers
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.rendezvous import Rendezvous, meet
from manyhands.clusters.processes.start.worker_process import (
    ProcessRank,
    describe_failure,
    form_group,
    is_loss,
    options_of,
    run_node,
    set_threads,
)
from manyhands.nodes.calls import CALLS
from manyhands.runs.folder import Stage
from manyhands.tasks.registry import hub_revision
from manyhands.trainer.backend import Backend
from manyhands.trainer.choices.hardware import PLAIN_CPU, Hardware
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.overrides import ResumeOverrides
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.writer import Run
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.processes import launcher, signals
from manyhands.utils.pytorch.late_imports import import_ahead


class ProcessBackend(Backend):
    """Runs each node in a process on this machine: in those of a ``pool``, or in new ones.

    If one fails, it raises RunError, which names the node. No new process is left behind, whatever happens.
    """

    offers = frozenset(CALLS)
    starts_processes = begins_again = True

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
    """Runs the node that torchrun, or another launcher, has given to this process. Only the lead has the folder."""

    starts_processes = begins_again = False

    def __init__(self, place: ProcessRank, name: str = "torchrun") -> None:
        """``name``: of the launcher, for messages."""
        super().__init__()
        self._place, self._name = place, name

    def check(self, experiment: Experiment) -> None:
        super().check(experiment)
        specification, world, name = experiment.specification, self._place.world, self._name
        if options_of(specification).hosts:
            raise UserError(f"{name} has its own hosts: remove --cluster.hosts, or start manyhands without {name}")
        if "crash" in experiment.needs:
            raise UserError(f"{name} restarts all processes after a crash: use --faults crash without it")
        if specification.nodes != world:
            count = specification.strategy.servers
            noun = "servers" if count > 1 else "server"
            servers = f" and {count} {noun}" if count else ""
            size = "--nnodes and --nproc-per-node of torchrun" if name == "torchrun" else "WORLD_SIZE"
            raise UserError(
                f"{name} started {world} processes, but --workers {specification.size}{servers} "
                f"need {specification.nodes}: set --workers, or {size}"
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
        """Meet the others, and run the node while all watch each other."""
        options = options_of(experiment.specification)
        if options.interface:
            os.environ["GLOO_SOCKET_IFNAME"] = options.interface
        with (
            meet(self._place, options.timeout) as rendezvous,
            Peers(rendezvous, options.timeout, partial(give_up, run)) as peers,
        ):
            try:
                set_threads(options, rendezvous.place)
                _take_part(experiment, rendezvous, stage, run)
            except BaseException as error:
                if is_loss(error) and (ending := peers.why_ended()):
                    _raise(ending)
                peers.end(Ending(describe_failure(error, self._place.rank), isinstance(error, KeyboardInterrupt)))
                raise
            finally:
                if dist.is_initialized():
                    dist.destroy_process_group()


def _take_part(experiment: Experiment, rendezvous: Rendezvous, stage: Stage | None, run: Run | None) -> None:
    """The lead tells the others how far the run is, and on which hardware it began."""
    store = rendezvous.store
    import_ahead()
    form_group(rendezvous.place, store)
    if stage:
        chosen = {part: getattr(experiment.specification, part) for part in ("device", "precision", "kernels")}
        store.set("stage", json.dumps([stage, chosen, asdict(experiment.beginning), hub_revision(experiment.task)]))
    stage, chosen, overrides, revision = json.loads(store.get("stage"))
    if stage != "finished":
        if revision != hub_revision(experiment.task):
            raise UserError(
                f"the run has the revision {revision} of its model, but rank {rendezvous.place.rank} has another: "
                "copy the run's folder to that host, or for a new run, add revision=COMMIT to the task"
            )
        experiment = replace(experiment, specification=replace(experiment.specification, **chosen))
        experiment = experiment.with_overrides(
            ResumeOverrides(**overrides | {"statistics": tuple(overrides["statistics"])})
        )
        run_node(experiment, rendezvous.place, store, run, resume=stage == "stopped")
    with waiting():
        dist.barrier()  # the store may end with rank 0


def _raise(ending: Ending) -> NoReturn:
    if ending.interrupted:
        time.sleep(3 * signals.PERIOD)  # if this process was asked to end too, it does so now, with the right status
        raise KeyboardInterrupt from None
    raise RunError(ending.text) from None


def give_up(run: Run | None, ending: Ending) -> NoReturn:
    """End this process from another thread, as the exception would that its node cannot raise."""
    try:
        status, error = ("stopped", "interrupted") if ending.interrupted else ("failed", ending.text)
        print(f"manyhands: {'' if ending.interrupted else 'error: '}{error}", file=sys.stderr, flush=True)
        if run:
            run.folder.update_run(status=status, error=error)
    finally:
        os._exit(130 if ending.interrupted else 2)


def process_backend(pool: ProcessPool | None = None) -> ProcessBackend:
    """The backend for the way in which this program was started."""
    if place := ProcessRank.of_torchrun():
        return TorchrunBackend(place, "torchrun" if launcher.is_torchrun() else "the launcher")
    return ProcessBackend(pool)
