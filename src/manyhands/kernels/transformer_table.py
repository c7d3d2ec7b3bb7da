"""Describes a transformer to the kernels as a table of operations, if there is a kernel for each of them."""

import ctypes
from bisect import bisect
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands.kernels.addresses import fields
from manyhands.learner.fallback import Unsupported
from manyhands.learner.loss import CrossEntropy, OwnLoss
from manyhands.learner.state import starts_of
from manyhands.tasks.next_token import next_character
from manyhands.tasks.profile import FEW
from manyhands.tasks.samples.tokens import IGNORED
from manyhands.tasks.task import Task
from manyhands.utils.pytorch.tensors import trainable

EMBEDDING, POSITIONS, SUM, NORM, LINEAR, ATTENTION, RELU, GELU, TANH_GELU = range(9)
GROUP = 128
"""the most tokens in a group of several texts. Gradients are added up by groups, so their bits depend on it"""

_ACTIVATIONS = RELU, GELU, TANH_GELU
_VIEWS = {
    *("view", "reshape", "flatten", "unflatten", "contiguous", "squeeze", "unsqueeze", "expand"),
    *("transpose", "permute", "chunk", "split", "unbind", "__getitem__"),
}
_QUESTIONS = {"size", "dim", "numel", "__len__", "__get__"}
"""functions that tell about a tensor, but not about its numbers"""


class Operand(ctypes.Structure):
    """``Operand`` in `transformer.cpp`."""

    _fields_: ClassVar = fields(ctypes.c_int64, "values slopes stride column has_slopes")


class Operation(ctypes.Structure):
    """``Operation`` in `transformer.cpp`."""

    _fields_: ClassVar = [
        ("kind", ctypes.c_int64),
        *fields(Operand, "x second third y"),
        *fields(ctypes.c_int64, "inputs outputs heads weight bias kept is_tied"),
        ("number", ctypes.c_double),
    ]


class NativeNetwork(ctypes.Structure):
    """``Network`` in `transformer.cpp`."""

    _fields_: ClassVar = [
        ("operations", ctypes.POINTER(Operation)),
        *fields(ctypes.c_int64, "depth context group arena ignored by_text"),
        ("smoothing", ctypes.c_double),
    ]


@dataclass(frozen=True)
class InputColumns:
    """An input of a function: the outputs of an earlier one, from a column on."""

    function: int
    first: int = 0


@dataclass(frozen=True)
class Function:
    """Something that the model computes. Its fields mean the same as those of an `Operation`."""

    kind: int
    given: tuple[InputColumns, ...]
    inputs: int
    outputs: int
    weight: int = -1
    bias: int = -1
    heads: int = 0
    number: float = 0.0


def describe_transformer(module: nn.Module, task: Task, loss: object) -> NativeNetwork:
    """Describe a model of texts for the kernels, from its forward pass.

    Raises Unsupported if they cannot compute its gradients.
    """
    by_text = isinstance(loss, OwnLoss) and loss.of is next_character
    if not by_text and (type(loss) is not CrossEntropy or loss.one_hot):
        raise Unsupported("there is a kernel only for the cross-entropy")
    tokens, *extra, targets = task.example(FEW)
    if extra or tokens.dim() != 2 or targets.shape != tokens.shape or {tokens.dtype, targets.dtype} != {torch.int64}:
        raise Unsupported("there are kernels only for texts of int64 with a target for each token")
    functions = _functions(module, tokens)
    context = tokens.shape[1]
    group = max(1, GROUP // context) * context
    operations, arena = _lay_out(functions, context, _tied(functions, module))
    table = (Operation * len(operations))(*operations)
    ignored, smoothing = (-100, loss.label_smoothing) if isinstance(loss, CrossEntropy) else (IGNORED, 0.0)
    return NativeNetwork(table, len(table), context, group, arena, ignored, by_text, smoothing)


def _functions(module: nn.Module, tokens: Tensor) -> list[Function]:
    """What a model computes in one forward pass."""
    trace = FunctionTrace(module, tokens := tokens.clone(memory_format=torch.contiguous_format))
    with torch.random.fork_rng(devices=[]), trace:
        outputs = module(tokens)
    if not isinstance(outputs, Tensor) or trace.whole(outputs).function != len(trace.functions) - 1:
        raise Unsupported("the model does not end with one number for each token and class")
    return trace.functions


class FunctionTrace(TorchFunctionMode):
    """The functions that a model asks PyTorch to compute inside a ``with`` block, for tokens int64 [b, t].

    It does not matter how a model reshapes and splits its tensors: the strides of a view show which numbers it has.
    """

    def __init__(self, module: nn.Module, tokens: Tensor) -> None:
        super().__init__()
        self.functions: list[Function] = []
        self._tokens, self._context = tokens, tokens.shape[1]
        self._weights = starts_of(trainable(module))
        """where each trainable parameter starts"""
        self._results: dict[Tensor, int] = {}
        """the number of the function that has computed each"""
        self._bases: dict[Tensor, Tensor] = {one: one for one in (tokens, *self._weights)}
        """all known tensors, and the one that each is a view of"""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        options, name = options or {}, function.__name__
        result = function(*arguments, **options)
        if name in _QUESTIONS and not isinstance(result, Tensor):
            return result
        if not torch.is_grad_enabled():
            raise Unsupported("a part of the model computes without gradients")
        match name:
            case "embedding":
                return self._embedding(result, *arguments, **options)
            case "scaled_dot_product_attention":
                return self._attention(result, *arguments, **options)
            case "layer_norm":
                self._norm(result, *arguments, **options)
            case "linear":
                self._linear(result, *arguments, **options)
            case "add" if len(arguments) == 2 and not options:
                self._add(result, SUM, *map(self.whole, arguments))
            case "relu" | "gelu" if arguments and result is not arguments[0]:
                gelu = TANH_GELU if options.get("approximate") == "tanh" else GELU
                self._add(result, RELU if name == "relu" else gelu, self.whole(arguments[0]))
            case "dropout" if arguments and options.get("p") == 0:
                return arguments[0]
            case "arange":
                self._bases[result] = result
            case _ if name in _VIEWS and arguments:
                self._views(arguments[0], [result] if isinstance(result, Tensor) else result)
            case _:
                raise Unsupported(f"there is no kernel for {name}")
        return result

    def _embedding(self, result: Tensor, indices: Tensor, weight: Tensor, **options: Any) -> Tensor:
        if any(value is not None and value is not False for name, value in options.items() if name != "norm_type"):
            raise Unsupported("there are kernels only for embeddings without options")
        if self._base(indices) is self._tokens:
            if not indices.is_set_to(self._tokens):
                raise Unsupported("the model embeds a part of the tokens")
            self._add(result, EMBEDDING, inputs=len(weight), weight=weight)
            return result
        if indices.flatten().tolist() != list(range(self._context)):
            raise Unsupported("there are kernels only for embeddings of tokens and of their positions")
        self._views(weight, [positions := weight[: self._context].view(result.shape)])
        return positions

    def _norm(
        self,
        result: Tensor,
        x: Tensor,
        normalized_shape: tuple[int, ...],
        weight: Tensor | None = None,
        bias: Tensor | None = None,
        eps: float = 1e-5,
    ) -> None:
        if weight is None or weight.dim() != 1:
            raise Unsupported("there are kernels only for layer norms of single tokens, with weights")
        self._add(result, NORM, self.whole(x), weight=weight, bias=bias, number=eps)

    def _linear(self, result: Tensor, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> None:
        if weight.dim() != 2 or (bias is not None and bias.shape != weight.shape[:1]):
            raise Unsupported("there are kernels only for biases with one number per output")
        self._add(result, LINEAR, self.whole(x), inputs=x.shape[-1], weight=weight, bias=bias)

    def _attention(
        self,
        result: Tensor,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_mask: Tensor | None = None,
        dropout_p: float = 0.0,
        is_causal: bool = False,
        scale: float | None = None,
        enable_gqa: bool = False,
    ) -> Tensor:
        alike = query.dim() == 4 and query.shape == key.shape == value.shape
        if not alike or not is_causal or attn_mask is not None or dropout_p:
            raise Unsupported("there are kernels only for causal self-attention with heads and no other options")
        heads, size = query.shape[1], query.shape[3]
        given = [self._heads(one) for one in (query, key, value)]
        by_token = result.transpose(1, 2).flatten(2).clone(memory_format=torch.contiguous_format)
        self._add(by_token, ATTENTION, *given, heads=heads, number=size**-0.5 if scale is None else scale)
        self._views(by_token, [by_head := by_token.view(FEW, self._context, heads, size).transpose(1, 2)])
        return by_head

    def _views(self, of: Tensor, views: list[Tensor]) -> None:
        base = self._base(of)
        if any(view.untyped_storage().data_ptr() != base.untyped_storage().data_ptr() for view in views):
            raise Unsupported("the model copies numbers into another order")
        self._bases |= dict.fromkeys(views, base)

    def _base(self, tensor: Any) -> Tensor:
        if not isinstance(tensor, Tensor) or tensor not in self._bases:
            raise Unsupported("some weights are fixed or computed")
        return self._bases[tensor]

    def _heads(self, tensor: Tensor) -> InputColumns:
        """The neighbouring columns of a result that a tensor [b, heads, t, n] is a view of."""
        base, by_token = self._base(tensor), tensor.transpose(1, 2).flatten(2)
        first = int(tensor.storage_offset() - base.storage_offset())
        if base in self._results and _are_same(by_token, base[..., first : first + by_token.shape[2]]):
            return InputColumns(self._results[base], first)
        raise Unsupported("the model mixes tokens in another way than by attention")

    def whole(self, tensor: Tensor) -> InputColumns:
        """A whole result [b, t, n], or the rows [t, n] of a parameter, which belong to the positions in a text."""
        base = self._base(tensor)
        if base in self._weights and tensor.shape[-2:-1] == (self._context,) and tensor.is_contiguous():
            width, first = tensor.shape[-1], int(tensor.storage_offset() - base.storage_offset())
            if tensor.numel() == self._context * width:
                self.functions.append(Function(POSITIONS, (), width, width, weight=self._weights[base] + first))
                return InputColumns(len(self.functions) - 1)
        if base not in self._results or not _are_same(tensor, base):
            raise Unsupported("there are kernels only for layers on all numbers of each token")
        return InputColumns(self._results[base])

    def _add(
        self,
        result: Tensor,
        kind: int,
        *given: InputColumns,
        inputs: int = 0,
        weight: Tensor | None = None,
        bias: Tensor | None = None,
        heads: int = 0,
        number: float = 0.0,
    ) -> None:
        if any(one is not None and (one not in self._weights or not one.is_contiguous()) for one in (weight, bias)):
            raise Unsupported("some weights are fixed or computed")
        width = result.shape[-1]
        broadcasts = kind == SUM and any(self.functions[one.function].outputs != width for one in given)
        if result.shape != (FEW, self._context, width) or broadcasts:
            raise Unsupported("there are kernels only for layers on all numbers of each token")
        places = [-1 if one is None else self._weights[one] for one in (weight, bias)]
        self._bases[result], self._results[result] = result, len(self.functions)
        self.functions.append(Function(kind, given, inputs or width, width, places[0], places[1], heads, number))


def _are_same(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors have the same memory at each index."""
    if one.shape != other.shape or one.data_ptr() != other.data_ptr():
        return False
    return all(size == 1 or a == b for size, a, b in zip(one.shape, one.stride(), other.stride(), strict=True))


def _lay_out(functions: list[Function], context: int, tied: set[int]) -> tuple[list[Operation], int]:
    """The operations, and the floats that each token needs in the arena.

    Results have their slopes in the same memory if they are as wide, and are not needed at the same time. The ``tied``
    functions need theirs until the end of the backward pass, so no earlier function has these.
    """
    uses = Counter(one.function for function in functions for one in function.given)
    uses_left, end, operations = uses.copy(), 0, list[Operation]()
    unused: dict[int, list[int]] = {}

    def reserve(numbers: int) -> int:
        nonlocal end
        start, end = end, end + numbers
        return start

    for place, function in enumerate(functions):
        stride = _stride(function.outputs)
        slopes = unused[stride].pop() if unused.get(stride) and place not in tied else reserve(stride)
        is_used = place in uses or place == len(functions) - 1
        # No backward pass needs the inputs of a sum or an activation function, so these may overwrite them.
        spare = [operations[one.function].y.values for one in function.given if uses[one.function] == 1]
        values = spare[0] if spare and function.kind == SUM else reserve(stride)
        kept = spare[0] if spare and function.kind in _ACTIVATIONS else reserve(_kept(function, context))
        y = Operand(values, slopes, stride, has_slopes=is_used)
        operation = Operation(kind=function.kind, y=y, kept=kept, is_tied=place in tied)
        for name in ("inputs", "outputs", "heads", "weight", "bias", "number"):
            setattr(operation, name, getattr(function, name))
        for name, one in reversed(list(zip(("x", "second", "third"), function.given, strict=False))):
            whole = operations[one.function].y
            uses_left[one.function] -= 1
            has_slopes = uses_left[one.function] > 0
            setattr(operation, name, Operand(whole.values, whole.slopes, whole.stride, one.first, has_slopes))
            if not has_slopes:
                unused.setdefault(whole.stride, []).append(whole.slopes)
        operations.append(operation)
    return operations, end


def _tied(functions: list[Function], module: nn.Module) -> set[int]:
    """The places of the functions that have a parameter in common with another."""
    ends = list(accumulate(parameter.numel() for parameter in trainable(module)))
    users: dict[int, list[int]] = {}
    for place, function in enumerate(functions):
        for start in (function.weight, function.bias):
            if start >= 0:
                users.setdefault(bisect(ends, start), []).append(place)
    return {place for places in users.values() if len(places) > 1 for place in places}


def _kept(function: Function, context: int) -> int:
    """How many numbers a function keeps of each token for the backward pass, apart from its inputs."""
    if function.kind == ATTENTION:
        return function.heads * _stride(context)
    if function.kind == NORM:
        return 2
    return _stride(function.outputs) if function.kind in _ACTIVATIONS else 0


def _padded(count: int) -> int:
    return -(-count // 16) * 16


def _stride(count: int) -> int:
    """``stride_for`` in `transformer.cpp`."""
    return _padded(count) + (0 if _padded(count) % 128 else 16)
