"""The weights of ``--pretrained``: those of a finished run, or those in a file."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from torch.nn import Module
from torch.nn.parameter import is_lazy

from manyhands.learner.inspection.model_factory import ModelFactory
from manyhands.runs.client_models import has_own_models, only_shared
from manyhands.runs.folder import weights_file
from manyhands.runs.tensor_file import TensorFile
from manyhands.tasks.schema import SCHEMA, Schema
from manyhands.tasks.task import Task
from manyhands.tasks.wrappers import without_prefixes
from manyhands.trainer.earlier_runs import run_of
from manyhands.trainer.weight_files import State, is_safetensors, read_weights
from manyhands.utils.errors import UserError
from manyhands.utils.system.paging import is_paging


def with_pretrained_weights(factory: ModelFactory, path: Path) -> Task:
    """Return the task whose model starts with these weights. Raises UserError if they are missing or do not fit."""
    task, expected = factory.task, factory.outline.state_dict(keep_vars=True)
    if run := run_of(path):
        if has_own_models(run.read_run()):
            task = replace(task, notes=(*task.notes, f"--pretrained: {only_shared(run.path)}"))
        check_pretrained(run.path, task)

    stored = read_weights(path)
    names = _stored_names(stored, expected)
    if difference := next(_differences(stored, names, expected), ""):
        advice = "choose the weights of the same model" if path.is_file() else "choose a run of the same model"
        raise UserError(f"--pretrained {path} has a different model from {task.name} ({difference}): {advice}")

    state: State = {name: stored[own] for name, own in names.items()}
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


def _load(model: Module, state: State) -> Module:
    if not any(tensor.is_meta for tensor in model.state_dict().values()):
        model.load_state_dict(state)
    return model


# ---- matching them with the model


def _stored_names(stored: State, expected: State) -> dict[str, str]:
    """Return the stored name for each tensor of the model that has one. Tied weights need only be stored once."""
    by_plain_name = {without_prefixes(name): name for name in stored}
    ties = defaultdict(list)
    for name, tensor in expected.items():
        ties[id(tensor)].append(name)

    names = {}
    for name, tensor in expected.items():
        candidates = [name, *(by_plain_name.get(without_prefixes(tied)) for tied in (name, *ties[id(tensor)]))]
        if found := next((candidate for candidate in candidates if candidate and candidate in stored), None):
            names[name] = found
    return names


def _differences(stored: State, names: Mapping[str, str], expected: State) -> Iterator[str]:
    for name, tensor in expected.items():
        if name not in names:
            yield f"it lacks '{name}'"
        elif (own := stored[names[name]]).is_meta or own.is_sparse or own.is_quantized:
            yield f"'{name}' has no plain values"
        elif not is_lazy(tensor) and own.shape != tensor.shape:
            yield f"'{name}' has the shape {list(own.shape)} instead of {list(tensor.shape)}"
    for name in sorted(stored.keys() - names.values()):
        yield f"the model lacks {name!r:.80}"
