"""Divides each step's samples among ranks that are not equally fast."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from math import ceil
from typing import Any

import torch

from manyhands.runs.pace import apportion
from manyhands.scripts.distribute.grid import RankGrid


@dataclass(frozen=True, kw_only=True)
class BatchShares:
    """Each step has ``total`` samples, which the workers divide by their ``weights``. Those are given by rank."""

    grid: RankGrid
    weights: Sequence[float]
    total: int
    largest_batch: int
    """the most samples that this rank can take in one pass"""

    def divide(self, samples: int) -> list[int]:
        """The samples of each rank, at least one. Those of a worker's ranks are as equal as possible."""
        size = self.grid.ranks_per_worker
        each, rest = divmod(samples, size)
        sizes = [part for part in apportion(each, self.weights[::size]) for _ in range(size)]
        fastest = self.weights.index(max(self.weights))
        for rank in range(fastest, fastest + rest):
            sizes[rank] += 1
        return sizes

    @property
    def own(self) -> int:
        """This rank's samples in a step."""
        return self.divide(self.total)[self.grid.rank]

    @property
    def passes(self) -> int:
        """The batches over which this rank accumulates them."""
        return ceil(self.own / self.largest_batch)

    def step_sizes(self, samples: int, *, drop_last: bool) -> list[int]:
        """The samples in each step of an epoch. A rest that is too small for all ranks joins the step before."""
        steps, rest = divmod(samples, self.total)
        sizes = [self.total] * steps
        if drop_last or not rest:
            return sizes
        if rest < self.grid.world:
            rest += sizes.pop()
        return [*sizes, rest]


class ShareSampler:
    """A batch sampler with this rank's batches. Together, the ranks see each sample once in an epoch.

    ``sampler``: gives the order of all samples. ``steps_done``: returns those of the whole training so far.
    """

    def __init__(
        self, sampler: Any, shares: BatchShares, steps_done: Callable[[], int], *, seed: int, drop_last: bool
    ) -> None:
        self.sampler, self._steps_done, self._seed = sampler, steps_done, seed
        step_sizes = shares.step_sizes(len(sampler), drop_last=drop_last)
        self._steps_per_epoch = len(step_sizes)
        batches_in = {size: _batches_in_step(shares, size) for size in set(step_sizes)}
        self._batches = [
            slice(first + start, first + stop)
            for first, size in zip(accumulate(step_sizes, initial=0), step_sizes, strict=False)
            for start, stop in batches_in[size]
        ]

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[list[int]]:
        epoch = self._steps_done() // max(1, self._steps_per_epoch)
        if hasattr(self.sampler, "set_epoch"):
            self.sampler.set_epoch(epoch)
        with torch.random.fork_rng(devices=[]):  # with unequal batches, dropout lets the ranks' generators part ways
            torch.default_generator.manual_seed(self._seed + epoch)
            order = list(self.sampler)
        return (order[batch] for batch in self._batches)


def _batches_in_step(shares: BatchShares, samples: int) -> list[tuple[int, int]]:
    """Where this rank's batches begin and end among the samples of a step."""
    sizes, grid = shares.divide(samples), shares.grid
    first, own = sum(sizes[: grid.rank]), sizes[grid.rank]
    passes = min(shares.passes, *(sizes[rank] for rank in grid.row))  # a worker's ranks must take equally many
    return list(pairwise(first + own * number // passes for number in range(passes + 1)))
