"""Stores a model's images pixel by pixel inside a ``with`` block, and hides that from the model's code."""

from typing import Any
from weakref import ref

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from manyhands.kernels.operands import Function, holds_its_values, is_eager
from manyhands.kernels.team import PANEL
from manyhands.utils.machine.machine_memory import prefer_huge_pages
from manyhands.utils.pytorch.device import CPU

_DRAWS_IN_MEMORY_ORDER = {F.dropout, F.alpha_dropout}
_KEEPS_LAYOUT = {torch.rand_like, torch.randn_like, torch.empty_like}
_VIEWS = {Tensor.view, Tensor.view_as}
_RESHAPES = {Tensor.reshape, Tensor.reshape_as, Tensor.flatten, torch.reshape, torch.flatten}


class ChannelsLast(TorchFunctionMode):
    """PyTorch computes convolutions in its faster layout. Views and random numbers behave as in the usual one."""

    def __init__(self) -> None:
        super().__init__()
        self._copies: list[_Copy] = []

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]
        self._copies = []

    def __torch_function__(self, function: Function, types: Any, arguments: Any = (), options: Any = None) -> Any:
        options = options or {}
        if arguments and type(arguments[0]) is Tensor and arguments[0].layout == torch.strided:
            result = self._call(function, arguments[0], arguments[1:], options)
        else:
            result = function(*arguments, **options)
        if self._copies:
            self._copies = [copy for copy in self._copies if copy.synchronise()]
        return result

    def _call(self, function: Function, x: Tensor, others: Any, options: Any) -> Any:
        if function is torch.conv2d and x.dim() == 4 and others:
            _, inputs, *window = others[0].shape
            if window == [1, 1] and inputs < PANEL:
                x = x.contiguous()  # oneDNN would corrupt memory, see `precision_choice.meets_onednn_defect`
            elif is_eager():
                x = channels_last(x)
        elif function in _DRAWS_IN_MEMORY_ORDER and _has_channels_last(x):
            result = function(x.contiguous(), *others, **options)
            return x.copy_(result) if options.get("inplace") else result
        elif function in _KEEPS_LAYOUT and _has_channels_last(x):
            x = x.new_empty(x.shape)  # only its form counts
        elif function in _RESHAPES and _has_channels_last(x):
            result = function(x, *others, **options)
            return result if result is x or result._is_view() else self._as_view(result, x)
        elif function in _VIEWS and not x.is_contiguous():
            try:
                return function(x, *others, **options)
            except RuntimeError:
                x = self._as_view(x.contiguous(), x)
        return function(x, *others, **options)

    def _as_view(self, copy: Tensor, original: Tensor) -> Tensor:
        if not (copy.is_inference() or original.is_inference()):  # these do not count their changes
            self._copies.append(_Copy(copy, original))
        return copy


class _Copy:
    """A tensor that would be a view of another one in the usual layout."""

    def __init__(self, copy: Tensor, original: Tensor) -> None:
        self._copy, self._original, self._versions = ref(copy), original, (copy._version, original._version)

    def synchronise(self) -> bool:
        """Give each the values that were written into the other. Returns whether the copy is still in use."""
        copy, original = self._copy(), self._original
        if copy is None:
            return False
        if copy._version != self._versions[0]:
            original.copy_(copy.reshape(original.shape))
        elif original._version != self._versions[1]:
            copy.copy_(original.reshape(copy.shape))
        self._versions = copy._version, original._version
        return True


def _has_channels_last(x: Tensor) -> bool:
    return x.dim() == 4 and x.stride(1) == 1 and not x.is_contiguous()


def channels_last(images: Tensor) -> Tensor:
    """Images [b, c, h, w] that are stored pixel by pixel, or contiguous vectors [b, c]."""
    layout = torch.channels_last if images.dim() == 4 else torch.contiguous_format
    return images.contiguous(memory_format=layout) if holds_its_values(images) else images.clone(memory_format=layout)


def empty_images(*shape: int) -> Tensor:
    """New ones with any values, or vectors [b, c]."""
    layout = torch.channels_last if len(shape) == 4 else torch.contiguous_format
    images = torch.empty(shape, dtype=torch.float32, device=CPU, memory_format=layout)
    prefer_huge_pages(images.data_ptr(), images.nbytes)
    return images
