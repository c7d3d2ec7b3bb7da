"""Keras' own file format, for the result of a run and for sending a model to other processes."""

import json
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from types import FunctionType
from typing import Any
from zipfile import ZipFile

import keras
from torch import Tensor

from manyhands.plugins.keras import parts
from manyhands.tasks.keras_models import is_of_keras
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.signatures import signature

MODEL, WEIGHTS = "model.keras", "model.weights.h5"
Values = Sequence[tuple[Any, Tensor]]
"""weights of a model, each with the value that is saved for it"""


@dataclass(frozen=True, eq=False)
class GivenModel:
    """A function that returns the user's model. Keras' own pickles would lack the user's classes."""

    model: Any

    def __call__(self) -> Any:
        return self.model

    def __reduce__(self) -> tuple[Any, ...]:
        try:
            archive = _checked_archive(self.model)
        except ValueError as error:
            raise UserError(
                f"Keras cannot send the model to other processes, because {error}: give the task a function that "
                "builds and compiles it"
            ) from error
        return _received, (archive, _custom_objects(self.model), parts.undecayed(self.model))


def _received(archive: bytes, custom_objects: dict[str, Any], undecayed: list[int]) -> GivenModel:
    model = _load(archive, custom_objects)
    if undecayed:
        model.optimizer = parts.new_optimizer(model, undecayed)
    return GivenModel(model)


def files_of(model: Any, values: Values) -> dict[str, bytes]:
    """The model's file by its name. If Keras could not load that, only the weights are saved, with a warning."""
    try:
        return {MODEL: _checked_archive(model, values) if parts.own_parts(model) else _saved(model, values, MODEL)}
    except ValueError as error:
        terminal.warn([f"the run has no {MODEL}, because {error}: build the model, and call load_weights on {WEIGHTS}"])
        return {WEIGHTS: _saved(model, values, WEIGHTS)}


def reloaded(archive: bytes, model: Any) -> Any:
    """What Keras loads from the file that `files_of` has made of this model."""
    return _load(archive, _custom_objects(model))


def _saved(model: Any, values: Values, name: str) -> bytes:
    save = model.save if name == MODEL else model.save_weights
    with TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"), _lending(model, values):
        save(file := Path(folder, name))
        return file.read_bytes()


@contextmanager
def _lending(model: Any, values: Values) -> Iterator[None]:
    """Give a model these values for a moment, because Keras cannot save inside a stateless scope.

    It also gets a new optimizer. Keras warns when it loads one that was not built, and an old state would not fit.
    """
    with seeds.seeded(0), keras.device("cpu"), ExitStack() as undoing:
        if getattr(model, "optimizer", None) and parts.is_plain_optimizer(model.optimizer):
            undoing.callback(setattr, model, "optimizer", model.optimizer)
            model.optimizer = parts.new_optimizer(model, [])
        for weight, tensor in values:
            undoing.callback(setattr, weight.value, "data", weight.value.data)
            weight.value.data = tensor.detach().to(weight.value.device)
        yield


def _load(archive: bytes, custom_objects: dict[str, Any]) -> Any:
    """Only for archives of this program's own models, whose lambdas are safe to load."""
    with TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"), seeds.seeded(0), keras.device("cpu"):
        (file := Path(folder, MODEL)).write_bytes(archive)
        return keras.saving.load_model(file, custom_objects=custom_objects, safe_mode=False)


def _custom_objects(model: Any) -> dict[str, Any]:
    return {keras.saving.get_registered_name(code): code for code in map(parts.code_of, parts.own_parts(model))}


def _with_accepted_options(archive: bytes, custom_objects: dict[str, Any]) -> bytes:
    """The archive without the options that Keras adds to each config, for the classes that do not take them.

    Many layers in tutorials have no ``**kwargs``, so Keras could not load them.
    """

    def trimmed(entry: dict[str, Any]) -> dict[str, Any]:
        kind = custom_objects.get(entry.get("registered_name", ""))
        if isinstance(kind, type):
            for option in _unaccepted_options(kind):
                entry["config"].pop(option, None)
        return entry

    with ZipFile(BytesIO(archive)) as source, ZipFile(changed := BytesIO(), "w") as target:
        for name in source.namelist():
            content = source.read(name)
            target.writestr(
                name, json.dumps(json.loads(content, object_hook=trimmed)) if name == "config.json" else content
            )
    return changed.getvalue()


def _unaccepted_options(kind: Any) -> set[str]:
    takes = signature(kind.__init__).parameters
    takes_any = any(one.kind is one.VAR_KEYWORD for one in takes.values())
    if takes_any or not is_of_keras(getattr(kind, "from_config", None)):
        return set()
    return {"name", "trainable", "dtype"} - takes.keys()


def _checked_archive(model: Any, values: Values = ()) -> bytes:
    """The model as a file. Raises ValueError with the reason, unless Keras loads the same model from it."""
    own = parts.own_parts(model)
    for function in (part for part in own if isinstance(part, FunctionType) and part.__name__ == "<lambda>"):
        if names := function.__globals__.keys() & function.__code__.co_names:
            raise ValueError(f"a lambda in it uses the global name '{min(names)}'")
    try:
        archive = _with_accepted_options(_saved(model, values, MODEL), _custom_objects(model))
        loaded = _load(archive, _custom_objects(model))
    except Exception as error:
        kinds = ", ".join(dict.fromkeys(parts.code_of(part).__name__ for part in own)) or "its layers"
        raise ValueError(f"it cannot be rebuilt from get_config of {kinds}") from error
    if loaded.compiled != model.compiled:
        raise ValueError(f"{type(model).__name__} has its own compile")
    kept = set(map(parts.describe, parts.own_parts(loaded)))
    if changed := [part for part in own if parts.describe(part) not in kept]:
        raise ValueError(f"the config of {parts.code_of(changed[0]).__name__} lacks some of its settings")
    for before, after in zip(model.weights, loaded.weights, strict=True):
        if _treatment(before) != _treatment(after):
            raise ValueError(f"its config does not say how '{before.path}' is trained")
    return archive


def _treatment(weight: Any) -> tuple[Any, ...]:
    return weight.trainable, type(weight.regularizer), type(weight.constraint)
