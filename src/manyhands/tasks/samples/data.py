"""Turns the data that users have into sources: tensors, tables, Datasets, DataLoaders, streams, or one for each client.

pandas and the datasets of Hugging Face are recognised by what their objects can do.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate, chain
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils import data as torch_data

from manyhands.tasks.keras_models import is_of_keras
from manyhands.tasks.plugins import tabular
from manyhands.tasks.samples.batches import TARGETS, Collate, is_flat, leaves, target_key, tensors_in
from manyhands.tasks.samples.frames import FrameConverter, Tables, has_frame, is_frame
from manyhands.tasks.samples.loaders import Loaders
from manyhands.tasks.samples.sources import (
    Columns,
    Indices,
    Items,
    Samples,
    Source,
    as_tensor,
    digest_of,
    listed_labels,
)
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.machine.machine_memory import check_memory
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_code import in_one_line


@dataclass(frozen=True)
class DataPart:
    """One part of a task's data, and what else has come with it."""

    source: Source
    clients: dict[str, int] = field(default_factory=dict)
    """if each has its own dataset: their numbers of samples by name, in the order of the source"""
    classes: tuple[str, ...] = ()
    """their names, if the data have them"""
    loader: Loaders | None = None
    notes: tuple[str, ...] = ()
    """for `Task.notes`"""
    tables: Tables = field(default_factory=Tables)
    batch_size: int | None = None
    """of its DataLoader; the smallest, if each client has one"""


@dataclass(frozen=True)
class Conversion:
    """How the data of one task are read."""

    collate: Collate | None = None
    has_step: bool = False
    """whether the user's own step takes the batches, so that nothing may be converted"""
    words: tuple[str, ...] = ()
    """the classes, if the targets of tables are words"""
    tables: Tables = field(default_factory=Tables)
    takes_inputs: Callable[[int], bool] | None = None
    """whether the model takes a list of so many inputs"""

    def all(self, given: Mapping[str, Any], classes: Sequence[str], listed: Sequence[str] = ()) -> dict[str, DataPart]:
        """The parts of a task's data by name: train, test and perhaps validation. Raises UserError for other things.

        ``listed``: the parts that are lists with a pair of tensors for each client.
        """
        clients = {name: _clients(data, name in listed) for name, data in given.items()}
        opened = {
            name: {client: _open(data, client) for client, data in (clients[name] or {name: given[name]}).items()}
            for name in given
        }
        words = sorted({word for datasets in opened.values() for data in datasets.values() for word in _words(data)})
        ordered = tuple(classes or words) if words else ()
        if any(map(has_frame, training := opened["train"].values())):
            tables = self._frames.fitted(training, ordered, self.has_step)
        else:
            tables = replace(self.tables, model=None)  # only fitting needs the model
        if classes and not tables.classes and (unknown := sorted(set(words) - set(classes))):
            raise UserError(f"the target '{unknown[0]}' is not among the classes {', '.join(classes)}")
        conversion = replace(self, words=ordered, tables=tables)
        parts = {}
        for name, datasets in opened.items():
            if clients[name]:
                parts[name] = conversion._joined(name, clients[name], datasets)
            else:
                parts[name] = conversion._one(datasets[name], name)
        return parts | {"train": replace(parts["train"], tables=tables)}

    @property
    def _frames(self) -> FrameConverter:
        """The converter of DataFrames. It imports the tabular plug-in, so use it only if the data have one."""
        return tabular().frame_converter(self.tables)

    # ---- one dataset

    def _one(self, data: Any, name: str) -> DataPart:
        if isinstance(data, Source):
            if isinstance(data, Items) and not data.keeps_collate and self.collate not in (None, data.collate):
                data = replace(data, collate=self.collate)
            return DataPart(data)
        if hasattr(data, "as_numpy_iterator"):
            raise UserError(
                f"{name}= is a tf.data.Dataset, but workers need single samples: for a batched one, write "
                f"{name}=tuple(map(np.concatenate, zip(*dataset.as_numpy_iterator())))"
            )
        if is_of_keras(data):
            raise UserError(
                f"{name}= is a PyDataset or a generator of Keras, but workers need single samples: give arrays (x, y) "
                "or a Dataset of torch, and give Keras' random layers as augmentation="
            )
        if isinstance(data, torch_data.DataLoader):
            return self._of_loader(data, name)
        if _is_stream(data):
            return DataPart(ItemStream(data, self, name), classes=class_names(data))
        dataset, places = self.dataset(data, name), None
        while type(dataset) is torch_data.Subset:
            indices = np.asarray(dataset.indices, np.int64)
            dataset, places = self.dataset(dataset.dataset, name), indices if places is None else indices[places]
        if not len(dataset if places is None else places):
            raise UserError(f"{name}= is empty: it must have at least one sample")
        source = self._in_memory(dataset) or Items(dataset, np.arange(len(dataset)), self.collate, f"{name}=")
        return DataPart(source if places is None else source.select(places), classes=self.words or class_names(dataset))

    def _in_memory(self, dataset: Any) -> Samples | None:
        """Inputs and targets that are in memory anyway, as tensors."""
        if self.collate or self.has_step:
            return None
        if isinstance(dataset, Columns):
            return Samples.of(tuple(dataset.tensors)) if is_flat(dataset.tensors) else None
        with suppress(UserError):
            return Samples.of(dataset) if isinstance(dataset, list) else None
        return None

    def _of_loader(self, loader: "torch_data.DataLoader[Any]", name: str) -> DataPart:
        if loader.batch_sampler is None:
            raise UserError(f"the DataLoader of {name}= has no batch_size: give one whose items are single samples")
        own: Collate | None = loader.collate_fn
        if own is torch_data.default_collate and (
            not self.has_step or type(loader.dataset) is torch_data.TensorDataset
        ):
            own = None  # a step of the user's own must get lists as torch collates them
        dataset, sampler = loader.dataset, getattr(loader.batch_sampler, "sampler", loader.batch_sampler)
        if isinstance(loader.batch_sampler, Sequence):
            sampler = list(chain.from_iterable(loader.batch_sampler))
        if isinstance(sampler, torch_data.SubsetRandomSampler | Sequence):  # these choose the samples
            dataset = torch_data.Subset(dataset, list(getattr(sampler, "indices", sampler)))
        data = replace(self, collate=self.collate or own)._one(dataset, name)
        data = replace(data, batch_size=getattr(loader.batch_sampler, "batch_size", None))
        if own not in (None, torch_data.default_collate) and not name.startswith("train"):
            data = _collated(data, own)
        return replace(data, loader=Loaders.of(loader, name) if name.startswith("train") else None)

    def dataset(self, data: Any, name: str) -> Any:
        """Anything with a length and items."""
        if type(data) is torch_data.TensorDataset:
            data = data.tensors
        elif is_frame(data):
            data = self._of_table(data, name)
        elif isinstance(data, list) and len(data) == 2 and not self.collate and _are_columns(*data):
            data = tuple(data)
        if isinstance(data, tuple) and data:
            if has_frame(data):
                data = self._frames.converted(data, f"{name}=")
            if self._has_lists_of_columns(data):
                return self._of_lists(data)
            return _checked(Columns((*map(self._column, data[:-1]), self._column(data[-1], targets=True))), name)
        if isinstance(data, Mapping) and data:
            return _checked(Columns(self._column(data)), name)
        if isinstance(data, Tensor | np.ndarray) and self.has_step:
            return Columns(as_tensor(data))
        if not (hasattr(data, "__getitem__") and hasattr(data, "__len__")) or isinstance(
            data, str | Tensor | np.ndarray
        ):
            raise UserError(
                f"{name}= must be (inputs, targets), a dict of tensors, a table, a Dataset or a DataLoader, "
                f"not {type(data).__name__}"
            )
        return data

    def _has_lists_of_columns(self, data: tuple[Any, ...]) -> bool:
        """Whether inputs or targets are a list of equally long arrays, and not one array for each sample."""
        lists = [part for part in data if isinstance(part, list | tuple)]
        if len(data) != 2 or not lists or not all(part and getattr(part[0], "ndim", 0) for part in lists):
            return False
        rows = len(lists[0][0])
        if any(getattr(array, "shape", ())[:1] != (rows,) for _, array in leaves(data)):
            return False
        samples = {len(part) if isinstance(part, list | tuple) else rows for part in data}
        if len(samples) > 1 or any(len({array.shape for array in part}) > 1 for part in lists):
            return True
        are_inputs_listed = isinstance(data[0], list | tuple)
        return bool(are_inputs_listed and self.takes_inputs and self.takes_inputs(len(data[0])))

    def _of_lists(self, data: tuple[Any, ...]) -> Columns:
        """Several inputs or targets as Keras has them, such as ``([x1, x2], y)``."""
        inputs, targets = (part if isinstance(part, list | tuple) else [part] for part in data)
        columns = [self._column(part, targets=True) for part in targets]
        return Columns((*map(self._column, inputs), columns if len(columns) > 1 else columns[0]))

    def _of_table(self, table: Any, name: str) -> Any:
        if self.has_step:
            return {column: table[column] for column in table.columns}
        if (key := self._frames.target_in(table)) is None:
            raise UserError(
                f"the table of {name}= has no column called {', '.join(TARGETS)}: "
                "write (table.drop(columns=NAME), table[NAME])"
            )
        return table.drop(columns=key), table[key]

    def _column(self, value: Any, targets: bool = False) -> Any:
        """The tensor of a column, of a table, or of each in a dict."""
        if isinstance(value, Mapping):
            return {key: self._named_column(key, part, key == target_key(value)) for key, part in value.items()}
        if targets and (words := _words_in(value)):
            numbers = {word: number for number, word in enumerate(self.words)}
            return torch.tensor([numbers[word] for word in words], dtype=torch.int64, device="cpu")
        if is_frame(value):
            columns = [self._named_column(name, value[name]) for name in value.columns]
            whole = not any(column.is_floating_point() or column.dtype == torch.bool for column in columns)
            return torch.stack([column.long() if whole else column.float() for column in columns], dim=1)
        if hasattr(value, "to_numpy"):
            if (missing := np.flatnonzero(value.isna())).size and value.to_numpy().dtype.kind != "f":
                raise _MissingValue(f"row {missing[0]} has no value")
            value = np.array(value.to_numpy())  # a copy that can be written to
        return as_tensor(value)

    def _named_column(self, name: Any, value: Any, targets: bool = False) -> Any:
        try:
            return self._column(value, targets)
        except UserError as error:
            reason = error if isinstance(error, _MissingValue) else "it must have numbers, equally many in each row"
            raise UserError(f"the column {name!r} cannot be used: {reason}") from None

    # ---- one dataset for each client

    def _joined(self, name: str, given: Mapping[str, Any], opened: Mapping[str, Any]) -> DataPart:
        parts = {client: self._one(data, f"{name}[{client!r}]") for client, data in opened.items()}
        sources = {client: part.source.first(len(part.source)) for client, part in parts.items()}
        first, sizes = next(iter(parts.values())), {client: len(source) for client, source in sources.items()}
        first = replace(first, batch_size=min(filter(None, (part.batch_size for part in parts.values())), default=None))
        first = replace(first, loader=Loaders.joined([part.loader for part in parts.values()], list(sizes.values())))
        has_streams = any(isinstance(part.source, ItemStream) for part in parts.values())
        if has_streams and any(part.classes != first.classes for part in parts.values()):
            raise UserError(f"the IterableDatasets of {name}= have different classes: number them in the same way")
        if has_streams:
            note = f"the IterableDatasets of the clients in {name}= were read once, to their end"
            first = replace(first, notes=(note,))
        tensors = [source for source in sources.values() if isinstance(source, Samples)]
        if len(tensors) == len(sources) and not any(map(callable, given.values())):
            return replace(first, source=_concatenated(tensors, list(sources), name), clients=sizes)
        clients = [
            ClientDataset(source, self, client, given[client] if callable(given[client]) else None)
            for client, source in sources.items()
        ]
        collates = [source.collate for source in sources.values() if isinstance(source, Items)]
        differ = len({getattr(one, "__qualname__", type(one)) for one in collates}) > 1
        if differ and not self.collate:
            raise UserError(
                f"the DataLoaders of {name}= differ in their collate_fn: give the task one collate= for all"
            )
        collate = self.collate if differ else next(iter(collates), None)
        keeps = not differ and getattr(first.source, "keeps_collate", False)
        if other := next((client for client, own in sources.items() if _collates_unlike(own, collate)), None):
            raise UserError(
                f"all clients in {name}= share one collate_fn, but that of '{other}' gives other batches: move what "
                "differs into its Dataset"
            )
        joined = ClientDatasets(clients)
        return replace(first, source=Items(joined, np.arange(len(joined)), collate, f"{name}=", keeps), clients=sizes)


def _collates_unlike(source: Source, collate: Collate | None) -> bool:
    """Whether another function makes another batch of the first items. Names do not tell lambdas or partials apart."""
    if not isinstance(source, Items) or source.collate in (None, collate):
        return False
    return digest_of(source.example(2)) != digest_of(replace(source, collate=collate).example(2)) and source.repeats


def _collated(data: DataPart, collate: Collate | None) -> DataPart:
    """Test or validation data with the ``collate_fn`` of their DataLoader, whatever the task has."""
    source = data.source
    return (
        replace(data, source=replace(source, collate=collate, keeps_collate=True))
        if isinstance(source, Items)
        else data
    )


def _clients(data: Any, are_pairs_of_clients: bool) -> dict[str, Any]:
    """The datasets by name, if the data are several."""
    if isinstance(data, Mapping) and data and all(map(_is_whole, data.values())):
        return {str(name): own for name, own in data.items()}
    if not isinstance(data, list | tuple) or not data:
        return {}
    several = all(_is_dataset(own) or callable(own) for own in data) or (
        isinstance(data, list) and (all(map(is_frame, data)) or are_pairs_of_clients)
    )
    return {str(number): own for number, own in enumerate(data)} if several else {}


def _open(data: Any, client: str) -> Any:
    """The data, or what a function returns that opens them."""
    if not callable(data) or _is_dataset(data):
        return data
    try:
        with seeds.seeded(0):
            return data()
    except Exception as error:
        raise UserError(f"the dataset '{client}' cannot be opened: {in_one_line(error)}") from error


def _are_columns(inputs: Any, targets: Any) -> bool:
    """Whether two things are inputs and their targets, and cannot be two items."""
    return getattr(inputs, "ndim", 0) > getattr(targets, "ndim", 0) > 0 and len(inputs) == len(targets)


def _is_dataset(data: Any) -> bool:
    """Whether it can only be a dataset, and not an item of one."""
    own = isinstance(data, Source | torch_data.Dataset | torch_data.DataLoader)
    return own or (hasattr(data, "column_names") and hasattr(data, "features"))


def _is_whole(data: Any) -> bool:
    """Whether a value in a dict is a dataset, and not a column."""
    if isinstance(data, list):
        return bool(data) and isinstance(data[0], Mapping | tuple)
    if isinstance(data, tuple):
        return len(data) > 1 and all(hasattr(part, "__len__") for part in data)
    plain = hasattr(data, "__getitem__") and not hasattr(data, "ndim") and not isinstance(data, str)
    return plain or _is_dataset(data) or is_frame(data) or callable(data)


def _is_stream(data: Any) -> bool:
    if isinstance(data, torch_data.IterableDataset):
        return True
    return isinstance(data, Iterable) and not (hasattr(data, "__getitem__") and hasattr(data, "__len__"))


def _words(data: Any) -> list[str]:
    """The targets of a table or of columns, if they are words."""
    if is_frame(data) or isinstance(data, Mapping):
        return _words_in(data[key]) if (key := target_key(data)) else []
    return _words_in(data[-1]) if isinstance(data, tuple) and data else []


class _MissingValue(UserError):
    """A cell of a column is empty."""


def _words_in(column: Any) -> list[str]:
    if isinstance(column, Tensor | Mapping | str) or is_frame(column) or not isinstance(column, Iterable):
        return []
    if not isinstance(next(iter(column), None), str):
        return []
    for row, word in enumerate(column):
        if not isinstance(word, str):
            raise UserError(f"the targets are words, but that of row {row} is {word!r}")
    return list(map(str, column))


def class_names(dataset: Any) -> tuple[str, ...]:
    """The names of a dataset's classes, where torchvision and Hugging Face keep them; empty if it has none."""
    features = getattr(dataset, "features", None)
    if isinstance(features, Mapping) and (key := target_key(features)):
        return tuple(getattr(features[key], "names", ()))
    names = getattr(dataset, "classes", ())
    return tuple(map(str, names)) if isinstance(names, list | tuple) else ()


def _checked(columns: Columns, name: str) -> Columns:
    lengths = {path: len(tensor) if tensor.dim() else 0 for path, tensor in leaves(columns.tensors)}
    if len(set(lengths.values())) > 1:
        found = ", ".join(f"{name}{path} has {length}" for path, length in lengths.items())
        raise UserError(f"inputs and targets must have the same number of samples, but {found}")
    return columns


def _concatenated(parts: Sequence[Samples], clients: Sequence[str], name: str) -> Samples:
    tensors = [(*part.all_inputs, part.targets) for part in parts]
    kinds = [", ".join(f"{one.dtype} {list(one.shape[1:])}" for one in own) for own in tensors]
    for client, kind in zip(clients, kinds, strict=True):
        if kind != kinds[0]:
            raise UserError(
                f"in {name}=, the samples of '{clients[0]}' and '{client}' differ in type or shape: {kinds[0]} and "
                f"{kind}"
            )
    return Samples.of(tuple(map(torch.cat, zip(*tensors, strict=True))))


class ClientDataset:
    """The items of one client. If a function opens them, another process calls it only when it needs an item."""

    def __init__(self, source: Source, conversion: Conversion, name: str, opener: Callable[[], Any] | None) -> None:
        self.source: Source | None = source
        self.conversion, self.name, self.opener, self.size = conversion, name, opener, len(source)
        listed = listed_labels(source.dataset) if isinstance(source, Items) else None
        self.labels = listed[source.places] if isinstance(source, Items) and listed is not None else source.labels()

    def __getitem__(self, place: int) -> Any:
        if self.source is None:
            whole = self.conversion._one(_open(self.opener, self.name), self.name).source
            if len(whole) != self.size:
                raise UserError(f"the dataset '{self.name}' had {self.size} samples, and now it has {len(whole)}")
            self.source = whole.first(self.size)
        if isinstance(self.source, Items):
            return self.source.dataset[int(self.source.places[place])]
        return tuple(tensor[0] for tensor in self.source.read(np.array([place]), 0))

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | ({"source": None} if self.opener else {})


class ClientDatasets:
    """The datasets of clients as one, each after the other."""

    def __init__(self, clients: Sequence[ClientDataset]) -> None:
        self.clients, self._starts = clients, [0, *accumulate(client.size for client in clients)]
        labels = [client.labels for client in clients if client.labels is not None]
        self.targets = np.concatenate(labels) if len(labels) == len(clients) else None

    @property
    def datasets(self) -> list[Any]:
        """The dataset of each client; only its length if it is in memory, or if this process has not opened it."""
        return [
            torch_data.Subset(source.dataset, source.places)  # type: ignore[arg-type]
            if isinstance(source := client.source, Items)
            else range(client.size)
            for client in self.clients
        ]

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, place: int) -> Any:
        number = bisect_right(self._starts, place) - 1
        return self.clients[number][place - self._starts[number]]


class ItemStream(Source):
    """An IterableDataset. Workers need samples by position, so it is read once, as far as a run needs it."""

    def __init__(self, stream: Iterable[Any], conversion: Conversion, name: str) -> None:
        self.dataset, self._conversion, self._name = stream, conversion, name
        self._items: list[Any] = []
        self._rest: Iterator[Any] | None = None

    def first(self, count: int) -> Source:
        with terminal.bar(f"reading {self._name}", None, "items") as bar:
            while len(self._items) < count and self._read_one():
                bar.move(len(self._items))
        return self._conversion._one(self._items[:count], self._name).source

    def _read_one(self) -> bool:
        place = len(self._items)
        try:
            with seeds.seeded(place):
                self._rest = self._rest or iter(self.dataset)
                self._items.append(next(self._rest))
        except StopIteration:
            return False
        except Exception as error:
            raise UserError(f"item {place} of {self._name}= cannot be read: {in_one_line(error)}") from error
        if place % 1024 == 1023:  # it may never end
            each = 1000 + sum(tensor.nbytes for tensor in tensors_in(self._items[-1]))
            flag = {"train": "--samples", "test": "--test-samples"}.get(self._name, "stream")
            check_memory(3 * place * each, f"{place + 1:,} items of the stream {self._name}= need", flag)
        return True

    @cached_property
    def _whole(self) -> Source:
        return self.first(2**62)

    def __len__(self) -> int:
        return len(self._whole)

    def read(self, places: Indices, seed: int) -> Any:
        return self._whole.read(places, seed)

    def example(self, count: int) -> Any:
        return self.first(count).example(count)

    def select(self, places: Indices) -> Source:
        return self._whole.select(places)

    def labels(self, *, read: bool = False) -> Indices | None:
        return self._whole.labels(read=read)

    @property
    def digest(self) -> str:
        return self._whole.digest

    @property
    def in_memory(self) -> Samples:
        return self._whole.in_memory
