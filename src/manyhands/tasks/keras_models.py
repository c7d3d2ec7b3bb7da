"""What the core knows of Keras: how to recognise its objects, and the interface of its plug-in.

Nothing here imports Keras, unless a model of Keras 3 needs the plug-in.
"""

import os
import re
import sys
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from pkgutil import resolve_name
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands.utils.errors import UserError

_PACKAGES = ("keras.", "tf_keras.", "tensorflow.python.keras.")
WEIGHT_PATH = re.compile(r"(?<=_torch_params\.)[^']+")
"""finds the path of a Keras weight in the name that torch gives it"""
_DEVICE = "KERAS_TORCH_DEVICE"
_CHOOSE_TORCH = 'set os.environ["KERAS_BACKEND"] = "torch" before you import keras'


class AdaptedModel(nn.Module, ABC):
    """A module that has the weights of a Keras model, and lets Keras compute with them."""

    @property
    @abstractmethod
    def has_constraints(self) -> bool:
        """Whether a weight has a constraint, which only the optimizers of Keras apply."""

    @abstractmethod
    def own_code(self) -> list[Callable[..., Any]]:
        """The user's classes and functions in the Keras model."""

    @abstractmethod
    def settings(self) -> str:
        """For the fingerprint of a run: a text that changes with the model, and with what it was compiled with."""

    @abstractmethod
    def files(self) -> dict[str, bytes]:
        """The files from which Keras loads the model with its present weights, by name."""


def is_of_keras(value: object) -> bool:
    """Whether a value is a function of any version of Keras, or an object that inherits from one of its classes."""
    return any(str(getattr(code, "__module__", "")).startswith(_PACKAGES) for code in (value, *type(value).__mro__))


def is_keras_model(value: object) -> bool:
    """Whether a value is a model or a layer of any version of Keras."""
    return is_of_keras(value) and hasattr(type(value), "trainable_weights")


@contextmanager
def keras_on_cpu() -> Iterator[None]:
    """Let Keras make its variables on the processor. By itself, it takes any GPU that torch sees, usable or not.

    A run computes with its own copies of the weights, on the device that it has chosen.
    """
    with ExitStack() as undoing:
        if (keras := sys.modules.get("keras")) is None:  # the block may import it
            before = os.environ.get(_DEVICE)
            undoing.callback(
                lambda: os.environ.pop(_DEVICE, None) if before is None else os.environ.update({_DEVICE: before})
            )
            os.environ[_DEVICE] = "cpu"
        elif hasattr(keras, "device") and keras.config.backend() == "torch":
            undoing.enter_context(keras.device("cpu"))
        yield


def check_backend(model: object) -> None:
    """Raise UserError if this is a Keras model that does not compute with PyTorch."""
    if isinstance(model, nn.Module) or not is_keras_model(model):
        return
    if hasattr(model, "stateless_call"):
        raise UserError(f"this Keras model does not use the torch backend: {_CHOOSE_TORCH}")
    raise UserError(f"this is a model of Keras 2: run pip install --upgrade keras, and {_CHOOSE_TORCH}")


def as_function(model: object) -> Any:
    """A function that returns this Keras model, also in other processes."""
    check_backend(model)
    return resolve_name("manyhands.plugins.keras.archive:GivenModel")(model)


def as_augmentation(layer: object) -> Any:
    """A function of a batch that calls this layer of Keras in training mode."""
    check_backend(layer)
    return resolve_name("manyhands.plugins.keras.augmentation:RandomLayers")(layer)


def seeding_keras_layers(device: torch.device) -> AbstractContextManager[None]:
    """In this block, Keras' random layers follow the seed of torch. Any function of the user may call them."""
    keras = sys.modules.get("keras")
    if not (keras and hasattr(keras, "StatelessScope") and keras.backend.backend() == "torch"):
        return nullcontext()
    scope: AbstractContextManager[None] = resolve_name("manyhands.plugins.keras.scope:computing_with")((), device)
    return scope


def adapt[AnyTask](task: AnyTask, model: nn.Module) -> tuple[AnyTask, AdaptedModel]:
    """The task with all that its Keras ``model`` was compiled with, and one of the modules that it makes."""
    adapted: tuple[AnyTask, AdaptedModel] = resolve_name("manyhands.plugins.keras.task:adapt")(task, model)
    return adapted


def with_outputs_first(loss: Any) -> Any:
    """A loss of Keras as a function of (outputs, targets). Any other loss stays as it is."""
    return partial(_swapped, loss) if is_of_keras(loss) and not is_keras_model(loss) else loss


def _swapped(loss: Callable[[Any, Any], Tensor], outputs: Any, targets: Any) -> Tensor:
    return loss(targets, outputs).mean()


def mark_keras_statistics(module: nn.Module) -> None:
    """Mark the statistics of the batch norms of Keras in a module. To torch, they look like frozen parameters."""
    if layers := list(filter(is_keras_model, module.modules())):
        resolve_name("manyhands.plugins.keras.statistics:mark_statistics")(module, layers)


def order_keras_weights(module: nn.Module, optimizer: Optimizer) -> None:
    """Give the parameters of Keras' layers the order that they have in the first model that a process builds."""
    if any(map(is_keras_model, module.modules())):
        resolve_name("manyhands.plugins.keras.order:order_weights")(module, optimizer)


def renumbered(paths: Iterable[str], stems: Container[str] | None = None) -> dict[str, str]:
    """For each path of a Keras weight, the path that it has in the first model that a process builds.

    Keras counts up the names of each kind, so ``dense/kernel`` is ``dense_2/kernel`` in the next model. ``stems``: the
    names that are counted up; by default all.
    """
    split = {path: [_stem_and_number(name) for name in path.split("/")] for path in paths}
    numbers: defaultdict[str, list[int]] = defaultdict(list)
    for stem, number in sorted({name for names in split.values() for name in names}):
        numbers[stem].append(number)

    def first_name(stem: str, number: int) -> str:
        if stems is None or stem in stems:
            number = numbers[stem].index(number)
        return f"{stem}_{number}" if number else stem

    return {path: "/".join(first_name(*name) for name in names) for path, names in split.items()}


def _stem_and_number(name: str) -> tuple[str, int]:
    match = re.fullmatch(r"(.+)_([1-9][0-9]*)", name)
    return (match[1], int(match[2])) if match else (name, 0)
