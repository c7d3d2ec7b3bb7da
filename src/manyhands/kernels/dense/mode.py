"""Computes any model on all threads of a team inside a ``with`` block, with the same bits on any number of them.

PyTorch hands each operator of the forward and the backward pass to a mode. So any spelling of a model works.
"""

from collections.abc import Sequence
from typing import Any, Self

import torch
from torch import Tensor
from torch.utils._python_dispatch import _pop_mode, _push_mode

from manyhands.kernels.dense.layers import LAYERS
from manyhands.kernels.openmp import on_threads
from manyhands.kernels.operands import is_plain
from manyhands.kernels.team import Team
from manyhands.utils.pytorch.dispatch_modes import EagerDispatchMode

GRAIN = 32_768
"""PyTorch gives a thread at least so many numbers of an operator on single numbers"""
UNROLLED = 64
"""a multiple of the numbers that PyTorch's loops over vectors take at once"""

_TYPES = {torch.float32, torch.float64, torch.int64, torch.bool}
_aten = torch.ops.aten
_SAME_BITS = {
    # These round each number once, or not at all.
    *(_aten.mul, _aten.mul_, _aten.div, _aten.div_, _aten.neg, _aten.threshold_backward),
    *(_aten.clone, _aten.copy_, _aten.cat, _aten.stack, _aten.slice_backward, _aten.where, _aten.masked_fill),
    # These compute each row in one thread.
    *(_aten.native_layer_norm, _aten.embedding, _aten.embedding_dense_backward),
    # Each thread skips to its place in one stream of random numbers.
    _aten.bernoulli_,
    # They divide their numbers at multiples of a cache line.
    *(_aten._fused_adam_, _aten._fused_adamw_),
}
_SUMS = {_aten.add, _aten.add_, _aten.sub, _aten.sub_}
_SOFTMAX = {_aten._softmax, _aten._safe_softmax, _aten._log_softmax}
"""not their gradients, whose last bits depend on the number of threads"""
_PLUS_PRODUCT = {_aten.addmm.default: _aten.mm.default, _aten.baddbmm.default: _aten.bmm.default}


class SafeThreads(EagerDispatchMode):
    """PyTorch computes everything. It gets the team's threads for the operators whose bits do not depend on them."""

    def __init__(self, team: Team) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.team = team

    def __enter__(self) -> Self:
        _push_mode(self)  # the base class also sets global flags, which several threads would leave wrong
        return self

    def __exit__(self, *error: Any) -> None:
        _pop_mode()

    def __torch_dispatch__(self, operator: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        options = options or {}
        if types or not isinstance(operator, torch._ops.OpOverload) or operator.is_view:
            return operator(*arguments, **options)
        return self._compute(operator, *arguments, **options)

    def _compute(self, operator: Any, /, *arguments: Any, **options: Any) -> Any:
        threads, usual = self.team.threads(), torch.get_num_threads()
        if threads == usual or not _keeps_bits(operator, arguments, options, (threads, usual)):
            return operator(*arguments, **options)
        return on_threads(threads, operator, *arguments, **options)


class DenseKernels(SafeThreads):  # type: ignore[no-untyped-call]
    """The kernels compute products of matrices, attention and activation functions, and PyTorch everything else."""

    def _compute(self, operator: Any, /, *arguments: Any, **options: Any) -> Any:
        result = None
        if layer := LAYERS.get(operator):
            result = layer(self.team, *arguments, **options)
        elif product := _PLUS_PRODUCT.get(operator):
            result = self._add_product(product, *arguments, **options)
        return super()._compute(operator, *arguments, **options) if result is None else result

    def _add_product(
        self, product: Any, base: Tensor, a: Tensor, b: Tensor, *, beta: float = 1, alpha: float = 1
    ) -> Tensor | None:
        """beta · base + alpha · a b"""
        result: Tensor | None = LAYERS[product](self.team, a, b) if is_plain(base) else None
        if result is not None and alpha != 1:
            self._compute(_aten.mul_.Tensor, result, alpha)
        if result is not None and beta:
            self._compute(_aten.add_.Tensor, result, base, alpha=beta)
        return result


def _keeps_bits(operator: Any, arguments: Sequence[Any], options: dict[str, Any], threads: Sequence[int]) -> bool:
    """Whether PyTorch gives the same bits on each of these numbers of threads."""
    family = operator.overloadpacket
    tensors = [argument for argument in (*arguments, *options.values()) if isinstance(argument, Tensor)]
    if not all(
        tensor.dtype in _TYPES and tensor.layout == torch.strided and not tensor.is_nested for tensor in tensors
    ):
        return False
    if family in _SAME_BITS or (family in _SUMS and options.get("alpha", 1) == 1 and len(arguments) == 2):
        return "rounding_mode" not in options
    if family in _SOFTMAX:
        return bool(arguments[1] in (-1, tensors[0].dim() - 1))
    if not tensors or torch.Tag.pointwise not in operator.tags:
        return False
    # PyTorch computes what is left after a thread's last vector with other formulas, so nothing may be left.
    shape, size = tensors[0].shape, tensors[0].numel()
    are_alike = all(tensor.shape == shape and tensor.is_contiguous() for tensor in tensors)
    return are_alike and all(size >= count * GRAIN and size % (count * UNROLLED) == 0 for count in threads)
