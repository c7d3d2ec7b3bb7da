"""Computes the layers of any model faster inside a ``with`` block, without changing the model.

PyTorch hands each function that the model calls to a mode. So it does not matter how the model is written.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any
from weakref import ref

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.kernels.images.convolution import convolve, dense
from manyhands.kernels.images.layout import ChannelsLast, channels_last
from manyhands.kernels.images.norm import Norm
from manyhands.kernels.images.pooling import max_pool
from manyhands.kernels.images.relu import relu
from manyhands.kernels.operands import Function, is_eager, is_plain
from manyhands.kernels.team import PANEL, Team
from manyhands.learner.fallback import Unsupported
from manyhands.tasks.samples.batches import tensors_in
from manyhands.utils.errors import RunError

_READS_NO_VALUES = {Tensor.dim, Tensor.size, Tensor.shape.__get__, Tensor.ndim.__get__}  # type: ignore[attr-defined]
_IN_PLACE = {torch.relu_, Tensor.relu_, Tensor.add_, Tensor.__iadd__}
_RELUS = {F.relu, torch.relu, torch.relu_, Tensor.relu, Tensor.relu_}
_SUMS = {torch.add, Tensor.add, Tensor.add_, Tensor.__add__, Tensor.__iadd__}
_WATCHES_GRADIENTS: dict[Function, int] = {Tensor.register_hook: 0, Tensor.retain_grad: 0, torch.autograd.grad: 1}
"""with the position of the tensors whose gradients they get"""


class ImageKernels(ChannelsLast):
    """The kernels compute the layers that suit them, and PyTorch all others.

    The output of a norm gets its values only when another function could read them. If a sum or a ReLU comes first,
    one kernel computes them together.
    """

    def __init__(self, team: Team) -> None:
        super().__init__()
        self.team = team
        self._unfilled: dict[int, tuple[ref[Tensor], Norm]] = {}
        """by the id of the output. Most outputs are dropped by the model before they need values."""

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        self._fill_all()

    def __torch_function__(self, function: Function, types: Any, arguments: Any = (), options: Any = None) -> Any:
        options, result = options or {}, None
        if function in _READS_NO_VALUES or (function is Tensor.add_ and arguments[0].dtype == torch.int64):
            return function(*arguments, **options)  # the latter is batch norm's count of batches
        if arguments and is_plain(arguments[0]) and is_eager():
            if layer := _LAYERS.get(function):
                for one in (*arguments, *options.values()) if self._unfilled else ():
                    self._fill(one)
                result = layer(self, *arguments, **options)
            elif function in _RELUS:
                result = self._relu(arguments[0], function in _IN_PLACE or options.get("inplace", False))
            elif function in _SUMS and len(arguments) == 2 and not options:
                result = self._sum(arguments[0], arguments[1], function in _IN_PLACE)
        if result is not None:
            return result
        self._fill_all()
        if function in _WATCHES_GRADIENTS:
            _check_watched(arguments[_WATCHES_GRADIENTS[function]])
        if function is Tensor.__getitem__ and _slices_output(*arguments):
            return _slice(*arguments)
        return super().__torch_function__(function, types, arguments, options)

    # ---- layers, with PyTorch's arguments; each returns None to leave the call to PyTorch

    def _conv2d(
        self,
        x: Tensor,
        weight: Tensor,
        bias: Tensor | None = None,
        stride: Any = 1,
        padding: Any = 0,
        dilation: Any = 1,
        groups: int = 1,
    ) -> Tensor | None:
        if not (is_plain(weight) and x.dim() == weight.dim() == 4 and _are_vectors(len(weight), bias)):
            return None
        stride, side = _square(stride), weight.shape[2]
        if padding == "valid" or (padding == "same" and side % 2 and stride == 1):
            padding = side // 2 * (padding == "same")
        if not (stride and (padding := _pair(padding))) or groups != 1 or _square(dilation) != 1:
            return None
        return convolve(self.team, x, weight, bias, stride, padding)

    def _linear(self, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor | None:
        suits = is_plain(weight) and x.dim() == weight.dim() == 2 and _are_vectors(len(weight), bias)
        return dense(self.team, x, weight, bias) if suits else None

    def _max_pool2d(
        self, x: Tensor, kernel_size: Any, stride: Any = None, padding: Any = 0, dilation: Any = 1, **switches: bool
    ) -> Tensor | None:
        side, stride, padding = map(_square, (kernel_size, stride or kernel_size, padding))
        if not (_are_wide_images(x) and side and stride) or padding is None or _square(dilation) != 1:
            return None
        return None if any(switches.values()) else max_pool(self.team, x, side, stride, padding)

    def _batch_norm(
        self,
        x: Tensor,
        mean: Tensor | None,
        variance: Tensor | None,
        weight: Tensor | None,
        bias: Tensor | None,
        training: bool,
        momentum: float,
        eps: float,
    ) -> Tensor | None:
        if not (_are_wide_images(x) and _are_vectors(x.shape[1], mean, variance, weight, bias)):
            return None
        if x.numel() == x.shape[1] if training else mean is None or variance is None:
            return None
        running = mean, variance
        norm = Norm.of(self.team, x, weight, bias, eps, running=running, momentum=momentum, measures=training)
        return self._defer(norm)

    def _group_norm(
        self, x: Tensor, groups: int, weight: Tensor | None, bias: Tensor | None, eps: float
    ) -> Tensor | None:
        if not (_are_wide_images(x) and _are_vectors(x.shape[1], weight, bias)) or groups < 1 or x.shape[1] % groups:
            return None
        return self._defer(Norm.of(self.team, x, weight, bias, eps, groups=groups))

    # ---- what follows a norm

    def _relu(self, y: Tensor, in_place: bool) -> Tensor | None:
        if not (norm := self._norm_of(y)):
            self._fill(y)
            return relu(self.team, y) if _are_wide_images(y) and not in_place else None
        if in_place:
            del self._unfilled[id(y)]
            return norm.fill(y, relu=True)
        _bypass(y)
        return norm.fill(norm.output(), relu=True)

    def _sum(self, y: Tensor, other: Any, in_place: bool) -> Tensor | None:
        if not (in_place or self._norm_of(y)):
            y, other = other, y
        norm = self._norm_of(y)
        if not (norm and norm.other is None and is_plain(other) and other.shape == y.shape) or other is y:
            return None
        self._fill(other)
        if not in_place:
            _bypass(y)
        return self._defer(replace(norm, other=channels_last(other)), y if in_place else None)

    def _defer(self, norm: Norm, replaced: Tensor | None = None) -> Tensor:
        y, unfilled = norm.output(replaced), self._unfilled
        key = id(y)
        unfilled[key] = ref(y, lambda _: unfilled.pop(key, None)), norm
        return y

    def _norm_of(self, y: Any) -> Norm | None:
        """The norm of an unfilled output, unless gradients were switched on or off since it was made."""
        if id(y) not in self._unfilled or y.requires_grad != torch.is_grad_enabled():
            return None
        return self._unfilled[id(y)][1]

    def _fill(self, y: Any) -> None:
        if found := self._unfilled.pop(id(y), None):
            found[1].fill(y)

    def _fill_all(self) -> None:
        for output, _ in list(self._unfilled.values()):
            self._fill(output())


_LAYERS: dict[Function, Callable[..., Tensor | None]] = {
    torch.conv2d: ImageKernels._conv2d,
    F.linear: ImageKernels._linear,
    F.max_pool2d: ImageKernels._max_pool2d,
    F.batch_norm: ImageKernels._batch_norm,
    F.group_norm: ImageKernels._group_norm,
}


def _bypass(y: Tensor) -> None:
    """Note that a part of the gradient of a norm's output goes straight to the norm's inputs."""
    if node := y.grad_fn:
        node.is_bypassed = True  # type: ignore[attr-defined]


def _check_watched(tensors: Any) -> None:
    """Raise RunError if the model would see only a part of these tensors' gradients."""
    if any(hasattr(tensor.grad_fn, "is_bypassed") for tensor in tensors_in(tensors)):
        reason = Unsupported("the model needs the gradient between a norm and the sum or ReLU that follows it")
        raise RunError(f"{reason}: use --kernels torch") from reason


def _slices_output(x: Tensor, index: Any) -> bool:
    """Whether an index has only slices, of images whose gradient a kernel will get."""
    are_slices = type(index) is tuple and len(index) == 4 and all(type(part) is slice for part in index)
    return are_slices and hasattr(x.grad_fn, "team") and x.dim() == 4


def _slice(images: Tensor, index: tuple[slice, ...]) -> Tensor:
    """The view ``images[index]``, whose gradient is stored pixel by pixel, as the kernels need it."""
    samples, channels, rows, columns = index
    return images.permute(0, 2, 3, 1)[samples, rows, columns, channels].permute(0, 3, 1, 2)


def _are_wide_images(x: Tensor) -> bool:
    return x.dim() == 4 and not x.shape[1] % PANEL


def _are_vectors(size: int, *tensors: Tensor | None) -> bool:
    return all(one is None or (is_plain(one) and one.shape == (size,) and one.is_contiguous()) for one in tensors)


def _pair(option: Any) -> tuple[int, int] | None:
    """An option's numbers for rows and columns, unless it is something else."""
    match (option, option) if isinstance(option, int) else option:
        case (int(rows), int(columns)) if min(rows, columns) >= 0:
            return rows, columns
    return None


def _square(option: Any) -> int | None:
    """An option's number, if it has the same one for rows and columns."""
    pair = _pair(option)
    if pair and pair[0] == pair[1]:
        return pair[0]
    return None
