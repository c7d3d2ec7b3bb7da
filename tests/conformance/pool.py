"""Process pools that the tests share, because starting processes for each test would take minutes."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from table import Run

from manyhands import lab
from manyhands.clusters.processes.start import pool
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification

CLUSTER = Processes(threads=1)


class ProcessPool(pool.ProcessPool):
    """A pool that trains specifications of simulations, for real."""

    def train(self, specification: Specification, task: Task, folder: Path, transport="auto") -> Run:
        cluster = replace(CLUSTER, transport=transport)
        return Run(lab.train(replace(specification, cluster=cluster), task=task, out=folder, pool=self))


def _keep_turns(_: object) -> None:
    """On busy cores, a thread of Gloo that wakes up would displace the holder of a lock, and spin for it."""
    if sys.platform == "linux":
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


@contextmanager
def pools() -> Iterator[Callable[[int], ProcessPool]]:
    """A function that gives the pool of a size, started when it is first asked for."""
    started: dict[int, ProcessPool] = {}
    with ExitStack() as stack:

        def pool(nodes: int) -> ProcessPool:
            if nodes not in started:
                started[nodes] = ProcessPool(nodes, CLUSTER)
                stack.enter_context(started[nodes]).call(_keep_turns)
            return started[nodes]

        yield pool
