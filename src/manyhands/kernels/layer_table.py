"""Describes a model to the kernels as a table of layers, if there is a kernel for each of them."""

from collections.abc import Callable
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands.learner.fallback import Unsupported
from manyhands.learner.loss import CrossEntropy
from manyhands.learner.state import starts_of
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.layers.pooling import MaxPool2x2
from manyhands.tasks.profile import FEW
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.pytorch.tensors import trainable

CONVOLUTION, LINEAR, POOLING, RELU, DROPOUT = range(5)
_VIEWS = ("view", "reshape", "flatten", "unflatten", "squeeze", "unsqueeze", "contiguous", "view_as", "reshape_as")
_CONVERSIONS = ("to", "type", "type_as", "cpu", "float", "long")
ONLY_CROSS_ENTROPY = "there is a kernel only for the cross-entropy, without class weights"


def describe(module: nn.Module, task: Task, loss: Callable[[Any, Tensor], Tensor]) -> "LayerTable":
    """Describe a model and its loss for the kernels, from one forward pass; raises Unsupported if they lack a part."""
    inputs, *extra, targets = task.example(FEW)
    if extra or inputs.dtype != torch.float32 or targets.dim() != 1 or targets.dtype != torch.int64:
        raise Unsupported("there are kernels only for one input of real numbers, and one class as the target")
    with seeds.seeded(0):
        table = describe_layers(module, inputs, targets)
    if type(loss) is CrossEntropy:
        table.smoothing = loss.label_smoothing
        return table
    with table:
        value = loss(table.now, targets)
    if value is not table.loss:
        raise Unsupported(ONLY_CROSS_ENTROPY)
    return table


def describe_layers(module: nn.Module, inputs: Tensor, targets: Tensor | None = None) -> "LayerTable":
    """Describe what a model computes for these inputs, in its present mode. Only a loss needs the ``targets``."""
    table = LayerTable(module, inputs, targets)
    try:
        with table:
            outputs = module(inputs)
    finally:
        for hook in table.hooks:
            hook.remove()
    if outputs is not table.now or outputs.dim() != 2 or not table.layers:
        raise Unsupported("the model does not end with one number for each class")
    table.classes, table.normalises = outputs.shape[1], table.is_normalised
    return table


class _Dropped(NamedTuple):
    """A dropout of the model."""

    shape: tuple[int, ...]
    """of what it changes in a sample"""
    layer: Dropout | None = None
    """if it is this package's, which has its own seed; otherwise it is torch's"""
    rate: float = 0.0
    whole_channels: bool = False


class LayerTable(TorchFunctionMode):
    """A model as `kernels.cpp` needs it, from what it asks PyTorch to compute inside a ``with`` block.

    So it does not matter how a model is written, as long as each function takes the result of the one before.
    """

    def __init__(self, module: nn.Module, inputs: Tensor, targets: Tensor | None) -> None:
        super().__init__()
        self.layers: list[list[int]] = []
        """the fields of each ``Layer``"""
        self.dropouts: list[_Dropped] = []
        self.classes, self.smoothing = 0, 0.0
        self.loss: Tensor | None = None
        """the cross-entropy, or its mean or sum, once it is computed"""
        self._targets = {targets}
        """and their views"""
        self.is_normalised = False
        """whether log_softmax has been applied, which the kernel of the loss does"""
        self.normalises = False
        """whether the model itself applies it"""
        self._samples, self._trains = len(inputs), module.training
        self.numbers = prod(inputs.shape[1:])
        """how many numbers all activations of a sample have"""
        self.scratch = 0
        """how many more numbers per sample a layer needs for a moment"""
        self.now = inputs
        """the result of the last function"""
        self._start = 0
        """where it is among the activations"""
        self._weights = starts_of(trainable(module))
        """where each trainable parameter starts"""
        self._inside = False
        """whether a layer is computing that has a kernel as a whole"""
        self.parameters = sum(map(Tensor.numel, self._weights))
        """how many numbers all of them have"""
        own = [layer for layer in module.modules() if isinstance(layer, Dropout | MaxPool2x2)]
        self.hooks = [layer.register_forward_pre_hook(self._enter) for layer in own]
        self.hooks += [layer.register_forward_hook(self._leave) for layer in own]

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        options, name = options or {}, function.__name__
        result = function(*arguments, **options)
        if self._inside or not (isinstance(result, Tensor) or name in ("__setitem__", "__set__")):
            return result
        match name:
            case "conv2d":
                self._convolution(result, *arguments, **options)
            case "linear":
                self._linear(result, *arguments, **options)
            case "max_pool2d":
                self._pooling(result, *arguments, **options)
            case "relu" | "relu_":
                self._add(RELU, arguments[0], result)
            case "dropout" | "dropout2d":
                self._dropout(result, name == "dropout2d", *arguments, **options)
            case "log_softmax" if result.dim() == 2 and [*arguments, options.get("dim")][1] in (1, -1, None):
                self._follow(arguments[0], result)
                self.is_normalised = True
            case "cross_entropy" | "nll_loss" if name == "cross_entropy" or self.is_normalised:
                self._cross_entropy(result, *arguments, **options)
            case "mean" | "sum" if arguments[0] is self.loss:
                self.loss = result
            case _ if name in _CONVERSIONS and result is arguments[0]:
                pass
            case _ if name in _VIEWS and arguments[0] in self._targets:
                self._targets.add(result)
            case _ if name in _VIEWS and result.shape[:1] == (self._samples,):
                self._follow(arguments[0], result)
            case _:
                raise Unsupported(f"there is no kernel for {name}")
        return result

    def evaluates_like(self, other: "LayerTable") -> bool:
        """Whether another table, of the model in evaluation mode, is this one without its dropouts."""
        layers = [layer for layer in self.layers if layer[0] != DROPOUT]
        return layers == other.layers and self.normalises == other.normalises

    def is_bound_to(self, weights: Tensor) -> bool:
        """Whether the model's parameters are still the parts of this vector, float32 [T]."""
        return all(weight.data_ptr() == weights.data_ptr() + 4 * start for weight, start in self._weights.items())

    def masks(self, samples: int, seed: int) -> list[Tensor]:
        """The factors of each dropout for a batch, float32 [b, …]. torch's draw from one generator with this seed."""
        masks, generator = [], torch.Generator().manual_seed(seed) if self.dropouts else None
        for shape, layer, rate, whole_channels in self.dropouts:
            noise = torch.empty(
                samples, *((shape[0], 1, 1) if whole_channels else shape), dtype=torch.float32, device="cpu"
            )
            noise = layer.mask(noise) if layer else noise.bernoulli_(1 - rate, generator=generator).div_(1 - rate)
            masks.append(noise.expand(samples, *shape).contiguous())
        return masks

    def _dropout(
        self, result: Tensor, by_channel: bool, x: Tensor, p: float, training: bool = True, **options: bool
    ) -> None:
        if not (p and options.get("train", training)):
            return self._follow(x, result)
        if p == 1 or (by_channel and x.dim() == 3):
            raise Unsupported("there are kernels only for dropout of single numbers, or of the channels of images")
        self._add(DROPOUT, x, result, mask=len(self.dropouts))
        return self.dropouts.append(_Dropped(x.shape[1:], rate=p, whole_channels=by_channel and x.dim() == 4))

    def _cross_entropy(self, result: Tensor, x: Tensor, targets: Tensor, **options: Any) -> None:
        self._follow(x, result)
        ignores_a_class = 0 <= options.get("ignore_index", -100) < x.shape[1]
        if options.get("weight") is not None or ignores_a_class or targets not in self._targets or x.dim() != 2:
            raise Unsupported(ONLY_CROSS_ENTROPY)
        self.loss, self.smoothing = result, options.get("label_smoothing", 0.0)

    def _convolution(
        self,
        result: Tensor,
        x: Tensor,
        weight: Tensor,
        bias: Tensor | None = None,
        stride: Any = 1,
        padding: Any = 0,
        dilation: Any = 1,
        groups: int = 1,
    ) -> None:
        (side, other), (height, width), (rows, columns) = (one.shape[-2:] for one in (weight, x, result))
        padding, rest = divmod(rows - height + side - 1, 2)
        plain = all(option in (1, (1, 1), [1, 1]) for option in (stride, dilation, groups)) and x.dim() == 4
        if not plain or side != other or rest or padding >= side or columns - width != rows - height:
            raise Unsupported("there are kernels only for convolutions with square windows and no other options")
        self._add(CONVOLUTION, x, result, side, padding, weight=weight, bias=bias)

    def _linear(self, result: Tensor, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> None:
        if x.dim() != 2:
            raise Unsupported("there are kernels only for dense layers on vectors")
        self._add(LINEAR, x, result, weight=weight, bias=bias)

    def _pooling(
        self,
        result: Tensor,
        x: Tensor,
        kernel_size: Any,
        stride: Any = None,
        padding: Any = 0,
        dilation: Any = 1,
        ceil_mode: bool = False,
        return_indices: bool = False,
    ) -> None:
        side = kernel_size if isinstance(kernel_size, int) else kernel_size[0]
        same = all(size in (side, (side, side), [side, side], None, [], ()) for size in (kernel_size, stride))
        if not same or padding not in (0, (0, 0)) or dilation not in (1, (1, 1)) or ceil_mode or x.dim() != 4:
            raise Unsupported("there are kernels only for pooling with square windows and no other options")
        self._add(POOLING, x, result, side)

    def _enter(self, layer: nn.Module, inputs: tuple[Tensor]) -> None:
        self._inside = True

    def _leave(self, layer: nn.Module, inputs: tuple[Tensor], result: Tensor) -> None:
        self._inside = False
        if isinstance(layer, MaxPool2x2):
            height, width = result.shape[2:]
            even = inputs[0].shape[2:] == (2 * height, 2 * width)  # for other sizes, the layer calls PyTorch's function
            self._add(POOLING, inputs[0], result, 2, columns_first=even)
        elif isinstance(layer, Dropout) and result is not inputs[0]:  # otherwise it drops nothing
            self._add(DROPOUT, inputs[0], result, mask=len(self.dropouts))
            self.dropouts.append(_Dropped(result.shape[1:], layer))

    def _follow(self, x: Tensor, result: Tensor) -> None:
        if x is not self.now:
            raise Unsupported("the layers do not simply follow each other")
        self.now = result

    def _add(
        self,
        kind: int,
        x: Tensor,
        result: Tensor,
        side: int = 0,
        padding: int = 0,
        *,
        columns_first: bool = False,
        weight: Tensor | None = None,
        bias: Tensor | None = None,
        mask: int = 0,
    ) -> None:
        self._follow(x, result)
        if self.is_normalised or self.classes or result.dtype != torch.float32:
            raise Unsupported("there are kernels only for layers in float32, before log_softmax and the loss")
        if any(one is not None and one not in self._weights for one in (weight, bias)):
            raise Unsupported("some weights are fixed or computed")
        if weight is not None and self._trains and not result.requires_grad:
            raise Unsupported("a part of the model computes without gradients")
        if bias is not None and weight is not None and bias.shape != weight.shape[:1]:
            raise Unsupported("there are kernels only for biases with one number per output")
        if max(x.dim(), result.dim()) > 4:
            raise Unsupported("there are kernels only for images and vectors")
        weight_place = mask if weight is None else self._weights[weight]
        bias_place = -1 if bias is None else self._weights[bias]
        places = weight_place, bias_place
        start, shapes = self._start, [(*tensor.shape[1:], 1, 1)[:3] for tensor in (x, result)]
        if kind not in (RELU, DROPOUT):  # these change their inputs
            self._start, self.numbers = self.numbers, self.numbers + prod(result.shape[1:])
        self.layers.append([kind, start, self._start, *shapes[0], *shapes[1], side, padding, columns_first, *places])
        channels, height, width = shapes[0]
        padded = channels * (height + 2 * padding) * (width + 2 * padding)
        self.scratch = max(self.scratch, padded + 8 * channels * side * side)
