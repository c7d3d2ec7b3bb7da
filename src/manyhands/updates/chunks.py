"""Chunks: the pieces in which a processor works through a long vector.

An operation on a whole vector reads it from memory, and gets new pages for its result, which takes ten times as long as
the arithmetic. A chunk stays in the cache from one operation to the next. A GPU gets longer chunks, which
only limit the memory for intermediate results.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Literal, Protocol

from manyhands.utils.pytorch.tensors import to_device

if TYPE_CHECKING:
    from torch import Tensor

CHUNK = 2**18
"""numbers in a chunk. Random rounding draws its numbers chunk by chunk, so results depend on this length."""
GPU_CHUNK = 2**23
"""the same on a GPU, which should need longer for a chunk than its processor needs to start the kernels"""

Piece = tuple[slice, "Tensor"]
"""a place in a vector, and the numbers there"""


class Sliced(Protocol):
    """A float32 vector that need not exist as a whole, such as the weights of a model. A slice may be a copy."""

    def __len__(self) -> int: ...

    def __getitem__(self, place: slice, /) -> "Tensor": ...

    def __setitem__(self, place: slice, numbers: "Tensor", /) -> None: ...


def views_of(vector: "Tensor | Sliced", place: slice) -> "list[Tensor] | None":
    """The numbers at a place as contiguous float32 views, for changing them; None if they are not stored like that.

    A `Sliced` vector offers them with a method ``views``.
    """
    import torch

    if isinstance(vector, torch.Tensor):
        return [vector[place]]
    return vector.views(place) if hasattr(vector, "views") else None


@contextmanager
def on_device(numbers: "Tensor", like: "Tensor") -> "Iterator[Tensor]":
    """The numbers on the device of ``like``. If they had to move there, they are copied back after the block."""
    if numbers.device == like.device:
        yield numbers
    else:
        moved = to_device(numbers, like.device)
        yield moved
        numbers.copy_(moved)


def ranges(size: int, length: int) -> list[slice]:
    """Consecutive places of this length in a vector. The last may be shorter, and an empty vector has one."""
    if size <= length:
        return [slice(0, size)]
    return [slice(start, min(start + length, size)) for start in range(0, size, length)]


def chunk_length(like: "Tensor", grain: int = 1) -> int:
    """The length of a chunk on the device of ``like`` that consists of whole groups of ``grain`` numbers."""
    longest = CHUNK if like.is_cpu else GPU_CHUNK
    return max(longest // grain, 1) * grain


def chunks(size: int, like: "Tensor", grain: int = 1) -> list[slice]:
    """The chunks of a vector of this size on the device of ``like``. Each begins at a multiple of ``grain``."""
    return ranges(size, size if like.is_meta else chunk_length(like, grain))


def scratch(size: int, dtype: Literal["float32", "uint8"] = "float32") -> "Tensor":
    """An uninitialized vector on the processor, usually in the memory of the last one that was freed.

    torch asks for aligned memory, for which glibc cannot reuse a free block of the same size. So one chunk after the
    other would get new pages, or at least memory that is in no cache.
    """
    import numpy as np
    import torch

    if not size:  # NumPy would give it the stride 0
        return torch.empty(0, dtype=getattr(torch, dtype), device="cpu")
    return torch.from_numpy(np.empty(size, dtype))


def within(outer: slice, inner: slice) -> slice:
    """Where ``vector[outer][inner]`` is in the vector."""
    return slice(min(outer.start + inner.start, outer.stop), min(outer.start + inner.stop, outer.stop))


def put(numbers: "Tensor", place: slice, vector: "Tensor | None", size: int) -> "Tensor":
    """A vector of this size with the numbers at their place; None begins a new one. A whole vector is not copied."""
    if len(numbers) == size:
        return numbers
    if vector is None:
        vector = numbers.new_empty(size)
    vector[place] = numbers
    return vector


def assemble(size: int, pieces: Iterable[Piece]) -> "Tensor":
    """The vector of this size that consists of these pieces."""
    vector = None
    for place, numbers in pieces:
        vector = put(numbers, place, vector, size)
    assert vector is not None
    return vector


def elementwise[F: Callable[..., None]](function: F) -> F:
    """Mark a function that treats each position of its vectors on its own, so that it can be given chunks of them.

    A method that overrides a marked one needs its own mark.
    """
    vars(function)["elementwise"] = True
    return function


def is_elementwise(function: object) -> bool:
    return getattr(function, "elementwise", False) is True


def equal_parts(numbers: int, count: int) -> list[int]:
    """The lengths of so many parts of a vector, as in `Tensor.tensor_split`."""
    length, longer = divmod(numbers, count)
    return [length + 1] * longer + [length] * (count - longer)
