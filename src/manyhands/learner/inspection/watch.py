"""What a step does besides computing its loss, as far as torch's functions and Python's variables show it."""

import inspect
import random
from argparse import Namespace
from collections.abc import Callable, Iterable
from functools import cache
from itertools import count, islice
from pathlib import Path
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands.learner.inspection.activations import storage_of
from manyhands.learner.known_layers import is_of_library
from manyhands.tasks.profile import Feature
from manyhands.tasks.samples.batches import tensors_in
from manyhands.utils.user_code.own_code import is_installed

GENERATORS = (torch._C.Generator, np.random.Generator, np.random.RandomState, random.Random)
_READING = {
    *("item", "tolist", "numpy", "equal", "allclose", "is_nonzero", "nonzero", "argwhere", "masked_select", "unique"),
    *("__bool__", "__int__", "__float__", "__index__", "__array__", "__contains__", "unique_consecutive", "bincount"),
}
"""functions that give Python the values of a tensor, or a tensor whose shape depends on them"""
_IN_PLACE = ("__setitem__", "__ior__", "__iand__", "__ixor__")
_OF_TORCH = {*vars(nn.Module()), "_flat_weights", "_flat_weight_refs"}
"""attributes in which torch keeps the tensors and hooks of layers"""
_LOOKED_AT, _DEPTH = 200, 3
"""the entries of a container that `variables` looks at, and how many containers deep"""


class StepWatch(TorchFunctionMode):
    """Notes what a step asks torch to do inside a ``with`` block."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.features: set[Feature] = set()
        self.written: set[int] = set()
        """those of the model's storages that are changed in place, even if they get the same values"""
        self._own = set(map(storage_of, (*module.parameters(), *module.buffers())))

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        name, options = getattr(function, "__name__", ""), options or {}
        if _reads_values(name, arguments, options):
            self.features.add(Feature.READS_VALUES)
        if name == "register_hook" or function == Tensor.grad_fn.__get__:  # type: ignore[union-attr]
            self.features.add(Feature.HOOKS)
        is_complex_view = name == "view" and torch.complex64 in [one for one in arguments if type(one) is torch.dtype]
        if (name == "view_as_complex" or is_complex_view) and arguments and storage_of(arguments[0]) in self._own:
            self.features.add(Feature.COMPLEX_VIEWS)
        changed = [options.get("out")]
        in_place = name.endswith("_") and not name.endswith("__") and name != "requires_grad_"
        if in_place or name in _IN_PLACE or function == Tensor.data.__set__:  # type: ignore[attr-defined]
            changed += arguments[:1]
        elif function is F.batch_norm and options.get("training"):
            changed += arguments[1:3]
        elif function is F.instance_norm and options.get("use_input_stats"):
            changed += options.get("running_mean"), options.get("running_var")
        elif function in (F.embedding, F.embedding_bag) and options.get("max_norm") is not None:
            changed += arguments[1:2]
        self.written |= self._own.intersection(map(storage_of, tensors_in(changed)))
        return function(*arguments, **options)


def _reads_values(name: str, arguments: Any, options: Any) -> bool:
    """Whether a call of torch gives Python the values of a tensor, or a tensor whose shape depends on them."""
    masked = name == "__getitem__" and any(one.dtype == torch.bool for one in tensors_in(arguments[1]))
    return name in _READING or masked or (name == "where" and len(arguments) + len(options) == 1)


def global_generators() -> dict[Feature, object]:
    """The states of the global random generators, by the feature that a step has if it changes them."""
    others = _state_of(random), _state_of(np.random)
    return {Feature.TORCH_RANDOM: _state_of(torch.default_generator), Feature.OTHER_RANDOM: others}


def _state_of(generator: Any) -> object:
    if isinstance(generator, torch._C.Generator):
        return generator.get_state().numpy().tobytes()
    if isinstance(generator, np.random.Generator):
        return repr(generator.bit_generator.state)
    if hasattr(generator, "get_state"):
        _, key, place, *_ = generator.get_state()
        return key.tobytes(), place
    return None if isinstance(generator, random.SystemRandom) else generator.getstate()


def variables(owners: Iterable[object]) -> object:
    """Something that changes if one of these layers or losses counts its calls, or remembers anything else.

    It can do so in its attributes, in its class, or in the global and enclosing variables of its functions.
    """
    spaces: dict[int, Any] = {}
    for owner in owners:
        kinds = [kind for kind in type(owner).__mro__ if not is_of_library(kind) and kind.__module__ != "builtins"]
        own = [getattr(owner, "__dict__", {}), *map(vars, kinds)]
        spaces |= {id(key): space for key, space in zip((owner, *kinds), own, strict=True)}
        for function in (owner, *(value for space in own for value in space.values())):
            if isinstance(function, FunctionType) and not is_of_library(function := inspect.unwrap(function)):
                for space in (getattr(function, "__globals__", {}), getattr(function, "__closure__", None) or ()):
                    spaces[id(space)] = space if isinstance(space, dict) else dict(enumerate(map(_content, space)))
    ignored = {*_OF_TORCH, "__builtins__", "__warningregistry__"}
    return [{name: _summary(one) for name, one in space.items() if name not in ignored} for space in spaces.values()]


def _content(cell: Any) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # it has no value yet
        return None


def _summary(value: Any, depth: int = _DEPTH) -> object:
    if isinstance(value, int | float | str | count):
        return repr(value)
    if isinstance(value, Tensor):
        return id(value), 0 if isinstance(value, nn.Parameter) or value.is_inference() else value._version
    if isinstance(value, GENERATORS):
        return _state_of(value)
    if isinstance(value, np.ndarray):
        return value.flat[:_LOOKED_AT].tobytes()
    if depth and isinstance(value, list | tuple | set | dict):
        parts = value.values() if isinstance(value, dict) else value
        return len(value), [_summary(one, depth - 1) for one in islice(parts, _LOOKED_AT)]
    if depth and not isinstance(value, type | ModuleType | FunctionType | nn.Module) and _is_plain_object(value):
        return _summary(getattr(value, "__dict__", None), depth - 1)
    return id(value)


def _is_plain_object(value: object) -> bool:
    """Whether it may hold settings of your own. The objects of libraries, such as loggers, change at any time."""
    file = getattr(inspect.getmodule(type(value)), "__file__", None)
    is_own = type(value).__module__ == "__main__" or (file is not None and not _is_installed(file))
    return isinstance(value, SimpleNamespace | Namespace) or (is_own and not is_of_library(type(value)))


@cache
def _is_installed(file: str) -> bool:
    return is_installed(Path(file).resolve())
