"""How much of a step's communication the backward pass hides.

exposed = t - t₀, where t is the time of a step and t₀ the time of the same step without communication.
overlap = 1 - exposed / t_c, where t_c is the time of the same communication alone.
"""

import json
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import GradBucket
from torch.nn.parallel import DistributedDataParallel

from manyhands.clusters.processes.core_clock import CoreClock
from manyhands.clusters.processes.exchanges import nccl_group
from manyhands.clusters.processes.start.worker_process import ProcessRank, runtime_in_use
from manyhands.studies.bench.results import Spread
from manyhands.studies.bench.timed_steps import RepeatedAction, TimedSteps
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.runtime import Runtime
from manyhands.utils.config.json_files import Json

REPEAT_SECONDS = 0.3


@dataclass(frozen=True)
class Overlap:
    """Seconds per step, one value for each repeat. In each repeat, the slowest process counts."""

    step: Sequence[float]
    computing: Sequence[float]
    """of a step without communication"""
    communication: Sequence[float]
    """of the communication alone, bucket after bucket"""

    @property
    def exposed(self) -> Spread:
        """t - t₀ in seconds, per repeat."""
        return Spread.of(self._exposed)

    @property
    def overlap(self) -> Spread:
        """1 - exposed / t_c. Negative if communication costs a step more time than it takes alone."""
        return Spread.of([1 - own / alone for own, alone in zip(self._exposed, self.communication, strict=True)])

    @property
    def _exposed(self) -> list[float]:
        return [step - computing for step, computing in zip(self.step, self.computing, strict=True)]

    @classmethod
    def of(cls, answers: Sequence[Mapping[str, Sequence[float]]]) -> "Overlap":
        """Combine the answers of `time_overlap` from all processes."""
        return cls(
            **{key: [max(own) for own in zip(*(one[key] for one in answers), strict=True)] for key in answers[0]}
        )


def time_overlap(place: ProcessRank, experiment: Experiment, repeats: int) -> dict[str, list[float]]:
    """Time steps of all-reduce in DistributedDataParallel, as `Overlap` needs them. Runs in each process of a pool."""
    with _as_in_a_run(place, experiment) as runtime:
        group = nccl_group(runtime.device, range(place.world), None)
        steps, hook = TimedSteps.alone(runtime, place.rank), _Hook(place.world, group)
        steps.take()  # binds the parameters before they are wrapped
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", FutureWarning)
            parallel = DistributedDataParallel(steps.learner.stepping, process_group=group, broadcast_buffers=False)
        parallel.register_comm_hook(None, hook.reduce)

        def compute() -> None:
            hook.silent = True
            steps.take(parallel)
            hook.silent = False

        actions = {"step": lambda: steps.take(parallel), "computing": compute, "communication": hook.repeat}
        return time_in_turns(actions, repeats, REPEAT_SECONDS, runtime.device)


def time_alone(place: ProcessRank, experiment: Experiment, repeats: int) -> list[float]:
    """Seconds per step while every worker computes on its own. Runs in each process of a pool."""
    with _as_in_a_run(place, experiment) as runtime:
        steps = TimedSteps.alone(runtime, place.rank)
        return time_in_turns({"step": steps.take}, repeats, REPEAT_SECONDS, runtime.device)["step"]


def with_conditions(
    place: ProcessRank, function: Callable[..., Any], experiment: Experiment, repeats: int
) -> tuple[Any, Json]:
    """Return the answer of `time_overlap` or `time_alone`, and this process's ``device`` and ``processor``."""
    clock = CoreClock()
    with clock.running():
        answer = function(place, experiment, repeats)
    hardware = json.loads(dist.distributed_c10d._get_default_store().get("hardware"))
    return answer, {"device": hardware["device"]["chosen"], "processor": clock.record()}


def _as_in_a_run(place: ProcessRank, experiment: Experiment) -> AbstractContextManager[Runtime]:
    """With other settings than a run's, the difference in speed would count as communication."""
    return runtime_in_use(experiment, place, dist.distributed_c10d._get_default_store())


def time_in_turns(
    actions: Mapping[str, Callable[[], object]], repeats: int, seconds: float, device: torch.device
) -> dict[str, list[float]]:
    """Mean seconds of each action, one value per repeat. All processes of the group call this at the same time.

    Quick actions run many times per repeat, for about ``seconds``. The actions take turns, so that other load on the
    machine affects all of them.
    """
    timed = {name: RepeatedAction(act, seconds, device, is_collective=True) for name, act in actions.items()}
    turns = [{name: action.repeat() for name, action in timed.items()} for _ in range(repeats)]
    return {name: [turn[name] for turn in turns] for name in actions}


class _Hook:
    """Averages gradient buckets as the cluster does, or returns them unchanged while it is ``silent``."""

    def __init__(self, world: int, group: dist.ProcessGroup | None) -> None:
        self.world, self.group = world, group
        self.silent = False
        self.buffers: dict[int, Tensor] = {}
        """of the last step, by bucket number"""

    def reduce(self, _: object, bucket: GradBucket) -> torch.futures.Future[Tensor]:
        buffer = bucket.buffer()
        if self.silent:
            done: torch.futures.Future[Tensor] = torch.futures.Future()
            done.set_result(buffer)
            return done
        if bucket.index() == 0:
            self.buffers.clear()  # the layout of the buckets changes after the first step
        self.buffers[bucket.index()] = buffer
        work = dist.all_reduce(buffer.div_(self.world), group=self.group, async_op=True)
        assert work is not None
        future: torch.futures.Future[list[Tensor]] = work.get_future()
        return future.then(lambda reduced: reduced.value()[0])

    def repeat(self) -> None:
        """The communication of one step, without its computation."""
        works = [dist.all_reduce(buffer, group=self.group, async_op=True) for buffer in self.buffers.values()]
        for buffer, work in zip(self.buffers.values(), works, strict=True):
            assert work is not None
            work.wait()
            buffer.mul_(1 / self.world)
