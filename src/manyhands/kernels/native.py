"""Gradients and outputs of small networks, two to four times as fast as PyTorch computes them on a processor.

`kernels.cpp` computes them. This module calls it, and loads the library of all kernels.
"""

import ctypes
import hashlib
import platform
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from math import isfinite, prod
from pathlib import Path
from typing import Any, ClassVar, Self, TypeGuard

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.kernels.addresses import TensorForm, address, fields, has_form, optional_address
from manyhands.kernels.layer_table import describe, describe_layers
from manyhands.learner.fallback import Unsupported
from manyhands.learner.loss import PLAIN, Objective
from manyhands.optim.optimizers import SGD, Optimizer
from manyhands.tasks.profile import FEW
from manyhands.tasks.task import Task
from manyhands.utils.errors import UserError

TOGETHER = 32
"""samples that the kernels compute at once; more would not fit into the processor's caches"""


class NativeGradient:
    """Computes gradients of one module with the kernels. Each thread needs its own.

    The results have the same bits on every processor. They differ from PyTorch's by rounding. Raises UserError if this
    machine lacks the kernels, which another one has chosen.
    """

    def __init__(self, module: nn.Module, task: Task, loss: Callable[[Any, Tensor], Tensor]) -> None:
        self._table = describe(module, task, loss)
        self.input_shape, self._smoothing = task.input_shape, self._table.smoothing
        self._library = chosen_library()
        self._layers = torch.tensor(self._table.layers, dtype=torch.int64, device="cpu")
        self._vector = TensorForm(self._table.parameters)
        self._network = self._layers.data_ptr(), len(self._layers), self._table.numbers
        self._memory, self._arena = _arena((2 * self._table.numbers + self._table.scratch) * TOGETHER)
        self._gradient: Tensor | None = None
        """zeros for `train`; each finished step clears them again"""
        self._batch = _Samples()
        """room for a batch of `train`"""

    def knows(self, targets: Tensor) -> bool:
        """Whether all targets are classes of the model. PyTorch ignores others, or reports them."""
        least, most = targets.aminmax()
        return int(least) >= 0 and int(most) < self._table.classes

    def add(self, gradient: Tensor, weights: Tensor, inputs: Tensor, targets: Tensor, whole: int, seed: int) -> Tensor:
        """Add the gradient of some samples to ``gradient``, float32 [T], and return their loss, a scalar.

        Both are the samples' part of the mean over a batch of ``whole`` samples. ``weights`` are float32 [T],
        ``inputs`` float32 [b, …] and ``targets`` int64 [b]. torch's dropouts draw as they would with this ``seed``.
        """
        self._check(inputs, targets)
        inputs, targets, samples = inputs.contiguous(), targets.contiguous(), len(targets)
        masks = self._table.masks(samples, seed)
        batch = _Samples.of(inputs, targets, self.input_shape)
        vectors = address(weights, self._vector), address(gradient, self._vector), batch.inputs, batch.targets
        forms = (TensorForm(samples * prod(dropout.shape)) for dropout in self._table.dropouts)
        dropped = (ctypes.c_void_p * len(masks))(*map(address, masks, forms))
        loss = self._library.manyhands_gradient(
            *self._network, *vectors, samples, 1 / whole, self._smoothing, dropped, self._arena, TOGETHER
        )
        return gradient.new_tensor(loss)

    def outputs(self, weights: Tensor, inputs: Tensor) -> Tensor:
        """What the module returns in evaluation mode, float32 [b, classes], with ``weights`` float32 [P]."""
        inputs, outputs = inputs.contiguous(), inputs.new_empty(len(inputs), self._table.classes)
        layers, depth, _ = self._network
        samples = len(inputs)
        vectors = (
            address(weights[: self._table.parameters], self._vector),
            address(inputs, TensorForm(samples * prod(self.input_shape))),
            address(outputs, TensorForm(samples * self._table.classes)),
        )
        self._library.manyhands_outputs(layers, depth, *vectors, samples, self._arena)
        return outputs.log_softmax(1) if self._table.normalises else outputs

    def fits(self, inputs: Any) -> bool:
        """Whether the kernels can read these inputs."""
        return type(inputs) is Tensor and inputs.shape[1:] == self.input_shape and inputs.dtype == torch.float32

    def evaluates_like(self, module: nn.Module, weights: Tensor, inputs: Tensor) -> bool:
        """Whether the module, which is in evaluation mode, has the layers and the weights of `outputs`."""
        try:
            evaluated = describe_layers(module, inputs.clone())  # a layer may change them
        except Exception:  # if it is the model's fault, the eager pass reports it
            return False
        return self._table.evaluates_like(evaluated) and evaluated.is_bound_to(weights)

    def _check(self, inputs: Tensor, targets: Tensor) -> None:
        """The kernels get only addresses, and would read beyond other data."""
        shape = (targets.numel(), *self.input_shape)
        if inputs.shape != shape or inputs.dtype != torch.float32 or targets.dtype != torch.int64:
            raise UserError(
                f"a batch has inputs {list(inputs.shape)} of {inputs.dtype} and targets of {targets.dtype}, but native "
                f"kernels need {list(shape)} of torch.float32, and torch.int64: use --kernels torch"
            )

    def takes(self, optimizer: Optimizer, objective: Objective = PLAIN) -> bool:
        """Whether `train` can make the steps of this optimizer."""
        terms = (vector for vector in (objective.offset, objective.anchor) if vector is not None)
        can_read_terms = all(has_form(vector, self._vector) for vector in terms)
        needs_gradients = objective.mean_gradient is not None
        return Descent.takes(optimizer) and can_read_terms and not (needs_gradients or self._table.dropouts)

    def train(
        self,
        weights: Tensor,
        inputs: Tensor,
        targets: Tensor,
        rows: np.ndarray,
        sizes: Sequence[int],
        optimizer: Optimizer,
        state: Mapping[str, Tensor],
        lr: float,
        objective: Objective,
    ) -> list[float]:
        """Make one step per batch, in one call; returns the losses, which end with the first that is not finite.

        The batches have these sizes, and follow each other in ``rows`` int64 [s] of the contiguous ``inputs`` float32
        [n, …] and ``targets`` int64 [n]. Changes ``weights``, float32 [T], and the optimizer's ``state`` in place.
        """
        assert isinstance(optimizer, SGD)
        self._check(inputs, targets)
        if rows.dtype != np.int64 or rows.shape != (sum(sizes),):
            raise RuntimeError(
                f"a native kernel expected {sum(sizes)} rows of int64, but got {rows.dtype} {rows.shape}"
            )
        steps, size, data = len(sizes), self._table.parameters, _Samples.of(inputs, targets, self.input_shape)
        if self._batch.count < (largest := max(sizes)):
            room = inputs.new_empty(largest, *self.input_shape), targets.new_empty(largest)
            self._batch = _Samples.of(*room, self.input_shape)
        gradient = torch.zeros_like(weights) if self._gradient is None else self._gradient
        losses, descent = (ctypes.c_float * steps)(), ctypes.byref(Descent.of(optimizer, state, lr, size, objective))
        model = address(weights, self._vector), address(gradient, self._vector), size
        batches = data, self._batch, rows.tobytes(), (ctypes.c_int64 * steps)(*sizes), steps
        done = self._library.manyhands_train(
            *self._network, *model, *batches, self._smoothing, descent, losses, self._arena, TOGETHER
        )
        if not done:
            self._gradient = None
            raise IndexError(f"a batch names a sample outside the training set, which has {data.count:,}")
        found: list[float] = losses[:done]
        self._gradient = gradient if isfinite(found[-1]) else None
        return found


class NativeModel(nn.Module):
    """Stands in for a module in an evaluation, and computes its outputs with the kernels wherever they are the same.

    ``weights`` gives the vector to which the module is bound. Unless its layers are ``known``, each batch is checked:
    code of your own may compute something else in evaluation mode, for a size of batch, or with a global variable.
    """

    def __init__(self, module: nn.Module, native: NativeGradient, weights: Callable[[], Any], *, known: bool) -> None:
        super().__init__()
        self.module, self._native, self._weights, self._known = module, native, weights, known
        self._checked_sizes: set[int] = set()

    def forward(self, inputs: Any) -> Any:
        if self._native.fits(inputs) and (self._known or self._computes_the_same(inputs)):
            return self._native.outputs(self._weights(), inputs)
        return self.module(inputs)

    def _computes_the_same(self, inputs: Tensor) -> bool:
        """Check the module on the whole first batch of each size, and on a few samples of later ones."""
        checked = inputs[:FEW] if len(inputs) in self._checked_sizes else inputs
        if not self._native.evaluates_like(self.module, self._weights(), checked):
            return False
        self._checked_sizes.add(len(inputs))
        return True


def _arena(numbers: int) -> tuple[Tensor, int]:
    """Zeros for the kernels to work in, and the address of the first."""
    # Vectors are read as a whole, so there are 16 numbers after the end. 16 more let it begin at a multiple of 64.
    memory = torch.zeros(numbers + 32, dtype=torch.float32, device="cpu")
    return memory, -(-memory.data_ptr() // 64) * 64


def chosen_library() -> ctypes.CDLL:
    """The kernels of a run that has chosen them; raises UserError if this machine has none."""
    try:
        return library()
    except Unsupported as reason:
        raise UserError(f"{reason}, but node 0 has them: use --kernels torch") from None


class _Samples(ctypes.Structure):
    """``Samples`` in `kernels.cpp`."""

    _fields_: ClassVar = [("inputs", ctypes.c_void_p), ("targets", ctypes.c_void_p), ("count", ctypes.c_int64)]

    @classmethod
    def of(cls, inputs: Tensor, targets: Tensor, input_shape: Sequence[int]) -> Self:
        """The addresses of these tensors, which stay alive as long as the result."""
        count = targets.numel()
        samples = cls(
            address(inputs, TensorForm(count * prod(input_shape))),
            address(targets, TensorForm(count, torch.int64)),
            count,
        )
        samples.tensors = inputs, targets
        return samples


class Descent(ctypes.Structure):
    """``Descent`` in `descent.h`."""

    _fields_: ClassVar = [
        *fields(ctypes.c_void_p, "offset anchor velocity"),
        *fields(ctypes.c_float, "pull lr momentum decay shrink push"),
    ]

    @staticmethod
    def takes(optimizer: Optimizer) -> TypeGuard[SGD]:
        """Whether it can make the steps of this optimizer."""
        return type(optimizer) is SGD and optimizer.clip_norm is None and not optimizer.needs_decay_mask

    @classmethod
    def of(
        cls, optimizer: SGD, state: Mapping[str, Tensor], lr: float, size: int, objective: Objective = PLAIN
    ) -> Self:
        """For a model with so many trainable weights."""
        velocity, nesterov = state.get("momentum"), optimizer.nesterov
        anchor = objective.anchor if objective.pull else None
        vectors = [optional_address(vector, TensorForm(size)) for vector in (objective.offset, anchor, velocity)]
        momentum, decay = optimizer.momentum, optimizer.weight_decay
        shrink, push = lr * decay * (nesterov or velocity is None), lr * momentum * nesterov
        return cls(*vectors, objective.pull, lr, momentum, decay, shrink, push)


# ---- the library


def library_file() -> Path:
    """The compiled kernels for this processor, if they exist; raises Unsupported if the processor is not suitable."""
    instructions = torch.backends.cpu.get_cpu_capability().lower()  # ATEN_CPU_CAPABILITY changes it
    if instructions not in ("avx2", "avx512"):
        if platform.machine().lower() not in ("arm64", "aarch64"):
            raise Unsupported("the kernels need a processor with AVX2")
        instructions = "neon"
    folder = Path(__file__).parent
    sources = sorted([*folder.rglob("*.cpp"), *folder.rglob("*.h")])
    version = hashlib.sha256(b"".join(source.read_bytes() for source in sources)).hexdigest()[:8]
    return folder / f"kernels-{instructions}-{version}.so"


@cache
def library() -> ctypes.CDLL:
    """The compiled kernels; raises Unsupported if there are none."""
    path = library_file()
    if not path.exists():
        raise Unsupported("the kernels are not compiled; run manyhands doctor")
    try:
        library = ctypes.CDLL(str(path))  # it releases the interpreter's lock during a call
    except OSError as error:
        raise Unsupported(f"the kernels cannot be loaded: {error}") from None
    if not hasattr(library, "manyhands_gradient"):  # some compilers for Windows hide all functions
        raise Unsupported("the kernels cannot be loaded: their compiler has exported no functions")
    number, pointer, real = ctypes.c_int64, ctypes.c_void_p, ctypes.c_float
    network, model = (pointer, number, number), (pointer, pointer, number)
    batches = ctypes.POINTER(_Samples), ctypes.POINTER(_Samples), pointer, pointer, number
    vectors, arena = (pointer, pointer, pointer, pointer), (pointer, number)
    library.manyhands_gradient.restype = real
    library.manyhands_gradient.argtypes = [*network, *vectors, number, real, real, pointer, *arena]
    library.manyhands_outputs.restype = None
    library.manyhands_outputs.argtypes = [pointer, number, pointer, pointer, pointer, number, pointer]
    library.manyhands_train.restype = number
    library.manyhands_train.argtypes = [*network, *model, *batches, real, pointer, pointer, *arena]
    return library
