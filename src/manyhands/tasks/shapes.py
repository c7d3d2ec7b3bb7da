"""Copies of models, and models without weights to find out shapes."""

import warnings
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

from manyhands.tasks.keras_models import is_keras_model, keras_on_cpu
from manyhands.tasks.wrappers import compiled_again, inner_model
from manyhands.utils import seeds
from manyhands.utils.user_code.signatures import signature

MOST_INPUTS = 8
"""of a Keras model that does not declare its inputs. A longer list has samples"""


def without_weights[M: nn.Module](build: Callable[[], M]) -> M:
    """A module on the device "meta", which has shapes, but no values.

    Some modules cannot be built there, such as those that load pretrained weights. They are built first, then emptied.
    A Keras model keeps its weights.
    """
    if (module := on_meta(build)) is None:
        with seeds.seeded(0), keras_on_cpu():
            module = build()
    if is_keras_model(module) or not has_weights(module):
        return module
    return copy_of(module, emptied)  # Module.to would untie weights, and empty a model that its owner still needs


def takes_inputs(build: Callable[[], nn.Module], count: int) -> bool:
    """Whether a list of so many arrays has the inputs of a model, and not samples of its one input."""
    with suppress(Exception):  # the run explains why the model cannot be made
        module = without_weights(build)
        if is_keras_model(module):
            if declared := getattr(module, "inputs", None):
                return len(declared) == count
            return count <= MOST_INPUTS
        parameters = signature(inner_model(module).forward).parameters.values()
        required = [one for one in parameters if one.default is one.empty and one.kind == one.POSITIONAL_OR_KEYWORD]
        return count > 1 and len(required) == count
    return False


def has_weights(module: nn.Module) -> bool:
    """Whether any parameter or buffer of a module has values, unlike those on the device "meta"."""
    return not all(tensor.is_meta for tensor in (*module.parameters(), *module.buffers()))


def on_meta[M: nn.Module](build: Callable[[], M]) -> M | None:
    """What a function makes on the device "meta"; None if it fails there. Existing tensors keep their values."""
    try:
        with torch.device("meta"), _NoRandomNumbers(), keras_on_cpu(), warnings.catch_warnings():
            # Otherwise load_state_dict says of each tensor that it was not loaded, although the real model has it.
            warnings.filterwarnings("ignore", ".*copying from a non-meta parameter in the checkpoint")
            module = build()
            return None if is_keras_model(module) else module  # Keras chooses its own device
    except Exception as error:
        if "overflow" in str(error).lower():  # too large for any device; a real attempt would fill the memory first
            raise
        return None


def emptied(tensor: Tensor) -> Tensor:
    """A parameter or a buffer without its values."""
    if isinstance(tensor, nn.UninitializedBuffer):
        return nn.UninitializedBuffer(device=tensor.device, dtype=tensor.dtype)  # type: ignore[call-arg]
    if is_lazy(tensor):
        return deepcopy(tensor)
    empty = torch.empty_like(tensor, device="meta")
    return nn.Parameter(empty, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else empty


def copy_of[M: nn.Module](module: M, change: Callable[[Tensor], Tensor] | None = None) -> M:
    """A deep copy of a module, in which tied weights stay tied; ``change`` makes the copies of its tensors."""
    if not isinstance(module, nn.Module):
        return module  # the trial says that it is none
    if is_keras_model(module):
        return module  # a run never changes it: its plug-in copies the weights
    attributes = [value for layer in module.modules() for value in vars(layer).values() if isinstance(value, Tensor)]
    copies = {id(tensor): tensor.detach().clone() for tensor in attributes if tensor.grad_fn}  # deepcopy refuses these
    copies |= {id(buffer): emptied(buffer) for buffer in module.buffers() if is_lazy(buffer)}  # and these
    if change:
        copies |= {id(tensor): change(tensor) for tensor in (*module.parameters(), *module.buffers())}
    twin = deepcopy(module, copies)
    for original, parameter in zip(module.parameters(), twin.parameters(), strict=True):
        with_hooks(parameter, hooks_on(original))
    compiled_again(twin)
    return twin


def moved[M: nn.Module](module: M, device: torch.device) -> M:
    """The module on a device. If torch makes new parameters for it, these get the hooks of the old ones."""
    before = list(module.parameters())
    for old, new in zip(before, module.to(device).parameters(), strict=False):
        if new is not old:
            with_hooks(new, hooks_on(old))
    return module


def hooks_on(parameter: Tensor) -> tuple[list[Any], list[Any]]:
    """The functions that change a parameter's gradient, before and after it is added up. Copies do not have them."""
    hooks = parameter._backward_hooks, parameter._post_accumulate_grad_hooks
    return list((hooks[0] or {}).values()), list((hooks[1] or {}).values())


def with_hooks(parameter: Tensor, hooks: tuple[list[Any], list[Any]]) -> Tensor:
    """Give a parameter the hooks that `hooks_on` has read from another one, and return it."""
    if parameter.requires_grad:
        for hook in hooks[0]:
            parameter.register_hook(hook)  # type: ignore[no-untyped-call]
        for hook in hooks[1]:
            parameter.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
    return parameter


def blocks_of(model: nn.Module) -> list[nn.Module]:
    """The blocks of an nn.Sequential, also of nested ones. Any other module is a single block."""
    if not isinstance(model, nn.Sequential) or type(model).forward is not nn.Sequential.forward:
        return [model]
    return [block for child in model for block in blocks_of(child)]


class _NoRandomNumbers(TorchFunctionMode):
    """Skips the functions that initialise weights. On "meta", the first one takes more than a second."""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        options = options or {}
        if getattr(function, "__module__", "") == nn.init.__name__:
            return arguments[0] if arguments else options["tensor"]
        if function is Tensor.normal_ and arguments[0].is_meta:  # a mode does not see kaiming_normal_ or xavier_normal_
            return arguments[0]
        return function(*arguments, **options)
