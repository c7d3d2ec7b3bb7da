"""Describes a model to the kernels as a table of layers, if there is a kernel for each of them."""

from collections.abc import Callable
from math import prod
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands.system.tensors import trainable
from manyhands.tasks.models.simple import Dropout, MaxPool2x2
from manyhands.tasks.task import Task
from manyhands.training.adapters import Adapter
from manyhands.training.loss import CrossEntropy
from manyhands.training.traits import codes_of, hooks_of, irregularity, may_branch


class NoKernel(Exception):
    """The kernels cannot compute something; the message is the reason, a clause without a full stop."""


CONVOLUTION, LINEAR, POOLING, RELU, DROPOUT = range(5)
BATCH = 2
"""samples with which a model is tried"""


def describe(module: nn.Module, task: Task, loss: object) -> "LayerTable":
    """Describe a model for the kernels, from one forward pass; raises NoKernel if they cannot compute its gradients."""
    if type(loss) is not CrossEntropy:
        raise NoKernel("there is a kernel only for the cross-entropy")
    check_model(module, task)
    inputs, *extra, targets = task.example(BATCH)
    if extra or inputs.dtype != torch.float32 or targets.dim() != 1:
        raise NoKernel("there are no kernels for several inputs or targets, or for whole numbers")
    table = LayerTable(module, inputs)
    try:
        with torch.random.fork_rng(devices=[]), table:
            outputs = module(inputs)
    finally:
        for hook in table.hooks:
            hook.remove()
    if outputs is not table.now or outputs.shape != (BATCH, len(task.classes)) or not table.layers:
        raise NoKernel("the model does not end with one number for each class")
    check_code(module, task)
    return table


def check_model(module: nn.Module, task: Task) -> None:
    """Raise NoKernel if a forward pass could not show all that the model does."""
    if task.traits and not task.traits.direct:
        raise NoKernel(irregularity(task))
    if getattr(task.train, "collate", None):
        raise NoKernel("collate may make batches of different shapes")
    if any(isinstance(layer, Adapter) for layer in module.modules()):
        raise NoKernel("there is no kernel for the adapters of --lora")
    if any(map(hooks_of, [*module.modules(), *module.parameters()])):
        raise NoKernel("the model has hooks")
    if any(one.dtype != torch.float32 for one in module.parameters()):
        raise NoKernel("some weights are not float32")


def check_code(module: nn.Module, task: Task) -> None:
    """Raise NoKernel if the model may compute something else in another step."""
    if may_branch(codes_of(module)):
        raise NoKernel("the model has code with conditions, which may do something else in another step")
    if reason := irregularity(task):
        raise NoKernel(reason)


class LayerTable(TorchFunctionMode):
    """A model as `kernels.cpp` needs it, from what it asks PyTorch to compute inside a ``with`` block.

    So it does not matter how a model is written, as long as each function takes the result of the one before.
    """

    def __init__(self, module: nn.Module, inputs: Tensor) -> None:
        super().__init__()
        self.layers: list[list[int]] = []
        """the fields of each ``Layer``"""
        self.dropouts: list[tuple[Dropout, torch.Size]] = []
        """with the shape of what they change in a sample"""
        self.numbers = prod(inputs.shape[1:])
        """how many numbers all activations of a sample have"""
        self.scratch = 0
        """how many more numbers per sample a layer needs for a moment"""
        self.now = inputs
        """the result of the last function"""
        self._start = 0
        """where it is among the activations"""
        self._weights: dict[Tensor, int] = {}
        """where each trainable parameter starts"""
        self._inside = False
        """whether a layer is computing that has a kernel as a whole"""
        weights = 0
        for parameter in trainable(module):
            self._weights[parameter] = weights
            weights += parameter.numel()
        own = [layer for layer in module.modules() if isinstance(layer, Dropout | MaxPool2x2)]
        self.hooks = [layer.register_forward_pre_hook(self._enter) for layer in own]
        self.hooks += [layer.register_forward_hook(self._leave) for layer in own]

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        options, name = options or {}, function.__name__
        result = function(*arguments, **options)
        if self._inside or not (isinstance(result, Tensor) or name in ("register_hook", "__setitem__", "__set__")):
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
            case "view" | "reshape" | "flatten" | "unflatten" | "contiguous" if len(result) == BATCH:
                self._follow(arguments[0], result)
            case _:
                raise NoKernel(f"there is no kernel for {name}")
        return result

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
        plain = all(option in (1, (1, 1)) for option in (stride, dilation, groups)) and x.dim() == 4
        if not plain or side != other or rest or padding >= side or columns - width != rows - height:
            raise NoKernel("there are kernels only for convolutions with square windows and no other options")
        self._add(CONVOLUTION, x, result, side, padding, weight=weight, bias=bias)

    def _linear(self, result: Tensor, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> None:
        if x.dim() != 2:
            raise NoKernel("there are kernels only for dense layers on vectors")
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
        same = all(size in (side, (side, side), None) for size in (kernel_size, stride))
        if not same or padding not in (0, (0, 0)) or dilation not in (1, (1, 1)) or ceil_mode or x.dim() != 4:
            raise NoKernel("there are kernels only for pooling with square windows and no other options")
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
            self.dropouts.append((layer, result.shape[1:]))

    def _follow(self, x: Tensor, result: Tensor) -> None:
        if x is not self.now:
            raise NoKernel("the layers do not simply follow each other")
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
        if any(one is not None and one not in self._weights for one in (weight, bias)):
            raise NoKernel("some weights are fixed or computed")
        if weight is not None and not result.requires_grad:
            raise NoKernel("a part of the model computes without gradients")
        if bias is not None and weight is not None and bias.shape != weight.shape[:1]:
            raise NoKernel("there are kernels only for biases with one number per output")
        if max(x.dim(), result.dim()) > 4:
            raise NoKernel("there are kernels only for images and vectors")
        places = mask if weight is None else self._weights[weight], -1 if bias is None else self._weights[bias]
        start, shapes = self._start, [(*one.shape[1:], 1, 1)[:3] for one in (x, result)]
        if kind not in (RELU, DROPOUT):  # these change their inputs
            self._start, self.numbers = self.numbers, self.numbers + prod(result.shape[1:])
        self.layers.append([kind, start, self._start, *shapes[0], *shapes[1], side, padding, columns_first, *places])
        channels, height, width = shapes[0]
        padded = channels * (height + 2 * padding) * (width + 2 * padding)
        self.scratch = max(self.scratch, padded + 8 * channels * side * side)
