"""A script's model as the vector that a strategy works on."""

from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from zlib import crc32

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.state import check_statistic, checksum, mark, untrained
from manyhands.nodes.layout import NORMS, Layout
from manyhands.scripts.distribute.start.suitability import LOCAL_SGD
from manyhands.scripts.distribute.steps.flat import GPU_PIECE, FlatVector, memory_order
from manyhands.scripts.distribute.steps.parts import cut_vector, layout_of_part, places_in, with_shapes
from manyhands.scripts.distribute.steps.shards import fsdp_layers, is_sharded, reshard
from manyhands.scripts.distribute.steps.weights_part import WeightsPart
from manyhands.scripts.distribute.torch_private import is_persistent, local, sparse_values
from manyhands.scripts.distribute.worker_ranks import WorkerRanks
from manyhands.tasks.keras_models import mark_keras_statistics
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import acts_as, bytes_of, mark_unused, statistics_of, trainable, without_gradient


class SharedWeights:
    """The model's parameters and statistics. They stay where they are, in their own types, so a step copies nothing.

    The strategy of this rank works on a `part` of the worker's weights. If the model is sharded, that is all of the
    rank's shards. Otherwise, the worker's ``ranks`` divide the weights, between tensors if the strategy needs
    ``whole_layers``. ``needs_master``: see `WeightsPart`.
    """

    def __init__(self, model: nn.Module, ranks: WorkerRanks, *, whole_layers: bool, needs_master: bool) -> None:
        mark_keras_statistics(model)
        self.model, self.ranks = mark(model, dict.fromkeys(_constants(model), False)), ranks
        self.parameters, self._fsdp_layers = trainable(model), fsdp_layers(model)
        self.is_sharded, self.device = is_sharded(self.parameters[0]), self.parameters[0].device
        self._statistics = [
            (layer, name, torch.empty(tensor.shape, dtype=torch.float32, device="meta"))
            for layer, name, tensor in statistics_of(model)
        ]
        tensors = self.tensors()
        self.orders = list(map(memory_order, tensors))
        """in which the vector has the numbers of each tensor, even if the script later changes its memory format"""
        for tensor in tensors:
            if 0 in tensor.stride():  # nothing can be written into an expanded tensor
                tensor.data = tensor.data.clone()
        self._flat: dict[tuple[int, ...], FlatVector] = {}
        """the latest, by the addresses of its tensors"""
        self._whole = Layout.of(model)
        if self.is_sharded:
            self._whole = with_shapes(self._whole, tuple(tuple(local(one).shape) for one in self.parameters))
        self.is_whole = ranks.grid.ranks_per_worker == 1 and not self.is_sharded
        """whether this rank is a worker by itself, with ordinary tensors"""
        self.is_divided = ranks.grid.ranks_per_worker > 1 and not self.is_sharded
        """whether each rank of the worker has the model, so that DDP averages their gradients; FSDP needs no help"""
        self._parts = cut_vector(
            self._whole, ranks.grid.ranks_per_worker if self.is_divided else 1, whole_layers=whole_layers
        )
        own = self._parts[ranks.grid.position if self.is_divided else 0]
        has_master = needs_master and any(tensor.itemsize < 4 for tensor in tensors)
        self.part, self.layout = WeightsPart(self.flat, own, has_master=has_master), layout_of_part(self._whole, own)
        self.own_parameters = slice(own.start, own.start + self.layout.parameters)
        """where the parameters of the `part` are in `flat`"""
        self.own_statistics = slice(self.own_parameters.stop, own.stop)
        self.can_read_without_sync = self.device.type == "cpu" and ranks.grid.ranks_per_worker == 1
        """whether a look at weights or gradients holds up neither a GPU nor the worker's other ranks"""
        self.frozen = {name: one for name, one in model.named_parameters() if not one.requires_grad}
        self.frozen_at_first: list[int | None] = [crc_of(one) for one in self.frozen.values()]
        """their checksums; None for those that had changed before the script resumed"""

    def tensors(self) -> list[Tensor]:
        """The parameters, and then the statistics. Raises RunError if one of these has changed its shape."""
        for layer, name, like in self._statistics:
            check_statistic(self.model, layer, name, like)
        parameters = map(local, self.parameters) if self.is_sharded else self.parameters
        return [*parameters, *(getattr(layer, name) for layer, name, _ in self._statistics)]

    def is_norm_statistic(self, number: int) -> bool:
        """Whether this one of the `tensors` is a statistic of a norm layer."""
        place = number - len(self.parameters)
        return place >= 0 and acts_as(self._statistics[place][0], NORMS)

    def flat(self) -> FlatVector:
        """The `tensors` as a vector [P]. It is a new object if the model has got new ones by assignment."""
        tensors = self.tensors()
        addresses = tuple(map(Tensor.data_ptr, tensors))
        if addresses not in self._flat:
            self._flat = {addresses: FlatVector(tensors, self.orders)}
        return self._flat[addresses]

    def checksums(self) -> tuple[int, int]:
        """Return a checksum of the parameters and one of the statistics, without copying them from a GPU."""
        tensors, count = self.flat().tensors, len(self.parameters)
        return checksum_of_all(tensors[:count]), checksum_of_all(tensors[count:])

    def join_parts(self) -> None:
        """Complete the model after each rank of the worker has changed its `part`. All of them must call this."""
        reshard(self._fsdp_layers)
        if self.is_divided:
            self.gather(self.flat())

    def gather(self, vector: FlatVector) -> None:
        """Give weights [P] or a gradient [T] the parts of the worker's other ranks."""
        for position, part in enumerate(self._parts):
            for piece in vector.pieces(part):
                numbers = vector.exact(piece)
                self.ranks.spread(numbers, position)
                if position != self.ranks.grid.position:
                    vector[piece] = numbers

    def saved(self) -> list[Tensor]:
        """The `tensors`, and last the master copy if there is one; for `put`."""
        return self.tensors() if self.part.master is None else [*self.tensors(), self.part.master]

    def copy(self) -> list[Tensor]:
        """A copy of `saved` in the host's memory."""
        return [tensor.detach().to("cpu", copy=True) for tensor in self.saved()]

    def put(self, values: Sequence[Tensor]) -> None:
        """Copy values into the `saved` tensors."""
        reshard(self._fsdp_layers)
        for tensor, value in zip(self.saved(), values, strict=False):
            has_all_parts = tensor is self.part.master and len(value) > len(tensor)  # in checkpoints of 0.2.0
            tensor.data.copy_(value[self.part.place] if has_all_parts else value)

    def swap(self, values: list[Tensor]) -> None:
        """Like `put`, but the list gets the model's values in turn. That needs no second `copy`."""
        reshard(self._fsdp_layers)
        for number, (tensor, value) in enumerate(zip(self.saved(), values, strict=False)):
            values[number] = tensor.detach().to("cpu", copy=True)
            tensor.data.copy_(value)

    def take_from(self, rank: int) -> None:
        """Give the model the weights of a rank, or the shards of its worker. All ranks must call this."""
        worker, position = divmod(rank, self.ranks.grid.ranks_per_worker)
        reshard(self._fsdp_layers)
        for tensor in self.tensors():
            if self.is_sharded or self.ranks.grid.position == position:
                self.ranks.take_from_worker(tensor, worker)
            if not self.is_sharded:
                self.ranks.spread(tensor, position)

    def others(self) -> list[Tensor]:
        """The model's buffers that are not in the vector, such as counters, but are saved with it."""
        shared = set(map(id, self.tensors()))
        saved = self.model.state_dict(keep_vars=True).values()
        return [one for one in saved if type(one) is Tensor and id(one) not in shared]

    def places(self) -> list[slice]:
        """Where each parameter is in the `part`; empty for those of other ranks."""
        return places_in(self.part.place, self._whole.shapes)

    def release(self) -> None:
        """Let go of the tensors' memory, which the script may want to free."""
        self._flat = {}

    def gradient(self) -> Tensor:
        """A new vector with the gradient of the `part`, float32 [T]; -0.0 where there is none (`without_gradient`)."""
        return self._flat_gradient(list(map(_gradient_of, self.parameters)))[self.own_parameters]

    def _flat_gradient(self, gradients: list[Tensor]) -> FlatVector:
        return FlatVector(list(map(local, gradients)), self.orders[: len(gradients)])

    def has_zero_gradient(self) -> bool:
        """Whether the worker's model has no gradient, or only zeros."""
        has_values = any(one.grad is not None and values_of(one.grad).any() for one in self.parameters)
        return not self.in_any_shard(has_values)

    def set_gradient(self, gradient: Tensor) -> None:
        """Copy that of the `part` into the model: the strategy may keep it, and the script may clip the model's.

        All ranks of the worker must call this.
        """
        with self.changing_gradient() as vector:
            vector[self.own_parameters] = gradient

    @contextmanager
    def changing_gradient(self) -> Iterator[FlatVector]:
        """Yields the model's gradient [T]. Each rank of the worker must change it at its `own_parameters`."""
        gradients = list(map(_gradient_of, self.parameters))
        vector = self._flat_gradient(gradients)
        yield vector
        if self.is_divided:
            self.gather(vector)
        for parameter, gradient in zip(self.parameters, gradients, strict=True):
            if parameter.grad is None and parameter.requires_grad and self._was_used(local(gradient)):
                parameter.grad = gradient

    def _was_used(self, gradient: Tensor) -> bool:
        """Whether the loss of any worker has depended on a parameter with this mean gradient."""
        return self.in_any_shard(gradient.numel() > 0 and not without_gradient(gradient.flatten(), [gradient.shape])[0])

    def are_replicas_equal(self, by_rank: Sequence[Hashable]) -> bool:
        """Whether a value, such as a checksum, is the same at all ranks that have the same tensors of the model."""
        return not self.ranks.grid.differ_between_workers(by_rank) if self.is_sharded else len(set(by_rank)) == 1

    def in_any_shard(self, flag: bool) -> bool:
        """Whether something is true of the worker's model, given whether it is true of this rank's tensors."""
        return self.ranks.any(flag) if self.is_sharded else flag


def values_of(gradient: Tensor) -> Tensor:
    """This rank's numbers of a gradient that may be sparse or sharded."""
    return sparse_values(gradient) if gradient.is_sparse else local(gradient).detach()


def crc_of(tensor: Tensor) -> int:
    """Return the checksum of a tensor, or of this rank's shard."""
    crc = 0
    for piece in torch.split(bytes_of(local(tensor)), GPU_PIECE):
        crc = crc32(np.from_dlpack(piece.cpu()).data, crc)  # after numpy(), the tensor could never be resized
    return crc


def checksum_of_all(tensors: Sequence[Tensor]) -> int:
    """Return one checksum of these tensors. It takes them in pieces, because `checksum` may copy what it gets."""
    sums = [list(map(checksum, torch.split(tensor, GPU_PIECE))) for tensor in tensors]
    return crc32(repr(sums).encode())


def _gradient_of(parameter: Tensor) -> Tensor:
    if parameter.grad is None:
        return mark_unused(torch.empty_like(parameter))
    if parameter.grad.is_sparse:
        raise UserError(f"this strategy cannot exchange sparse gradients: use sparse=False, or {LOCAL_SGD}")
    return parameter.grad


def _constants(model: nn.Module) -> list[str]:
    """The buffers that workers do not exchange: those that are not saved, such as caches, or have no mean."""
    buffers = dict(model.named_buffers(remove_duplicate=False))
    return [
        path
        for path, (layer, name) in untrained(model).items()
        if (buffer := buffers.get(path)) is not None
        if not is_persistent(layer, name) or buffer.layout != torch.strided or not buffer.isfinite().all()
    ]
