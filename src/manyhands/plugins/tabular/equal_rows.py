"""Finds the rows that two sets of samples share, and judges whether chance explains them.

Rows are equal if the model cannot tell them apart and they have the same target, however their files spell them.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from math import sqrt

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.samples.schema import Schema
from manyhands.tasks.task import Samples

Cells = NDArray[np.float32]
"""[rows, columns], with the target last, and one number for each category"""

_AT_ONCE = 100_000
"""inputs that are hashed together, so that they stay in the processor's cache"""
_FEWEST_AT_ONCE = 256
"""rows, so that a wide table does not go through its columns for every few rows"""
_MOST_COLUMNS = 256
"""from which the chance is estimated. Each is compared with all others"""
_MOST_CLASSES, _JUDGED_CLASSES = 100, 10
"""targets with more values are amounts; and so many classes are judged, those with the most shared rows"""
_JUDGED, _COMPARED = 100, 4000
"""the chance is estimated for so many rows, from so many of the other set"""
_FEWEST_ROWS, _LEAST_SHARE = 3, 0.01
"""fewer unexplained rows hardly change a score"""
_MARGIN, _MARGIN_OF_FEW = 3, 10
"""how many times too low the estimate may be, since it misses some dependence between the columns. A verdict on a few
rows needs more room"""
_FEWEST_PAIRS, _MOST_PAIRS = 10, 300
"""of rows, which show that one column follows from another"""
_FEW_VALUES, _ROUNDING = 100, 0.03
"""a total has at most so many values, and its items explain all but this share of its spread"""


@dataclass(frozen=True, eq=False)
class HashedRows:
    """Samples from one or more tables, with a number for each row that is the same for equal rows."""

    schema: Schema
    parts: Sequence[Samples]
    hashes: NDArray[np.uint64]

    @classmethod
    def of(cls, samples: Samples, schema: Schema) -> "HashedRows":
        factors = np.random.default_rng(0).integers(2**64, size=len(schema.inputs) + 1, dtype=np.uint64)
        hashes = np.empty(len(samples), np.uint64)
        step = max(_FEWEST_AT_ONCE, _AT_ONCE // schema.width)
        for start in range(0, len(samples), step):
            rows = slice(start, start + step)
            bits = _cells(samples, schema, rows).view(np.uint32)
            bits ^= bits >> 16  # the low bits of whole numbers are all zero
            hashes[rows] = np.einsum("rc,c->r", bits, factors)
        return cls(schema, [samples], hashes)

    @classmethod
    def joined(cls, sets: Sequence["HashedRows"]) -> "HashedRows":
        if len(sets) == 1:
            return sets[0]
        parts = [part for rows in sets for part in rows.parts]
        return cls(sets[0].schema, parts, np.concatenate([rows.hashes for rows in sets]))

    def __len__(self) -> int:
        return len(self.hashes)

    @cached_property
    def _ascending(self) -> NDArray[np.uint64]:
        return np.sort(self.hashes)

    def _has(self, hashes: NDArray[np.uint64]) -> NDArray[np.bool_]:
        return np.asarray(self._ascending.take(self._ascending.searchsorted(hashes), mode="clip") == hashes)

    def count_in(self, other: "HashedRows") -> int:
        """How many of these rows the other set has too."""
        return int(other._has(self._ascending).sum())

    def are_all_in(self, other: "HashedRows") -> bool:
        return self.hashes[0] in other.hashes and self.count_in(other) == len(self)

    def equal(self, other: "HashedRows") -> bool:
        """Whether both have the same rows equally often, in any order."""
        return np.array_equal(self._ascending, other._ascending)

    def are_copied_from(self, other: "HashedRows") -> bool:
        """Whether the other set has clearly more of these rows than the columns' few values explain.

        Chance repeats the likely rows, but copying repeats any. So most of the shared rows must be unlikely ones.
        For that, equal rows count once, because one usual row, such as that with only zeros, is no sign of copies.
        """
        return self._are_many_copied_from(other) or self._are_weighty_rows_copied_from(other)

    def _are_many_copied_from(self, other: "HashedRows") -> bool:
        distinct = self._ascending[np.append(True, np.diff(self._ascending) > 0)]
        shared = distinct[other._has(distinct)]
        negligible = max(_FEWEST_ROWS, _LEAST_SHARE * len(distinct))
        if len(shared) < negligible:
            return False
        judged = self._cells_at(self._places_of(shared[:_JUDGED]))  # the order of hashes is random
        chances = _chances(judged, other._cells_at(_random_places(len(other), _COMPARED)), len(other))
        unexplained_share = np.mean(_MARGIN * chances < len(shared) / len(distinct))
        return bool(unexplained_share > 0.5 and unexplained_share * len(shared) >= negligible)

    def _are_weighty_rows_copied_from(self, other: "HashedRows") -> bool:
        """Whether a few rows are copied that matter: because they are repeated, or because their class is rare."""
        hashes, places, copies = np.unique(self.hashes, return_index=True, return_counts=True)
        is_shared = other._has(hashes)
        if is_shared.sum() < _FEWEST_ROWS:
            return False
        targets = np.concatenate([part.targets.numpy(force=True).ravel() for part in self.parts])[places]
        classes = np.unique(targets)
        by_class = [targets == label for label in classes] if len(classes) <= _MOST_CLASSES else []
        groups = [group for group in by_class if is_shared[group].sum() >= _FEWEST_ROWS]
        groups.sort(key=lambda group: -is_shared[group].mean())
        groups = [np.ones(len(hashes), bool), *groups[:_JUDGED_CLASSES]]

        judged = [np.flatnonzero(group & is_shared)[: _JUDGED // 4] for group in groups]
        union = np.unique(np.concatenate(judged))
        union = union[places[union].argsort()]
        distinct = np.sort(np.unique(other.hashes, return_index=True)[1])  # copies would make their own values likely
        sample = other._cells_at(distinct[_random_places(len(distinct), _COMPARED)])
        chances = np.ones(len(hashes))
        chances[union] = _chances(self._cells_at(places[union]), sample, len(other))
        for group, rows in zip(groups, judged, strict=True):
            is_unexplained = _MARGIN_OF_FEW * chances[rows] < is_shared[group].mean()
            unexplained_rows = copies[rows[is_unexplained]].sum() * is_shared[group].sum() / len(rows)
            are_enough = is_unexplained.mean() > 0.5 and is_unexplained.sum() >= _FEWEST_ROWS
            if are_enough and unexplained_rows >= _LEAST_SHARE * copies[group].sum():
                return True
        return False

    def _places_of(self, hashes: NDArray[np.uint64]) -> NDArray[np.int64]:
        """The first row with each of these hashes, in ascending order."""
        places = np.flatnonzero(self.hashes <= hashes.max())
        return np.sort(places[np.intersect1d(self.hashes[places], hashes, return_indices=True)[1]])

    def _cells_at(self, places: NDArray[np.int64]) -> Cells:
        """``places`` must ascend."""
        starts = np.cumsum([0, *map(len, self.parts[:-1])])
        pieces = zip(self.parts, np.split(places, places.searchsorted(starts[1:])), starts, strict=True)
        return np.concatenate([_cells(part, self.schema, rows - start) for part, rows, start in pieces])


def can_be_hashed(samples: Samples, schema: Schema) -> bool:
    """Whether each sample is a row of the schema with a single target."""
    return samples.inputs.shape[1:] == (schema.width,) and samples.targets.numel() == len(samples)


def _random_places(size: int, most: int) -> NDArray[np.int64]:
    return np.sort(np.random.default_rng(0).choice(size, min(size, most), replace=False))


def _cells(samples: Samples, schema: Schema, rows: slice | NDArray[np.int64]) -> Cells:
    inputs = samples.inputs[rows].numpy(force=True)
    cells = np.empty((len(inputs), len(schema.inputs) + 1), np.float32)
    cells[:, -1] = samples.targets[rows].numpy(force=True).ravel()
    if inputs.shape[1] == len(schema.inputs):
        cells[:, :-1] = inputs
    else:
        start = 0
        for place, column in enumerate(schema.inputs):
            if column.categories:
                numbers = np.arange(1, column.width + 1, dtype=np.float32)
                cells[:, place] = inputs[:, start : start + column.width] @ numbers
            else:
                cells[:, place] = inputs[:, start]
            start += column.width
    cells += 0  # turns -0.0 into 0.0
    return cells


def _chances(rows: Cells, sample: Cells, size: int) -> NDArray[np.float64]:
    """For each row, the probability that a table of this ``size`` has it by chance; ``sample`` is from that table.

    The larger of two estimates counts. One takes the columns as independent. The other allows for values that go
    together: it starts from the most similar row that is no copy, and leaves only its other cells to chance.
    """
    if sample.shape[1] > _MOST_COLUMNS:  # those that vary most; with fewer columns, the chance is only higher
        kept = np.sort((sample != np.roll(sample, 1, 0)).sum(0).argsort(kind="stable")[-_MOST_COLUMNS:])
        rows, sample = rows.take(kept, 1), sample.take(kept, 1)
    row_bits, sample_bits = rows.view(np.uint32), sample.view(np.uint32)  # so that NaN equals NaN
    free = _free_columns(sample_bits)
    columns = np.ascontiguousarray(sample_bits.T[free])
    expected = []
    for row in row_bits[:, free]:
        differs = (columns != row[:, None]).astype(np.float32)
        log_shares = np.log(np.maximum(len(sample) - differs.sum(1), 1) / len(sample))
        log_chances = log_shares @ differs
        nearest = log_chances[log_chances < 0].max(initial=-np.inf)
        closer_in_whole_table = sqrt(size / len(sample))
        expected.append(max(size * np.exp(log_shares.sum()), closer_in_whole_table * np.exp(nearest)))
    return np.asarray(-np.expm1(-np.array(expected, np.float64)))


def _free_columns(sample: NDArray[np.uint32]) -> NDArray[np.bool_]:
    """Which columns do not follow from others, as a country does from a town, or a total from its items."""
    sample = np.array(list({row.tobytes(): row for row in sample}.values()))  # in copies, all columns would seem to
    sample = np.random.default_rng(0).permutation(sample)
    is_free = np.ones(sample.shape[1], bool)
    for place, column in enumerate(sample.T):
        order = column.argsort()
        pairs = np.flatnonzero(np.diff(column[order]) == 0)
        if is_free[place] and len(pairs) >= _FEWEST_PAIRS:
            pairs = pairs[:: 1 + len(pairs) // _MOST_PAIRS]
            is_free &= (sample[order[pairs]] != sample[order[pairs + 1]]).any(0)
            is_free[place] = True
    values = np.array([len(np.unique(column)) for column in sample.T])
    with_few = [place for place in values.argsort(kind="stable") if is_free[place] and 1 < values[place] <= _FEW_VALUES]
    if 0 < 2 * len(with_few) < len(sample):
        is_free[with_few] = ~_are_sums(sample.view(np.float32)[:, with_few])
    return is_free


def _are_sums(cells: Cells) -> NDArray[np.bool_]:
    """Which columns are weighted sums of those before them, except for rounding."""
    numbers = np.nan_to_num(cells).astype(np.float64)
    centred = numbers - numbers.mean(0)
    remainders = np.abs(np.diagonal(np.linalg.qr(centred, mode="r")))
    return np.asarray(remainders < _ROUNDING * np.linalg.norm(centred, axis=0))
