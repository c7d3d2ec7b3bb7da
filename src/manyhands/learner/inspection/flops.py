"""Counts floating-point operations while a model computes, with the formulas of torch's ``FlopCounterMode``.

Those cover products of matrices, convolutions and attention; a multiply-add counts as two. ``FlopCounterMode`` itself
imports the compiler, which takes a second, and counts nothing for some kernels of processors, such as those for
attention and LSTMs. Here a model has the same count on every device, also on "meta".
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands.learner.counting import KernelWatcher, kernel_flops, recurrent_flops, uncompiled
from manyhands.learner.inspection.activations import storage_of
from manyhands.tasks.cost import ForwardWork
from manyhands.tasks.samples.batches import tensors_in


class Count:
    """The operations so far."""

    def __init__(self, watched: Collection[int] = (), trained: Collection[int] = ()) -> None:
        """``watched``, ``trained``: ids of tensors. Products with the latter always count as with a backward pass."""
        self.watched, self.trained = watched, trained
        self.total = 0
        self.backward = 0
        """those of them that the backward pass goes through"""
        self.before: dict[int, int] = {}
        """for each watched tensor that was used, by id: how many of the latter came before its first use"""
        self.work = ForwardWork()
        """for all samples together"""
        self.kernels = 0
        """that have read or written numbers"""
        self.read: set[int] = set()
        """the storages that they have got"""
        self.foreign = ""
        """the first computation that is not torch's own, and has no formula"""
        self.in_trained_layer = False
        self.paused = False

    def use(self, tensors: Collection[Tensor]) -> None:
        for tensor in tensors:
            if id(tensor) in self.watched:
                self.before.setdefault(id(tensor), self.backward)

    def add(self, flops: int, inputs: Collection[Tensor]) -> None:
        if self.paused:
            return
        self.total += flops
        if torch.is_grad_enabled():
            if self.in_trained_layer or any(tensor.requires_grad for tensor in inputs):
                self.backward += flops
        elif _in_function():  # such as a reentrant checkpoint
            self.backward += flops

    def add_call(self, flops: int, tensors: Collection[Tensor], attention: float) -> None:
        """A function has read or written these tensors. ``attention``: the share of it that a fused kernel computes."""
        weights = [tensor for tensor in tensors if _is_weight(tensor)]
        activations = sum(tensor.numel() for tensor in tensors if not _is_weight(tensor))
        has_backward = any(tensor.requires_grad for tensor in tensors)
        is_frozen = any(weight.dim() > 1 and not weight.requires_grad for weight in weights)
        self.work += ForwardWork(
            products=0 if attention else flops,
            attention=attention * flops,
            activations=activations,
            weights=sum(weight.numel() for weight in weights if weight.requires_grad),
            frozen_weights=sum(weight.numel() for weight in weights if not weight.requires_grad),
            calls=1,
            frozen=flops if is_frozen and has_backward else 0,
            operands=activations if flops else 0,
        )


def _kind_of_convolution(flops: int, arguments: Sequence[Any], outputs: Tensor) -> ForwardWork:
    """What sets it apart from a product of matrices. ``arguments``: those of ``aten.convolution``."""
    inputs, weight, _, stride, _, dilation, _, _, groups = arguments
    is_small = groups == 1 and weight.shape[2:] == (3, 3) and {*stride, *dilation} == {1}
    is_depthwise = groups > 1 == weight.shape[1]
    return ForwardWork(
        depthwise=flops * is_depthwise, small_filters=flops * is_small, images=inputs.numel() + outputs.numel()
    )


def _in_function() -> bool:
    """Whether this is the forward pass of an autograd.Function. Unlike ``no_grad``, it switches both modes off."""
    return not (torch.is_grad_enabled() or torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())


def _is_weight(tensor: Tensor) -> bool:
    """Whether a tensor is a parameter, or a view of one, such as its transpose."""
    return isinstance(tensor, nn.Parameter) or isinstance(tensor._base, nn.Parameter)


@contextmanager
def counting_flops(count: Count) -> Iterator[None]:
    """Add what this thread computes in the block to a count."""
    with uncompiled(), _Functions(count), _Kernels(count):
        yield


_RECURRENT = (torch.lstm, torch.gru, torch.rnn_tanh, torch.rnn_relu)
_MORE_PASSES = {"batch_norm": 1, "group_norm": 1, "instance_norm": 1, "layer_norm": 5, "softmax": 2}
"""over their inputs: some read them first for the statistics, and autocast computes the others in float32.
The result of a layer norm is then read and rounded for the next product."""
_EXPORTS = (Tensor.numpy, Tensor.__array__, Tensor.__dlpack__, Tensor.data_ptr)


class _Functions(TorchFunctionMode):
    """Sees the functions that a model calls. While it does, torch's transformers avoid their fused kernels."""

    def __init__(self, count: Count) -> None:
        super().__init__()
        self.count = count

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        if function is Tensor.__deepcopy__:  # its second argument has objects that are only half copied
            return function(*arguments)
        count, tensors = self.count, tensors_in([arguments, options])
        if getattr(function, "__name__", "") not in ("__get__", "size", "dim", "numel"):  # these only describe a tensor
            count.use(tensors)
        if function in _EXPORTS and _in_function():
            count.foreign = count.foreign or "an autograd.Function computes outside PyTorch"
        total, kernels = count.total, count.kernels
        count.in_trained_layer = any(id(tensor) in count.trained for tensor in tensors)
        if function in _RECURRENT:  # each device has other kernels for them
            steps, weights = arguments[0], arguments[3 if isinstance(arguments[3], list | tuple) else 2]
            count.add(recurrent_flops(steps, weights), tensors)
            count.paused = True
        try:
            result = function(*arguments, **(options or {}))
        finally:
            count.in_trained_layer = count.paused = False
        counts = all(not (tensor.dim() or tensor.is_floating_point()) for tensor in tensors) and bool(tensors)
        if count.kernels > kernels and not counts:  # the times of GPUs were fitted without the counters of batch norm
            attention = 0.0
            if function is F.scaled_dot_product_attention:
                attention = 0.5 if options and options.get("is_causal") else 1.0
            read = {id(tensor): tensor for tensor in tensors}.values()
            again = tensors[:1] * _MORE_PASSES.get(getattr(function, "__name__", ""), 0)
            count.add_call(count.total - total, [*read, *again, *tensors_in(result)], attention)
        return result


class _Kernels(KernelWatcher):
    """Counts the kernels that a model's functions run."""

    def __init__(self, count: Count) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.count = count

    def see(self, function: Any, arguments: tuple[Any, ...], options: Mapping[str, Any], result: Any) -> None:
        kernel, tensors = getattr(function, "overloadpacket", function), tensors_in([arguments, options])
        self.count.use(tensors)
        if not getattr(function, "is_view", False):
            self.count.kernels += 1
            self.count.read.update(map(storage_of, tensors))
        if (flops := kernel_flops(function, arguments, options, result)) is not None:
            self.count.add(flops, tensors)
            if kernel is torch.ops.aten.convolution:
                self.count.work += _kind_of_convolution(flops, arguments, result)
        elif kernel is not function and function.namespace not in ("aten", "prim", "prims", "profiler"):
            self.count.foreign = self.count.foreign or f"the operator {function.name()} has no formula for them"
