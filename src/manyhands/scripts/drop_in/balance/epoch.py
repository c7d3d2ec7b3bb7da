"""One pass through a ``DataLoader`` with a ``DistributedSampler``. The total batches stay, and only their cuts move."""

import threading
from collections.abc import Iterator
from copy import copy
from functools import lru_cache
from itertools import chain, islice
from typing import NamedTuple

from torch.utils.data import BatchSampler, DistributedSampler

from manyhands.runs.pace import apportion

Shares = tuple[float, ...]
"""of the ranks, in any unit; empty for the sampler's own equal parts"""
Sizes = tuple[int, ...]
"""the samples that each rank has of a total batch"""
LOCK = threading.RLock()
"""held while the ranks agree on a change, because another thread may read the loader"""


@lru_cache(maxsize=64)
def divide(total: int, shares: Shares, least: int = 1) -> Sizes:
    """Return the ranks' parts. Even shares give even parts wherever equal parts are even, because mixup needs that."""
    unit = 2 if all(number % 2 == 0 for number in (*shares, total / len(shares))) else 1
    sizes = [unit * units for units in apportion(total // unit, shares)]
    while min(sizes) < min(least, total // len(shares)):
        sizes[sizes.index(max(sizes))] -= unit
        sizes[sizes.index(min(sizes))] += unit
    return tuple(sizes)


class CutBatch(NamedTuple):
    """One total batch, and how the ranks share it."""

    epoch: "Epoch"
    number: int
    sizes: Sizes

    @property
    def size(self) -> int:
        """The samples of this rank."""
        return self.sizes[self.epoch.source.sampler.rank]

    @property
    def factor(self) -> float:
        """The weight of this rank's gradient, which is 1 for equal parts."""
        return self.size * len(self.sizes) / sum(self.sizes)

    @property
    def is_full(self) -> bool:
        return sum(self.sizes) == len(self.sizes) * self.epoch.batch_size

    @property
    def is_divided(self) -> bool:
        return min(self.sizes) < max(self.sizes)


class BatchSamplerProxy:
    """Stands in for a loader's batch sampler. With persistent workers, the loader keeps it for all epochs."""

    def __init__(self, batches: BatchSampler) -> None:
        assert isinstance(batches.sampler, DistributedSampler)
        self.batches, self.sampler = batches, batches.sampler
        self.epoch: Epoch | None = None
        """the latest; None if that has begun without gradients"""
        self.is_for_training = False
        """whether all ranks have trained on it"""

    def __iter__(self) -> Iterator[list[int]]:
        return self.epoch.issue() if self.epoch else iter(self.batches)

    def __len__(self) -> int:
        return len(self.batches)


class Epoch:
    """The loader *issues* indices to its workers, *delivers* their batch to the script, and a pass *claims* it.

    ``line``: where the script has begun it.
    """

    def __init__(self, source: BatchSamplerProxy, line: str) -> None:
        self.source, self.line, self.batch_size = source, line, source.batches.batch_size
        self.dataset = source.sampler.dataset
        self.order: tuple[int, ...] = ()
        """the same at all ranks, if they have the same total batches"""
        self.issued: list[CutBatch] = []
        self.delivered = self.claimed = 0
        self.requests = 0
        """how often the script has asked for a batch since the last claim"""
        self.reader = threading.current_thread()
        """that has asked last"""
        self.is_released = False
        """whether the script has let go of its iterator"""
        self.by_size: dict[int, CutBatch] = {}
        """the first batch of each size at this rank"""
        self.made_up: list[list[int]] = []
        """the total batches that the last epoch has missed, with which this one begins"""
        self.replacements: dict[int, list[int]] = {}
        """the indices that the script gets in place of an issued batch, by its number"""
        self._changes: dict[int, Shares] = {0: ()}

    @property
    def full_batches(self) -> int:
        return len(self.source.sampler) // self.batch_size

    @property
    def is_complete(self) -> bool:
        return self.delivered == len(self.made_up) + len(self.source)

    @property
    def is_open(self) -> bool:
        return not (self.is_complete or self.is_released)

    @property
    def is_abandoned(self) -> bool:
        return self.is_released and not self.is_complete

    @property
    def has_successor(self) -> bool:
        return self.is_complete and self.source.epoch not in (self, None)

    @property
    def shares(self) -> Shares:
        """The latest shares, which may not apply yet."""
        return self._changes[max(self._changes)]

    def unclaimed(self) -> Iterator[CutBatch]:
        """Yield the delivered batches that wait for their pass, the oldest first."""
        if not self.is_abandoned:
            yield from (self.issued[number] for number in range(self.claimed, self.delivered))

    def full_sizes(self, shares: Shares) -> Sizes:
        """Return the ranks' parts of a full batch."""
        world = self.source.sampler.num_replicas
        return divide(world * self.batch_size, shares or (1,) * world)

    def change(self, shares: Shares, first_batch: int) -> None:
        earlier = {number: old for number, old in self._changes.items() if number < first_batch}
        self._changes = earlier | {first_batch: shares}

    def undivide(self, first_batch: int) -> None:
        """Return to equal parts from this batch on, even if the loader's workers have it already."""
        self.change((), max(first_batch, len(self.issued)))
        rank, world = self.source.sampler.rank, self.source.sampler.num_replicas
        for number, indices in enumerate(self.total_batches(first_batch, len(self.issued)), first_batch):
            self.issued[number] = CutBatch(self, number, (len(indices) // world,) * world)
            self.replacements[number] = indices[rank::world]

    def total_batches(self, start: int = 0, stop: int | None = None) -> Iterator[list[int]]:
        """Return the indices of all ranks for each batch, once the epoch has begun to issue them."""
        size = self.source.sampler.num_replicas * self.batch_size
        return islice(chain(self.made_up, BatchSampler(self._whole, size, self.source.batches.drop_last)), start, stop)

    def issue(self) -> Iterator[list[int]]:
        """Yield this rank's indices for each batch."""
        self._whole = whole = copy(self.source.sampler)
        rank, world = whole.rank, whole.num_replicas
        whole.rank, whole.num_replicas, whole.num_samples = 0, 1, whole.total_size
        self.order = whole.total_size, self.batch_size, whole.seed + whole.epoch if whole.shuffle else -1
        shares: Shares = ()
        for number, indices in enumerate(self.total_batches()):
            with LOCK:
                shares = self._changes.get(number, shares)
                least = min(self.full_sizes(shares))  # the script and its batch norm can take that many
                batch = CutBatch(self, number, divide(len(indices), shares or (1,) * world, least))
                self.issued.append(batch)
                self.by_size.setdefault(batch.size, batch)
            start = sum(batch.sizes[:rank])
            yield indices[start : start + batch.size] if batch.is_divided else indices[rank::world]
