"""What all partitions have in common, how to write them as text, and the simplest one."""

import inspect
import re
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Annotated, ClassVar

import numpy as np
from numpy.typing import NDArray

from manyhands.utils.bounds import Bounds, Count
from manyhands.utils.config.keywords import OrText
from manyhands.utils.config.values import Family, Value
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor


Indices = NDArray[np.int64]


@dataclass(frozen=True)
class Partition(Value):
    """Base of the partitions. A partition assigns the samples to workers, changes the workers' inputs, or both."""

    owns: ClassVar[bool] = True
    """whether it assigns the samples"""
    by_class: ClassVar[bool] = False
    """whether it divides each class, so that the task must have classes"""

    @property
    def about(self) -> str:
        """One sentence that says what the partition does."""
        return inspect.cleandoc(type(self).__doc__ or "").partition("\n")[0].replace("`", "")

    def split(
        self, targets: Indices, workers: int, rng: np.random.Generator, groups: Indices | None = None
    ) -> list[Indices]:
        """The sorted sample indices of each worker, given the classes of the samples, `targets` int64 [n].

        `groups` int64 [n] are the natural groups of the samples, if the task has them. Raises UserError if the samples
        cannot be split like this, or if a worker would get none.
        """
        if workers < 1:
            raise UserError(f"there must be at least 1 worker, not {workers}")
        if workers > len(targets):
            raise UserError(f"{workers:,} workers cannot share {len(targets):,} samples: use fewer workers")
        owners = self._owners_by(groups, np.asarray(targets, np.int64), workers, rng)
        sizes = np.bincount(owners, minlength=workers)
        if not sizes.all():
            raise UserError(
                f"partition '{self}' leaves worker {int(sizes.argmin())} of {workers:,} without samples: "
                "use fewer workers or more samples"
            )
        return np.split(np.argsort(owners, kind="stable"), np.cumsum(sizes)[:-1])

    def _owners_by(self, groups: Indices | None, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        """The worker of each sample, int64 [n]. Override this if a partition uses the samples' natural groups."""
        return self._owners(targets, workers, rng)

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        """The worker of each sample, int64 [n]."""
        raise NotImplementedError

    @property
    def assigning(self) -> "Partition":
        """The part that assigns the samples."""
        return self

    @property
    def skews(self) -> "tuple[FeatureSkew, ...]":
        """The changes to each worker's inputs, in order; empty for most partitions."""
        return ()

    def check_inputs(self, inputs: "Tensor") -> None:
        """Raise UserError if the partition cannot change inputs [n, …] of this type and shape."""
        for skew in self.skews:
            skew.check(inputs)


class _Partitions(Family[Partition]):
    """The partitions by name. Several can be joined by +, such as ``dirichlet:0.3+noise:0.1``."""

    def parse(self, text: str) -> Partition:
        # Only a + before a name joins partitions: a number can be 1e+5, and a file can be called a+b.npy.
        parts = [super(_Partitions, self).parse(part) for part in re.split(r"\+(?=\s*[a-z][a-z-]*\s*(?:[:+]|$))", text)]
        if len(parts) == 1:
            return parts[0]
        try:
            return Mixed(tuple(parts))
        except UserError as error:
            raise UserError(f"{self.title} '{text}': {error}") from None

    def usage(self) -> str:
        return f"{super().usage()}; or one joined with feature skews, e.g. dirichlet:0.3+noise:0.1"

    def usage_of(self, member: type[Partition]) -> str:
        optional = [f"[:{field.name.upper()}]" for field in fields(member) if field.default == ""]
        return "".join([super().usage_of(member), *optional])


PARTITIONS: Family[Partition] = _Partitions("partition", Partition)


@dataclass(frozen=True)
class Mixed(Partition):
    """Several partitions at once: one assigns the samples, the others change the inputs, in the order written."""

    parts: OrText[tuple[Partition, ...]]

    name = "mixed"

    def __post_init__(self) -> None:
        owners = [part for part in self.parts if part.owns]
        if len(owners) > 1:
            raise UserError(
                f"both {owners[0]} and {owners[1]} assign the samples: keep one of them, and join it only with "
                "noise:SIGMA and rotation:DEGREES"
            )

    def __str__(self) -> str:
        return "+".join(map(str, self.parts))

    @property
    def about(self) -> str:
        return " ".join(part.about for part in self.parts)

    def _owners_by(self, groups: Indices | None, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        return self.assigning._owners_by(groups, targets, workers, rng)

    @property
    def assigning(self) -> Partition:
        return next((part for part in self.parts if part.owns), self.parts[0])

    @property
    def skews(self) -> "tuple[FeatureSkew, ...]":
        return tuple(skew for part in self.parts for skew in part.skews)


@PARTITIONS.register("iid")
@dataclass(frozen=True)
class Iid(Partition):
    """Uniformly at random; sizes differ by at most one."""

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        return rng.permutation(len(targets)) % workers


@dataclass(frozen=True)
class DirichletShares(Partition):
    """Base of the partitions that draw shares from a symmetric Dirichlet distribution."""

    alpha: Annotated[float, Bounds(least=1e-9, most=1e9)]
    """the concentration. Near 0, one share gets nearly everything; the larger it is, the more equal the shares are"""
    least: Count = 1
    """the least number of samples per worker"""

    def _check_least(self, samples: int, workers: int) -> None:
        if workers * self.least > samples:
            raise UserError(
                f"{workers:,} workers with at least {self.least:,} samples each need more than {samples:,} samples: "
                f"use fewer workers or least={samples // workers}"
            )


def class_counts(parts: Sequence[Indices], targets: Indices, classes: int) -> list[list[int]]:
    """The number of samples of each class at each worker: ``counts[worker][class]``."""
    return [np.bincount(targets[part], minlength=classes).tolist() for part in parts]


def largest_remainders(
    weights: NDArray[np.int64] | NDArray[np.float64], total: int, rng: np.random.Generator | None = None
) -> Indices:
    """Whole numbers int64 [k] that add up to `total`, in proportion to the weights [k], which are not negative.

    Hamilton's method: round all quotas down, then add 1 where the remainders are largest. Among equal remainders the
    first win, or random ones if there is an `rng`.
    """
    whole, cut = np.divmod(weights * total, weights.sum())
    sizes: Indices = whole.astype(np.int64)
    ties = np.arange(len(sizes)) if rng is None else rng.permutation(len(sizes))
    sizes[np.lexsort((ties, -cut))[: total - int(sizes.sum())]] += 1
    return sizes


def share_test_set(
    targets: Indices, parts: Sequence[Indices], test_targets: Indices, rng: np.random.Generator
) -> list[Indices]:
    """Split the test set like the training set, so that workers are tested on the classes that they train on.

    ``targets`` int64 [n] are the classes of the training samples, and ``parts[worker]`` the positions of a worker's
    samples among them; ``test_targets`` int64 [m] are the classes of the test samples. Returns the same kind of parts
    for the test set, sorted. Each class is split in proportion to its training samples at each worker
    (`largest_remainders`, random among equals); a class without training samples, in proportion to all of a worker's
    samples. If the test set is small, a worker may get no sample.
    """
    workers = len(parts)
    sizes = np.array([len(part) for part in parts])
    holders, labels = np.repeat(np.arange(workers), sizes), targets[np.concatenate(parts)]
    owners = np.empty(len(test_targets), np.int64)
    for label in np.unique(test_targets):
        samples = rng.permutation(np.flatnonzero(test_targets == label))
        held = np.bincount(holders[labels == label], minlength=workers)
        shares = largest_remainders(held if held.any() else sizes, len(samples), rng)
        owners[samples] = np.repeat(np.arange(workers), shares)
    counts = np.bincount(owners, minlength=workers)
    return np.split(np.argsort(owners, kind="stable"), np.cumsum(counts)[:-1])


@dataclass(frozen=True)
class FeatureSkew(Partition):
    """Base of the partitions that change inputs. By itself it splits the samples like `iid`."""

    owns: ClassVar[bool] = False

    @property
    def skews(self) -> "tuple[FeatureSkew, ...]":
        return (self,)

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        return Iid()._owners(targets, workers, rng)

    def check(self, inputs: "Tensor") -> None:
        """Raise UserError if inputs [n, …] of this type and shape cannot be changed."""
        import torch

        if not inputs.is_floating_point() and inputs.dtype != torch.uint8:
            raise UserError(f"partition '{self}' can change only images and floating-point inputs, not {inputs.dtype}")

    def change(self, inputs: "Tensor", worker: int, workers: int, rng: np.random.Generator) -> "Tensor":
        """Some of a worker's inputs float32 [b, …], changed; images are numbers from 0 to 1."""
        raise NotImplementedError
