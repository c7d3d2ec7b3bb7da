"""Clears gradients and takes steps of SGD on all threads. PyTorch has only one in a simulation."""

import ctypes
import weakref
from collections import deque
from collections.abc import Mapping
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from manyhands.kernels.addresses import Arguments, TensorForm, fields
from manyhands.kernels.native import Descent
from manyhands.kernels.team import PANEL, Team
from manyhands.optim.optimizers import SGD


class _UpdateArguments(Arguments):
    """``Update`` in `updates.cpp`."""

    _fields_: ClassVar = [
        ("size", ctypes.c_int64),
        ("zero", ctypes.c_float),
        ("by", Descent),
        *fields(ctypes.c_void_p, "weights gradient"),
    ]

    def forms(self) -> dict[str, TensorForm]:
        return {"weights": TensorForm(self.size), "gradient": TensorForm(self.size, by_pixel=True)}


def clear(team: Team, gradient: Tensor, zero: float) -> Tensor:
    """Fill a float32 gradient, which has no gaps in memory, with 0.0 or -0.0."""
    team.run("clear", _UpdateArguments(gradient.numel(), zero), gradient=gradient)
    return gradient


def descend(team: Team, sgd: SGD, weights: Tensor, gradient: Tensor, state: Mapping[str, Tensor], lr: float) -> None:
    """Take a step of SGD with contiguous vectors, float32 [T], in one pass over them."""
    size = len(weights)
    team.run("descend", _UpdateArguments(size, by=Descent.of(sgd, state, lr, size)), weights=weights, gradient=gradient)


class Recycling:
    """Makes vectors of one size. It reuses the last one that was dropped, because new pages of memory are slow."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._dropped: deque[np.ndarray] = deque(maxlen=1)

    def empty(self) -> Tensor:
        """float32 [size], with any values."""
        memory = self._dropped.pop() if self._dropped else np.empty(self._size + PANEL, np.float32)
        aligned = memory[-memory.ctypes.data // 4 % PANEL :][: self._size]
        weakref.finalize(aligned, self._dropped.append, memory)  # it lives as long as any view of the tensor
        return torch.from_numpy(aligned)
