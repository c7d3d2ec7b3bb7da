"""Products of matrices, attention and activation functions, computed by the C++ files in this folder.

Each function takes a team and the arguments of one of PyTorch's operators. It returns None to leave them to PyTorch,
which also reports wrong shapes.
"""

import ctypes
from collections.abc import Callable, Sequence
from functools import partial
from math import prod
from typing import Any, ClassVar

import torch
from torch import Tensor

from manyhands.kernels.addresses import Arguments, TensorForm, address, fields, strided_address
from manyhands.kernels.operands import is_plain
from manyhands.kernels.team import Team
from manyhands.utils.machine.machine_memory import prefer_huge_pages

GELU, TANH_GELU, SILU = range(3)


class _Strided(ctypes.Structure):
    """``Strided`` in `strided.h`."""

    _fields_: ClassVar = [("at", ctypes.c_void_p), *fields(ctypes.c_int64, "sample head down right")]


class _Matmul(Arguments):
    """``Matmul`` in `matmul.h`."""

    _fields_: ClassVar = [
        *fields(ctypes.c_int64, "samples rows depth columns"),
        *fields(_Strided, "a b c"),
        *fields(ctypes.c_int64, "adds chain"),
    ]


class _Attention(Arguments):
    """``Attention`` in `attention.cpp`."""

    _fields_: ClassVar = [
        *fields(ctypes.c_int64, "samples heads key_heads queries keys width causal"),
        ("scale", ctypes.c_float),
        *fields(_Strided, "query key value mask y log_sums dy dquery dkey dvalue"),
    ]


class _Activation(Arguments):
    """``Activation`` in `activation.cpp`."""

    _fields_: ClassVar = [*fields(ctypes.c_int64, "kind size"), *fields(ctypes.c_void_p, "x dy result")]

    def forms(self) -> dict[str, TensorForm]:
        return dict.fromkeys(("x", "dy", "result"), TensorForm(self.size))


# ---- products


def _product(dimensions: int, team: Team, a: Tensor, b: Tensor) -> Tensor | None:
    if not (is_plain(a) and is_plain(b) and a.dim() == b.dim() == dimensions):
        return None
    fits = a.shape[:-2] == b.shape[:-2] and a.shape[-1] == b.shape[-2]
    return multiply(team, a, b, (*a.shape[:-1], b.shape[-1])) if fits else None


def multiply(team: Team, a: Tensor, b: Tensor, shape: Sequence[int], added_to: Tensor | None = None) -> Tensor:
    """The product of two float32 matrices, or of two for each sample, in this ``shape``. Their sizes must fit.

    It is a new tensor, unless it is ``added_to`` a contiguous one.
    """
    (*samples, rows, depth), columns = a.shape, b.shape[-1]
    c = added_to
    if c is None:
        c = a.new_empty(shape)
        prefer_huge_pages(c.data_ptr(), c.nbytes)
    factors = _matrices(a, (*samples, rows, depth)), _matrices(b, (*samples, depth, columns))
    result = _Strided(address(c, TensorForm(prod(samples) * rows * columns)), rows * columns, 0, columns, 1)
    team.run("matmul", _Matmul(prod(samples), rows, depth, columns, *factors, result, added_to is not None))
    return c


def _matrices(tensor: Tensor, shape: tuple[int, ...]) -> _Strided:
    """Of a matrix, or of one for each sample."""
    strides = tensor.stride()
    return _Strided(strided_address(tensor, shape), strides[0], 0, *strides[-2:])


# ---- attention


def _attend(
    team: Team,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    dropout: float = 0.0,
    causal: bool = False,
    *,
    attn_mask: Tensor | None = None,
    scale: float | None = None,
) -> tuple[Tensor, Tensor] | None:
    layer = _describe_attention(query, key, value, dropout, causal, attn_mask, scale)
    if layer is None:
        return None
    y, log_sums = torch.empty_like(query), query.new_empty((*query.shape[:3], 1))
    if y.stride(3) != 1:
        return None
    layer.y, layer.log_sums = _heads(y), _heads(log_sums)
    team.run("attention", layer)
    return y, log_sums.squeeze(3)


def _attend_backward(
    team: Team,
    dy: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    y: Tensor,
    log_sums: Tensor,
    dropout: float,
    causal: bool,
    *,
    attn_mask: Tensor | None = None,
    scale: float | None = None,
) -> tuple[Tensor, ...] | None:
    layer = _describe_attention(query, key, value, dropout, causal, attn_mask, scale)
    if layer is None or not is_plain(dy) or dy.shape != query.shape:
        return None
    gradients = tuple(
        torch.empty_permuted(given.shape, (0, 2, 1, 3), dtype=given.dtype, device=given.device)
        for given in (query, key, value)
    )
    layer.dy, layer.dquery, layer.dkey, layer.dvalue = map(_heads, (dy, *gradients))
    team.run("attention", layer)
    return gradients


def _describe_attention(
    query: Tensor, key: Tensor, value: Tensor, dropout: float, causal: bool, mask: Tensor | None, scale: float | None
) -> _Attention | None:
    if dropout or not all(is_plain(given) and given.dim() == 4 for given in (query, key, value)):
        return None
    (samples, heads, queries, width), (_, key_heads, keys, _) = query.shape, key.shape
    if heads % key_heads or not key.shape == value.shape == (samples, key_heads, keys, width):
        return None
    scale = width**-0.5 if scale is None else scale
    layer = _Attention(samples, heads, key_heads, queries, keys, width, causal, scale)
    layer.query, layer.key, layer.value = map(_heads, (query, key, value))
    if mask is not None:
        mask = mask.expand(samples, heads, queries, keys)
        if not is_plain(mask) or mask.stride(3) != 1:
            return None
        layer.mask = _heads(mask)
    return layer


def _heads(tensor: Tensor) -> _Strided:
    """Of a matrix for each sample and head. `_describe_attention` has checked that the shapes fit together."""
    return _Strided(strided_address(tensor, tensor.shape), *tensor.stride())


# ---- activation functions


def _gelu(team: Team, x: Tensor, dy: Tensor | None = None, *, approximate: str = "none") -> Tensor | None:
    kind = {"none": GELU, "tanh": TANH_GELU}.get(approximate)
    return None if kind is None else _activate(team, kind, x, dy)


def _activate(team: Team, kind: int, x: Tensor, dy: Tensor | None = None) -> Tensor | None:
    """The function's values, or with ``dy`` the gradient of its inputs."""
    given = (x,) if dy is None else (x, dy)
    if not all(is_plain(tensor) and tensor.shape == x.shape and tensor.is_contiguous() for tensor in given):
        return None
    result = torch.empty_like(x)
    team.run("activate", _Activation(kind, x.numel()), x=x, dy=dy, result=result)
    return result


_aten = torch.ops.aten
LAYERS: dict[Any, Callable[..., Any]] = {
    _aten.mm.default: partial(_product, 2),
    _aten.bmm.default: partial(_product, 3),
    _aten._scaled_dot_product_flash_attention_for_cpu.default: _attend,
    _aten._scaled_dot_product_flash_attention_for_cpu_backward.default: _attend_backward,
    _aten.gelu.default: _gelu,
    _aten.gelu_backward.default: lambda team, dy, x, approximate="none": _gelu(team, x, dy, approximate=approximate),
    _aten.silu.default: lambda team, x: _activate(team, SILU, x),
    _aten.silu_backward.default: lambda team, dy, x: _activate(team, SILU, x, dy),
}
"""by the operator that each replaces"""
