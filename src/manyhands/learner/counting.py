"""Watches the kernels that PyTorch runs, and knows the operations of those that multiply."""

import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from math import prod
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import _get_current_dispatch_mode, _pop_mode, _push_mode
from torch.utils.flop_counter import flop_registry

from manyhands.learner.products import StepProducts
from manyhands.tasks.samples.batches import tensors_in
from manyhands.utils.pytorch.dispatch_modes import EagerDispatchMode

_eager, _eager_lock, _eager_users = ExitStack(), threading.Lock(), 0


@contextmanager
def uncompiled() -> Iterator[None]:
    """The context in which compiled models compute eagerly. Nothing is compiled unless the compiler is imported.

    The compiler's stance belongs to the whole process, so only the last thread to leave restores it.
    """
    global _eager_users
    with _eager_lock:
        if "torch._dynamo" in sys.modules:
            _eager.enter_context(torch.compiler.set_stance("force_eager"))
        _eager_users += 1
    try:
        yield
    finally:
        with _eager_lock:
            _eager_users -= 1
            if not _eager_users:
                _eager.close()


class KernelWatcher(EagerDispatchMode):  # type: ignore[no-untyped-call]
    """Sees each kernel that runs. In inference mode, functions such as linear arrive whole, so it takes them apart."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Like ``with self``, which would also set flags of the whole process that other threads read."""
        _push_mode(self)
        try:
            yield
        finally:
            _pop_mode()

    def __torch_dispatch__(
        self, function: Any, types: Any, arguments: tuple[Any, ...] = (), options: Mapping[str, Any] | None = None
    ) -> Any:
        options, kernel = options or {}, getattr(function, "overloadpacket", function)
        if torch.is_inference_mode_enabled() and kernel is not function and kernel not in flop_registry:
            with self.watching():
                if (result := function.decompose(*arguments, **options)) is not NotImplemented:
                    return result
        result = function(*arguments, **options)
        self.see(function, arguments, options, result)
        return result

    def see(self, function: Any, arguments: tuple[Any, ...], options: Mapping[str, Any], result: Any) -> None:
        """Called after each kernel."""
        raise NotImplementedError


class ProductWatcher(KernelWatcher):  # type: ignore[no-untyped-call]
    """Calls `count` after each product."""

    def see(self, function: Any, arguments: tuple[Any, ...], options: Mapping[str, Any], result: Any) -> None:
        if flops := kernel_flops(function, arguments, options, result):
            self.count(flops, is_backward=torch._C._current_graph_task_id() != -1)

    def count(self, flops: int, *, is_backward: bool) -> None:
        raise NotImplementedError


class _StepWatcher(ProductWatcher):
    def __init__(self, products: StepProducts) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._products = products

    def count(self, flops: int, *, is_backward: bool) -> None:
        (self._products.backward if is_backward else self._products.forward).add(flops)


@contextmanager
def counting_step() -> Iterator[StepProducts]:
    """Count the products that this thread computes in the block."""
    products = StepProducts()
    with not_counting(), uncompiled(), _StepWatcher(products).watching():
        yield products


@contextmanager
def not_counting() -> Iterator[None]:
    """Let code that books its own time compute at full speed, and with all its kernels."""
    if not isinstance(_get_current_dispatch_mode(), ProductWatcher):
        yield
        return
    mode = _pop_mode()
    try:
        yield
    finally:
        _push_mode(mode)


def kernel_flops(function: Any, arguments: tuple[Any, ...], options: Mapping[str, Any], result: Any) -> int | None:
    """The operations of one call of a kernel; None if it has no formula."""
    kernel = getattr(function, "overloadpacket", function)
    if kernel.__name__ in _PRODUCTS:
        factors = tensors_in([arguments, options])[-2:]
        if any(factor.layout != torch.strided for factor in factors):
            return _sparse_product(*factors)
    if formula := _MORE.get(kernel.__name__):
        return formula(*arguments)
    if kernel in flop_registry:
        return int(flop_registry[kernel](*arguments, **options, out_val=result))
    return None


def _attention(query: Tensor, key: Tensor, value: Tensor, *_: Any) -> int:
    """Q Kᵀ and its product with V. As in torch, a causal mask saves nothing."""
    return 2 * prod(query.shape[:-1]) * key.shape[-2] * (query.shape[-1] + value.shape[-1])


def _sparse_product(left: Tensor, right: Tensor) -> int:
    if left.layout != torch.strided:
        return 2 * left._nnz() * right.shape[-1]
    return 2 * right._nnz() * left.shape[-2]


def _grouped_product(left: Tensor, right: Tensor, *_: Any) -> int:
    """Each row of the left side meets one of the matrices, as in a mixture of experts."""
    return 2 * left.numel() * right.shape[-1] // (len(left) if left.dim() > right.dim() else 1)


def recurrent_flops(steps: Tensor, weights: Sequence[Tensor], *_: Any) -> int:
    """Each step of each sequence meets each matrix."""
    return 2 * prod(steps.shape[:-1]) * sum(weight.numel() for weight in weights if weight.dim() == 2)


_PRODUCTS = ("mm", "addmm", "_sparse_addmm")
_MORE: dict[str, Callable[..., int]] = {
    "_scaled_dot_product_flash_attention_for_cpu": _attention,
    "_scaled_dot_product_attention_math_for_mps": _attention,
    "_scaled_dot_product_fused_attention_overrideable": _attention,
    "_grouped_mm": _grouped_product,
    "_cudnn_rnn": recurrent_flops,
    "_cudnn_rnn_backward": lambda steps, weights, *_: 2 * recurrent_flops(steps, weights),
    "mkldnn_rnn_layer": lambda steps, *weights: recurrent_flops(steps, weights[:2]),
    "mkldnn_rnn_layer_backward": lambda steps, *weights: 2 * recurrent_flops(steps, weights[:2]),
    "_trilinear": lambda left, weight, right, *_: 2 * len(left) * weight.numel(),  # nn.Bilinear
    "addbmm": lambda _, left, right: 2 * left.numel() * right.shape[-1],
    "addmv": lambda _, matrix, vector: 2 * matrix.numel(),
    "mv": lambda matrix, vector: 2 * matrix.numel(),
    "dot": lambda left, right: 2 * left.numel(),
}
"""formulas that torch lacks, by the name of the kernel"""
