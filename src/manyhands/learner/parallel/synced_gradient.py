"""The gradient of a model with SyncBatchNorm: each worker pauses in these layers until it has the sums of all."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.learner.parallel.pausing import Pausing
from manyhands.learner.synced_norm import SyncBatchNorm
from manyhands.tasks.sampler import Batch
from manyhands.tasks.samples.sources import Samples

AddUp = Callable[[Tensor], Awaitable[Tensor]]


class PausingLearner(Learner):
    """Belongs to one worker. Its thread may not read samples or seed generators, because its caller holds the lock."""

    def _prepare(self) -> None:
        self._always_backward = True
        self._explains_nan &= isinstance(self.task.train, Samples)  # it would read a Dataset again
        self._loaded: list[Any] = []

    def _data(self, part: Batch, rank: int) -> Any:
        return self._loaded[part.part]

    def _seeded(self, batch: Batch, rank: int) -> AbstractContextManager[None]:
        self._seed_dropouts(batch, rank)
        return nullcontext()

    async def synced_gradient(self, weights: Tensor, batch: Batch, rank: int, add_up: AddUp) -> tuple[Tensor, Tensor]:
        """The gradient of a batch, float32 [T], and its loss. ``add_up`` sums a vector over all workers."""
        passed: list[Tensor] = []
        results: list[tuple[Tensor, Tensor]] = []

        def wait_for_sum(tensor: Tensor) -> Tensor:
            passed.append(tensor.detach().contiguous())
            thread.pause()
            return passed.pop()

        def compute() -> None:
            with torch.autograd.set_multithreading_enabled(False):  # all workers would wait in the one thread of a GPU
                results.append(self.gradient(weights, batch, rank))

        for layer in self.module.modules():
            if isinstance(layer, SyncBatchNorm):
                layer.sum_over_workers = wait_for_sum
        self._loaded = [self.loader.inputs(part, rank) for part in self.loader.micro_batches(batch)]
        with closing(Pausing(self.device)) as thread:
            thread.seed(batch.seed(self.seed, rank, "dropout"))
            thread.start(compute)
            while not results:
                passed.append(await add_up(passed.pop()))
                thread.go_on()
        return results[0]


@dataclass
class SyncedGradient:
    """What a node needs to compute the gradient of a model with SyncBatchNorm."""

    make_learner: Callable[[], PausingLearner]
    channels: Sequence[int]
    """the number of channels of each SyncBatchNorm layer"""

    @cached_property
    def learner(self) -> PausingLearner:
        return self.make_learner()

    async def without_values(self, like: Tensor, passes: int, add_up: AddUp) -> None:
        """For a dry run: the sums of so many forward and backward passes."""
        for channels in [*self.channels, *reversed(self.channels)] * passes:
            await add_up(like.new_zeros(2 * channels + 1, dtype=torch.float64))
