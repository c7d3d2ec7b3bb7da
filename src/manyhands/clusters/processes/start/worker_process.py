"""A worker process: it executes calls of the launcher, such as its node's part of a run, one after another."""

import gc
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from importlib import import_module
from importlib.util import find_spec
from multiprocessing.connection import Connection
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, Store, TCPStore

from manyhands.clusters.emulated_hosts.hosts import INTERFACE, Host
from manyhands.clusters.payload import Payload
from manyhands.clusters.processes.driver import Driver
from manyhands.clusters.processes.exchanges import PeerLost
from manyhands.clusters.processes.heartbeat import FOREVER, beating, waiting
from manyhands.clusters.processes.memory import forget_peaks
from manyhands.clusters.processes.store import ProgressWriter
from manyhands.runs.folder import RunFolder
from manyhands.trainer.choices.hardware import Hardware, choose_hardware, step_seconds
from manyhands.trainer.choices.kernel_choice import kernels_for
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.recognition import files
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.writer import Run
from manyhands.utils.errors import LateChange, RunError, UserError, brief
from manyhands.utils.machine.cores import physical_cores
from manyhands.utils.machine.machine_memory import keep_freed_memory
from manyhands.utils.machine.network import LOOPBACK, loopback_interface, use_interfaces
from manyhands.utils.processes import launcher
from manyhands.utils.processes.output import dropped_if_lost
from manyhands.utils.processes.processes import end_with_parent
from manyhands.utils.processes.signals import ignore_interrupts
from manyhands.utils.pytorch.defaults import ScriptDefaults
from manyhands.utils.pytorch.device import gpu_count, read_device
from manyhands.utils.pytorch.late_imports import import_ahead

BACKEND = "gloo"
"""connects all processes, and takes tensors from the processor's memory; see `exchanges.nccl_group` for GPUs"""


@dataclass(frozen=True)
class ProcessRank:
    """The place of a process among all: torchrun's RANK, WORLD_SIZE, LOCAL_RANK and LOCAL_WORLD_SIZE."""

    rank: int
    world: int
    local_rank: int
    local_world: int

    @property
    def one_host(self) -> bool:
        """Whether all processes are on the same host."""
        return self.local_world == self.world

    @classmethod
    def of_torchrun(cls) -> "ProcessRank | None":
        """The place of this process, if torchrun or another launcher started it. Raises UserError if that is unclear.

        Without the local variables, all processes count as local until they have met.
        """
        if not launcher.is_launched():
            return None
        world = launcher.number("WORLD_SIZE", range(1, 2**31))
        rank = launcher.number("RANK", range(world))
        local_rank = launcher.number("LOCAL_RANK", range(world), default=rank)
        return cls(rank, world, local_rank, launcher.number("LOCAL_WORLD_SIZE", range(1, world + 1), default=world))

    @classmethod
    def on_hosts(cls, rank: int, world: int, hosts: int) -> "ProcessRank":
        """The place of a node if node r is on host r % hosts; with 0 hosts, all nodes are on this machine."""
        hosts = hosts or 1
        return cls(rank, world, rank // hosts, len(range(rank % hosts, world, hosts)))


@dataclass(frozen=True)
class Call:
    """A function that the first ``world`` processes run together."""

    number: int
    """each call of a pool has its own"""
    world: int
    options: Processes
    work: Payload
    """the function and its arguments; before these, it gets the place of the process and the store of the group"""
    grouped: bool
    """whether even a single process needs a process group"""
    defaults: ScriptDefaults = field(default_factory=ScriptDefaults.current)
    import_path: list[str] = field(default_factory=lambda: list(map(os.path.abspath, sys.path)))
    """where the caller finds modules now. multiprocessing passes on the folder in which a notebook has started"""

    def store_in(self, pool: Store) -> Store:
        """The part of the pool's store that belongs to this call."""
        return PrefixStore(f"call{self.number}", pool)


@dataclass(frozen=True)
class Failure:
    """Why a process could not finish its part of a call."""

    lost: bool
    """because it lost the connection to another process"""
    text: str
    when: float
    """seconds, on the clock that all processes of a machine share"""
    late: LateChange | None = None
    """the error, if the run may begin again after it"""


def serve(
    rank: int,
    pool: Processes,
    port: int,
    host: Host | None,
    pipe: Connection,
    call: Call | None,
    environment: dict[str, str],
) -> None:
    """The main function of a worker process: execute ``call``, then the calls from the pipe, until the pipe closes.

    ``port``: of the launcher's store, in which the processes find each other. They use this machine's loopback for it,
    so it takes no bandwidth from emulated links.
    """
    gc.freeze()  # a full collection would visit all objects of the imported modules, on the clock of a run
    end_with_parent()
    ignore_interrupts()
    if find_spec("tqdm"):  # its usual lock would be reported as leaked when the launcher ends this process
        import_module("tqdm").tqdm.set_lock(threading.RLock())
    os.environ.clear()
    os.environ.update(environment)
    store = TCPStore(LOOPBACK, port, timeout=FOREVER)
    use_interfaces(INTERFACE if host else pool.interface or loopback_interface())
    if host:
        host.enter()
    while True:
        if call:
            result = _execute(call, ProcessRank.on_hosts(rank, call.world, pool.hosts), store, pipe)
            pipe.send(result)  # keep it: Windows frees shared memory that the launcher has not opened yet
        try:
            call = pipe.recv()
        except EOFError:
            return


def _execute(call: Call, place: ProcessRank, store: Store, pipe: Connection) -> Payload:
    """The result of a call. If it fails, this process ends, and the others notice it when they wait for this one."""
    try:
        call.defaults.adopt()
        with dropped_if_lost(), beating(pipe.send, call.options.timeout), call.defaults.on_device():
            return _work(call, place, store)
    except BaseException as error:
        late = error if isinstance(error, LateChange) else None
        failure = Failure(is_loss(error), describe_failure(error, place.rank), time.monotonic(), late)
        status = 2 if isinstance(error, UserError | RunError) else 1
        if status == 1 and not (failure.lost and pipe.poll(1.0)):  # otherwise the launcher has ended, and its store too
            traceback.print_exc()
    with suppress(OSError):  # the launcher may have ended
        pipe.send(failure)
    sys.stdout.flush()
    sys.stderr.flush()
    pipe.close()
    os._exit(status)  # does not wait for the broken process group


def is_loss(error: BaseException) -> bool:
    """Whether a node has only lost its connection to another process."""
    if type(error) is RuntimeError:  # of Gloo, or one of shared memory that has passed through a future of torch
        return "gloo/" in str(error) or dist.DistNetworkError.__name__ in str(error)
    return isinstance(error, PeerLost | dist.DistError)


def describe_failure(error: BaseException, rank: int) -> str:
    """One line about an error at a node."""
    if isinstance(error, UserError | RunError):
        return str(error)
    return f"node {rank} died ({type(error).__name__}: {brief(error)}); the run was stopped"


def _work(call: Call, place: ProcessRank, store: Store) -> Payload:
    sys.path[:] = dict.fromkeys([*call.import_path, *sys.path])
    function, arguments = call.work.open()
    own = call.store_in(store)
    grouped = call.grouped or call.world > 1
    import_ahead()
    if grouped:
        form_group(place, own)
    set_threads(call.options, place)
    result = Payload.of(function(place, own, *arguments))
    if grouped:
        dist.destroy_process_group()
    # Cycles of references keep Gloo's groups alive, whose idle threads would take processor time from later runs.
    gc.collect()
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.empty_cache()  # others may need the memory of the GPU before this process runs again
    return result


def form_group(place: ProcessRank, store: Store) -> None:
    """Connect all processes over Gloo. ``store`` must be empty."""
    with waiting():
        dist.init_process_group(BACKEND, store=store, rank=place.rank, world_size=place.world, timeout=FOREVER)
        dist.all_reduce(torch.zeros(1, dtype=torch.float32, device="cpu"))  # nobody may end before all are connected


def run_function(place: ProcessRank, _: Store, function: Callable[..., Any], *arguments: Any) -> Any:
    """Run any function that needs no store."""
    return function(place, *arguments)


def train(
    place: ProcessRank, store: Store, experiment: Experiment, folder: RunFolder, resume: bool, watched: bool
) -> tuple[int, int] | None:
    """One node's part of a run; returns what `Driver.run` does.

    The lead writes the run folder and, if ``watched``, tells how much is done.
    """
    forget_peaks()  # of the earlier runs of a pool
    lead = place.rank == experiment.coordinators[0]
    with ProgressWriter(store) if lead and watched else nullcontext() as observer, files.watching(folder):
        run = Run(folder, observer, resume) if lead else None
        return run_node(experiment, place, store, run, resume=resume)


def run_node(
    experiment: Experiment, place: ProcessRank, store: Store, run: Run | None, *, resume: bool
) -> tuple[int, int] | None:
    """Run one node to the end, whoever started the process; only the lead has the ``run``. See `Driver.run`."""
    with runtime_in_use(experiment, place, store) as runtime:
        return Driver(runtime, place.rank, store, run, one_host=place.one_host).run(resume=resume)


@contextmanager
def runtime_in_use(experiment: Experiment, place: ProcessRank, store: Store) -> Iterator[Runtime]:
    """Let this process compute as a node of the experiment does. All processes must call this together."""
    keep_freed_memory()
    runtime = agree_on_hardware(experiment, place, store)
    with runtime.hardware.in_use():
        yield runtime


def agree_on_hardware(experiment: Experiment, place: ProcessRank, store: Store) -> Runtime:
    """The experiment on the device of this process. Node 0 chooses the device, precision and kernels for all.

    The processes of a machine take its GPUs in turn, and share them if there are more processes than GPUs.
    """
    wanted = "cpu" if options_of(experiment.specification).hosts else experiment.specification.device
    if wanted != experiment.specification.device:  # a new experiment would trace its model again
        experiment = replace(experiment, specification=replace(experiment.specification, device=wanted))
    if place.rank == 0:
        own = choose_hardware(experiment, nodes=min(place.local_world, experiment.specification.size))
        store.set("hardware", json.dumps(own.to_json()))
    chosen = json.loads(store.get("hardware"))
    device = read_device(chosen["device"]["chosen"] if wanted == "auto" else wanted)
    if device.type == "cuda":
        index = place.local_rank % gpu_count() if device.index is None else device.index
        device = torch.device("cuda", index)
        torch.cuda.set_device(device)
    hardware = Hardware.from_json(chosen, device)
    if device.type == "cuda" and not experiment.placement.divided:
        step_seconds(experiment, hardware.precision, device)  # loads the kernels now, not on the clock of the run
    if hardware.kernels.name == "compiled" and place.rank:  # likewise; node 0 has compiled to choose them
        also = kernels_for(experiment, hardware.precision, device, torch.get_num_threads())
        if also.name != "compiled":
            raise UserError(f"node {place.rank} cannot compile the step as node 0 does: use --kernels torch")
    return Runtime(experiment, hardware)


def set_threads(options: Processes, place: ProcessRank) -> None:
    """Divide the physical cores of a host among its processes; an emulated host has fewer cores than the machine."""
    torch.set_num_threads(options.threads or max(1, physical_cores() // place.local_world))


def options_of(specification: Specification) -> Processes:
    return specification.cluster.require(Processes)
