"""Whether a list of pairs ``(x, y)`` has a dataset for each client, or samples such as sequences or images."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader

from manyhands.tasks.samples.batches import tensors_in
from manyhands.tasks.samples.sources import Source, as_tensor
from manyhands.tasks.shapes import copy_of
from manyhands.utils import seeds


class Pairs(NamedTuple):
    """What the lists of pairs among a task's data are. Parts have the names train, validation and test."""

    of_clients: tuple[str, ...]
    """the parts that are lists of clients"""
    notes: tuple[str, ...] = ()
    """for `Task.notes`, if the other reading is plausible"""


def read_pairs(given: Mapping[str, Any], model: Callable[[], nn.Module], *, collates: bool, classifies: bool) -> Pairs:
    """Find out which parts of a task's data are lists of clients. In doubt, pairs are samples.

    ``classifies``: whether the loss is a plain cross-entropy.
    """
    rows = {name: lengths for name, data in given.items() if (lengths := _rows_of_pairs(data))}
    inputs = {name: given[name][0][0] for name in rows}
    tuples = [data for data in given.values() if isinstance(data, tuple) and data]
    ranks = {data[0].ndim for data in tuples if hasattr(data[0], "ndim")}
    evident = tuple(name for name, x in inputs.items() if hasattr(x, "columns") or x.ndim in ranks)
    if ranks or collates:
        return Pairs(evident)
    evident += tuple(name for name, x in inputs.items() if x.ndim > 1 and len(set(rows[name])) > 1)
    if "train" not in rows or inputs["train"].ndim < 2:
        return Pairs(evident)

    count, length, first = len(rows["train"]), rows["train"][0], given["train"][0]
    alike = tuple(name for name in rows if name not in evident and len(rows[name]) == count)
    if "train" in evident or _rank_of_items(given["test"]) == first[0].ndim - 1:
        return Pairs(evident + alike)
    has_tests = len(rows.get("test", ())) == count
    are_few = count <= length
    if not (has_tests or are_few):
        return Pairs(evident)
    are_apart = length > 1 and _computes_rows_apart(model, first)
    can_stack = set(rows.get("test", ())) == {length} and not (classifies and first[-1].ndim == 1)
    if are_apart and has_tests and (are_few or not can_stack):
        note = (
            f"train= is taken as {count} clients with {length} samples each: "
            "write a dict to confirm this, or stack the pairs if they are samples"
        )
        return Pairs(evident + alike, (note,))
    note = f"train= is taken as {count} samples: stack the pairs to confirm this, or write a dict if they are clients"
    return Pairs(evident, notes=(note,) if are_apart or are_few else ())


def _rows_of_pairs(data: Any) -> list[int]:
    """For a list of tuples, each with equally long tensors: these lengths. Empty for anything else."""
    rows = []
    for pair in data if isinstance(data, list) else ():
        if not isinstance(pair, tuple) or not all(getattr(part, "ndim", 0) for part in pair):
            return []
        if len(set(map(len, pair))) != 1:
            return []
        rows.append(len(pair[0]))
    return rows


def _rank_of_items(data: Any) -> int | None:
    """The dimensions of one input in a dataset of pairs; None if it is none."""
    with suppress(Exception), seeds.seeded(0):
        dataset = data.dataset if isinstance(data, DataLoader) else data
        return int((dataset.example(1)[0] if isinstance(dataset, Source) else dataset[0])[0].ndim)
    return None


def _computes_rows_apart(model: Callable[[], nn.Module], pair: tuple[Any, ...]) -> bool:
    """Whether a model takes the rows of a pair as a batch: leaving out one of three does not change the others.

    Recurrent layers, convolutions and attention also take a single sequence, so it is not enough that the call works.
    """
    with suppress(Exception), seeds.seeded(0), torch.no_grad():
        module = copy_of(model()).cpu()
        module.eval()
        inputs = [as_tensor(part[[0, 1, 0]]).cpu() for part in pair[:-1] or pair]
        inputs = [x.float() if x.is_floating_point() or x.dtype == torch.uint8 else x for x in inputs]
        without = tensors_in(module(*(x[[0, 2]] for x in inputs)))[0]
        for x in filter(torch.is_floating_point, inputs):
            x[1] = torch.nan  # spreads also through weights that start at zero
        return tensors_in(module(*inputs))[0][[0, 2]].allclose(without, rtol=1e-3, atol=1e-5)
    return False
