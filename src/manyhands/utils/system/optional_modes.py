"""Keeps this package's modes from changing what ``nn.TransformerEncoder`` returns.

In evaluation mode and without gradients, it skips the padding of its inputs, and returns zeros there. Inside any
``TorchFunctionMode``, it computes other numbers for the padding. A mean over all positions or a decoder reads them.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from torch import nn
from torch.overrides import TorchFunctionMode, _get_current_function_mode, _pop_mode_temporarily

from manyhands.utils.system.tensors import is_compiled

_has_encoders: WeakKeyDictionary[nn.Module, bool] = WeakKeyDictionary()
"""by model, because a search of its layers would slow down each step"""


class OptionalMode(TorchFunctionMode):
    """A mode that need not see the calls inside an encoder of PyTorch."""


def skipping_padding(model: nn.Module) -> AbstractContextManager[None]:
    """The context in which a model's encoders leave each `OptionalMode` if they may skip padding."""
    if model not in _has_encoders:
        layers = list(model.modules())
        _has_encoders[model] = any(map(can_skip_padding, layers)) and not any(map(is_compiled, layers))
    return _wrapping_encoders(model) if _has_encoders[model] else nullcontext()


def can_skip_padding(layer: nn.Module) -> bool:
    """Whether a layer is an encoder of PyTorch that has the fast path for padding."""
    is_encoder = isinstance(layer, nn.TransformerEncoder) and type(layer).forward is nn.TransformerEncoder.forward
    return is_encoder and getattr(layer, "use_nested_tensor", False)


@contextmanager
def _wrapping_encoders(model: nn.Module) -> Iterator[None]:
    with ExitStack() as undoing:
        for encoder in filter(can_skip_padding, model.modules()):
            if "forward" not in vars(encoder):
                vars(encoder)["forward"] = partial(_encode, encoder)
                undoing.callback(vars(encoder).pop, "forward")
        yield


def _encode(encoder: Any, src: Any, mask: Any = None, src_key_padding_mask: Any = None, is_causal: Any = None) -> Any:
    may_skip = src_key_padding_mask is not None and not encoder.layers[0].training
    with ExitStack() as modes:
        while may_skip and isinstance(_get_current_function_mode(), OptionalMode):  # type: ignore[no-untyped-call]
            modes.enter_context(_pop_mode_temporarily())
        return nn.TransformerEncoder.forward(encoder, src, mask, src_key_padding_mask, is_causal)
