"""Times the steps of a script, for its status line and for ``manyhands advise --run``."""

import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from statistics import fmean
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.account import Timestamp
from manyhands.runs.format import StepRecord
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.torch_private import count_collectives, count_compilations
from manyhands.scripts.distribute.watchers.slowed_passes import PassSlowdown, is_plain, pace_after_checks
from manyhands.scripts.distribute.watchers.status import StatusLine
from manyhands.scripts.distribute.watchers.watcher import StepView, StepWatcher
from manyhands.updates.codes.eden import bits_in_buckets

WARM_UP = 3
"""steps that never count: they allocate memory and choose kernels"""
FEWEST_STEPS = 6
"""after which there is a record"""
MOST_STEPS = 1024 * FEWEST_STEPS
"""that count: the latest ones"""
REFRESH, FIRST_REFRESH = 10.0, 4 * FEWEST_STEPS
"""the seconds between two records of a run with several workers, and the step from which they apply"""
SLOWEST = 0.02
"""the share of the steps that is left out, because the script also evaluates or saves in some"""
STRETCHES = 5
"""of consecutive steps, whose means give the range"""


def deviations_of_means(seconds: Sequence[float]) -> list[float]:
    """The standard deviations of the mean of 1, 2, 4, … consecutive steps, up to a quarter of all.

    A machine's slow moments last for many steps, so these fall more slowly than those of independent steps.
    """
    ends = np.cumsum([0.0, *seconds])
    lengths = [2**doublings for doublings in range(max(1, len(seconds) // 4).bit_length())]
    return [float(np.std(ends[length:] - ends[:-length])) / length for length in lengths]


class _StepCosts(NamedTuple):
    """The costs of one step, or their sums since the start of the run."""

    computing: float
    """seconds without exchanges"""
    updating: float
    """the part of these that comes after the backward pass"""
    elapsed: float
    """seconds on the run's clock"""
    collectives: float
    """of the script's own. Their waits count as computing"""
    round_trips: float
    compilations: float


def _usual_update(steps: Sequence[_StepCosts]) -> float:
    """Return the mean, because a script that accumulates has an update only in some of its steps."""
    return fmean(step.updating for step in steps)


class StepTimer(StepWatcher):
    """Notes for how long each step computes, and in a few steps, when each parameter gets its gradient.

    ``write`` gets a new record whenever the number of steps has doubled, so a script that is killed leaves one too.
    With a ``status``, there is also one every few seconds. Only the steps that make a record wait for a GPU.
    ``count_round_trips``: see `RunOptions`.
    """

    def __init__(
        self,
        node: ScriptNode,
        write: Callable[[StepRecord], None] | None,
        status: StatusLine | None,
        count_round_trips: Callable[[], int] | None,
    ) -> None:
        self._node, self._parameters, self._write, self._status = node, node.shared.parameters, write, status
        self._count_round_trips = count_round_trips
        self._counts_collectives = len(node.workers) > 1 or not node.shared.is_sharded
        """in a single worker, FSDP uses the script's group too, but its operations would never cross a link"""
        self._steps, self._watched_step = 0, FEWEST_STEPS
        self._booked = 0, _StepCosts(0, 0, 0, 0, 0, 0)
        """the node's steps and their costs at the end of the last step"""
        self._costs = deque[_StepCosts](maxlen=MOST_STEPS)
        self._strategy = node.strategy
        """that the `_costs` are of"""
        self._steps_before_strategy = self._plain_step = 0
        self._unsettled_steps = 0
        """the steps up to the latest one of a trial, or of another strategy"""
        self._settled_costs = 0
        """how many of the latest `_costs` have come after those steps and a warm-up"""
        self._slowdown = PassSlowdown()
        self._refresh_at = 0.0
        """when the status needs the next record"""
        self._is_closed, self._thread = False, threading.current_thread()
        self._memory = 0, 0, 0
        """the free, the used and the kept bytes of a GPU"""
        self._gradients: dict[Tensor, Timestamp] = {}
        """when each parameter has last got a gradient in the watched step"""
        self._leads: list[list[float]] = []
        """for each watched step, by parameter: the seconds from its gradient to the last one"""
        self._gradient_hooks = ExitStack()

    def close(self) -> None:
        """Remove the hooks, and write the last record. Further calls do nothing."""
        if self._is_closed:
            return
        self._is_closed = self.is_done = True
        self._gradient_hooks.close()
        if not dist.is_initialized() or dist.get_world_size() == 1:  # otherwise the GPU may wait for a lost rank
            with suppress(RuntimeError):  # it has failed
                self._node.timer.catch_up()
        self._write_record()
        if self._status and threading.current_thread() is self._thread:  # a script that hangs may hold tqdm's lock
            self._status.show(self._node.done, is_last=True)

    def restart_pace(self) -> None:
        """Leave the steps so far out of the status line, because they say nothing about the coming ones."""
        self._unsettled_steps = self._steps

    @property
    def _settled_steps(self) -> int:
        return self._steps - self._unsettled_steps

    def after_step(self, step: StepView) -> None:
        if step.has_overflowed:
            return
        node = self._node
        self._steps += 1
        if node.strategy is not self._strategy:
            self._strategy, self._steps_before_strategy = node.strategy, self._steps
            self._slowdown, self._plain_step = PassSlowdown(), 0
            self.restart_pace()
            if len(self._costs) > FIRST_REFRESH:  # auto has followed the link
                node.timer.later(lambda _: self._costs.clear())
        self.is_done = self._steps == MOST_STEPS and not self._status
        collectives = count_collectives() - node.booked_collectives if self._counts_collectives else 0
        round_trips = self._count_round_trips() if self._count_round_trips else collectives
        sums = _StepCosts(0, 0, node.watch.now() / 1e9, collectives, round_trips, count_compilations())
        was_plain, is_settled = step.number == self._plain_step, self._settled_steps > WARM_UP
        node.timer.later(lambda _: self._book(step.number, sums, was_plain=was_plain, is_settled=is_settled))
        is_coded = self._status and bits_in_buckets(node.compressor.compression)
        if is_coded and is_plain(self._steps + 1 - self._steps_before_strategy):
            self._plain_step, node.compressor.codes_after_pass = step.number + 1, True
        if self._steps == self._watched_step:
            self._watched_step *= 2
            self._gradient_hooks.close()
            if gradients := self._gradients:
                node.timer.later(partial(self._book_gradients, gradients))
            self._gradients = {}
            self._refresh()
        elif self._status and self._is_pace_due():
            self._refresh()
        if self._write and self._steps + 1 == self._watched_step:
            for parameter in self._parameters:
                if parameter.requires_grad:
                    hook = parameter.register_post_accumulate_grad_hook(self._note_gradient)  # type: ignore[no-untyped-call]
                    self._gradient_hooks.enter_context(hook)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _note_gradient(self, parameter: Tensor) -> None:
        self._gradients[parameter] = self._node.timer.timestamp()

    def _is_pace_due(self) -> bool:
        if self._steps < FEWEST_STEPS:
            return False
        if self._settled_steps == FEWEST_STEPS or self._node.done == self._node.last_step:
            return True
        return self._steps >= FIRST_REFRESH and time.monotonic() >= self._refresh_at

    def _refresh(self) -> None:
        self._node.timer.catch_up()
        if self._status:
            self._refresh_at = time.monotonic() + min(REFRESH, self._status.interval)
            if self._settled_steps >= FEWEST_STEPS or self._node.done == self._node.last_step:
                self._tell_pace(self._status)
        if self._write and self._parameters[0].is_cuda:
            kept = sum(tensor.nbytes for tensor in self._node.state.values() if tensor.is_cuda)
            self._memory = *memory_at_peak(self._parameters[0].device), kept
        self._write_record()

    def _tell_pace(self, status: StatusLine) -> None:
        steps = self._after_warm_up()[-max(1, self._settled_costs) :]
        seconds, hides_waits = [step.elapsed for step in steps], all(step.collectives for step in steps)
        elapsed = fmean(seconds)
        if bits_in_buckets(self._node.compressor.compression):
            elapsed = pace_after_checks(seconds, self._steps - self._steps_before_strategy)
        status.tell(self._usual_seconds(steps), elapsed, update=_usual_update(steps), hides_waits=hides_waits)
        status.show(self._node.done)

    def _book(self, done: int, sums: _StepCosts, *, was_plain: bool, is_settled: bool) -> None:
        """Note the costs of a step. A scaler may have skipped some since the last call, or a checkpoint undone some."""
        sums = sums._replace(computing=self._node.account.ledger.compute / 1e9, updating=self._node.updates.seconds)
        (done_before, sums_before), self._booked = self._booked, (done, sums)
        steps = max(1, done - done_before)
        costs = _StepCosts(*(max(0, new - old) / steps for new, old in zip(sums, sums_before, strict=True)))
        self._slowdown.note(costs.computing, was_plain=was_plain)
        if not was_plain:
            self._costs.append(costs)
            self._settled_costs = self._settled_costs + 1 if is_settled else 0

    def _book_gradients(self, gradients: dict[Tensor, Timestamp], now: Timestamp) -> None:
        self._leads.append(leads_of(self._parameters, gradients, now))

    def _after_warm_up(self) -> list[_StepCosts]:
        """Return the later steps, except those in which torch.compile has met a new shape."""
        steps = list(self._costs)[max(WARM_UP, len(self._costs) // 10) :] or list(self._costs)
        return [step for step in steps if not step.compilations] or steps

    def _usual_seconds(self, steps: Sequence[_StepCosts]) -> list[float]:
        """Return for how long these steps would have computed without eden.

        This leaves out the slowest steps, and those in which the script has waited.
        """
        seconds = [step.computing for step in steps if not step.collectives] or [step.computing for step in steps]
        kept = max(1, len(seconds) - max(1, round(SLOWEST * len(seconds))))
        longest, slowdown = sorted(seconds)[kept - 1], self._slowdown.factor
        return [step / slowdown for step in seconds if step <= longest]

    def _write_record(self) -> None:
        if not (self._write and self._leads):
            return
        seconds = self._usual_seconds(self._after_warm_up())
        means = [float(stretch.mean()) for stretch in np.array_split(seconds, min(STRETCHES, len(seconds)))]
        record: StepRecord = {
            "steps": len(seconds),
            "seconds": fmean(seconds),
            "low": min(means),
            "high": max(means),
            "deviations": deviations_of_means(seconds),
            "shapes": [list(parameter.shape) for parameter in self._parameters],
            "itemsize": max(self._parameters, key=Tensor.numel).element_size(),
            "leads": np.median(self._leads, axis=0).round(7).tolist(),
            "round_trips": fmean(step.round_trips for step in self._after_warm_up()),
            "update": _usual_update(self._after_warm_up()),
        }
        if self._status and (pace := self._status.record()):
            record["pace"] = pace
        if (device := self._parameters[0].device).type == "cuda":
            record["gpu"] = torch.cuda.get_device_properties(device).name
            record["free_memory"], record["used_memory"], record["kept_memory"] = self._memory
        self._write(record)


def leads_of(parameters: Sequence[Tensor], gradients: Mapping[Tensor, Timestamp], now: Timestamp) -> list[float]:
    """Return the seconds from each parameter's gradient to the last one. One without a gradient counts as the last."""
    moments = {parameter: timestamp.before(now) for parameter, timestamp in gradients.items()}
    last = max(moments.values(), default=0)
    return [(last - moments.get(parameter, last)) / 1e9 for parameter in parameters]


def memory_at_peak(device: torch.device) -> tuple[int, int]:
    """The free and the used bytes of a GPU at its fullest, with CUDA's context, NCCL and the allocator's reserve."""
    free, total = torch.cuda.mem_get_info(device)
    released = torch.cuda.max_memory_reserved(device) - torch.cuda.memory_reserved(device)
    free = max(0, free - released)
    return free, total - free
