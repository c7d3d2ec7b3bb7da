"""The wrappers of ``torch.compile`` and ``DataParallel``. A run saves the model inside them, without their prefixes.

Your own code sees the model as you gave it. If there is no such code, the run takes the wrappers off.
"""

from collections.abc import Callable, Mapping
from typing import Any, Self

from torch import Tensor, nn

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
    """Return the wrappers from the outside, and last the model."""
    children = getattr(model, "_modules", {})
    if "_orig_mod" in children and "dynamo_ctx" in vars(model):
        return [model, *_layers_of_wrapping(children["_orig_mod"])]
    if getattr(type(model), "forward", None) in _PARALLEL:
        return [model, *_layers_of_wrapping(children["module"])]
    return [model]


def inner_model(model: nn.Module) -> nn.Module:
    """Return the model inside any wrappers, to look at. It is not compiled."""
    return _layers_of_wrapping(model)[-1]


def prefix_of(model: nn.Module) -> str:
    """Return what the wrappers of a model put before its names; empty if it has none."""
    *wrappers, _ = _layers_of_wrapping(model)
    return "".join("_orig_mod." if "dynamo_ctx" in vars(wrapper) else "module." for wrapper in wrappers)


def has_own_wrapper(model: nn.Module) -> bool:
    """Whether a wrapper has hooks, which must go on working."""
    *wrappers, _ = _layers_of_wrapping(model)
    return any(wrapper._forward_hooks or wrapper._forward_pre_hooks or wrapper._backward_hooks for wrapper in wrappers)


def on_one_device(model: nn.Module) -> nn.Module:
    """Return the model, whose ``DataParallel`` now only passes a batch on. The run chooses each worker's device."""
    for wrapper in _layers_of_wrapping(model):
        if isinstance(wrapper, nn.DataParallel):
            wrapper.device_ids = []
    return model


def unwrapped(model: nn.Module, *, keeps_names: bool = False) -> nn.Module:
    """Return the model inside any wrappers. It stays compiled.

    With ``keeps_names``, it has itself as ``module`` or ``_orig_mod``, which the code of a stored run may expect.
    """
    *wrappers, inner = _layers_of_wrapping(model)
    for wrapper in wrappers:
        if "dynamo_ctx" in vars(wrapper):
            vars(inner)[_COMPILER] = _Compiler(vars(wrapper)["dynamo_ctx"])
        for name in wrapper._modules if keeps_names else ():
            if not hasattr(inner, name):
                vars(inner)[name] = inner
    return compiled_again(inner)


def compiled_again(model: nn.Module) -> nn.Module:
    """Return a model that is compiled if its wrapper was. Torch forgets that in a copy."""
    if compiler := vars(model).get(_COMPILER):
        compiler.compile(model)
    return model


def with_names_of(model: nn.Module, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a ``state_dict`` with the names that a model has, if only one of the two has wrappers."""
    if state.keys() == model.state_dict().keys():
        return dict(state)
    names = {without_prefixes(name): name for name in model.state_dict()}
    return {names.get(without_prefixes(name), name): tensor for name, tensor in state.items()}


def without_prefixes(name: str) -> str:
    """Return the name of a tensor without the `PREFIXES`."""
    while name.startswith(PREFIXES):
        name = name.partition(".")[2]
    return name
