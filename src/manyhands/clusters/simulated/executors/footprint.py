"""How much memory a whole simulation needs, and how it stays within its budget."""

import gc
import shutil
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import NamedTuple, Self

import torch

from manyhands.clusters.simulated.sharing import stay_identical
from manyhands.learner.inspection.outputs import EVALUATED_BYTES
from manyhands.learner.learner import Learner
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.runtime import Runtime
from manyhands.utils.config.units import bytes_of, format_size
from manyhands.utils.errors import UserError
from manyhands.utils.files.files import is_on_local_disk
from manyhands.utils.machine.machine_memory import free_memory, job_memory, memory_gib, return_freed_memory, used_memory
from manyhands.utils.pytorch import spill
from manyhands.utils.terminal import terminal

SURE = 0.9
"""the share of a budget that is planned; the rest is for what the estimate misses"""
PASSING = 6
"""vectors of a worker besides its weights and optimizer; gossip in a ring needs about that many"""
WAITING_CLIENTS = 2**28
"""by default, the bytes in memory for clients of a large model: each uses its state only once in a round"""
LARGE_WEIGHTS = 2**24
"""bytes of the weights of such a model"""


@dataclass(frozen=True)
class Footprint:
    """An estimate, in bytes."""

    least: int
    """what one step needs in memory"""
    common: int
    """the initial and frozen weights, and the vectors of the one strategy that is running"""
    thread: int
    """for each computation under way"""
    state: int
    """the weights and optimizers of all nodes, which can wait on disk; without messages and what strategies keep"""
    passing: int
    """the gradients, messages and other vectors of the workers, if all have them at the same time"""

    @classmethod
    def of(cls, runtime: Runtime) -> Self:
        experiment, specification = runtime.experiment, runtime.experiment.specification
        layout, strategy = experiment.layout, specification.strategy
        gradient, weights = 4 * layout.parameters, 4 * (layout.parameters + layout.buffers)
        frozen = sum(one.nbytes for one in experiment.architecture.meta_module.parameters() if not one.requires_grad)
        optimizer = _optimizer_bytes(runtime)
        if experiment.placement.divided:
            state = weights + optimizer
        elif strategy.unit == "round":
            state = (strategy.cohort_size(specification.size) + strategy.servers) * weights
        else:
            state = (1 if stay_identical(experiment) else len(experiment.coordinators)) * (weights + optimizer)
        local = optimizer if strategy.unit == "round" else 0
        step = weights + gradient * 3 // 2 + local + 2 * runtime.activations
        return cls(
            least=frozen + 2 * weights + gradient + optimizer + runtime.activations,
            common=frozen + 5 * weights + optimizer - local,
            thread=max(step, weights + _evaluation_bytes(runtime)),
            state=state,
            passing=PASSING * weights * strategy.cohort_size(specification.size),
        )


def _optimizer_bytes(runtime: Runtime) -> int:
    """Asked with the real number of parameters: the state of your own optimizer need not be proportional to it."""
    parameters = torch.zeros(runtime.experiment.layout.parameters, dtype=torch.float32, device="cpu")
    state = runtime.experiment.optimizer.state_like(parameters)
    return sum(tensor.nbytes for tensor in state.values())


def _evaluation_bytes(runtime: Runtime) -> int:
    """A few times its largest tensor, if the trial has found that to limit its batches."""
    task = runtime.experiment.task
    if task.traits is None or (batch := task.traits.evaluation_batch) >= type(task.traits).evaluation_batch:
        return 0
    return 3 * EVALUATED_BYTES * min(batch, Learner.tested_at_once, len(task.test)) // batch


class MemoryBudget(NamedTuple):
    """How a simulation uses the memory."""

    threads: int | None
    """the most computations that fit at the same time; None: any number"""
    spill: spill.Spill


def plan_memory(runtime: Runtime, folder: Path, threads: int) -> MemoryBudget:
    """Fit a run into ``--memory``; raises UserError if that is impossible. ``threads``: as many as it would like."""
    specification, layout = runtime.experiment.specification, runtime.experiment.layout
    given = specification.cluster.require(Simulated).memory
    weights = 4 * (layout.parameters + layout.buffers)
    if runtime.device.type != "cpu" or (weights + 4 * layout.frozen < spill.LEAST and not given):
        return MemoryBudget(None, spill.NO_SPILL)
    need = Footprint.of(runtime)
    machine = min((memory_gib() or inf) * 2**30, job_memory())
    if given and bytes_of(given) > machine:  # the command may come from a larger machine
        terminal.warn([f"--memory is {given}, but this machine has {format_size(machine)}: using half of what is free"])
        given = ""
    limit = bytes_of(given) if given else machine
    if used_memory() > limit / 4 or spill.has_files():  # what earlier runs have left must not count, or fill the disk
        gc.collect()
        return_freed_memory()
    used, disk = used_memory(), shutil.disk_usage(folder).free
    has = f"--memory is {given}" if given else f"this machine has {format_size(limit)}"
    if used + need.least > limit:
        advice = "use a smaller model or --batch-size"
        if given:
            advice = f"raise --memory, or {advice}"
        raise UserError(
            f"the simulation needs at least {format_size(used + need.least)} of memory, but {has}: {advice}"
        )
    if used + need.state > limit + disk:
        raise UserError(
            f"the simulated workers need at least {format_size(need.state)}, but {has}, and {folder} has "
            f"{format_size(disk)} free: use fewer workers at a time, or --out on a larger disk"
        )
    free = limit - used if given else min(free_memory(), limit - used)
    fitting = max(1, int((free - need.common) // need.thread))
    room = max(0, free * (SURE if given else 0.5) - need.common - min(threads, fitting) * need.thread)
    spare_disk = disk / 4 if weights >= LARGE_WEIGHTS and is_on_local_disk(folder) else 0
    preferred = WAITING_CLIENTS if specification.strategy.unit == "round" and not given else inf
    ceiling = used + need.common + room
    short = need.state + need.passing > room
    spilled = spill.Spill(folder, room=room, preferred=preferred, spare_disk=spare_disk, ceiling=ceiling, short=short)
    return MemoryBudget(fitting, spilled)
