"""Gradients of small transformers, computed by `transformer.cpp`."""

import ctypes
from collections.abc import Sequence
from typing import ClassVar

import torch
from torch import Tensor, nn

from manyhands.plugins.kernels.team import Team, fields
from manyhands.plugins.kernels.transformer_table import NativeNetwork, describe_transformer
from manyhands.tasks.task import Task


class _Texts(ctypes.Structure):
    """``Texts`` in `transformer.cpp`."""

    _fields_: ClassVar = [
        ("network", ctypes.POINTER(NativeNetwork)),
        ("count", ctypes.c_int64),
        *fields(ctypes.c_void_p, "model gradient tokens targets"),
        ("loss", ctypes.c_double),
    ]


class TransformerGradient:
    """Computes gradients of a transformer that predicts a class for each token. Each learner needs its own.

    It uses as many threads as the ``team`` has. No result depends on their number.
    """

    def __init__(self, module: nn.Module, task: Task, loss: object, team: Team) -> None:
        self._network = describe_transformer(module, task, loss)
        self._team = Team()  # the kernel needs its memory as it has left it
        self._team.threads = lambda: team.threads()

    def add(self, gradient: Tensor, weights: Tensor, parts: Sequence[Sequence[Tensor]]) -> Tensor | None:
        """Add the gradient of a whole batch to ``gradient``, float32 [T], and return its loss, a scalar.

        ``weights`` are float32 [P]. Each of the ``parts`` of the batch has tokens and targets, int64 [b, t]. The loss
        is None if the kernels cannot take these shapes, and NaN if a token or a target is out of range.
        """
        assert gradient.stride() == weights.stride() == (1,)
        context = self._network.context
        if any(one.dtype != torch.int64 or one.shape != (len(part[0]), context) for part in parts for one in part):
            return None
        tokens, targets = (torch.cat(tensors).contiguous() for tensors in zip(*parts, strict=True))
        texts = _Texts(ctypes.pointer(self._network), len(tokens))
        self._team.run("transformer", texts, model=weights, gradient=gradient, tokens=tokens, targets=targets)
        return torch.tensor(texts.loss, dtype=torch.float32)
