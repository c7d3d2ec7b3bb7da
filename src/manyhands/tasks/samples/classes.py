"""Gives each class the same number in all datasets of a task.

An ``ImageFolder`` numbers the folders that it finds, so 1 can be "green" for training and "red" for the test. The names
decide. Datasets that do not name their classes keep their numbers.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from manyhands.tasks.samples.batches import target_key, targets_of
from manyhands.tasks.samples.data import ClientDatasets, ItemStream, class_names
from manyhands.tasks.samples.sources import PROBED, Indices, Items, NoData, Source, evenly_spread, listed_labels
from manyhands.tasks.samples.spelling import listed
from manyhands.utils import seeds
from manyhands.utils.errors import UserError

Numbering = dict[str, int]
"""the number of each class in one dataset, by name; empty if the dataset has no names"""


class Alignment(NamedTuple):
    """The result of `align`."""

    classes: tuple[str, ...]
    """in the order of their numbers; empty if they have no names"""
    changed: dict[str, Source]
    """the parts of the data that have got other numbers"""
    notes: tuple[str, ...]
    """for `Task.notes`"""


@dataclass(frozen=True, eq=False)
class Renumbered:
    """A dataset whose items have other class numbers."""

    original: Any
    classes: tuple[str, ...]
    owners: Indices
    """for each item, its entry in ``changes`` [n]"""
    changes: Sequence[Mapping[int, int]]
    """for each dataset in ``original``, the new number of each class that gets one"""
    targets: Indices | None
    """the new class of each item [n], if the datasets list their classes"""

    def __len__(self) -> int:
        return len(self.owners)

    def __getitem__(self, row: int) -> Any:
        item, change = self.original[row], self.changes[self.owners[row]]
        if not change or (number := _class_of(item)) not in change:
            return item
        old = targets_of(item)
        new = torch.full_like(old, change[number]) if isinstance(old, Tensor) else type(old)(change[number])
        if isinstance(item, Mapping):
            return {**item, target_key(item): new}
        parts = [*item[:-1], new]
        return type(item)(*parts) if hasattr(item, "_fields") else type(item)(parts)


def align(parts: Mapping[str, Source], chosen: Sequence[str]) -> Alignment:
    """Number the classes of the ``parts`` train, validation and test alike.

    If ``chosen``, the user's ``classes=``, has all their names, it gives the order. Otherwise it renames the numbers.
    Raises UserError if it can do neither.
    """
    numberings = {name: [_numbering(leaf) for leaf in _leaves(_dataset_of(part))] for name, part in parts.items()}
    trained = {name for numbering in numberings["train"] for name in numbering}
    notes = []
    for part, own in list(numberings.items()):
        names = {name for numbering in own for name in numbering}
        if names and not (names <= set(chosen) or names & trained):  # such as other people, or another language
            del numberings[part]
            if trained:
                notes.append(f"{part}= has none of the classes of train=, so its classes count by their numbers")
    named = [numbering for own in numberings.values() for numbering in own if numbering]
    classes = _common_order(named, chosen)
    if chosen and classes != tuple(chosen):
        notes += _misleading_names(classes, chosen)
    if _agree(named) and classes != tuple(chosen):
        return Alignment(classes, {}, tuple(notes))
    if chosen and len(classes) > len(chosen):
        if not _are_synonyms(named, len(chosen)):
            raise UserError(f"the data have {len(classes)} classes: list them all in classes=, {listed(classes)}")
        return Alignment(tuple(chosen), {}, tuple(notes))

    attempts: dict[str, Source | None] = {}
    numbers = {name: number for number, name in enumerate(classes)}
    for part, own in numberings.items():
        changes = [{old: numbers[name] for name, old in one.items() if old != numbers[name]} for one in own]
        if any(changes):
            attempts[part] = _renumbered(parts[part], own, changes, classes)
    changed = {part: source for part, source in attempts.items() if source is not None}
    failed = attempts.keys() - changed.keys()
    if "train" in failed or (failed and _agree(named)):  # changing the others could separate data that agree
        changed, failed = {}, set(attempts)

    for part in parts:
        is_unnamed = not any(numberings.get(part, ())) and not isinstance(parts[part], NoData)
        check = f"check that they count from 0 in the order {listed(classes)}"
        if part in changed:
            notes.append(f"the classes of {part}= are matched by name, and numbered as {listed(classes)}")
        elif part in failed:
            notes.append(f"{part}= lists its classes differently, and the run cannot renumber its targets: {check}")
        elif changed and is_unnamed:
            notes.append(f"the targets of {part}= keep their numbers: {check}")
    return Alignment(() if "train" in failed else classes, changed, tuple(notes))


def _misleading_names(classes: Sequence[str], chosen: Sequence[str]) -> list[str]:
    """A note if the ``chosen`` names, which only rename the numbers, give a class the name of another."""
    known = {name.casefold() for name in classes}
    for name, new_name in zip(classes, chosen, strict=False):
        if new_name.casefold() in known - {name.casefold()} and not new_name.isdigit():
            renamed = f"classes= only renames the numbers, so '{new_name}' is the class '{name}' of the data"
            return [f"{renamed}: use the names of the data, {listed(classes)}"]
    return []


def are_names(classes: Sequence[str]) -> bool:
    """Whether classes are more than their positions."""
    return any(name != str(number) for number, name in enumerate(classes))


def is_composed(source: Source) -> bool:
    """Whether a source takes its samples from other datasets, which may name more classes than it uses."""
    return _is_subset(dataset := _dataset_of(source)) or _is_joined(dataset)


def as_given(source: Source) -> Source:
    """The samples with the class numbers of their own datasets."""
    while isinstance(source, Items) and isinstance(source.dataset, Renumbered):
        source = replace(source, dataset=source.dataset.original)
    return source


# ---- the names in datasets


def _dataset_of(source: Source) -> Any:
    return source.dataset if isinstance(source, Items | ItemStream) else source


def _is_subset(dataset: Any) -> bool:
    """Also true of a subclass, such as one that adds a transform, unless it has its own classes or length."""
    if not isinstance(dataset, Subset) or class_names(dataset):
        return False
    return hasattr(dataset, "dataset") and len(getattr(dataset, "indices", ())) == len(dataset)


def _is_joined(dataset: Any) -> bool:
    """Whether it has the items of its ``datasets``, each after the other. For subclasses, see `_is_subset`."""
    if not isinstance(dataset, ConcatDataset | ClientDatasets) or class_names(dataset):
        return False
    return sum(map(len, getattr(dataset, "datasets", ()))) == len(dataset)


def _leaves(dataset: Any) -> Iterator[Any]:
    """The datasets of which a dataset consists, in their order."""
    if _is_subset(dataset):
        yield from _leaves(dataset.dataset)
    elif _is_joined(dataset):
        for part in dataset.datasets:
            yield from _leaves(part)
    else:
        yield dataset


def _owners_and_labels(dataset: Any) -> tuple[Indices, Indices]:
    """For each item, the position of its dataset among the `_leaves`, and its listed class or else -1."""
    if _is_subset(dataset):
        owners, labels = _owners_and_labels(dataset.dataset)
        rows = np.asarray(dataset.indices, np.int64)
        return owners[rows], labels[rows]
    if _is_joined(dataset):
        parts = [_owners_and_labels(part) for part in dataset.datasets]
        starts = np.cumsum([0, *(len(list(_leaves(part))) for part in dataset.datasets)])
        shifted = [owners + start for (owners, _), start in zip(parts, starts, strict=False)]
        return np.concatenate(shifted), np.concatenate([labels for _, labels in parts])
    known = listed_labels(dataset)
    return np.zeros(len(dataset), np.int64), np.full(len(dataset), -1) if known is None else known


def _numbering(dataset: Any) -> Numbering:
    if isinstance(dataset, Source):
        return {}
    names, stated = class_names(dataset), getattr(dataset, "class_to_idx", None)
    if names and isinstance(stated, Mapping) and stated.keys() == set(names):
        are_merged = len(set(stated.values())) < len(names)
        return {} if are_merged else {name: int(stated[name]) for name in names}
    if not names or len(set(names)) < len(names):
        return {}
    if not all(isinstance(name, str) for name in getattr(dataset, "classes", ())):  # these are the targets themselves
        return {}
    return {name: number for number, name in enumerate(names)}


# ---- one numbering for all


def _agree(numberings: Sequence[Numbering]) -> bool:
    """Whether each number means the same in all datasets that have it."""
    longest = max(numberings, key=len, default={})
    return all(numbering.items() <= longest.items() for numbering in numberings)


def _common_order(numberings: Sequence[Numbering], chosen: Sequence[str]) -> tuple[str, ...]:
    """All classes: in the chosen order, in that of the first dataset that has them all, or else sorted."""
    names = dict.fromkeys(name for numbering in numberings for name in numbering).keys()
    if names <= set(chosen):
        return tuple(chosen)
    complete = next((numbering for numbering in numberings if len(numbering) == len(names)), None)
    return tuple(sorted(names, key=complete.__getitem__ if complete else None))


def _are_synonyms(numberings: Sequence[Numbering], count: int) -> bool:
    """Whether the datasets have different names for the same ``count`` numbers, as two sets of digits may."""
    distinct = {frozenset(numbering.items()): numbering for numbering in numberings}.values()
    names = [name for numbering in distinct for name in numbering]
    return len(names) == len(set(names)) and all(len(numbering) == count for numbering in distinct)


# ---- other numbers


def _renumbered(
    source: Source, numberings: Sequence[Numbering], changes: Sequence[Mapping[int, int]], classes: tuple[str, ...]
) -> Items | None:
    """None unless the targets of the items are the numbers that their datasets list."""
    if not isinstance(source, Items):
        return None
    owners, labels = _owners_and_labels(source.dataset)
    targets = labels.copy()
    for owner, (numbering, change) in enumerate(zip(numberings, changes, strict=True)):
        if not change:
            continue
        rows = np.flatnonzero(owners == owner)
        if not _has_own_numbers(source, rows, labels, numbering, change):
            return None
        targets[rows] = [change.get(label, label) for label in labels[rows].tolist()]
    are_listed = bool((labels >= 0).all())
    return replace(
        source, dataset=Renumbered(source.dataset, classes, owners, changes, targets if are_listed else None)
    )


def _has_own_numbers(
    source: Items, rows: Indices, labels: Indices, numbering: Numbering, change: Mapping[int, int]
) -> bool:
    """Whether the items in these rows have the targets that their dataset lists. The user may have changed them."""
    numbers, firsts = np.unique(labels[rows], return_index=True)
    if not set(numbers[numbers >= 0].tolist()) <= set(numbering.values()):
        return False
    probed = rows[firsts[np.isin(numbers, list(change))]]
    if not len(probed):
        probed = rows[evenly_spread(len(rows), PROBED)]
    for row in probed[:PROBED].tolist():
        with seeds.seeded(0):
            number = _class_of(source.item(row))
        if number is None or number > max(numbering.values()) or labels[row] not in (-1, number):
            return False
    return True


def _class_of(item: Any) -> int | None:
    """The target of an item, if that is a whole number."""
    target = targets_of(item) if isinstance(item, Mapping | tuple | list) else None
    if isinstance(target, Tensor):
        return int(target) if target.numel() == 1 and not target.is_floating_point() else None
    return int(target) if isinstance(target, int | np.integer) else None
