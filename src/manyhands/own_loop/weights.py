"""A script's model as the vector that a strategy works on."""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from zlib import crc32

import torch
from torch import Tensor, nn
from torch.utils.dlpack import from_dlpack

from manyhands.learner.state import check_statistic, mark, untrained
from manyhands.nodes.layout import Layout
from manyhands.utils.errors import UserError
from manyhands.utils.system.tensors import bytes_of, cut, statistics_of, trainable, without_gradient


class SharedWeights:
    """One vector, float32 [P], of which the model's float32 tensors are views, so that a step copies nothing.

    Unlike with `ModelState`, the model is in charge. Its tensors keep their layout in memory, such as channels last.
    Those of other types, and those whose memory another tensor uses too, stay where they are, and are copied.

    ``keeps_remainders``: whether the vector keeps what tensors of 16 bits lose by rounding, so that many small changes
    by a strategy add up.
    """

    def __init__(self, model: nn.Module, *, keeps_remainders: bool) -> None:
        self.model = mark(model, dict.fromkeys(_constants(model), False))
        self.layout, self.parameters = Layout.of(model), trainable(model)
        self._statistics = [(layer, name) for layer, name, _ in statistics_of(model)]
        size, device = self.layout.parameters + self.layout.buffers, self.parameters[0].device
        self.vector = torch.zeros(size, dtype=torch.float32, device=device)
        self._parts = _views(self.vector, self._tensors())
        self._aliased = {one for one in self._tensors() if _has_alias(one)}
        self._keeps_remainders = keeps_remainders and any(one.itemsize < 4 for one in self._tensors())
        self.frozen = {name: one for name, one in model.named_parameters() if not one.requires_grad}
        self.frozen_at_first: list[int | None] = [crc_of(one) for one in self.frozen.values()]
        """their checksums; None for those that had changed before the script resumed"""
        self.read()

    def _tensors(self) -> list[Tensor]:
        return [*self.parameters, *(getattr(layer, name) for layer, name in self._statistics)]

    def read(self) -> None:
        """Update the vector: the model may have tensors of other types, or have got new ones by assignment."""
        for (layer, name), part in zip(self._statistics, self._parts[len(self.parameters) :], strict=True):
            check_statistic(self.model, layer, name, part)
        for tensor, part in zip(self._tensors(), self._parts, strict=True):
            if self._keeps_remainders and tensor.itemsize < 4:
                finer = tensor.detach() + (part - part.to(tensor.dtype))
                part.copy_(finer.where(finer.to(tensor.dtype) == tensor, tensor.detach()))
            elif tensor.data_ptr() != part.data_ptr():
                part.copy_(tensor.detach())
                if (tensor.dtype, tensor.device) == (part.dtype, part.device) and tensor not in self._aliased:
                    tensor.data = _with_own_storage(part)

    def write(self) -> None:
        """Update the model, after a change of the vector. Tensors in float64 are rounded only if they have changed."""
        for tensor, part in zip(self._tensors(), self._parts, strict=True):
            if tensor.data_ptr() != part.data_ptr() and not (tensor.itemsize > 4 and tensor.to(part).equal(part)):
                tensor.data.copy_(part)
                if tensor.itemsize < 4 and not self._keeps_remainders:
                    part.copy_(tensor.detach())

    def copy(self) -> list[Tensor]:
        """The model's tensors in their own types, and last the vector if it has remainders; for `put`."""
        tensors = [*self._tensors(), self.vector] if self._keeps_remainders else self._tensors()
        return [tensor.detach().to("cpu", copy=True) for tensor in tensors]

    def put(self, values: Sequence[Tensor]) -> None:
        for tensor, value in zip([*self._tensors(), self.vector], values, strict=False):
            tensor.data.copy_(value)
        self.read()

    def others(self) -> list[Tensor]:
        """The model's buffers that are not in the vector, such as counters, but are saved with it."""
        shared = set(map(id, self._tensors()))
        saved = self.model.state_dict(keep_vars=True).values()
        return [one for one in saved if type(one) is Tensor and id(one) not in shared]

    def places(self) -> list[slice]:
        """Where each parameter is in the vector."""
        ends = accumulate((parameter.numel() for parameter in self.parameters), initial=0)
        return [slice(start, end) for start, end in pairwise(ends)]

    def release(self) -> None:
        """Give each tensor its own memory again."""
        for tensor in set(self._tensors()) - self._aliased:
            tensor.data = tensor.data.clone()

    def gradient(self) -> Tensor:
        """A new vector with the parameters' gradients, float32 [T]; -0.0 where there is none (`without_gradient`)."""
        gradient = self.vector.new_empty(self.layout.parameters)
        for parameter, part in zip(self.parameters, _views(gradient, self.parameters), strict=True):
            if parameter.grad is None:
                part.fill_(-0.0)
            elif parameter.grad.is_sparse:
                raise UserError("this strategy cannot exchange sparse gradients: use sparse=False, or local-sgd")
            else:
                part.copy_(parameter.grad)
        return gradient

    def set_gradient(self, gradient: Tensor) -> None:
        """Copy it into the parameters' gradients: the strategy may keep it, and the script may clip them."""
        for parameter, part in zip(self.parameters, _views(gradient.contiguous(), self.parameters), strict=True):
            if parameter.grad is not None:
                parameter.grad.copy_(part)
            elif parameter.requires_grad and not without_gradient(part.flatten(), [part.shape])[0]:
                parameter.grad = part.to(parameter.dtype, copy=True)


def crc_of(tensor: Tensor) -> int:
    return crc32(bytes_of(tensor).cpu().numpy().data)


def _has_alias(tensor: Tensor) -> bool:
    """Whether another tensor uses its storage, such as a transposed parameter, or an entry of a ``state_dict()``."""
    users, alone = (torch._C._storage_Use_Count(one.untyped_storage()._cdata) for one in (tensor, torch.empty(1)))
    return users > alone + (tensor._base is not None) and 0 not in tensor.stride()


def _with_own_storage(part: Tensor) -> Tensor:
    """A tensor that shares the memory of a view, but has a storage of its own.

    Given a view, ``torch.save`` would write the whole vector, and safetensors would refuse it.
    """
    # Compiled GPU kernels assume that a storage begins at a multiple of 16 bytes.
    if part.numel() and (part.is_cpu or (part.is_cuda and part.data_ptr() % 16 == 0)):
        return from_dlpack(part).as_strided(part.shape, part.stride())
    return part


def _views(vector: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """The parts of a vector, with the shapes and the layouts of some tensors."""
    return [
        part if one.is_contiguous() else part.as_strided(one.shape, torch.empty_like(one, device="meta").stride())
        for one, part in cut(vector, like)
    ]


def _constants(model: nn.Module) -> list[str]:
    """The buffers that workers do not exchange: those that are not saved, such as caches, or have no mean."""
    return [
        path
        for path, (layer, name) in untrained(model).items()
        if (buffer := layer._buffers.get(name)) is not None
        if name in layer._non_persistent_buffers_set or buffer.layout != torch.strided or not buffer.isfinite().all()
    ]
