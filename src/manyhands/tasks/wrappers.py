"""Takes the wrappers of ``torch.compile`` and ``DataParallel`` off a model, so that all else sees the user's own."""

from collections.abc import Callable
from copy import copy
from typing import Any, Self

from torch import nn

PREFIXES = ("module.", "_orig_mod.")
"""what the wrappers put before the names of a model's tensors"""
_COMPILER = "_manyhands_compiler"
"""attribute of a model that was compiled: its `_Compiler`"""
_PARALLEL = (nn.DataParallel.forward, nn.parallel.DistributedDataParallel.forward)


class _Compiler:
    """Compiles models with the options that the user has given to ``torch.compile``. Copies of a model share it."""

    def __init__(self, context: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None:
        self._context = context

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def compile(self, model: nn.Module) -> None:
        """Compile a model in place, as its own ``compile`` does."""

        def call(*arguments: Any, **options: Any) -> Any:  # the compiler would skip a method of torch's own layers
            return model._call_impl(*arguments, **options)  # type: ignore[no-untyped-call]

        model._compiled_call_impl = self._context(call)


def _layers_of_wrapping(model: nn.Module) -> list[nn.Module]:
    """Return the wrappers from the outside, and last the model. A wrapper with hooks counts as part of the model."""
    children = getattr(model, "_modules", {})
    if "_orig_mod" in children and "dynamo_ctx" in vars(model):
        inner = children["_orig_mod"]
    elif getattr(type(model), "forward", None) in _PARALLEL:
        inner = children["module"]
    else:
        return [model]
    if model._forward_hooks or model._forward_pre_hooks or model._backward_hooks:
        return [model]
    return [model, *_layers_of_wrapping(inner)]


def inner_model(model: nn.Module) -> nn.Module:
    """Return the model inside any wrappers, to look at. It is not compiled."""
    return _layers_of_wrapping(model)[-1]


def unwrapped(model: nn.Module, *, keeps_names: bool = False) -> nn.Module:
    """Return the model inside any wrappers. It stays compiled.

    With ``keeps_names``, it has itself as ``module`` or ``_orig_mod``, for code that was written for the wrappers.
    """
    *wrappers, inner = _layers_of_wrapping(model)
    for wrapper in wrappers:
        if "dynamo_ctx" in vars(wrapper):
            vars(inner)[_COMPILER] = _Compiler(vars(wrapper)["dynamo_ctx"])
        for name in wrapper._modules if keeps_names else ():
            if not hasattr(inner, name):
                vars(inner)[name] = inner
    return compiled_again(inner)


def unwrapped_with_names(model: nn.Module) -> nn.Module:
    """Return the `unwrapped` model to evaluate, with a twin that shares its layers as ``module`` or ``_orig_mod``.

    The model itself would not do there, because libraries follow these attributes until there is none.
    """
    *wrappers, _ = _layers_of_wrapping(model)
    outer = unwrapped(model)
    for name in (name for wrapper in reversed(wrappers) for name in wrapper._modules):
        if not hasattr(outer, name):
            inner, outer = outer.eval(), compiled_again(copy(outer))
            vars(outer)[name] = inner
    return outer


def compiled_again(model: nn.Module) -> nn.Module:
    """Return a model that is compiled if its wrapper was. Torch forgets that in a copy."""
    if compiler := vars(model).get(_COMPILER):
        compiler.compile(model)
    return model


def without_prefixes(name: str) -> str:
    """Return the name of a tensor without the `PREFIXES`."""
    while name.startswith(PREFIXES):
        name = name.partition(".")[2]
    return name
