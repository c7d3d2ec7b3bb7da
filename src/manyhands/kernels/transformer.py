"""Gradients of transformers, computed by `transformer.cpp`."""

import ctypes
from collections.abc import Sequence
from typing import ClassVar

import torch
from torch import Tensor, nn

from manyhands.kernels.addresses import Arguments, TensorForm, fields
from manyhands.kernels.team import Team
from manyhands.kernels.transformer_table import NativeNetwork, describe_transformer
from manyhands.tasks.task import Task
from manyhands.utils.pytorch.tensors import trainable

SHORT_PASS, LONG_PASS = 256, 512
"""The kernels take the tokens of a micro-batch at once, within these limits. Several threads get twice the upper one.
Fewer tokens would be slow, and more would only need memory."""


class _Texts(Arguments):
    """``Texts`` in `transformer.cpp`."""

    _fields_: ClassVar = [
        ("network", ctypes.POINTER(NativeNetwork)),
        *fields(ctypes.c_int64, "count at_once"),
        *fields(ctypes.c_void_p, "model gradient tokens targets"),
        ("loss", ctypes.c_double),
    ]
    parameters: int
    """the size of the model, which the kernel does not need"""

    def forms(self) -> dict[str, TensorForm]:
        vector, texts = TensorForm(self.parameters), TensorForm(self.count * self.network.contents.context, torch.int64)
        return {"model": vector, "gradient": vector, "tokens": texts, "targets": texts}


class TransformerGradient:
    """Computes gradients of a transformer that predicts a class for each token. Each learner needs its own.

    It uses as many threads as the ``team`` has. No result depends on their number.
    """

    def __init__(self, module: nn.Module, task: Task, loss: object, team: Team) -> None:
        self._network = describe_transformer(module, task, loss)
        self._team, self._parameters = team, sum(parameter.numel() for parameter in trainable(module))

    def add(self, gradient: Tensor, weights: Tensor, parts: Sequence[Sequence[Tensor]]) -> Tensor | None:
        """Add the gradient of a whole batch to ``gradient``, float32 [T], and return its loss, a scalar.

        ``weights`` are float32 [P]. Each of the ``parts`` of the batch has tokens and targets, int64 [b, t]. The loss
        is None if the kernels cannot take these shapes, and NaN if a token or a target is out of range.
        """
        context = self._network.context
        if any(one.dtype != torch.int64 or one.shape != (len(part[0]), context) for part in parts for one in part):
            return None
        tokens, targets = (torch.cat(tensors).contiguous() for tensors in zip(*parts, strict=True))
        at_once = min(max(parts[0][0].numel(), SHORT_PASS), LONG_PASS * min(self._team.threads(), 2))
        texts = _Texts(ctypes.pointer(self._network), len(tokens), at_once, parameters=self._parameters)
        model = weights[: self._parameters]
        self._team.run("transformer", texts, model=model, gradient=gradient, tokens=tokens, targets=targets)
        return gradient.new_tensor(texts.loss)
