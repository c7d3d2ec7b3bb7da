"""Label skew: workers have different classes, or different shares of them."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.partition.base import PARTITIONS, DirichletShares, Indices, Partition
from manyhands.utils.bounds import Count, WithinOne
from manyhands.utils.errors import UserError


@PARTITIONS.register("dirichlet")
@dataclass(frozen=True)
class Dirichlet(DirichletShares):
    """Per class: the shares of each class over the workers are drawn from Dir(alpha); sizes differ as well.

    The label skew of Yurochkin et al. 2019 (https://arxiv.org/abs/1905.12022) and of NIID-Bench, Li et al. 2022
    (https://arxiv.org/abs/2102.02079). They repeat the draw until every worker has ten samples, which may never happen.
    This partition draws once, then fills up workers below `least` with random samples of the largest worker.
    """

    by_class = True

    balanced: bool = False
    """workers that already have an even share of all samples get none of the remaining classes, as in the code of
    NIID-Bench"""

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        self._check_least(len(targets), workers)
        owners, sizes = np.empty(len(targets), np.int64), np.zeros(workers, np.int64)
        for label in np.unique(targets):
            samples = rng.permutation(np.flatnonzero(targets == label))
            shares = rng.dirichlet(np.full(workers, self.alpha))
            if self.balanced:
                shares = _open_shares(shares, sizes * workers < len(targets))
            cuts = (np.cumsum(shares[:-1]) * len(samples)).astype(np.int64)
            owners[samples] = np.searchsorted(cuts, np.arange(len(samples)), side="right")
            sizes += np.bincount(owners[samples], minlength=workers)
        _top_up(owners, workers, self.least, rng)
        return owners


def _open_shares(shares: NDArray[np.float64], is_open: NDArray[np.bool_]) -> NDArray[np.float64]:
    """The shares of the workers that are open, scaled to add up to 1; equal if the numbers are too small to scale."""
    left = np.where(is_open, shares, 0.0)
    left = left if left.sum() > 0 else is_open.astype(np.float64)
    left /= left.sum()
    return left


def _top_up(owners: Indices, workers: int, least: int, rng: np.random.Generator) -> None:
    """Give samples to the workers below `least`, in place, each from the worker that has most at that time."""
    sizes = np.bincount(owners, minlength=workers)
    for worker in np.flatnonzero(sizes < least):
        while sizes[worker] < least:
            giver = sizes.argmax()
            owners[rng.choice(np.flatnonzero(owners == giver))] = worker
            sizes[giver] -= 1
            sizes[worker] += 1


@PARTITIONS.register("dirichlet-per-worker")
@dataclass(frozen=True)
class DirichletPerWorker(DirichletShares):
    """Each worker draws its shares of the classes from Dir(alpha * prior); the sizes are even.

    Hsu, Qi & Brown 2019 (https://arxiv.org/abs/1909.06335); the prior is the share of each class in all samples. If a
    class is used up, the worker draws again. Workers draw in random order, because the last ones find few classes left.
    """

    by_class = True

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        self._check_least(len(targets), workers)
        _, labels, left = np.unique(targets, return_inverse=True, return_counts=True)
        sizes = np.full(workers, len(targets) // workers)
        sizes[: len(targets) % workers] += 1
        shares = rng.dirichlet(self.alpha * left / len(targets), size=workers)
        drawn = np.zeros((len(left), workers), np.int64)  # number of samples by class and worker
        for worker in rng.permutation(workers):
            drawn[:, worker] = _draw(int(sizes[worker]), shares[worker], left, rng)
            left -= drawn[:, worker]
        owners = np.empty(len(targets), np.int64)
        by_class = rng.permutation(len(targets))
        by_class = by_class[np.argsort(labels[by_class], kind="stable")]
        owners[by_class] = np.repeat(np.tile(np.arange(workers), len(left)), drawn.ravel())
        return owners


def _draw(size: int, shares: NDArray[np.float64], left: Indices, rng: np.random.Generator) -> Indices:
    """The number of samples per class in `size` draws with these `shares`; repeats draws of classes with none left."""
    drawn = np.zeros_like(left)
    while (missing := size - int(drawn.sum())) > 0:
        open_shares = np.where(drawn < left, shares, 0.0)
        if open_shares.sum() == 0:  # all its classes are used up: draw from what is left of the others
            open_shares = (left - drawn).astype(np.float64)
        drawn += rng.multinomial(missing, open_shares / open_shares.sum())
        np.minimum(drawn, left, out=drawn)
    return drawn


@PARTITIONS.register("shards")
@dataclass(frozen=True)
class Shards(Partition):
    """Sort the samples by class, cut them into shards of equal size, and give each worker per_worker random shards.

    McMahan et al. 2017 (https://arxiv.org/abs/1602.05629) use two shards per worker.
    """

    by_class = True

    per_worker: Count
    """the number of shards that each worker gets"""

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        shards, samples = workers * self.per_worker, len(targets)
        if shards > samples:
            raise UserError(
                f"{workers:,} workers with {self.per_worker:,} shards each need {shards:,} samples, "
                f"but there are only {samples:,}: use fewer workers or shards:{samples // workers}"
            )
        order = rng.permutation(samples)  # random order within each class
        order = order[np.argsort(targets[order], kind="stable")]
        owners = np.empty(samples, np.int64)
        owners[order] = rng.permutation(shards)[np.arange(samples) * shards // samples] // self.per_worker
        return owners


@PARTITIONS.register("similarity")
@dataclass(frozen=True)
class Similarity(Partition):
    """Each worker gets a share of its samples at random; the rest is sorted by class and cut into equal parts.

    Karimireddy et al. 2020 (https://arxiv.org/abs/1910.06378). A share of 1 is like iid, and 0 like one shard each.
    """

    by_class = True

    share: WithinOne
    """the share of a worker's samples that is drawn at random, from 0 to 1"""

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        samples = len(targets)
        mixed, rest = np.split(rng.permutation(samples), [round(self.share * samples)])
        turns = np.arange(samples) % workers  # dealing in turn makes the sizes equal
        owners = np.empty(samples, np.int64)
        owners[mixed] = turns[: len(mixed)]
        owners[rest[np.argsort(targets[rest], kind="stable")]] = np.sort(turns[len(mixed) :])
        return owners


@PARTITIONS.register("labels")
@dataclass(frozen=True)
class Labels(Partition):
    """Every worker has exactly per_worker classes; the samples of a class are split evenly among its workers.

    Each worker takes the classes that the fewest workers have so far, random ones among equals, so these numbers differ
    by at most one, and all workers have nearly the same number of samples. See also `random-labels`.
    """

    by_class = True

    per_worker: Count
    """the number of classes that each worker has"""

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        labels = np.unique(targets)
        if not self.per_worker <= len(labels) <= workers * self.per_worker:
            raise UserError(
                f"{workers:,} workers with {self.per_worker:,} classes each cannot share {len(labels):,} "
                f"classes: use labels:{-(-len(labels) // workers)} to labels:{len(labels)}"
            )
        owners = np.empty(len(targets), np.int64)
        for label, held in zip(labels, self._holds(len(labels), workers, rng), strict=True):
            samples = rng.permutation(np.flatnonzero(targets == label))
            sharing = rng.permutation(np.flatnonzero(held))
            if len(samples) < len(sharing):
                raise UserError(
                    f"partition '{self}' needs samples of class {label} for {len(sharing):,} of {workers:,} workers, "
                    f"but there are only {len(samples):,}: use fewer workers"
                )
            owners[samples] = sharing[np.arange(len(samples)) % len(sharing)]
        return owners

    def _holds(self, labels: int, workers: int, rng: np.random.Generator) -> NDArray[np.bool_]:
        """Which classes each worker has, [labels, workers]."""
        holders = np.zeros(labels, np.int64)
        holds = np.zeros((labels, workers), bool)
        for worker in range(workers):
            chosen = np.lexsort((rng.random(labels), holders))[: self.per_worker]
            holders[chosen] += 1
            holds[chosen, worker] = True
        return holds


@PARTITIONS.register("random-labels")
@dataclass(frozen=True)
class RandomLabels(Labels):
    """Worker i has class i and per_worker − 1 random others; the samples of a class are split evenly among its workers.

    "#C = k" of NIID-Bench, Li et al. 2022 (https://arxiv.org/abs/2102.02079; `noniid-#label2` in the authors' code).
    Some classes have more workers than others, so workers have different numbers of samples. After the last class,
    workers start again with the first.
    """

    def _holds(self, labels: int, workers: int, rng: np.random.Generator) -> NDArray[np.bool_]:
        if workers < labels:
            raise UserError(f"partition '{self}' needs at least {labels:,} workers, one for each class: use labels")
        holds = np.zeros((labels, workers), bool)
        for worker in range(workers):
            own = worker % labels
            others = np.delete(np.arange(labels), own)
            holds[[own, *rng.choice(others, self.per_worker - 1, replace=False)], worker] = True
        return holds
