"""Quantity skew: workers have different numbers of samples, with the same mix of classes."""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.partition.base import PARTITIONS, DirichletShares, Indices, Partition, largest_remainders
from manyhands.utils.bounds import Share
from manyhands.utils.config.keywords import OrText
from manyhands.utils.errors import UserError


@PARTITIONS.register("portions")
@dataclass(frozen=True)
class Portions(Partition):
    """Random samples; worker i gets the i-th of the given fractions."""

    fractions: OrText[tuple[Share, ...]]
    """each worker's share of the samples, in the order of the workers"""

    def __post_init__(self) -> None:
        super().__post_init__()
        if not math.isclose(sum(self.fractions), 1, abs_tol=1e-6):
            raise UserError(f"fractions must add up to 1, not {sum(self.fractions):g}")

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        if len(self.fractions) != workers:
            raise UserError(
                f"partition '{self}' is for {len(self.fractions)} workers, not {workers:,}: give a fraction for each"
            )
        cuts = np.rint(np.cumsum(self.fractions[:-1]) * len(targets))
        return np.searchsorted(cuts, rng.permutation(len(targets)), side="right")


@PARTITIONS.register("quantity")
@dataclass(frozen=True)
class QuantitySkew(DirichletShares):
    """Random samples; the shares of the workers are drawn from Dir(alpha).

    The quantity skew of NIID-Bench, Li et al. 2022 (https://arxiv.org/abs/2102.02079; `iid-diff-quantity` in the
    authors' code). They repeat the draw until every worker has ten samples; this partition draws once, then fills up
    workers below `least` from the largest one.
    """

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        self._check_least(len(targets), workers)
        sizes = largest_remainders(rng.dirichlet(np.full(workers, self.alpha)), len(targets))
        for worker in np.flatnonzero(sizes < self.least):
            while sizes[worker] < self.least:
                giver = sizes.argmax()
                moved = max(1, min(self.least - sizes[worker], (sizes[giver] - self.least) // 2))
                sizes[giver] -= moved
                sizes[worker] += moved
        return _random_owners(sizes, rng)


@dataclass(frozen=True)
class _ByNumber(Partition):
    """Base of the partitions in which the size depends on the number of the worker."""

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        return _random_owners(largest_remainders(self._weights(workers), len(targets)), rng)

    def _weights(self, workers: int) -> NDArray[np.float64]:
        """The relative sizes of the workers, [workers]."""
        raise NotImplementedError


@PARTITIONS.register("linear")
@dataclass(frozen=True)
class LinearSizes(_ByNumber):
    """Random samples; the size is proportional to the worker's number, counted from 1.

    Flower's LinearPartitioner (Beutel et al. 2020, https://arxiv.org/abs/2007.14390;
    https://flower.ai/docs/datasets/ref-api/flwr_datasets.partitioner.LinearPartitioner.html), except for the samples
    that are left after rounding: there the last worker gets them, here those with the largest remainders.
    """

    def _weights(self, workers: int) -> NDArray[np.float64]:
        return np.arange(1.0, workers + 1)


@PARTITIONS.register("square")
@dataclass(frozen=True)
class SquareSizes(_ByNumber):
    """Random samples; the size is proportional to the square of the worker's number, counted from 1.

    Flower's SquarePartitioner
    (https://flower.ai/docs/datasets/ref-api/flwr_datasets.partitioner.SquarePartitioner.html), with the
    rounding of `linear`.
    """

    def _weights(self, workers: int) -> NDArray[np.float64]:
        squares: NDArray[np.float64] = np.arange(1.0, workers + 1) ** 2
        return squares


@PARTITIONS.register("exponential")
@dataclass(frozen=True)
class ExponentialSizes(_ByNumber):
    """Random samples; the size is proportional to e to the power of the worker's number.

    Flower's ExponentialPartitioner
    (https://flower.ai/docs/datasets/ref-api/flwr_datasets.partitioner.ExponentialPartitioner.html), with the
    rounding of `linear`. Each worker has 2.7 times as many samples as the one before, so 60,000 samples are enough for
    about eleven workers.
    """

    def _weights(self, workers: int) -> NDArray[np.float64]:
        powers: NDArray[np.float64] = np.exp(np.arange(1.0 - workers, 1.0))
        return powers  # scaled so that the last is 1: e to the power of a large number overflows


def _random_owners(sizes: Indices, rng: np.random.Generator) -> Indices:
    """The worker of each sample, at random, if the workers have these sizes."""
    return rng.permutation(np.repeat(np.arange(len(sizes)), sizes))
