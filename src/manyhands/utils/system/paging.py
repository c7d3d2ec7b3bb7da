"""Lets a process work with a model for which it has no room: large tensors wait in temporary files (`spill`).

The device "meta" would not do. The initial weights come from the user's own function, which may draw them in any
order, compute one from another, or load them. Here it runs unchanged, and so gives the same bits.
"""

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from manyhands.utils.system.files import is_on_local_disk
from manyhands.utils.system.machine_memory import drop_mapped_pages, freeing_at_once
from manyhands.utils.system.spill import LEAST, Spill, release_pages

ROOM = 2**24
"""bytes that a `Scratch` keeps in memory, so that small models need no files"""
WINDOW = 2**20
"""numbers of a long vector that are in use at a time"""

_aten = torch.ops.aten
_COPYING = _aten.clone.default, _aten._to_copy.default, _aten.copy_.default
_paging = ContextVar("paging", default=False)


class Scratch(Spill):
    """Keeps tensors in the temporary folder. Each gives its space back when it is freed."""

    problem = "cannot keep a part of the model in {folder} ({reason}): free some space, or set TMPDIR to a larger disk"
    returns_space = True

    def __init__(self) -> None:
        super().__init__(_on_disk(Path(tempfile.gettempdir())), room=ROOM)

    def copy(self, tensor: Tensor) -> Tensor:
        """A contiguous copy of a tensor from any device."""
        return _fill(self.zeros(tensor.shape, tensor.dtype), tensor)


@cache
def _on_disk(usual: Path) -> Path:
    """Many systems keep ``/tmp`` in memory, but not ``/var/tmp``."""
    return next((one for one in (usual, Path("/var/tmp")) if os.access(one, os.W_OK) and is_on_local_disk(one)), usual)


def windows(*tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Tensors of one size, flat and piece by piece: views, if they are contiguous. Used pieces may leave the memory."""
    vectors = [tensor.detach().reshape(-1) for tensor in tensors]
    for start in range(0, len(vectors[0]), WINDOW):
        yield tuple(vector[start : start + WINDOW] for vector in vectors)
        release_pages()


def _fill(target: Tensor, source: Tensor) -> Tensor:
    for piece, values in windows(target, source):
        piece.copy_(values)
    return target


@contextmanager
def paged(wanted: bool = True) -> Iterator[None]:
    """In this block, the large tensors that this thread makes on the CPU go to a `Scratch`, where they stay.

    The process then needs memory only for the inputs and outputs of one operation.
    """
    with ExitStack() as stack:
        if wanted and not is_paging():
            stack.callback(_paging.reset, _paging.set(True))
            stack.enter_context(freeing_at_once())
            stack.enter_context(_Paging())
            if (serial := "HF_DEACTIVATE_ASYNC_LOAD") not in os.environ:  # transformers would load in other threads
                os.environ[serial] = "1"
                stack.callback(os.environ.pop, serial, None)
        yield


def is_paging() -> bool:
    """Whether this thread is in a `paged` block."""
    return _paging.get()


def resident_copy(tensor: Tensor, device: torch.device) -> Tensor:
    """A copy in the memory of a device, also in a `paged` block."""
    before = _paging.set(False)
    try:
        return tensor.to(device, copy=True)
    finally:
        _paging.reset(before)
        release_pages()


class _Paging(TorchDispatchMode):
    supports_higher_order_operators = True

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # skipping it would import it

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._scratch = Scratch()

    def __torch_dispatch__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        options = options or {}
        if not is_paging() or getattr(function, "is_view", False):
            return function(*arguments, **options)
        if (outputs := self._long_vector(function, arguments, options)) is None:
            outputs = function(*arguments, **options)
            if any(map(_is_large, tree_leaves(outputs))):
                given = {one.untyped_storage()._cdata for one in tree_leaves((arguments, options)) if _is_large(one)}
                outputs = tree_map_only(_is_large, lambda output: self._hold(output, given), outputs)
        if function in _COPYING:  # the source may be a checkpoint that a library has mapped
            for tensor in filter(_is_large, arguments):
                drop_mapped_pages(tensor.data_ptr(), tensor.nbytes * tensor.is_contiguous())
        release_pages()
        return outputs

    def _hold(self, tensor: Tensor, given: set[int]) -> Tensor:
        if (storage := tensor.untyped_storage())._cdata in given:
            return tensor
        content = tensor.new_empty(0, dtype=torch.uint8).set_(storage)
        if (held := self._scratch.hold(content)) is content:
            return tensor
        return tensor.new_empty(0).set_(held.untyped_storage(), tensor.storage_offset(), tensor.shape, tensor.stride())

    def _long_vector(self, function: Any, arguments: Sequence[Any], options: dict[str, Any]) -> Tensor | None:
        """The result, piece by piece, if this is one of the operations that make a vector of all weights."""
        on_cpu = str(options.get("device") or "cpu") == "cpu" and not options.get("pin_memory")
        if not on_cpu or options.get("layout") not in (None, torch.strided):
            return None
        if function in (_aten.empty.memory_format, _aten.zeros.default):
            if len(shape := arguments[0]) == 1 and shape[0] > WINDOW:
                return self._scratch.zeros(shape, options.get("dtype") or torch.get_default_dtype())
        elif function in (_aten.clone.default, _aten._to_copy.default, _aten.cat.default):
            parts = tree_leaves(arguments[0])
            alike = all(_is_plain(part) and part.dim() == 1 and part.dtype == parts[0].dtype for part in parts)
            if alike and sum(sizes := list(map(len, parts))) > WINDOW:
                vector = self._scratch.zeros([sum(sizes)], options.get("dtype") or parts[0].dtype)
                for place, part in zip(vector.split_with_sizes(sizes), parts, strict=True):
                    _fill(place, part)
                return vector
        return None


def _is_plain(value: Any) -> bool:
    """Whether it is a tensor on the CPU whose bytes say all about it."""
    if type(value) not in (Tensor, torch.nn.Parameter) or not value.is_cpu or value.layout != torch.strided:
        return False
    return not (value.is_quantized or value.is_nested or value.is_conj() or value.is_neg())


def _is_large(value: Any) -> bool:
    return _is_plain(value) and value.untyped_storage().nbytes() >= LEAST
