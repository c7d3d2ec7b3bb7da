"""Lets a process work with a model for which it has no room: large tensors wait in temporary files (`spill`).

The device "meta" would not do. The initial weights come from the user's own function, which may draw them in any
order, compute one from another, or load them. Here it runs unchanged, and so gives the same bits.
"""

import os
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache
from math import inf
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils._pytree import tree_leaves, tree_map_only

from manyhands.utils.config.units import format_size
from manyhands.utils.errors import UserError
from manyhands.utils.files.files import is_in_memory, is_on_local_disk
from manyhands.utils.machine.machine_memory import drop_mapped_pages, free_memory, freeing_at_once, job_memory
from manyhands.utils.processes import launcher
from manyhands.utils.pytorch.dispatch_modes import EagerDispatchMode
from manyhands.utils.pytorch.spill import LEAST, Spill, release_pages
from manyhands.utils.terminal import terminal

ROOM = 2**24
"""bytes that a `Scratch` keeps in memory, so that small models need no files"""
WINDOW = 2**20
"""numbers of a long vector that are in use at a time"""
MUCH_MEMORY = 10**9
"""bytes of temporary files from which a run warns if they are in memory"""

_aten = torch.ops.aten
_COPYING = _aten.clone.default, _aten._to_copy.default, _aten.copy_.default
_paging = ContextVar("paging", default=False)


class Scratch(Spill):
    """Keeps tensors in the temporary folder. Each gives its space back when it is freed."""

    problem = "cannot keep a part of the model in {folder} ({reason}): free some space, or set TMPDIR to a larger disk"
    returns_space = True

    def __init__(self) -> None:
        super().__init__(_scratch_folder(tempfile.gettempdir()), room=ROOM)

    def copy(self, tensor: Tensor) -> Tensor:
        """A contiguous copy of a tensor from any device."""
        return _fill(self.zeros(tensor.shape, tensor.dtype), tensor)


@cache
def _scratch_folder(temporary: str) -> Path:
    """The folder that ``TMPDIR`` names. In place of ``/tmp``, ``/var/tmp`` if only that is on a local disk.

    ``TMPDIR=/tmp`` counts as no choice, because Slurm sets it in every job that has none.
    """
    folder, other = Path(temporary), Path("/var/tmp")
    if folder == Path("/tmp") and not is_on_local_disk(folder) and os.access(other, os.W_OK):
        return other if is_on_local_disk(other) else folder
    return folder


def check_scratch_space(model: nn.Module, processes: int, *, has_adapters: bool = False) -> None:
    """Raise UserError unless the temporary folder has room for the `paged` models of all processes on this host.

    The ``model`` needs no values. Without a launcher, all ``processes`` of the run are on this host. Weights need
    as much space again for their gradients, unless they are frozen or the run ``has_adapters`` for them.
    """
    weights = [parameter for parameter in model.parameters() if not is_lazy(parameter)]
    gradients = [weight for weight in weights if weight.requires_grad and not has_adapters]
    per_process = sum(tensor.nbytes for tensor in (*weights, *gradients))
    if per_process <= ROOM:
        return
    if (chosen := os.environ.get("TMPDIR")) and not (os.path.isdir(chosen) and os.access(chosen, os.W_OK)):
        raise UserError(f"TMPDIR is {chosen}, but that is no folder in which you can write: create it, or set another")

    folder = _scratch_folder(tempfile.gettempdir())
    disk, in_memory = shutil.disk_usage(folder), is_in_memory(folder)
    room: float = min(disk.free, free_memory() if in_memory else inf)
    if launcher.is_launched():
        processes = launcher.number("LOCAL_WORLD_SIZE", range(1, 2**20), default=1)
        room = disk.total  # the other processes may have written their files already
    if in_memory:
        room = min(room, job_memory())

    needed = per_process * processes
    need = f"the divided model needs {format_size(needed)} of temporary files on this host"
    place = f"{folder} is in memory, and" if in_memory else str(folder)
    if needed > room:
        raise UserError(f"{need}, but {place} has room for {format_size(room)}: set TMPDIR to a larger disk")
    if in_memory and needed >= MUCH_MEMORY:
        terminal.warn([f"{need}; {place} they count as memory of the job: set TMPDIR to a disk"])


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


class _Paging(EagerDispatchMode):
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
