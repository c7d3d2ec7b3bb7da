"""PyTorch's OpenMP, whose threads the kernels use. Other threads would compete with its own."""

import ctypes
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, ClassVar, Self

import torch

from manyhands.kernels.addresses import fields
from manyhands.utils.pytorch.forks import is_fork

_LIBRARIES = Path(torch._C.__file__), Path(torch.__file__).parent / "lib" / "libiomp5md.dll"
"""Unix also finds the functions of the libraries that the first one needs; Windows does not"""


class OpenMP(ctypes.Structure):
    """``OpenMP`` in `team.h`."""

    _fields_: ClassVar = fields(
        ctypes.c_void_p,
        "omp_get_thread_num GOMP_parallel __kmpc_fork_call __kmpc_push_num_threads __kmpc_global_thread_num",
    )

    @classmethod
    def of_torch(cls) -> Self:
        """The addresses of these functions; null for those that PyTorch's OpenMP lacks."""
        return cls(*(_function(name) for name, _ in cls._fields_))


def can_use_threads() -> bool:
    """Whether the kernels can start PyTorch's threads: in GNU's way, or in that of Intel and LLVM."""
    return bool(_function("GOMP_parallel") or _function("__kmpc_fork_call"))


def on_threads[T](count: int, operator: Callable[..., T], /, *arguments: Any, **options: Any) -> T:
    """Call an operator of PyTorch, which may use so many threads. Libraries such as MKL keep theirs."""
    if not can_use_threads():
        return operator(*arguments, **options)
    usual = torch.get_num_threads()
    _set_threads()(count)
    try:
        return operator(*arguments, **options)
    finally:
        _set_threads()(usual)


@cache
def _set_threads() -> Callable[[int], None]:
    return ctypes.PYFUNCTYPE(None, ctypes.c_int)(_function("omp_set_num_threads") or 0)


def dismiss_idle_threads() -> None:
    """End the threads that PyTorch keeps for the calling one. It starts them again if it needs them.

    If GNU OpenMP has more threads than cores, even idle ones, all of them go to sleep between two kernels.
    """
    is_gnu, pause = _function("acc_init"), _function("omp_pause_resource_all")
    if is_gnu and pause and not is_fork():
        ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int)(pause)(1)  # omp_pause_soft


@cache
def _function(name: str) -> int | None:
    """The address of a function, if it can be found."""
    for library in _LIBRARIES:
        with suppress(OSError, AttributeError):
            return ctypes.cast(ctypes.CDLL(str(library))[name], ctypes.c_void_p).value
    return None
