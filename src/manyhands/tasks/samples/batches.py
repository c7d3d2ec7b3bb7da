"""Batches as users have them: tensors in tuples, dicts or other objects. How to make one, and where its targets are."""

from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from copy import copy
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import default_collate

from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import tensor_of, to_device

Collate = Callable[[list[Any]], Any]
"""makes a batch from a list of items, as the ``collate_fn`` of a DataLoader does"""

TARGETS = ("labels", "label", "targets", "target", "y")
"""the usual names of the targets in a dict or a table"""


def target_key(names: Any) -> str | None:
    """The name of the targets among the keys of a dict or the columns of a table."""
    return next((name for name in TARGETS if name in names), None)


def targets_of(batch: Any) -> Any:
    """The last of several parts, or the part with a usual name; None if there is no such part."""
    if isinstance(batch, Mapping):
        return batch[key] if (key := target_key(batch)) else None
    if isinstance(batch, tuple | list):
        return batch[-1] if len(batch) > 1 else None
    return getattr(batch, "y", None)  # as in graphs


def is_flat(batch: Any) -> bool:
    """Whether a batch has only tensors, first the inputs and last the targets."""
    return isinstance(batch, tuple | list) and len(batch) > 1 and all(isinstance(part, Tensor) for part in batch)


def are_classes(targets: Any) -> bool:
    """Whether targets are one whole number for each sample."""
    return isinstance(targets, Tensor) and targets.dim() == 1 and not targets.is_floating_point()


def check_classes(targets: Any, classes: int, kind: str, places: np.ndarray) -> None:
    """Raise UserError unless the samples at these places, of a kind such as ``training``, have one class each."""
    if isinstance(targets, Tensor) and targets.shape[1:] == (1,):
        targets = targets.flatten()
    if not are_classes(targets) or len(targets) != len(places):
        raise UserError(f"the targets of the {kind} samples {places.tolist()} are not one class for each")
    if len(wrong := ((targets < 0) | (targets >= classes)).nonzero()):
        first = int(wrong[0])
        raise UserError(
            f"{kind} sample {places[first]} has the target {int(targets[first])}, but the classes of the model are 0 "
            f"to {classes - 1}"
        )


def leaves(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """All that is no container in a value, each with the way to it, such as ``['tokens'][0]``."""
    if isinstance(value, Mapping):
        for key, part in value.items():
            yield from leaves(part, f"{path}[{key!r}]")
    elif isinstance(value, tuple | list):
        for place, part in enumerate(value):
            yield from leaves(part, f"{path}[{place}]")
    elif is_dataclass(value) and not isinstance(value, type):
        for field in fields(value):
            yield from leaves(getattr(value, field.name), f"{path}.{field.name}")
    else:
        yield path, value


def tensors_in(value: Any) -> list[Tensor]:
    """The tensors among the `leaves` of a value."""
    return [leaf for _, leaf in leaves(value) if isinstance(leaf, Tensor)]


def map_leaves(change: Callable[[Any], Any], value: Any) -> Any:
    """A value of the same structure, with each of its `leaves` changed."""
    if isinstance(value, Mapping):
        changed = copy(value) if isinstance(value, MutableMapping) else {}
        for key, part in value.items():
            changed[key] = map_leaves(change, part)
        return changed
    if isinstance(value, tuple | list):
        parts = [map_leaves(change, part) for part in value]
        return type(value)(*parts) if hasattr(value, "_fields") else type(value)(parts)
    if is_dataclass(value) and not isinstance(value, type):
        twin = copy(value)
        for field in fields(value):
            object.__setattr__(twin, field.name, map_leaves(change, getattr(value, field.name)))
        return twin
    return change(value)


def map_tensors(change: Callable[[Tensor], Any], value: Any) -> Any:
    """A value of the same structure, with each of its tensors changed."""
    return map_leaves(lambda leaf: change(leaf) if isinstance(leaf, Tensor) else leaf, value)


def on_device(batch: Any, device: torch.device) -> Any:
    """A batch on a device. Objects such as graphs move themselves."""

    def move(leaf: Any) -> Any:
        if type(leaf) is Tensor and leaf.layout == torch.strided and not leaf.is_nested and all(leaf.stride()):
            return to_device(leaf, device)  # other tensors cannot be pinned
        return leaf.to(device) if hasattr(leaf, "to") else leaf

    return map_leaves(move, batch)


def describe(batch: Any) -> str:
    """The shapes of a batch, for messages."""
    if is_flat(batch):
        return "shape " + " and ".join(str(list(tensor.shape)) for tensor in batch[:-1])
    if isinstance(batch, Mapping):
        return ", ".join(f"{key} {_kind(value)}" for key, value in batch.items())
    return " and ".join(map(_kind, batch)) if isinstance(batch, tuple | list) else _kind(batch)


def _kind(value: Any) -> str:
    return str(list(value.shape)) if isinstance(value, Tensor) else type(value).__name__


def stack(items: list[Any], places: Sequence[int]) -> Any:
    """A batch as torch's DataLoader makes it, except that a list of numbers in an item becomes one tensor.

    ``places``: of the items in their dataset. Raises UserError, which names the items, if they do not fit each other.
    """
    items = [_with_tensors(item, inside=False) for item in items]
    try:
        return default_collate(items)
    except (RuntimeError, TypeError, KeyError, ValueError) as error:
        raise UserError(f"{_misfit(items, places) or error}: give the task collate= to make a batch of them") from None


def _with_tensors(value: Any, inside: bool = True) -> Any:
    if isinstance(value, Mapping):
        return {key: _with_tensors(part) for key, part in value.items()}
    if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
        return torch.from_numpy(np.require(value, requirements=["C", "W"]))  # a flipped array has negative strides
    if not isinstance(value, tuple | list):
        return value
    if inside and (not value or isinstance(value[0], int | float | list | np.number)):
        try:
            return tensor_of(value)
        except TypeError, ValueError, RuntimeError:
            pass  # not only numbers, or rows of different lengths
    parts = [_with_tensors(part) for part in value]
    return type(value)(*parts) if hasattr(value, "_fields") else parts


def _misfit(items: Sequence[Any], places: Sequence[int]) -> str:
    """The first difference between items that keeps them from being stacked, in words."""
    first = dict(leaves(items[0]))
    for item, place in zip(items, places, strict=True):
        own = dict(leaves(item))
        if different := sorted(own.keys() ^ first.keys()):
            return f"only one of the items {places[0]} and {place} has {different[0] or 'no parts'}"
        for path, leaf in own.items():
            if not isinstance(leaf, Tensor | np.generic | int | float | str | bytes):
                return f"item {place}{path} is a {type(leaf).__name__}, which torch cannot stack"
            if isinstance(leaf, Tensor) and _kind(leaf) != _kind(first[path]):
                return f"item {place}{path} has shape {_kind(leaf)}, but item {places[0]}{path} {_kind(first[path])}"
    return ""
