"""Chooses the samples of ``--samples`` and ``--test-samples``, which must stand for all samples.

They are the first ones if the data look shuffled, and otherwise a fixed draw. A needless draw does no harm, so data
that cannot be judged get one too.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.samples.batches import tensors_in
from manyhands.tasks.samples.sources import Indices, Source, evenly_spread
from manyhands.utils import seeds
from manyhands.utils.errors import UserError

COMPARED = 64
"""samples that are read from the beginning of the data, from the rest, and from the end"""
_NUMBERS = 256
"""of each tensor of a sample that are compared"""
_FURTHER, _FURTHEST = 16, 50_000
"""how far a stream is read: times the subset if it drifts, and items if it has one class after the other"""
_DEVIATIONS = 4.5
"""standard deviations that chance does not explain, even among hundreds of numbers"""


def first_of_each(groups: Indices, count: int) -> Indices:
    """Return the positions of ``count`` samples: the first ones of each group, and the same share of each."""
    sizes, order = np.bincount(groups), np.argsort(groups, kind="stable")
    progress = _ranks_in(groups[order]) / sizes[groups[order]]
    return np.sort(order[np.argsort(progress, kind="stable")[:count]])


def look_shuffled(samples: Source, count: int, clients: Indices, kinds: Sequence[Indices]) -> bool:
    """Whether the first ``count`` samples, taken from all clients alike, stand for all.

    ``clients`` has the number of each sample's client. ``kinds`` has what else is known of each, such as its class.
    """
    if not 0 < count < len(samples):
        return True
    if any(_come_in_runs(kind, clients) or _come_early_or_late(kind, clients) for kind in kinds):
        return False
    first = first_of_each(clients, max(count, min(COMPARED, len(samples) // 2)))
    rest = np.setdiff1d(np.arange(len(samples)), first)
    beginning = [_numbers_of(samples, place) for place in _spread(first)]
    for places in (_spread(rest), rest[-COMPARED:]):  # a few appended samples show only at the end
        others = [_numbers_of(samples, place) for place in places]
        width = min(map(len, beginning + others))
        if not width or _differ(np.array([numbers[:width] for numbers in beginning + others]), len(beginning)):
            return False
    return True


def read_for_subset(stream: Source, count: int, name: str) -> Source:
    """Read enough of a stream for ``count`` samples that stand for it. It may never end, so there are limits.

    Raises UserError if it is sorted by class, and has not ended by then.
    """
    wanted = count
    while True:
        read = stream.first(wanted)
        labels = read.labels(read=True)  # the items are in memory, and the draw gives each class its share
        if len(read) < wanted:
            break
        if labels is not None and _is_class_by_class(labels):
            if wanted >= _FURTHEST:
                if labels[0] == labels[-1]:
                    break
                raise UserError(
                    f"the first {wanted:,} items of the stream {name}= are sorted by class, so {count:,} of them do "
                    "not stand for it: shuffle it, or use all its samples"
                )
        elif wanted >= _FURTHER * count or look_shuffled(read, wanted // 2, np.zeros(wanted, np.int64), ()):
            break
        wanted *= 2
    return read


def fixed_draw(count: int, clients: Indices, kinds: Sequence[Indices]) -> Indices:
    """Return the positions of ``count`` random samples, in which each client and kind keeps its share.

    The draw is the same for every seed, and a larger one contains each smaller one.
    """
    strata = np.unique(np.column_stack([clients, *kinds]), axis=0, return_inverse=True)[1].ravel()
    generator = seeds.stream("subset")
    shuffled, sizes = generator.permutation(len(strata)), np.bincount(strata)
    order = shuffled[np.argsort(strata[shuffled], kind="stable")]
    own = strata[order]
    # Without a random start, each of many small strata would get a sample before any large one got its second.
    progress = (_ranks_in(own) + generator.random(len(sizes))[own]) / sizes[own]
    for kind in (*kinds[:1], clients):  # no client and no class is left without a sample
        by_progress = np.argsort(progress, kind="stable")
        progress[by_progress[np.unique(kind[order][by_progress], return_index=True)[1]]] -= 1
    return np.sort(order[np.argsort(progress, kind="stable")[:count]])


def _ranks_in(groups: Indices) -> Indices:
    """Return the position of each sample within its group. The groups must be in ascending order."""
    return np.arange(len(groups)) - groups.searchsorted(groups)


def _is_class_by_class(labels: Indices) -> bool:
    """Whether no class returns after another has begun, although classes repeat."""
    classes = len(np.unique(labels))
    return bool(np.count_nonzero(np.diff(labels)) < classes < len(labels))


def _come_in_runs(kind: Indices, clients: Indices) -> bool:
    """Whether a client's sample is of the same kind as its predecessor more often than chance explains."""
    order = np.argsort(clients, kind="stable")
    are_neighbours = np.diff(clients[order]) == 0
    changes = np.count_nonzero(are_neighbours & (np.diff(kind[order]) != 0))
    pairs, sizes = np.unique(np.column_stack([clients, kind]), axis=0, return_counts=True)
    repeats = float((sizes * (sizes - 1) / np.bincount(clients)[pairs[:, 0]]).sum())
    expected = np.count_nonzero(are_neighbours) - repeats
    deviation = np.sqrt(max(0.0, min(expected, max(repeats, 1.0))))
    return bool(changes < max(expected / 2, expected - _DEVIATIONS * deviation))


def _come_early_or_late(kind: Indices, clients: Indices) -> bool:
    """Whether the samples of any kind are nearer to one end of their clients' data than chance explains."""
    sizes, order = np.bincount(clients), np.argsort(clients, kind="stable")
    own = clients[order]
    from_middle = (_ranks_in(own) + 0.5) / sizes[own] - 0.5
    _, kinds, counts = np.unique(kind[order], return_inverse=True, return_counts=True)
    return bool((abs(np.bincount(kinds, from_middle)) > _DEVIATIONS * np.sqrt(counts / 12)).any())


def _spread(places: Indices) -> Indices:
    """Return up to `COMPARED` of these positions. They are drawn: even steps could follow a cycle of classes."""
    return np.sort(seeds.stream("compared samples").permutation(places)[:COMPARED])


def _numbers_of(samples: Source, place: int) -> NDArray[np.float64]:
    """Return the size, the mean and some values of each tensor of a sample."""
    numbers = [np.empty(0)]
    for tensor in tensors_in(samples.read(np.array([place]), 0)):
        values = tensor.detach().to_dense().flatten().cpu().real.double().nan_to_num().numpy()
        chosen = values[evenly_spread(len(values), _NUMBERS)]
        numbers.append(np.r_[len(values), values.sum() / max(1, len(values)), np.resize(chosen, _NUMBERS)])
    return np.concatenate(numbers)


def _differ(rows: NDArray[np.float64], first: int) -> bool:
    """Whether the ``first`` rows have higher or lower values than the others in any column (Mann-Whitney test)."""
    ranks = np.column_stack(
        [
            np.searchsorted(ordered, column, "left") + np.searchsorted(ordered, column, "right")
            for ordered, column in zip(np.sort(rows, axis=0).T, rows.T, strict=True)
        ]
    )
    deviation = ranks.std(0) * np.sqrt((len(rows) - first) / (first * (len(rows) - 1)))
    is_beyond_chance = abs(ranks[:first].mean(0) - ranks.mean(0)) > _DEVIATIONS * deviation + 1e-9
    is_apart = (rows[:first].max(0) < rows[first:].min(0)) | (rows[:first].min(0) > rows[first:].max(0))
    return bool(is_beyond_chance.any() or (is_apart.any() and min(first, len(rows) - first) >= 4))
