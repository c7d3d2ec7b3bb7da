"""Tells standard ("known") layers, those of torch and of this package, from your own.

That only decides how closely a run watches a model.
"""

from typing import Any

import torch
from torch import nn

from manyhands.tasks.keras_models import AdaptedModel
from manyhands.tasks.layers.dropout import Dropout

DROPOUTS = (Dropout, nn.modules.dropout._DropoutNd)
_HOOKS = (
    *("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"),
    "_post_accumulate_grad_hooks",
)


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


def is_stateless(layer: nn.Module) -> bool:
    """Whether threads can use a layer without tensors at the same time: it is known, and ignores its mode."""
    has_mode = isinstance(layer, (*DROPOUTS, nn.RReLU))
    return not has_mode and all(map(is_known, codes_of(layer)))


def is_ordinary(module: nn.Module) -> bool:
    """Whether a model has only known layers in float32, and no buffers but those of norms and of adapted layers."""
    return (
        not isinstance(module, AdaptedModel)
        and all(map(is_known, codes_of(module)))
        and all(map(_has_usual_buffers, module.modules()))
        and all(parameter.dtype == torch.float32 for parameter in module.parameters())
        and not any(getattr(layer, "sparse", False) for layer in module.modules())
    )


def _has_usual_buffers(layer: nn.Module) -> bool:
    """Whether a layer has no buffers, or is a norm or an adapted dense layer."""
    if all(buffer is None for buffer in layer._buffers.values()):
        return True
    if type(layer) is nn.Linear:
        return hasattr(layer, "adapter")
    return isinstance(layer, nn.modules.batchnorm._NormBase | nn.Linear)
