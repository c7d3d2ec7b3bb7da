"""Where samples come from: `Samples` are tensors in memory, and `Items` are read from a Dataset when needed."""

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property
from operator import itemgetter
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.tasks.profile import EXAMPLES, FEW
from manyhands.tasks.samples.batches import (
    Collate,
    are_classes,
    is_flat,
    leaves,
    map_leaves,
    map_tensors,
    stack,
    target_key,
    targets_of,
)
from manyhands.tasks.samples.spelling import listed
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import bytes_of, tensor_of, to_device
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_code import in_one_line

Indices = NDArray[np.int64]

PROBED = 16
"""items from which a Dataset is recognised, and with which its list of labels is checked"""
AT_ONCE = 64
"""items that are read together in a pass over all of them"""


class Source(ABC):
    """Samples that can be read by their positions."""

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    def read(self, places: Indices, seed: int) -> Any:
        """The batch of the samples at these positions; ``seed`` is that of their random changes, if there are any."""

    @abstractmethod
    def example(self, count: int) -> Any:
        """A batch of the first samples, which repeat if there are fewer."""

    @abstractmethod
    def select(self, places: Indices) -> "Source":
        """The samples at these positions."""

    @abstractmethod
    def labels(self, *, read: bool = False) -> Indices | None:
        """The targets, int64 [n]; None if they are no classes, or unknown unless it may ``read`` all samples."""

    def all_targets(self, *, read: bool = False) -> Tensor | None:
        """The targets in any form, [n, …]; None if they are no tensor, or unknown unless it may ``read`` them."""
        return None

    @property
    @abstractmethod
    def digest(self) -> str:
        """A short text that is the same for the same samples."""

    @property
    @abstractmethod
    def in_memory(self) -> "Samples":
        """All samples as tensors; raises UserError unless they are inputs and targets of one shape each."""

    def trial_batch(self, places: Indices) -> Any:
        """A batch of the samples at ``places``, which may repeat. Beyond the first few, any sample can stand in."""
        return self.read(places % len(self), 0)

    def first(self, count: int) -> "Source":
        """The first ``count`` samples, or all if there are fewer."""
        return self.select(np.arange(min(count, len(self))))

    def parts(self, size: int) -> "Sequence[Source]":
        """The samples in parts of ``size``, the last of which may be smaller."""
        return [self.between(start, min(start + size, len(self))) for start in range(0, len(self), size)]

    def between(self, start: int, stop: int) -> "Source":
        """The samples from one position to before another."""
        return self.select(np.arange(start, stop))

    def to(self, device: torch.device) -> "Source":
        """The samples on a device, if they are in memory."""
        return self


class NoData(Source):
    """In a task that has only a model, for the server of sites."""

    digest = "no data"

    def __len__(self) -> int:
        return 0

    def __repr__(self) -> str:
        return "NO_DATA"

    def read(self, places: Indices, seed: int) -> Any:
        return self.in_memory

    def example(self, count: int) -> Any:
        return self.in_memory

    def select(self, places: Indices) -> "Source":
        return self

    def labels(self, *, read: bool = False) -> Indices | None:
        return None

    @property
    def in_memory(self) -> "Samples":
        raise UserError("this needs samples, but the task has none: give it train= and test=")


NO_DATA = NoData()


@dataclass(frozen=True, eq=False)
class Samples(Source):
    """Inputs and their targets, as tensors in memory. The targets are classes, or whatever else the loss takes."""

    inputs: Tensor
    """[n, …]: images uint8 [n, C, H, W], or float32 or whole numbers (such as tokens) of any shape"""
    targets: Tensor
    """[n, …]: whole numbers as int64, others as float32"""
    extra: tuple[Tensor, ...] = ()
    """[n, …] each: what the model takes after the inputs, such as a padding mask"""

    def __post_init__(self) -> None:
        tensors = *self.all_inputs, self.targets
        if not all(tensor.dim() and len(tensor) == len(self.targets) > 0 for tensor in tensors):
            shapes = " and ".join(str(list(one.shape)) for one in self.all_inputs)
            raise UserError(
                f"inputs {shapes} and targets {list(self.targets.shape)} must have the same number of samples, "
                "at least one"
            )
        inputs, *extra = (one.float() if one.is_floating_point() else one for one in self.all_inputs)
        targets = self.targets.float() if self.targets.is_floating_point() else self.targets.long()
        for name, value in {"inputs": inputs, "targets": targets, "extra": tuple(extra)}.items():
            object.__setattr__(self, name, value)

    def __len__(self) -> int:
        return len(self.targets)

    @property
    def all_inputs(self) -> tuple[Tensor, ...]:
        """The inputs and the extra ones, in the order in which the model takes them."""
        return self.inputs, *self.extra

    @property
    def digest(self) -> str:
        """A short text that is the same for the same samples."""
        text = hashlib.sha256()
        for tensor in self.all_inputs:
            text.update(repr((tensor.dtype, tensor.shape)).encode())
        for tensor in (*self.all_inputs, self.targets):
            text.update(tensor.cpu().contiguous().numpy().data)
        return text.hexdigest()[:16]

    def each(self, change: Callable[[Tensor], Tensor]) -> "Samples":
        """The samples with all their tensors changed in the same way."""
        return Samples(change(self.inputs), change(self.targets), tuple(map(change, self.extra)))

    def first(self, count: int) -> "Samples":
        """The first ``count`` samples, or all if there are fewer, as views."""
        return self.between(0, count)

    def select(self, places: Indices) -> "Samples":
        index = torch.from_numpy(places).to(self.targets.device)
        return self.each(lambda tensor: tensor[index])

    def read(self, places: Indices, seed: int) -> tuple[Tensor, ...]:
        index = to_device(torch.from_numpy(places), self.targets.device)
        return tuple(tensor.index_select(0, index) for tensor in (*self.all_inputs, self.targets))

    def example(self, count: int) -> tuple[Tensor, ...]:
        return self.read(np.arange(count) % len(self), 0)

    def labels(self, *, read: bool = False) -> Indices | None:
        return self.targets.cpu().numpy() if are_classes(self.targets) else None

    def all_targets(self, *, read: bool = False) -> Tensor:
        return self.targets

    def to(self, device: torch.device) -> "Samples":
        return self.each(lambda tensor: tensor.to(device))

    @property
    def in_memory(self) -> "Samples":
        return self

    def between(self, start: int, stop: int) -> "Samples":
        return self.each(itemgetter(slice(start, stop)))

    @classmethod
    def of(cls, data: Any) -> Self:
        """Make samples from tensors or arrays (inputs, targets), or from a map-style Dataset of such pairs.

        If the model takes several inputs, all of them come before the targets. Samples are returned as they are. Raises
        UserError if `data` is something else or its items differ in shape.
        """
        if isinstance(data, cls):
            return data
        if isinstance(data, tuple) and len(data) > 1:
            inputs, *extra, targets = map(as_tensor, data)
        elif hasattr(data, "__getitem__") and hasattr(data, "__len__") and not isinstance(data, (str, Tensor)):
            if len(data) == 0:
                raise UserError("the Dataset is empty: it must have at least one sample")
            inputs, *extra, targets = _stack(data)
        else:
            raise UserError(f"samples must be (inputs, targets) or a Dataset of pairs, not {type(data).__name__}")
        return cls(inputs, targets, tuple(extra))


def _stack(dataset: Any) -> list[Tensor]:
    items = [dataset[index] for index in range(len(dataset))]
    if not all(isinstance(item, (tuple, list)) and len(item) == max(2, len(items[0])) for item in items):
        raise UserError("the items of a Dataset must be pairs (input, target), or all have the same number of inputs")
    try:
        return [torch.stack(list(map(as_tensor, values))) for values in zip(*items, strict=True)]
    except RuntimeError as error:
        raise UserError(f"the items of a Dataset must all have the same shape: {error}") from None


def as_tensor(value: Any) -> Tensor:
    """A tensor of real numbers; raises UserError if the value is something else."""
    if not isinstance(value, (Tensor, np.ndarray, np.generic, int, float, list, tuple)):
        raise UserError(f"inputs and targets must be tensors, arrays or numbers, not {type(value).__name__}")
    try:
        tensor = tensor_of(value)
        if tensor.layout != torch.strided:
            raise TypeError("sparse tensors are not supported: use to_dense, or a Dataset with collate=")
        if tensor.is_complex():
            raise TypeError("complex numbers are not supported: use torch.view_as_real")
        return tensor.detach() if tensor.requires_grad else tensor
    except (TypeError, ValueError, RuntimeError) as error:
        raise UserError(
            "samples must be (inputs, targets), or (inputs, more inputs, targets), each of them a tensor or an array "
            f"of numbers: {error}"
        ) from None


@dataclass(frozen=True, eq=False)
class Columns:
    """A dataset of tensors in any structure, such as a dict. Row i of each belongs to item i."""

    tensors: Any

    def __len__(self) -> int:
        return len(next(leaves(self.tensors))[1])

    def __getitem__(self, rows: int | Tensor) -> Any:
        return map_tensors(itemgetter(rows), self.tensors)

    @property
    def targets(self) -> Any:
        return targets_of(self.tensors)


@dataclass(frozen=True, eq=False)
class Items(Source):
    """The items of a map-style Dataset or a sequence. They are read each time that a batch needs them."""

    dataset: Any
    places: Indices
    """of these items in the dataset"""
    collate: Collate | None = None
    """default: `batches.stack`"""
    name: str = "the dataset"
    """in messages"""
    keeps_collate: bool = False
    """whether ``collate`` is meant for just these items, so that the task's does not replace it"""
    convert: Callable[[Any], Any] | None = None
    """changes each batch after ``collate``; the digest is that of the unchanged items"""
    seeds_each: bool = False
    """whether each item has random numbers of its own, so that it changes in the same way in every part of a batch"""
    _examples: dict[int, Any] = field(default_factory=dict, init=False, repr=False)
    """by size. They go to other processes with the source, which then need not open data that are not their own"""

    def __len__(self) -> int:
        return len(self.places)

    def forget(self) -> None:
        """Forget all that has been read, because the dataset may have been changed in place."""
        self._examples.clear()
        for name in ("_labels", "_read_targets", "repeats", "is_random", "in_memory"):
            vars(self).pop(name, None)

    def select(self, places: Indices) -> "Items":
        selected = replace(self, places=self.places[places])
        if (labels := vars(self).get("_labels")) is not None:
            vars(selected)["_labels"] = labels[places]
        return selected

    def read(self, places: Indices, seed: int) -> Any:
        """Raises UserError, which names the item and the line of your code, if that fails."""
        batch = self._read(self.places[places], seed)
        return self.convert(batch) if self.convert else batch

    def _read(self, rows: Indices, seed: int) -> Any:
        if isinstance(self.dataset, Columns) and self.collate is None:
            return self.dataset[torch.from_numpy(rows)]
        if self.seeds_each:
            return self._read_part(rows.tolist(), seed)
        with seeds.seeded(seed):
            return self._batch(self._items(rows.tolist()), rows.tolist())

    def _read_part(self, rows: list[int], seed: int) -> Any:
        """Read a part of a total batch. Seeding each item is slow, so it begins only when an item is random."""
        with seeds.seeded(seeds.of_sample(seed, -1 - rows[0])):  # the other parts get the same ``seed``
            if not vars(self).get("_draws"):
                before = seeds.global_state()
                items = self._items(rows)
                if seeds.global_state() == before:
                    return self._batch(items, rows)
                vars(self)["_draws"] = True
                return self._read_part(rows, seed)
            items = []
            for row in rows:
                with seeds.seeded(seeds.of_sample(seed, row)):
                    items += self._items([row])
            return self._batch(items, rows)

    def _items(self, rows: list[int]) -> list[Any]:
        if callable(several := getattr(self.dataset, "__getitems__", None)):
            try:
                return list(several(rows))
            except Exception as error:
                for row in rows:
                    self.item(row)  # to name the one that fails
                raise UserError(f"items {rows} of {self.name} cannot be read: {in_one_line(error)}") from error
        return [self.item(row) for row in rows]

    def item(self, row: int) -> Any:
        """The item in a row of the dataset."""
        try:
            return self.dataset[row]
        except Exception as error:
            raise UserError(f"item {row} of {self.name} cannot be read: {in_one_line(error)}") from error

    def _batch(self, items: list[Any], rows: list[int]) -> Any:
        if self.collate is None:
            try:
                return stack(items, rows)
            except UserError as error:
                raise UserError(f"in {self.name}, {error}") from None
        try:
            # A function that pads or pops in place must not change the items of a list for good.
            return self.collate(map_leaves(_copied, items) if isinstance(self.dataset, list) else items)
        except Exception as error:
            some = listed(map(str, rows), 8)
            raise UserError(f"collate fails for the items {some} of {self.name}: {in_one_line(error)}") from error

    def example(self, count: int) -> Any:
        if count not in self._examples:
            self._examples[count] = self.read(np.arange(count) % len(self), 0)
        return deepcopy(self._examples[count])

    def trial_batch(self, places: Indices) -> Any:
        """Reuses the examples of the profiling if it can, because reading may advance a generator of the dataset."""
        places = places % EXAMPLES
        if all(_has_rows(self.example(count), count) for count in ((FEW, EXAMPLES) if self.collate else (EXAMPLES,))):
            return map_tensors(itemgetter(torch.from_numpy(places)), self.example(EXAMPLES))
        rows = self.places[np.arange(EXAMPLES) % len(self)]
        with seeds.seeded(0):  # each item is read once, so that its copies have the same random changes
            items = self._items(rows.tolist())
            batch = self._batch([map_leaves(_copied, items[place]) for place in places], rows[places].tolist())
        return self.convert(batch) if self.convert else batch

    def labels(self, *, read: bool = False) -> Indices | None:
        if read and self._labels is None:
            vars(self)["_labels"] = self._read_labels()
        return self._labels

    def all_targets(self, *, read: bool = False) -> Tensor | None:
        if not (is_read_lazily(self) or self.convert):
            targets = self.dataset.targets
            return targets[torch.from_numpy(self.places)] if isinstance(targets, Tensor) else None
        return self._read_targets if read or "_read_targets" in vars(self) else None

    @cached_property
    def _read_targets(self) -> Tensor | None:
        rows: list[Tensor] = []
        with terminal.bar("reading labels", len(self), "items") as bar:
            for place in range(len(self)):  # one by one, or collate could mix them
                row = targets_of(self.read(np.array([place]), 0))
                if not isinstance(row, Tensor) or row.dim() not in (1, 2) or len(row) != 1:
                    return None
                if rows and row.shape != rows[0].shape:
                    return None
                rows.append(row)
                bar.move(place + 1)
        return torch.cat(rows)

    @cached_property
    def _labels(self) -> Indices | None:
        """The labels that the dataset lists, if some items confirm them: it may change them when it reads an item."""
        listed = listed_labels(self.dataset)
        if listed is None:
            return None
        labels: Indices = listed[self.places]
        return labels if all(self._label(place) == labels[place] for place in self.probed) else None

    def _read_labels(self) -> Indices | None:
        found = np.empty(len(self), np.int64)
        with terminal.bar("reading labels", len(self), "items") as bar:
            for place in range(len(self)):
                if (label := self._label(place)) is None:
                    return None
                found[place] = label
                bar.move(place + 1)
        return found

    def _label(self, place: int) -> int | None:
        targets = targets_of(self.read(np.array([place]), 0))
        if not are_classes(targets) and self.collate:  # such as MixUp, which makes probabilities of the classes
            with seeds.seeded(0):
                own = targets_of(self._items([int(self.places[place])])[0])
            is_number = isinstance(own, int | np.integer) or (isinstance(own, Tensor) and not own.dim())
            targets = tensor_of(own)[None] if is_number else None
        return int(targets) if are_classes(targets) and len(targets) == 1 else None

    def for_evaluation(self, test: Source) -> "Items":
        """A source for evaluating these items: it collates like ``test`` if their own ``collate`` mixes the classes."""
        mixes = self.collate and not are_classes(targets_of(self.example(2))) and self._label(0) is not None
        if mixes and are_classes(targets_of(test.example(1))):
            return replace(self, collate=getattr(test, "collate", None), keeps_collate=True)
        return self

    @property
    def probed(self) -> list[int]:
        """The positions of a few items, spread evenly."""
        return list(evenly_spread(len(self), PROBED).tolist())

    @cached_property
    def repeats(self) -> bool:
        """Whether the same seed gives the same items. A dataset with a random generator of its own does not."""
        return self._digest_of(self.probed[:4]) == self._digest_of(self.probed[:4])

    @property
    def digest(self) -> str:
        """A digest of all items if they are in memory; otherwise of their number, a few items, and listed labels."""
        if isinstance(self.dataset, Columns | list):
            content = getattr(self.dataset, "tensors", self.dataset)
        else:
            content = self._digest_of(self.probed) if self.repeats else ""
        return digest_of([self.places, content, listed_labels(self.dataset)])

    def _digest_of(self, places: Sequence[int], seed: int = 0) -> str:
        return digest_of([digest_of(self._read(self.places[[place]], seed)) for place in places])

    @cached_property
    def is_random(self) -> bool:
        """Whether items change with the seed, as with augmentation."""
        return self._digest_of(self.probed[:8], 0) != self._digest_of(self.probed[:8], 1)

    @cached_property
    def in_memory(self) -> Samples:
        batches = [self.read(part, start) for start, part in self._pass()]
        shapes = {tuple(tensor.shape[1:] for tensor in batch) if is_flat(batch) else None for batch in batches}
        if len(shapes) > 1 or None in shapes:
            raise UserError(f"the items of {self.name} must be pairs (input, target) of one shape to be kept in memory")
        return Samples.of(tuple(map(torch.cat, zip(*batches, strict=True))))

    def listed(self) -> "Items":
        """Read each item once, and return a source that keeps them in a list."""
        with seeds.seeded(0):
            items = [item for _, part in self._pass() for item in self._items(self.places[part].tolist())]
        return replace(self, dataset=items, places=np.arange(len(items)))

    def _pass(self) -> Iterator[tuple[int, Indices]]:
        for start in range(0, len(self), AT_ONCE):
            yield start, np.arange(start, min(start + AT_ONCE, len(self)))

    def __getattr__(self, name: str) -> Any:
        """Programs may look at the tensors of any task, such as ``task.train.inputs``."""
        if name in ("inputs", "targets", "extra", "all_inputs", "each"):
            return getattr(self.in_memory, name)
        raise AttributeError(name)


def is_read_lazily(source: Source) -> bool:
    """Whether reading a batch runs code of a Dataset or a ``collate``, instead of only indexing tensors."""
    return isinstance(source, Items) and bool(source.collate or not isinstance(source.dataset, Columns))


def evenly_spread(size: int, most: int) -> Indices:
    """Return up to ``most`` positions from all over a sequence of this size, with its first and its last."""
    return np.linspace(0, size - 1, min(most, size)).astype(np.int64)


def _has_rows(batch: Any, count: int) -> bool:
    """Whether a batch consists of tensors with one row for each of ``count`` samples."""
    return all(isinstance(leaf, Tensor) and leaf.shape[:1] == (count,) for _, leaf in leaves(batch))


def _copied(value: Any) -> Any:
    return value.clone() if isinstance(value, Tensor) else deepcopy(value)  # deepcopy copies all that a view is part of


def listed_labels(dataset: Any) -> Indices | None:
    """The classes of all items of a dataset, int64 [n], if it has them in ``.targets`` or in a column."""
    if hasattr(dataset, "column_names"):
        key = target_key(dataset.column_names or ())
        listed = dataset.with_format(None).select_columns(key)[:][key] if key else None
    else:
        listed = next((getattr(dataset, name) for name in ("targets", "labels") if hasattr(dataset, name)), None)
    try:
        labels = np.asarray(listed)
    except TypeError, ValueError, RuntimeError:  # such as rows of different lengths
        return None
    return labels.astype(np.int64) if labels.shape == (len(dataset),) and labels.dtype.kind in "biu" else None


def digest_of(value: Any) -> str:
    """A short text that is the same for the same tensors, numbers and texts, in any structure."""
    text = hashlib.sha256()
    _add(text, value)
    return text.hexdigest()[:16]


def _add(text: "hashlib._Hash", value: Any, depth: int = 3) -> None:
    """Add the content of a value to a digest; of objects, their attributes."""
    for path, leaf in leaves(value):
        if isinstance(leaf, Tensor):
            text.update(f"{path} {leaf.dtype} {leaf.shape}".encode())
            text.update(bytes_of(leaf).cpu().numpy().data)
        elif isinstance(leaf, np.ndarray) and leaf.dtype.kind != "O":
            text.update(leaf.tobytes())
        elif isinstance(leaf, str | bytes | int | float | np.generic):
            text.update(f"{path} {leaf!r}".encode())
        elif depth and isinstance(attributes := getattr(leaf, "__dict__", None), Mapping):
            _add(text, dict(attributes), depth - 1)
