"""All that optimizers of torch remember, as named tensors. So workers can share them, and checkpoints save it."""

import random
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from manyhands.optim.optimizers import State
from manyhands.tasks.samples.batches import tensors_in
from manyhands.utils.errors import RunError

Settings = list[dict[str, Any]]
"""of each group of parameters: the learning rate, the momentum and so on"""
_KINDS = {"int": int, "float": float, "bool": bool, "list": list, "tuple": tuple}


def settings_of(optimizers: Sequence[Optimizer]) -> Settings:
    """A copy of what their groups have now."""
    return [deepcopy({key: one for key, one in group.items() if key != "params"}) for group in groups_of(optimizers)]


def groups_of(optimizers: Sequence[Optimizer]) -> list[dict[str, Any]]:
    return [group for optimizer in optimizers for group in optimizer.param_groups]


def parameters_in(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    """The parameters of all their groups."""
    return [parameter for group in groups_of(optimizers) for parameter in group["params"]]


def wrapped_by(optimizer: Optimizer) -> list[Optimizer]:
    """The optimizers inside a wrapper, such as Lookahead or that of Opacus."""
    return [one for one in vars(optimizer).values() if isinstance(one, Optimizer)]


def with_wrapped(optimizers: Sequence[Optimizer]) -> list[Optimizer]:
    """The optimizers and all that they wrap, each once."""
    nested = (inner for outer in optimizers for inner in (outer, *with_wrapped(wrapped_by(outer))))
    return list(dict.fromkeys(nested))


def innermost(optimizers: Sequence[Optimizer]) -> list[Optimizer]:
    """The optimizers that turn gradients into steps, without the wrappers around them."""
    return [optimizer for optimizer in with_wrapped(optimizers) if not wrapped_by(optimizer)]


def collections_of(optimizers: Sequence[Optimizer]) -> dict[str, list[tuple[int, int]]]:
    """The lists and dicts of tensors that `OptimizerState` lacks, each as a value that changes when they do."""
    return {
        f"'{name}' of {type(optimizer).__name__}": [(id(one), one._version) for one in tensors]
        for optimizer in with_wrapped(optimizers)
        for name, value in vars(optimizer).items()
        if name not in ("state", "param_groups") and isinstance(value, list | tuple | dict)
        if (tensors := [one for one in tensors_in(value) if not isinstance(one, torch.nn.Parameter)])
    }


class OptimizerState:
    """Reads and replaces the state of some new optimizers of one model.

    Names are OWNER/KEY. The owner is the place of a parameter among the trainable ones, a group, or the optimizer
    itself. Of groups and attributes, the state has only what steps have changed, such as their count.
    """

    def __init__(self, optimizers: Sequence[Optimizer], parameters: Sequence[Tensor]) -> None:
        self._parameters, self._groups = parameters, groups_of(optimizers)
        self._settings = settings_of(optimizers)
        self._optimizers = {f"{place}:" if place else "": one for place, one in enumerate(with_wrapped(optimizers))}
        self._attributes = {prefix: deepcopy(_attributes(one)) for prefix, one in self._optimizers.items()}
        distinct = {id(one.state): prefix for prefix, one in reversed(self._optimizers.items())}
        self._with_state = set(distinct.values())  # a wrapper may have the same dictionary as the optimizer in it

    def read(self) -> State:
        """Raises RunError for anything but tensors, numbers and lists of them."""
        state: State = {}
        for owner, values in self._owners():
            for key, value in values.items():
                self._encode(state, f"{owner}/{key}", value)
        return state

    def _owners(self) -> Iterator[tuple[str, Mapping[str, Any]]]:
        for prefix, optimizer in self._optimizers.items():
            yield f"{prefix}attributes", _changed(_attributes(optimizer), self._attributes[prefix])
            if prefix in self._with_state:
                yield f"{prefix}state", {str(key): one for key, one in optimizer.state.items() if isinstance(key, str)}
                for place, parameter in enumerate(self._parameters):
                    yield f"{prefix}{place}", optimizer.state.get(parameter, {})
        for place, (group, settings) in enumerate(zip(self._groups, self._settings, strict=True)):
            yield f"group {place}", _changed(group, settings | {"params": group["params"]})

    def _encode(self, state: State, name: str, value: Any) -> None:
        kind = "float" if isinstance(value, float) else type(value).__name__
        if isinstance(value, Tensor):
            state[name] = value.detach() if value.requires_grad else value
        elif isinstance(value, random.Random):
            state[f"{name} (random)"] = torch.tensor(value.getstate()[1], dtype=torch.int64, device="cpu")
        elif kind in ("list", "tuple"):
            state[f"{name} ({kind})"] = torch.tensor(len(value), dtype=torch.int64, device="cpu")
            for place, item in enumerate(value):
                self._encode(state, f"{name}/{place}", item)
        elif kind in _KINDS:
            state[f"{name} ({kind})"] = torch.tensor(value, dtype=torch.float64, device="cpu")
        elif value is not None:
            optimizer = type(self._optimizers[""]).__name__
            raise RunError(f"checkpoints cannot hold '{name.split('/')[1]}' of {optimizer}, a {kind}")

    def write(self, state: State, settings: Settings) -> None:
        """Give the optimizers these settings, and then a state. They change its tensors in place."""
        owners, self._settings = _decoded(state), settings
        for place, (group, own) in enumerate(zip(self._groups, settings, strict=True)):
            parameters = group["params"]
            group.clear()
            group.update(_copied(own) | owners.get(f"group {place}", {}), params=parameters)
        for prefix, optimizer in self._optimizers.items():
            initial = _copied(self._attributes[prefix])
            for name in _attributes(optimizer):  # one that has become another object, such as a cache, stays
                if name in initial:
                    vars(optimizer)[name] = initial[name]
                else:
                    del vars(optimizer)[name]
            vars(optimizer).update(owners.get(f"{prefix}attributes", {}))
            if prefix in self._with_state:
                optimizer.state.clear()
                optimizer.state.update(owners.get(f"{prefix}state", {}))
                for place, parameter in enumerate(self._parameters):
                    if values := owners.get(f"{prefix}{place}"):
                        optimizer.state[parameter] = values


def _attributes(optimizer: Optimizer) -> dict[str, Any]:
    """The attributes of an optimizer that can be state, without torch's private flags, such as those for warnings."""
    return {
        name: value
        for name, value in vars(optimizer).items()
        if isinstance(value, int | float | Tensor | random.Random | None)
        and not isinstance(value, torch.nn.Parameter)
        and not (isinstance(value, bool) and name.startswith("_"))
    }


def _copied(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: deepcopy(one) if isinstance(one, Tensor | random.Random) else one for key, one in values.items()}


def _changed(now: Mapping[str, Any], before: Mapping[str, Any]) -> dict[str, Any]:
    def is_same(one: Any, other: Any) -> bool:
        if isinstance(one, Tensor):
            return isinstance(other, Tensor) and not one.is_meta and one.equal(other.to(one.device))
        return one is other or bool(one == other)

    return {key: value for key, value in now.items() if not is_same(value, before.get(key))}


def _decoded(state: State) -> dict[str, dict[Any, Any]]:
    """The values of each owner."""
    owners: dict[str, dict[Any, Any]] = {}
    for name in sorted(state, key=lambda name: -name.count("/")):  # items come before their list
        path, _, kind = name.removesuffix(")").partition(" (")
        value: Any = state[name]
        if kind in ("list", "tuple"):
            items = owners.pop(path, {})
            value = [items.get(str(place)) for place in range(int(value))]
        elif kind == "random":
            value = random.Random()
            value.setstate((value.VERSION, tuple(state[name].tolist()), None))
        owner, _, key = path.rpartition("/")
        owners.setdefault(owner, {})[key] = _KINDS[kind](value) if kind in _KINDS else value
    return owners
