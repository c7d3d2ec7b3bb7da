"""Calls the kernels with threads and memory."""

import ctypes
from collections.abc import Callable
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from manyhands.kernels.addresses import Arguments, fields
from manyhands.kernels.native import chosen_library
from manyhands.kernels.openmp import OpenMP, can_use_threads
from manyhands.utils.machine.cores import free_cores

PANEL = 16
"""the kernels take multiples of so many channels"""


class _Team(ctypes.Structure):
    """``Team`` in `team.h`."""

    _fields_: ClassVar = [
        ("openmp", OpenMP),
        ("threads", ctypes.c_int64),
        ("memory", ctypes.c_void_p),
        *fields(ctypes.c_int64, "capacity shared own"),
    ]


def _usual_threads() -> int:
    """As many as PyTorch has, unless other programs use some of the cores."""
    threads = torch.get_num_threads()
    return min(threads, free_cores()) if threads > 1 else 1


class Team:
    """The threads and the working memory of one learner. No result depends on the number of threads."""

    def __init__(self) -> None:
        self.threads: Callable[[], int] = _usual_threads
        """how many the next kernel may use. Each kernel waits for all of them, so each needs a free core"""
        self.recorder: Callable[[str, Arguments, dict[str, Tensor | None]], None] | None = None
        """gets the calls in place of the kernels, while a step is recorded"""
        self._library, self._team = chosen_library(), _Team(OpenMP.of_torch())
        self._has_openmp = can_use_threads()
        self._functions: dict[str, Callable[..., bool]] = {}

    def run(self, kernel: str, arguments: Arguments, **tensors: Tensor | None) -> None:
        """Call a kernel. The addresses of the ``tensors`` are written into its ``arguments`` first.

        Raises RuntimeError if a tensor does not have the form that the arguments imply.
        """
        if tensors:
            arguments.set_addresses(tensors)
        if self.recorder:
            self.recorder(kernel, arguments, tensors)
            return
        team, function = self._team, self._functions.get(kernel) or self._find(kernel)
        team.threads = self.threads() if self._has_openmp else 1
        while not function(ctypes.byref(team), ctypes.byref(arguments)):
            team.capacity = team.shared + team.threads * team.own
            self._memory = np.zeros(team.capacity + PANEL, np.float32)  # unlike torch, NumPy asks for huge pages
            team.memory = -(-self._memory.ctypes.data // 64) * 64

    def _find(self, kernel: str) -> Callable[..., bool]:
        """The function of a kernel. It returns False, and does nothing, if the team has too little memory."""
        function = self._functions[kernel] = getattr(self._library, f"manyhands_{kernel}")
        function.restype = ctypes.c_bool
        return self._functions[kernel]

    def free_memory(self) -> None:
        """Give back the working memory. The next kernel gets what it needs."""
        self._team.capacity, self._memory = 0, np.zeros(0, np.float32)
