"""Tensors without values, for dry runs.

A meta tensor has a shape and a type, and is on torch's device "meta". Operations that only change values are skipped.
The results of all others depend only on shapes, so each is computed once and remembered: torch itself needs about 60 µs
for a sum on "meta".
"""

from collections.abc import Callable, Mapping
from types import EllipsisType
from typing import Any

import torch
from torch import Tensor

from manyhands.utils.errors import RunError

_RESHAPING = {"t_", "transpose_", "swapaxes_", "swapdims_", "squeeze_", "unsqueeze_", "resize_", "as_strided_", "set_"}
_IN_PLACE = {name for name in dir(Tensor) if name.endswith("_") and not name.endswith("__")} - _RESHAPING
_IN_PLACE |= {"__iadd__", "__isub__", "__imul__", "__itruediv__", "__setitem__"}
_CHANGE_VALUES = {getattr(Tensor, name) for name in _IN_PLACE}
_READ_VALUES = {"item", "tolist", "numpy", "nonzero", "unique", "equal", "allclose"}
_READ_VALUES |= {"__array__", "__bool__", "__float__", "__int__", "__index__", "__contains__"}
_NEED_VALUES = frozenset(
    [getattr(Tensor, name) for name in _READ_VALUES] + [torch.equal, torch.allclose, torch.nonzero]
)
_PRODUCTS = {"matmul", "__matmul__", "mm"}
LARGE = 10_000_000
"""numbers for which there is no memory: torch's own meta tensors take their place"""
_PLAIN = (int, str, EllipsisType, type(None), torch.dtype, torch.device, torch.layout, torch.memory_format)


class MetaTensor(Tensor):
    """A tensor without values. `as_meta` makes one object for each shape, type and memory layout."""

    number: int
    sizes: torch.Size
    size_bytes: int
    parts: dict[tuple[Any, Any, Any], Any]
    """its slices"""

    @classmethod
    def __torch_function__(
        cls,
        function: Callable[..., Any],
        types: Any,
        arguments: tuple[Any, ...] = (),
        options: Mapping[str, Any] | None = None,
    ) -> Any:
        if function in _CHANGE_VALUES:
            return arguments[0]
        if function in _describing:
            return _describe(function, arguments, options)
        if function in _NEED_VALUES:
            raise RunError(f"{function.__name__} needs the values of a tensor, but tensors have no values in a dry run")
        if options and "out" in options:
            return options["out"]
        try:
            key = (function, _key(arguments), _key(options.items()) if options else None)
        except _Unknown:
            return _compute(function, arguments, options or {})
        if key not in _results:
            result = _compute(function, arguments, options or {})
            if not (_holds_tensors(result) or result == ()):
                _describing.add(function)
                return _describe(function, arguments, options)
            _results[key] = result
        return _results[key]

    # Shortcuts for what is used most.

    is_meta = True

    @property
    def shape(self) -> torch.Size:  # type: ignore[override]
        return self.sizes

    @property
    def nbytes(self) -> int:  # type: ignore[override]
        return self.size_bytes

    def __len__(self) -> int:
        return self.sizes[0] if self.sizes else super().__len__()  # type: ignore[no-untyped-call]

    def numel(self) -> int:
        return self.sizes.numel()

    def __getitem__(self, index: Any) -> Any:
        if type(index) is not slice:
            return super().__getitem__(index)
        key = index.start, index.stop, index.step
        if key not in self.parts:
            self.parts[key] = super().__getitem__(index)
        return self.parts[key]

    def clone(self, **options: Any) -> Any:
        return super().clone(**options) if options else self


def _itself(self: MetaTensor, *_: Any, **__: Any) -> MetaTensor:
    return self


for _name in _IN_PLACE:
    setattr(MetaTensor, _name, _itself)

_made: dict[Any, MetaTensor] = {}
_results: dict[Any, Any] = {}
"""by function and arguments"""
_describing: set[Any] = set()
"""functions that describe a tensor, such as its size or type"""


def as_meta(like: Tensor) -> MetaTensor:
    """The meta tensor with this tensor's shape, type and memory layout."""
    key = (tuple(like.shape), like.dtype, like.stride())
    if key not in _made:
        made = torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device="meta").as_subclass(MetaTensor)
        made.number, made.sizes, made.size_bytes, made.parts = len(_made), like.shape, like.nbytes, {}
        _made[key] = made
    return _made[key]


class _Unknown(Exception):
    """A result can depend on an argument in an unknown way."""


def _key(values: Any) -> tuple[Any, ...]:
    """Everything in some arguments that a result's shape can depend on. Fractions are only used as factors."""
    key: list[Any] = []
    for value in values:
        kind = type(value)
        if kind is MetaTensor:
            key.append((MetaTensor, value.number))
        elif kind is slice:
            key.append((slice, value.start, value.stop, value.step))
        elif isinstance(value, float):
            key.append(float)
        elif isinstance(value, _PLAIN):
            key.append(value)
        elif isinstance(value, Tensor):
            key.append((tuple(value.shape), value.dtype, value.stride()))
        elif isinstance(value, tuple | list):
            key.append(_key(value))
        else:
            raise _Unknown
    return tuple(key)


def _describe(function: Callable[..., Any], arguments: tuple[Any, ...], options: Mapping[str, Any] | None) -> Any:
    with torch._C.DisableTorchFunctionSubclass():
        return function(*arguments, **(options or {}))


def _compute(function: Callable[..., Any], arguments: tuple[Any, ...], options: Mapping[str, Any]) -> Any:
    """The function's result for tensors of zeros, without its values."""
    given = arguments, tuple(options.items())
    with torch._C.DisableTorchFunctionSubclass():
        large = function.__name__.startswith("new_") or _numbers(given) > LARGE  # new_zeros returns any size
        large = large or (function.__name__ in _PRODUCTS and _product_size(*arguments, **options) > LARGE)
        arguments, named = _zeros(given, "meta" if large else "cpu")
        return _without_values(function(*arguments, **dict(named)))


def _numbers(value: Any) -> int:
    """How many numbers the tensors among some values have."""
    if isinstance(value, Tensor):
        return value.numel()
    return sum(map(_numbers, value)) if type(value) in (tuple, list) else 0


def _product_size(*arguments: Tensor, **options: Tensor) -> int:
    """About how many numbers a product of matrices has. That of two thin ones is much larger than they are."""
    left, right = *arguments, *options.values()
    return left.shape[:-1].numel() * right.shape[-1:].numel()


def _zeros(value: Any, device: str) -> Any:
    if isinstance(value, Tensor):
        return torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=device).zero_()
    return type(value)([_zeros(each, device) for each in value]) if type(value) in (tuple, list) else value


def _without_values(value: Any) -> Any:
    if isinstance(value, Tensor):
        return as_meta(value)
    nested = isinstance(value, tuple | list) and _holds_tensors(value)
    return type(value)(map(_without_values, value)) if nested else value


def _holds_tensors(value: Any) -> bool:
    return isinstance(value, Tensor) or (isinstance(value, tuple | list) and any(map(_holds_tensors, value)))
