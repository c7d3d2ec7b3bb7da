"""What the layers and the code of a model show about its behaviour, without running it."""

import inspect
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dis import get_instructions
from functools import partial
from types import CodeType, FunctionType
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.tasks.task import Task, Traits
from manyhands.training.state import checksum

_DRAWING = (nn.modules.dropout._DropoutNd, nn.RReLU, nn.FractionalMaxPool2d, nn.FractionalMaxPool3d)
_HOOKS = (
    *("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"),
    "_post_accumulate_grad_hooks",
)
_OF_TORCH = {*vars(nn.Module()), "_flat_weights", "_flat_weight_refs"}
"""attributes in which torch keeps the tensors and hooks of layers"""


def is_known(code: Any) -> bool:
    """Whether a class or function is part of PyTorch's layers or of this package: it does the same in each step."""
    return f"{getattr(code, '__module__', '')}.".startswith(("torch.nn.", "manyhands."))


def is_of_library(code: Any) -> bool:
    """Whether a class or function `is_known`, or is part of transformers or peft: it leaves frozen weights alone."""
    return is_known(code) or f"{getattr(code, '__module__', '')}.".startswith(("transformers.", "peft."))


def hooks_of(part: object) -> list[Any]:
    """The functions that PyTorch calls for a layer or a parameter during a step."""
    return [hook for name in _HOOKS for hook in (getattr(part, name, None) or {}).values()]


def codes_of(module: nn.Module) -> list[Any]:
    """The classes of a model's layers, their hooks, and the methods that were replaced in single layers."""
    codes: list[Any] = []
    for layer in module.modules():
        codes += [
            type(layer),
            *hooks_of(layer),
            *(vars(layer)[name] for name in ("forward", "train") if name in vars(layer)),
        ]
    return codes


def attributes_of(owners: Iterable[object]) -> list[object]:
    """Something that changes if one of these layers or losses counts its calls, or remembers anything else."""

    def summary(value: object) -> object:
        if isinstance(value, Tensor) and value.layout == torch.strided:
            return id(value), checksum(value)
        if isinstance(value, list | tuple):
            return [summary(one) for one in value]
        if isinstance(value, dict):
            return {key: summary(one) for key, one in value.items()}
        return value if isinstance(value, int | float | str) else id(value)

    attributes = [getattr(owner, "__dict__", {}) for owner in owners]
    return [{name: summary(one) for name, one in own.items() if name not in _OF_TORCH} for own in attributes]


def is_ordinary(module: nn.Module) -> bool:
    """Whether a model has only known layers in float32, and no buffers but those of norms and of adapted layers."""
    usual = (nn.modules.batchnorm._NormBase, nn.Linear)
    buffers = [layer for layer in module.modules() if any(one is not None for one in layer._buffers.values())]
    return (
        all(map(is_known, codes_of(module)))
        and all(
            isinstance(layer, usual) and (hasattr(layer, "adapter") or type(layer) is not nn.Linear)
            for layer in buffers
        )
        and all(parameter.dtype == torch.float32 for parameter in module.parameters())
        and not any(getattr(layer, "sparse", False) for layer in module.modules())
    )


def traits_of_layers(module: nn.Module) -> Traits:
    """The traits of a model if it `is_ordinary`."""
    rates = [getattr(layer, "dropout", None) for layer in module.modules()]  # of attention and recurrent layers
    draws = any(isinstance(layer, _DRAWING) for layer in module.modules()) or any(
        isinstance(rate, float) and rate > 0 for rate in rates
    )
    return Traits(known=True, draws=draws, direct=True, regular=True, overlaps=True)


def irregularity(task: Task) -> str:
    """Why only PyTorch can take the steps of a task, one after another; empty if nothing says so."""
    if task.traits is None or task.traits.regular:
        return ""
    if not task.traits.direct:
        return "its step is not a loss of the model's outputs for tensors"
    return "the model draws random numbers, changes its own buffers, or does not use all parameters in float32"


def may_branch(codes: Iterable[Any]) -> bool:
    """Whether classes or functions have conditions, so that they may do something else in another step."""
    steps = (step for code in _reached(codes) for step in get_instructions(code))
    return any({"JUMP", "IF"} <= {*step.opname.split("_")} for step in steps)


def has_constant(codes: Iterable[Any], number: float) -> bool:
    """Whether classes or functions have this number in their code, or its inverse."""
    return any(number in code.co_consts or 1 / number in code.co_consts for code in _reached(codes))


def _reached(codes: Iterable[Any]) -> Iterator[CodeType]:
    """The code of classes or functions, and of the functions that it calls by name."""
    seen: set[FunctionType] = set()
    left = [function for code in codes for function in _functions(code)]
    while left:
        if (function := left.pop()) not in seen:
            seen.add(function)
            for code in _nested(function.__code__):
                yield code
                called = [function.__globals__.get(name) for name in code.co_names]
                left += [other for one in called if isinstance(one, FunctionType) for other in _functions(one)]


def changes_in_code(layer: nn.Module, name: str) -> bool:
    """Whether a method of a layer assigns to a tensor of this name, or changes it in place."""
    pattern = re.compile(rf"\bself\.{re.escape(name)}(\.data)?(\[.*\])?\s*([-+*/|&]?=(?!=)|\.(?!requires_grad)\w+_\()")
    for function in _functions(type(layer)):
        with suppress(OSError, TypeError):  # there is no source
            if not re.match(r"_*(init|reset|load)", function.__name__) and pattern.search(inspect.getsource(function)):
                return True
    return False


def _functions(code: Any) -> list[FunctionType]:
    """The code that is not known in a function, or in the methods of a class or an object."""
    while isinstance(code, partial) or inspect.ismethod(code):
        code = code.func if isinstance(code, partial) else code.__func__
    if isinstance(code, FunctionType):
        return [] if is_known(code) else [code]
    kinds = [kind for kind in (code if isinstance(code, type) else type(code)).__mro__ if not is_known(kind)]
    methods = [
        getattr(one, "__func__", one) for kind in kinds for name, one in vars(kind).items() if name != "__init__"
    ]
    return [inspect.unwrap(method) for method in methods if isinstance(method, FunctionType)]


def _nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _nested(inner)
