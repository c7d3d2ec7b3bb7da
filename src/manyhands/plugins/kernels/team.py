"""Calls the kernels with threads and memory."""

import ctypes
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, ClassVar, TypeVar

import numpy as np
import torch
from torch import Tensor

from manyhands.plugins.kernels.native import chosen_library
from manyhands.utils.system.forks import is_fork

T = TypeVar("T")

PANEL = 16
"""the kernels take multiples of so many channels"""


def fields(kind: Any, names: str) -> list[tuple[str, Any]]:
    """Fields of a C structure that have the same type."""
    return [(name, kind) for name in names.split()]


class _Team(ctypes.Structure):
    """``Team`` in `team.h`."""

    _fields_: ClassVar = [
        *fields(ctypes.c_void_p, "launch thread_number"),
        ("threads", ctypes.c_int64),
        ("memory", ctypes.c_void_p),
        *fields(ctypes.c_int64, "capacity shared own"),
    ]


class Team:
    """The threads and the working memory of one learner. No result depends on the number of threads."""

    def __init__(self) -> None:
        self.threads: Callable[[], int] = torch.get_num_threads
        """how many the next kernel may use"""
        self.recorder: Callable[[str, ctypes.Structure, dict[str, Tensor | None]], None] | None = None
        """gets the calls in place of the kernels, while a step is recorded"""
        self._library, self._team = chosen_library(), _Team(_openmp("GOMP_parallel"), _openmp("omp_get_thread_num"))

    def run(self, kernel: str, arguments: ctypes.Structure, **tensors: Tensor | None) -> None:
        """Call a kernel. The addresses of the ``tensors`` are written into its ``arguments`` first."""
        for name, tensor in tensors.items():
            setattr(arguments, name, None if tensor is None else tensor.data_ptr())
        if self.recorder:
            self.recorder(kernel, arguments, tensors)
            return
        team, function = self._team, getattr(self._library, f"manyhands_{kernel}")
        function.restype, team.threads = ctypes.c_bool, self.threads() if team.launch else 1
        while not function(ctypes.byref(team), ctypes.byref(arguments)):
            team.capacity = team.shared + team.threads * team.own
            self._memory = np.zeros(team.capacity + PANEL, np.float32)  # unlike torch, NumPy asks for huge pages
            team.memory = -(-self._memory.ctypes.data // 64) * 64

    def free_memory(self) -> None:
        """Give back the working memory. The next kernel gets what it needs."""
        self._team.capacity, self._memory = 0, np.zeros(0, np.float32)


def can_use_threads() -> bool:
    """Whether the kernels can run on PyTorch's threads. Its OpenMP for Windows lacks the function that starts them."""
    return _openmp("GOMP_parallel") is not None


def on_threads(count: int, operator: Callable[..., T], /, *arguments: Any, **options: Any) -> T:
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
    return ctypes.PYFUNCTYPE(None, ctypes.c_int)(_openmp("omp_set_num_threads") or 0)


def dismiss_idle_threads() -> None:
    """End the threads that PyTorch keeps for the calling one. It starts them again if it needs them.

    If GNU OpenMP has more threads than cores, even idle ones, all of them go to sleep between two kernels.
    """
    is_gnu, pause = _openmp("acc_init"), _openmp("omp_pause_resource_all")
    if is_gnu and pause and not is_fork():
        ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int)(pause)(1)  # omp_pause_soft


@cache
def _openmp(name: str) -> int | None:
    """The address of a function of PyTorch's OpenMP, if it can be found. Other threads would compete with its own."""
    with suppress(OSError, AttributeError):
        return ctypes.cast(ctypes.CDLL(torch._C.__file__)[name], ctypes.c_void_p).value
    return None
