"""Takes and times the training steps of one worker outside a run, for ``bench``, ``calibrate`` and ``advise``."""

import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from math import inf
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from manyhands.learner.learner import Learner
from manyhands.learner.loss import Contrast, Objective
from manyhands.nodes.node import Node
from manyhands.tasks.sampler import Batch
from manyhands.trainer.runtime import Runtime
from manyhands.utils.pytorch.device import synchronize

WARM_UP = 3
SMALL = 1e-3
"""factor on the learning rate: weights hardly change, so that the first and the last step compute on similar numbers"""


def at_once[T](call: Coroutine[Any, Any, T]) -> T:
    """The result of a call of a node that is not simulated, and so never has to be resumed."""
    try:
        call.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a call of a real node was suspended")


class StepSeconds(NamedTuple):
    gradient: float
    optimizer: float


class TimedSteps:
    """Training steps (forward, backward, update) of a node on its own samples, without communication."""

    def __init__(self, node: Node, learner: Learner) -> None:
        self.node, self.learner = node, learner
        node.plan = replace(node.plan, last_batch=None)  # all steps take as long

    @classmethod
    def alone(cls, runtime: Runtime, rank: int = 0) -> "TimedSteps":
        """The steps of a worker that has no cluster."""
        learner = runtime.make_learner()
        node = runtime.make_nodes(learner, _LoneNode)(rank)
        node.learner = learner
        return cls(node, learner)

    def use_batch(self, size: int) -> int:
        """Take batches of this size from now on, or of all samples if they are fewer. Return their size."""
        sampler = self.node.batch_source.sampler
        assert sampler
        sampler.batch_size = min(size, len(sampler.samples))
        return sampler.batch_size

    def take(self, parallel: DistributedDataParallel | None = None) -> None:
        """Take a step, without waiting for the device. ``parallel`` wraps ``stepping`` of the learner."""
        if not parallel:
            self._update(self.gradient())
            return
        gradient = self.learner.clear(torch.empty_like(self.node.parameters))
        self.learner.collect(gradient)
        self.learner.autograd(self.node.next_batch(), self.node.rank, parallel)
        self.node.step(gradient, SMALL)

    def time(
        self,
        clock: Callable[[], float],
        seconds: float,
        least: int = 1,
        most: float = inf,
        update: Callable[[Tensor], object] | None = None,
    ) -> list[StepSeconds]:
        """Time single steps by a ``clock``, for about so many real ``seconds``. The node's meter has the last one.

        ``update`` gets each gradient, in place of the node's optimizer.
        """
        steps: list[StepSeconds] = []
        end, update = time.perf_counter() + seconds, update or self._update
        while len(steps) < least or (len(steps) < most and time.perf_counter() < end):
            self.node.meter.vector_bytes = self.node.meter.matrix_flops = 0
            start = clock()
            gradient = self.gradient()
            computed = clock()
            update(gradient)
            steps.append(StepSeconds(computed - start, clock() - computed))
        return steps

    def gradient(self) -> Tensor:
        """Compute the gradient of the next batch. A task's own update takes its whole step, and gives the weights."""
        node = self.node
        if node.setup.own_update:
            at_once(node.learn(node.next_batch()))
            return node.weights
        return at_once(node.gradient(node.next_batch()))

    def _update(self, gradient: Tensor) -> None:
        node = self.node
        if node.setup.own_update:  # a model that has diverged computes at another speed
            node.meter.vector_bytes += 2 * node.weights.copy_(node.initial_weights).nbytes
        else:
            node.step(gradient, SMALL)


class _LoneNode(Node):
    """A worker without a cluster."""

    learner: Learner

    async def gradient(self, batch: Batch) -> Tensor:
        gradient, _ = self.learner.gradient(self.weights, batch, self.rank)
        return gradient

    async def _train(self, batches: Sequence[Batch], objective: Objective, contrast: Contrast | None) -> bool:
        self.learner.train(
            self.weights, batches, self.rank, self.optimizer, self.lr, self.setup.decay_mask, objective, contrast
        )
        return True


class RepeatedAction:
    """Times an action on a device by the wall clock. A quick one runs many times per repeat, for about ``seconds``.

    ``is_collective``: whether all processes of the group make each call at the same time.
    """

    def __init__(self, act: Callable[[], object], seconds: float, device: torch.device, *, is_collective: bool) -> None:
        self._act, self._device, self._is_collective = act, device, is_collective
        once = [self._time(1) for _ in range(WARM_UP)][-1]
        count = torch.tensor(1 + int(seconds / once), dtype=torch.int64, device="cpu")
        if is_collective:
            dist.broadcast(count, 0)  # all processes must repeat it equally often
        self._count = int(count)

    def repeat(self) -> float:
        """Return the mean seconds of the action in one more repeat."""
        return self._time(self._count)

    def _time(self, count: int) -> float:
        if self._is_collective:
            dist.barrier()
        start = time.perf_counter()
        for _ in range(count):
            self._act()
        synchronize(self._device)
        return (time.perf_counter() - start) / count
