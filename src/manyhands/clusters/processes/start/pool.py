"""Starts worker processes and keeps them for several calls, because starting processes takes time."""

import contextlib
import os
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from math import nan
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any

from torch._C._distributed_c10d import Store, TCPStore

from manyhands.clusters.emulated_hosts.hosts import Hosts
from manyhands.clusters.payload import Payload
from manyhands.clusters.processes.heartbeat import Beat, Monitor
from manyhands.clusters.processes.start import program
from manyhands.clusters.processes.start.worker_process import (
    Call,
    Failure,
    options_of,
    run_function,
    serve,
    train,
)
from manyhands.clusters.processes.store import PROGRESS, read_progress
from manyhands.runs.folder import ORDER, RunFolder
from manyhands.trainer.callback import Observer, RunProgress, as_callback
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.membership import Membership
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.networks import is_shared, link_rate
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine.machine_memory import return_freed_memory
from manyhands.utils.machine.network import LOOPBACK, listen, why_no_gloo
from manyhands.utils.processes.processes import cause_of_end, is_computing, starter, wait_for_any
from manyhands.utils.processes.signals import interrupts_blocked
from manyhands.utils.pytorch.paging import paged

GRACE = 5.0
"""seconds for processes to end by themselves after one has failed"""
START = 600.0
"""seconds for a process to start, before its first heartbeat"""
IMPORTED = ["manyhands.clusters.processes.start.worker_process"]
"""modules that processes have when they start, torch among them"""
STOPPED = "; the run was stopped"
PERIOD = 0.05
"""seconds between two looks at what the processes have done"""


class Killed(RunError):
    """A process has ended without an error of its own."""


@dataclass
class _WorkerProcess:
    """A worker process, as the launcher sees it."""

    process: BaseProcess
    pipe: Connection
    results: list[Any]
    failure: Failure | None = None

    def listen(self, hear: Callable[[Beat], None]) -> None:
        """Read what the process has sent since the last time."""
        with contextlib.suppress(EOFError, OSError):
            while self.pipe.poll():
                answer = self.pipe.recv()
                if isinstance(answer, Beat):
                    hear(answer)
                elif isinstance(answer, Failure):
                    self.failure = answer
                else:
                    self.results.append(answer.open())


class ProcessPool:
    """A context manager with a number of worker processes on this machine, or on the emulated hosts of the options.

    The processes start with the first call, and again with the next call if one has failed. At the end all are gone,
    whatever has happened.
    """

    hosts: Hosts | None = None

    def __init__(self, nodes: int, options: Processes) -> None:
        options.check(nodes)
        if why := why_no_gloo():
            raise UserError(f"--cluster processes is impossible: {why}; use --cluster simulated, or another torch")
        self.nodes, self.options = nodes, options
        self._workers: list[_WorkerProcess] = []
        self._resources = ExitStack()
        self._port = 0
        self._calls = 0
        self._now = options
        """the current options of the hosts"""
        self._links: dict[float, tuple[float, float]] = {}
        """what `Hosts.measure` has found, by rate"""
        self._imported = program.imported_names()

    def __enter__(self) -> "ProcessPool":
        options = self.options
        with ExitStack() as stack:
            listener = stack.enter_context(_listen(options.port))
            self._port = listener.getsockname()[1]
            self._store = TCPStore(
                LOOPBACK,
                self._port,
                is_master=True,
                wait_for_workers=False,
                master_listen_fd=listener.detach(),  # on Windows, the store cannot end while a duplicate is open
            )
            stack.callback(self.__dict__.pop, "_store")
            if options.hosts:
                hosts = Hosts.on_network(options.hosts, options.network, options.delay, options.cpus or None)
                self.hosts = stack.enter_context(hosts)
                self._divide_cores(options)
            stack.callback(self._end)
            self._resources = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._resources.close()
        self.hosts, self._port = None, 0

    def run(
        self, experiment: Experiment, folder: RunFolder, observer: Observer | None = None, *, resume: bool = False
    ) -> None:
        """Train on the first processes of the pool; returns when all have finished.

        Emulated hosts get the network and the cores of the specification. The measured speed of their links goes into
        the run folder. If a process is killed, all go back to the last checkpoint and continue, with a new process in
        its place; this needs a checkpoint that was written since the processes started. Raises UserError if the
        specification needs another cluster, and RunError, which names the node, if a node fails.
        """
        options, nodes = options_of(experiment.specification), experiment.specification.nodes
        self._fit(options, nodes)
        self._measure(options, folder)
        return_freed_memory()  # what profiling has used
        callback, shown = as_callback(observer), len(folder.read_history())
        progress: RunProgress | None = None

        def look(store: Store) -> None:
            nonlocal shown, progress
            if store.check([PROGRESS]):  # the lead notes its hardware in run.json before it reports any progress
                has_begun, progress = progress is not None, read_progress(store)
                if not has_begun:
                    callback.on_train_begin(folder.read_run(), lambda: progress or RunProgress(nan))
            rows = folder.read_history()
            for row in rows[shown:]:
                callback.on_evaluation(row)
            shown = len(rows)

        if resume:
            experiment.members.restore(Checkpoint.load(folder).cluster)
        before = folder.newest_checkpoint()
        while True:
            current = replace(experiment, membership=experiment.members.state())
            arguments = current, folder, resume, observer is not None
            try:
                results = self._call_workers(train, arguments, nodes, options, grouped=False, look=look)
            except Killed as error:
                if (newest := folder.newest_checkpoint()) == before:
                    raise
                before = newest
                warning = f"{error.problem}; all go on from the last checkpoint"
                folder.update_run(warnings=[*folder.read_run().get("warnings", []), warning], resumed=True)
                callback.on_restart(folder.read_run(), warning)
            else:
                if (stopped := next(filter(None, results), None)) is None:
                    return
                self._change_members(experiment.members, folder, *stopped)
            resume = True

    def _change_members(self, members: Membership, folder: RunFolder, done: int, now: int) -> None:
        """Kill the workers that crash now, and write the state from which the others go on.

        A new process takes the place of each. It does nothing until the worker returns.
        """
        with paged():  # it has the states of all nodes
            checkpoint = members.change(done, now, Checkpoint.load(folder))
        change = members.changes[-1]
        change["outcomes"] = len(folder.read_rows(ORDER))
        for rank in change["crashed"]:
            self._workers[rank].process.kill()
            self._workers[rank].process.join()
            self._workers[rank].pipe.close()
            self._start(rank, None)
        time.sleep(change.get("waited", 0))
        checkpoint.save(folder)
        folder.update_run(changes=members.changes)

    def call(
        self, function: Callable[..., Any], *arguments: Any, nodes: int | None = None, options: Processes | None = None
    ) -> list[Any]:
        """Run ``function(place, *arguments)`` in the first processes, as one process group; returns results by rank.

        Emulated hosts stay as they are, or get the network and the cores of ``options``. Raises UserError if an
        argument cannot be sent to the processes, and RunError if the function fails.
        """
        nodes = nodes or self.nodes
        if options:
            self._fit(options, nodes)
        return self._call_workers(run_function, (function, *arguments), nodes, options or self._now, grouped=True)

    # ---- hosts

    def _fit(self, options: Processes, nodes: int) -> None:
        """Give the hosts the network and the cores of ``options``; raises UserError if the pool is not suitable."""
        options.check(nodes)
        self._check_size(nodes)
        own = self.options
        same = own.hosts == options.hosts or 0 < nodes <= options.hosts <= own.hosts  # each node has a host of its own
        same_medium = own.delay == options.delay and is_shared(own.network) == is_shared(options.network)
        if not (same and same_medium and own.interface == options.interface):
            raise UserError(
                "the pool and the specification differ in their number of hosts, delay, shared channel or interface: "
                "use another pool"
            )
        if not self.hosts:
            return
        rate = link_rate(options.network)
        if rate != self.hosts.rate:
            self.hosts.shape(rate)
        self._divide_cores(options)

    def _divide_cores(self, options: Processes) -> None:
        """Give each host its share of the cores, and slow hosts less."""
        assert self.hosts
        self._now = options
        cpus = self.cpus(options)
        slow: dict[int, float] = {}
        for rank, factor in options.slow_factors().items():
            host = rank % options.hosts
            slow[host] = max(factor, slow.get(host, factor))
        for host in range(options.hosts):
            self.hosts.limit(host, cpus / slow.get(host, 1.0))

    def cpus(self, options: Processes) -> float:
        """The cores that each host may use, unless it is a slow one."""
        assert self.hosts
        return options.cpus or min(1.0, len(self.hosts.cores) / options.hosts)

    def _measure(self, options: Processes, folder: RunFolder) -> None:
        if not self.hosts:
            return
        if self.hosts.count > 1 and self.hosts.rate not in self._links:
            self._links[self.hosts.rate] = self.hosts.measure()
        measured, latency = self._links.get(self.hosts.rate, (None, None))
        network = {
            "nominal": self.hosts.rate,
            "measured": measured,
            "latency": latency,
            "hosts": options.hosts,
            "cpus": self.cpus(options),
        }
        folder.update_run(network=network)

    # ---- processes

    def _check_size(self, nodes: int) -> None:
        if nodes > self.nodes:
            raise UserError(f"{nodes} nodes need {nodes} processes, but the pool has {self.nodes}")

    def _call_workers(
        self,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        nodes: int,
        options: Processes,
        *,
        grouped: bool,
        look: Callable[[Store], None] = lambda store: None,
    ) -> list[Any]:
        """The results of a call by rank. Meanwhile ``look`` is called regularly, with the store of the call."""
        self._check_size(nodes)
        assert self._port, "use the pool as a context manager"
        self._calls += 1
        work = Payload.of((function, arguments), known=self._imported or ())
        call = Call(self._calls, nodes, options, work, grouped)
        try:
            if self._workers:
                own = self._workers[:nodes]
                if all(worker.process.is_alive() for worker in own):
                    for worker in own:
                        with contextlib.suppress(BrokenPipeError):  # it has just died; `_wait` reports it
                            worker.pipe.send(call)
            else:
                for rank in range(self.nodes):
                    self._start(rank, call if rank < nodes else None)
            return self._wait(self._workers[:nodes], partial(look, call.store_in(self._store)), options.timeout)
        except BaseException:
            self._end()
            raise

    def _start(self, rank: int, call: Call | None) -> None:
        """Start the process of a rank; if it takes part in the first call, it gets it as an argument."""
        context = starter(IMPORTED)
        ours, theirs = context.Pipe()
        host = self.hosts.host(rank % self.hosts.count) if self.hosts else None
        process = context.Process(
            target=serve,
            args=(rank, self.options, self._port, host, theirs, call, dict(os.environ)),
            name=f"manyhands-node-{rank}",
            daemon=True,
        )
        # Note it before it starts. It ignores SIGTERM, so Python would wait forever for one that `_end` has missed.
        self._workers[rank : rank + 1] = [_WorkerProcess(process, ours, [])]
        with theirs, interrupts_blocked(), program.hidden() if self._imported is None else contextlib.nullcontext():
            process.start()

    def _wait(self, workers: list[_WorkerProcess], look: Callable[[], None], timeout: float) -> list[Any]:
        """Wait for the results; raises RunError as soon as it is clear which node failed first."""
        deadline, names = None, {rank: f"node {rank}" for rank in range(len(workers))}
        monitor = Monitor(names, timeout, START, lambda rank: is_computing(workers[rank].process))
        while True:
            codes = [worker.process.exitcode for worker in workers]  # before `listen`, so no last message is missed
            for rank, worker in enumerate(workers):
                worker.listen(partial(monitor.hear, rank))
                if worker.results:
                    monitor.forget(rank)
            done = all(worker.results for worker in workers)
            look()
            if done:
                return [worker.results.pop() for worker in workers]
            died = [rank for rank, code in enumerate(codes) if code is not None and not workers[rank].results]
            if died:
                # Nodes that have lost a peer report it at once. The peer's own failure can take a moment to arrive.
                deadline = deadline or time.monotonic() + GRACE
                _blame(workers, codes, died, time.monotonic() > deadline)
            elif verdict := monitor.verdict():
                raise RunError(verdict)
            pipes = [worker.pipe for worker in workers if not worker.results and not worker.failure]
            wait_for_any(pipes, 0 if died else PERIOD)
            if died:
                time.sleep(PERIOD)

    def _end(self) -> None:
        """End the processes."""
        workers, self._workers = self._workers, []
        started = [worker.process for worker in workers if worker.process.pid]
        for process in started:
            process.kill()
        for process in started:
            process.join()
        for worker in workers:
            worker.pipe.close()


def _blame(workers: list[_WorkerProcess], codes: list[int | None], died: list[int], late: bool) -> None:
    """Raise RunError if it is clear why a call failed."""
    failures = sorted((worker.failure for worker in workers if worker.failure), key=lambda failure: failure.when)
    own = [failure for failure in failures if not failure.lost]
    if own:
        raise own[0].late or RunError(own[0].text)
    silent = [rank for rank in died if not workers[rank].failure]
    if silent:
        raise Killed(f"node {silent[0]} died ({cause_of_end(codes[silent[0]])})", advice=STOPPED)
    if None not in codes or late:
        # Everybody only reports a lost peer. A node that is still running then does not respond.
        running = [str(rank) for rank, code in enumerate(codes) if code is None and not workers[rank].results]
        texts = [failure.text for failure in failures]
        raise RunError(f"node {', '.join(running)} is lost: {texts[0]}" if running else "; ".join(texts))


def _listen(port: int) -> socket.socket:
    """A socket for the store; one that torch opens itself would listen on every interface."""
    try:
        return listen(port)
    except OSError as error:
        raise UserError(f"--cluster.port {port} cannot be used ({error.strerror}): choose another, or 0") from None
