"""The weights of ``--pretrained``: those of a finished run, or those in a file."""

import zlib
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import torch
from torch.nn import Module, Parameter
from torch.nn.parameter import is_lazy

from manyhands.learner.inspection.model_factory import ModelFactory
from manyhands.runs.client_models import has_own_models, only_shared
from manyhands.runs.folder import weights_file
from manyhands.runs.tensor_file import TensorFile
from manyhands.tasks.samples.schema import SCHEMA, Schema
from manyhands.tasks.task import Task
from manyhands.tasks.wrappers import without_prefixes
from manyhands.trainer.stored.earlier_runs import run_of
from manyhands.trainer.stored.weight_files import State, is_safetensors, read_entries
from manyhands.utils.errors import UserError
from manyhands.utils.grouping import group_by
from manyhands.utils.pytorch.paging import is_paging


def with_pretrained_weights(factory: ModelFactory, path: Path) -> Task:
    """Return the task whose model starts with these weights. Raises UserError if they are missing or do not fit."""
    task, expected = factory.task, factory.outline.state_dict(keep_vars=True)
    if run := run_of(path):
        if has_own_models(run.read_run()):
            task = replace(task, notes=(*task.notes, f"--pretrained: {only_shared(run.path)}"))
        check_pretrained(run.path, task)

    stored, names = _fitting_entry(path, expected, task.name)
    state: State = {name: stored[own] for name, own in names.items()}
    task = replace(task, pretrained_checksum=_checksum(state))
    if is_paging() and is_safetensors(weights_file(path)):  # each process reads it
        state = TensorFile(weights_file(path).resolve()).under(names)
    return task.with_model(partial(_load, state=state))


def check_pretrained(run: Path, task: Task) -> None:
    """Raise UserError if the inputs and outputs of a run's model would mean something else in a table's task."""
    if not (task.schema and task.encoding and (run / SCHEMA).exists()):
        return

    def meaning(schema: Schema) -> list[object]:
        return [schema.classes, *((column.name, column.categories) for column in schema.inputs)]

    stored = Schema.read(run)
    has_other_scaling = task.encoding.scaled and stored.scaling != task.schema.scaling
    if has_other_scaling or meaning(stored) != meaning(task.schema):
        raise UserError(
            f"--pretrained {run} has other columns, categories or scaling: give the task schema={run / SCHEMA}"
        )


def _checksum(state: State) -> int:
    """Return a positive number that depends on the values, and not on their names, their order or the kind of file."""
    checksums = set()  # tied weights count once
    for tensor in state.values():
        values = tensor.float() if tensor.is_floating_point() else tensor
        checksums.add(zlib.crc32(values.detach().contiguous().view(-1).view(torch.uint8).numpy().data))
    return 1 + sum(checksums) % 2**30


def _load(model: Module, state: State) -> Module:
    if not any(tensor.is_meta for tensor in model.state_dict().values()):
        model.load_state_dict(state)
    return model


# ---- matching them with the model


class _Candidate(NamedTuple):
    """The tensors of a checkpoint's entry that have some prefix, such as ``model.`` in those of Lightning."""

    place: str
    stored: State
    names: dict[str, str]
    """the stored name for each tensor of the model that has one"""

    def has_values_of(self, other: "_Candidate") -> bool:
        if self.names.keys() != other.names.keys():
            return False
        return all(self.stored[own].equal(other.stored[other.names[name]]) for name, own in self.names.items())


def _fitting_entry(path: Path, expected: State, model_name: str) -> tuple[State, dict[str, str]]:
    """Return the only weights that have the model's names and shapes, and the stored name of each tensor."""
    candidates = [
        candidate for place, entry in read_entries(path).items() for candidate in _candidates(place, entry, expected)
    ]
    fitting = [candidate for candidate in candidates if not any(_lacks(candidate, expected))]
    if rival := next((candidate for candidate in fitting[1:] if not candidate.has_values_of(fitting[0])), None):
        several = " and ".join(f"{candidate.place or 'its top level'!r:.60}" for candidate in (fitting[0], rival))
        raise UserError(f"--pretrained {path} has several sets of weights, such as {several}: save one of them alone")

    closest = min(fitting or candidates, key=lambda one: (-len(one.names), len(list(_surplus(one)))))
    if difference := next(chain(_lacks(closest, expected), _surplus(closest)), ""):
        advice = "choose the weights of the same model" if path.is_file() else "choose a run of the same model"
        raise UserError(f"--pretrained {path} has a different model from {model_name} ({difference}): {advice}")
    return closest.stored, closest.names


def _candidates(place: str, entry: State, expected: State) -> Iterator[_Candidate]:
    """Yield the whole entry, and each part of it that has the model's first tensor after a prefix."""
    yield _Candidate(place, entry, _stored_names(entry, expected))
    first = without_prefixes(next(iter(expected), ""))
    for prefix in (name.removesuffix(first) for name in entry if name.endswith(f".{first}")):
        part = {name: tensor for name, tensor in entry.items() if name.startswith(prefix)}
        yield _Candidate(f"{place}/{prefix}".strip("/."), part, _stored_names(part, expected, prefix))


def _stored_names(stored: State, expected: State, prefix: str = "") -> dict[str, str]:
    """Return the stored name for each tensor of the model that has one. Tied weights need only be stored once."""
    by_plain_name = {without_prefixes(name.removeprefix(prefix)): name for name in stored}
    ties = group_by(expected, lambda name: id(expected[name]))

    names = {}
    for name, tensor in expected.items():
        candidates = [prefix + name, *(by_plain_name.get(without_prefixes(tied)) for tied in (name, *ties[id(tensor)]))]
        if found := next((candidate for candidate in candidates if candidate and candidate in stored), None):
            names[name] = found
    return names


def _lacks(candidate: _Candidate, expected: State) -> Iterator[str]:
    """Yield what the model needs, and does not find in these weights."""
    for name, tensor in expected.items():
        if name not in candidate.names:
            if not name.endswith(".num_batches_tracked"):  # old files have none, and torch accepts that
                yield f"it lacks '{name}'"
        elif (own := candidate.stored[candidate.names[name]]).is_meta or own.is_sparse or own.is_quantized:
            yield f"'{name}' has no plain values"
        elif tensor.is_floating_point() and isinstance(tensor, Parameter) and not own.is_floating_point():
            yield f"'{name}' is {str(own.dtype).removeprefix('torch.')}, as in a quantised model"
        elif not is_lazy(tensor) and own.shape != tensor.shape:
            yield f"'{name}' has the shape {list(own.shape)} instead of {list(tensor.shape)}"


def _surplus(candidate: _Candidate) -> Iterator[str]:
    """Yield the weights that the model has no place for. A counter, such as that of an averaged model, is no weight."""
    for name in sorted(candidate.stored.keys() - candidate.names.values()):
        if (tensor := candidate.stored[name]).is_floating_point() or tensor.dim():
            yield f"the model lacks {name!r:.80}"
