"""The fingerprint of a run, by which a later command recognises it. ``run.json`` has it under ``source``.

It has two halves, because each has gaps that the other one closes:

- What the run is made of: digests of its data, of your code (`code_digests`), of the values that your objects were
  made with (`arguments`), and of those that the code reads (`manyhands.utils.config.variables`). These show a change
  that takes effect only late in the training.
- What the task does (`manyhands.learner.inspection.behaviour`). That shows a change wherever it comes from, such as a
  file of weights or a library.

The files and the version of manyhands do not count, only its revisions of behaviour (`manyhands._compat.revisions`).
"""

import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from manyhands import __version__
from manyhands._compat.revisions import revisions_of
from manyhands.runs.folder import weights_file
from manyhands.tasks.registry import hub_revision
from manyhands.trainer import arguments
from manyhands.trainer.code_digests import OwnFiles, digest_of_functions, short_digest
from manyhands.trainer.specification import Specification
from manyhands.trainer.typed_code import Code
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.own_code import NEVER_YOURS, is_of_package, without_addresses
from manyhands.utils.config.reachable import class_or_function_of, own_functions
from manyhands.utils.config.values import parts_of
from manyhands.utils.config.variables import settings_read_by
from manyhands.utils.observations import VALUE_OF, Observation, Observations, differences

if TYPE_CHECKING:
    from torch import nn

    from manyhands.tasks.task import Task
    from manyhands.trainer.experiment import Experiment


def fingerprint_of(experiment: "Experiment") -> Json:
    """The entry ``source`` of ``run.json`` for an experiment."""
    return make_fingerprint(experiment.specification, experiment.task, experiment.architecture.meta_module)


def make_fingerprint(specification: Specification, task: "Task", model: "nn.Module") -> dict[str, Any]:
    """The entry ``source`` of ``run.json``; ``model`` is one that the task has made, on any device."""
    files = OwnFiles()
    fingerprint = {
        "manyhands": __version__,
        "revisions": revisions_of(specification, task, model),
        "files": files.digests(codes_of(specification, task, model)) | digests_of_settings(task),
        "arguments": _arguments(specification, task, model),
        "data": data_digest(task, task.train.digest, task.test.digest),
        "sampling": task.loader.digest if task.loader else "",
        "model": model_digest(str(model), specification, task, model),
        "own": [name for kind in _classes_of(specification) if (name := files.name_of(kind))],
        "behaviour": _behaviour(specification, task, model),
    }
    if commit := hub_revision(task):
        fingerprint["hub_revision"] = commit
    return fingerprint


def codes_of(specification: Specification, task: "Task", model: "nn.Module") -> list[Code]:
    """Return the classes and functions whose files count for a run."""
    from manyhands.tasks.keras_models import AdaptedModel

    used = [*_classes_of(specification), *([type(task.augmentation)] if task.augmentation else [])]
    used += [type(part) for part in model.modules()]
    codes: list[Code] = [kind for part in dict.fromkeys(used) if part is not Specification for kind in part.__mro__]
    functions = [task.model, task.loss, *(getattr(metric, "of", None) for metric in task.metrics)]
    functions += filter(callable, given_functions(task).values())
    if isinstance(model, AdaptedModel):
        functions += model.own_code()
    codes += [class_or_function_of(function) for function in functions if function is not None]
    return [code for code in codes if code.__module__.partition(".")[0] not in NEVER_YOURS]


def parts_of_run(specification: Specification, task: "Task", model: "nn.Module") -> dict[str, object]:
    """Return all in which a run can have code of yours, by what messages call it."""
    from manyhands.tasks.own_parts import parts_with_code

    parts = parts_with_code(task)
    return parts | {"the model": (parts["the model"], model), "the method": specification}


def given_functions(task: "Task") -> dict[str, Any]:
    """Return the functions of a task besides its model, loss and metrics, by their names in a fingerprint."""
    from manyhands.tasks.augmentation import Augmentation

    given: dict[str, Any] = {"step": task.step, "scheduler": task.scheduler, "optimizer": task.optimizer}
    given |= {"collate": getattr(task.train, "collate", None), "test batches": getattr(task.test, "collate", None)}
    given |= {"test_step": task.test_step, "update": task.update}
    if not isinstance(task.augmentation, Augmentation):  # that has its settings in the digest of the data
        given["augmentation"] = getattr(task.augmentation, "function", task.augmentation)
    return given


def _classes_of(specification: Specification) -> list[type]:
    return list(dict.fromkeys(type(part) for part in parts_of(specification.resolved())))


def _behaviour(specification: Specification, task: "Task", model: "nn.Module") -> Observations:
    """Return what the task does, after the functions of yours that the run can reach, and their settings."""
    from manyhands.learner.inspection.behaviour import observe_structure
    from manyhands.tasks.own_parts import is_all_built_in

    observations: Observations = {}
    parts = parts_of_run(specification, task, model)
    for name, part in parts.items():
        if functions := own_functions(part):
            observations[f"the code of {name}"] = Observation(digest=digest_of_functions(functions))
    for name, values in settings_read_by(*parts.values()).items():
        observations[VALUE_OF + name] = Observation(digest=short_digest(*values))
    if not is_all_built_in(task):
        metrics = [(metric.name, metric.higher_is_better) for metric in task.metrics]
        observations["the metrics"] = Observation(digest=short_digest(repr(metrics)))
        observations |= observe_structure(model)
    return observations | (task.profile.behaviour if task.profile else {})


def model_digest(layers: str, specification: Specification, task: "Task", model: "nn.Module") -> str:
    """Return the digest of a model and its given weights. ``layers``: the model as PyTorch prints it."""
    from manyhands.tasks.keras_models import AdaptedModel

    settings = [model.settings()] if isinstance(model, AdaptedModel) else []
    return short_digest(layers, *_weights(specification, task), *settings)


def _arguments(specification: Specification, task: "Task", model: "nn.Module") -> dict[str, str]:
    """For each part of a run that was made with values of yours, a digest of them."""
    texts = {
        name: arguments.of_function(one, keeps_no_log=name in ("optimizer", "scheduler"))
        for name, one in {"loss": task.loss, **given_functions(task)}.items()
    }
    texts["metrics"] = arguments.of_function(tuple(getattr(metric, "of", None) for metric in task.metrics))
    if not _is_built_in(task):
        texts["model"] = arguments.of_model(task.original_model, model)
    for part in parts_of(specification):
        texts.setdefault(type(part).__name__, []).extend(arguments.beside_fields(part))
    return {name: short_digest(*found) for name, found in texts.items() if found}


def _is_built_in(task: "Task") -> bool:
    """Whether a function of the package makes the model. Its arguments are in the name of the task."""
    return task.given_model is None and is_of_package(class_or_function_of(task.original_model))


def data_digest(task: "Task", train: str, test: str, *, with_classes: bool = True) -> str:
    """A digest of the data of a task, from those of its samples."""
    groups = "" if task.groups is None else str(list(task.groups))
    groups += "" if task.test_groups is None else str(task.test_groups.tolist())
    if task.offers_groups:  # stored runs have the same samples without them
        groups = ""
    about = without_addresses(repr((tuple(task.classes) * with_classes, task.mean, task.std, task.augmentation)))
    about += "" if task.validation is None else task.validation.digest
    return short_digest(train, test, groups, about)


def digests_of_settings(task: "Task") -> dict[str, str]:
    """Digests of what a task says about its scheduler, statistics, inputs and loss, if anything."""
    settings: dict[str, object] = {
        "scheduler_interval": task.scheduler and task.scheduler_interval,
        "statistics": task.statistics,
    }
    settings |= {"reduction": task.reduction, "scale_inputs": task.scale_inputs is not None and str(task.scale_inputs)}
    settings |= {"test_batch_size": task.test_batch_size}
    if task.schema and "schema=" in task.name:  # its scaling is in the model, and so not in the digest of the data
        settings["the schema"] = task.schema.digest
    return {name: short_digest(repr(value)) for name, value in settings.items() if value}


def _weights(specification: Specification, task: "Task") -> Iterator[str]:
    """A digest of the weights that the run starts with, unless a function makes them."""
    if (given := task.given_model) is not None:
        from torch.nn.parameter import is_lazy

        from manyhands.tasks.sources import digest_of

        yield digest_of([tensor for tensor in given.state_dict().values() if not is_lazy(tensor)])
    if specification.pretrained:
        with weights_file(Path(specification.pretrained)).open("rb") as file:
            yield hashlib.file_digest(file, "sha256").hexdigest()


def own_changes(before: Json, now: Json) -> str:
    """What has changed of your code, the data and the model: ``mine.py and the data changed``; empty if nothing has."""
    old, new = before["files"], now["files"]
    files = [name for name, digest in new.items() if digest not in old.values()]
    if not files and sorted(old.values()) != sorted(new.values()):
        files = ["its code"]
    parts = [*files, *(f"the {part}" for part in ("data", "model") if before[part] != now[part])]
    if "sampling" in before and before["sampling"] != now.get("sampling"):
        parts.append("the DataLoader")
    if "hub_revision" in before and before["hub_revision"] != now.get("hub_revision"):
        parts.append("the model's revision on the hub")
    if not parts and "arguments" in before:
        old, new = before["arguments"], now["arguments"]
        parts = [f"the settings of '{name}'" for name in old | new if old.get(name) != new.get(name)]
    if not parts:
        parts = differences(before.get("behaviour", {}), now.get("behaviour", {}))[:1]  # the others may follow from it
    return f"{' and '.join(parts)} changed" if parts else ""
