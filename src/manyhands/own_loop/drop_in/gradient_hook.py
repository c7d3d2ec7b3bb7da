"""A communication hook for PyTorch's DDP, which sends the gradients between hosts with the compression ``eden``.

The messages travel while the backward pass goes on. All ranks decode the same ones, so they get the same gradients.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from itertools import compress, count, filterfalse
from math import prod
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.futures import Future

from manyhands.clusters.processes.wire import in_thread
from manyhands.own_loop.drop_in.code_exchange import BackgroundExchange, CollectiveExchange
from manyhands.own_loop.grid import RankGrid
from manyhands.own_loop.torch_private import GradBucket, has_gradient_hooks
from manyhands.updates import chunks, eden_codes
from manyhands.updates.eden_columns import ScaledCode, has_uneven_columns
from manyhands.utils.system.tensors import trainable

LOOKS = (1, 16, 256, 4096, 65536)
"""the passes in which the ranks agree on the tensors that need scales or masks. These wait for a GPU"""


class _CodedTensor(NamedTuple):
    shape: tuple[int, ...]
    is_uneven: bool
    is_masked: bool


class _Part(NamedTuple):
    """A part of a bucket whose messages are under way, or the end of a bucket."""

    held_bytes: int
    complete: Callable[[], None]


class GradientHook:
    """All ranks must make it together. ``group``: that of DDP, with all ranks."""

    def __init__(self, model: nn.Module, grid: RankGrid, group: dist.ProcessGroup) -> None:
        self.bits = 0
        """for each number; with 0, the mean is exact. All ranks must change this between the same two passes"""
        self._grid, self._group = grid, group
        self._uneven: set[Tensor] = set()
        """the parameters whose gradients get scales"""
        self._masked: set[Tensor] = set()
        """those with a hook of the script, and with zeros that it may have made"""
        self._without_hooks: list[Tensor] = []
        """those that had no hook of the script in the first pass"""
        self._pass_number = 1
        parameters = trainable(model)
        is_one_cpu_rank = parameters[0].is_cpu and grid.ranks_per_worker == 1
        self._exchange = BackgroundExchange(grid, group) if is_one_cpu_rank else CollectiveExchange(grid, group)
        self._parameter_count = len(parameters)
        self._room = sum(map(Tensor.numel, parameters))
        """the bytes of all messages that may be under way"""
        self._parts: deque[_Part] = deque()
        self._futures: list[Future[Tensor]] = []
        self._parameters_seen = 0
        self._message_numbers = count()
        self._lengths: list[int] = []
        self.message_lengths: list[int] = []
        """the bytes of this host's messages in the last whole pass"""
        self.replacement: Callable[[GradBucket], Future[Tensor]] | None = None
        """a hook that the script has registered later. PyTorch takes only one"""

    def average(self, bucket: GradBucket) -> Future[Tensor]:
        """The hook. The futures of a backward pass complete after its last bucket."""
        if self.replacement:
            return self.replacement(bucket)
        if not self.bits:
            return allreduce_hook(self._group, bucket)
        gradient = bucket.buffer()
        if gradient.is_sparse:
            gradient = gradient.coalesce() / self._grid.world
            self._lengths.append(gradient.indices().nbytes + gradient.values().nbytes)
            dist.all_reduce(gradient, group=self._group)
        else:
            codes = self._codes_for(bucket)
            for code, part in zip(codes, gradient.split_with_sizes([code.layout.size for code in codes]), strict=True):
                self._send(part, code)
        future: Future[Tensor] = Future()
        self._futures.append(future)
        self._parts.append(_Part(0, partial(future.set_result, gradient)))
        self._parameters_seen += len(bucket.parameters())  # is_last() is wrong in the first step of a static graph
        if self._parameters_seen == self._parameter_count:
            self._finish_pass()
        return future.then(lambda done: done.value())  # only so does an exception reach PyTorch as one

    def _codes_for(self, bucket: GradBucket) -> list[ScaledCode]:
        parameters = bucket.parameters()
        if self._pass_number in LOOKS:
            self._look_at(parameters, bucket.gradients())
        tensors = (_CodedTensor(tuple(one.shape), one in self._uneven, one in self._masked) for one in parameters)
        return _codes(tuple(tensors), self.bits)

    def _look_at(self, parameters: list[Tensor], gradients: list[Tensor]) -> None:
        flags = [*map(has_uneven_columns, gradients), *map(_may_be_masked, parameters, gradients)]
        votes = torch.stack(flags).view(2, -1).float()
        dist.all_reduce(votes, group=self._group)
        are_uneven, are_masked = votes.tolist()
        self._uneven.update(compress(parameters, are_uneven))
        self._masked.update(compress(parameters, are_masked))
        if self._pass_number == 1:
            self._without_hooks += filterfalse(has_gradient_hooks, parameters)

    @property
    def may_miss_masks(self) -> bool:
        """Whether the script has given a parameter a hook since the first pass."""
        return any(map(has_gradient_hooks, self._without_hooks))

    def _send(self, gradient: Tensor, code: ScaledCode) -> None:
        needed = self._grid.workers * code.message_bytes
        while self._parts and needed + sum(part.held_bytes for part in self._parts) > self._room:
            self._parts.popleft().complete()
        self._parts.append(_Part(needed, self._exchange.start(gradient, code, next(self._message_numbers))))
        self._lengths.append(code.message_bytes)

    def _finish_pass(self) -> None:
        finish = partial(_complete, self._parts, self._futures)
        if isinstance(self._exchange, BackgroundExchange):
            in_thread(finish)  # PyTorch copies the first buckets into the gradients, while the last one travels
        else:
            finish()
        self.message_lengths = self._lengths
        self._parts, self._futures, self._lengths = deque(), [], []
        self._parameters_seen = 0
        self._pass_number += 1


def _complete(parts: deque[_Part], futures: list[Future[Any]]) -> None:
    try:
        while parts:
            parts.popleft().complete()
    except Exception as error:
        for future in filterfalse(Future.done, futures):
            future.set_exception(error)


def _may_be_masked(parameter: Tensor, gradient: Tensor) -> Tensor:
    return ~gradient.all() if has_gradient_hooks(parameter) else gradient.new_zeros((), dtype=torch.bool)


@lru_cache(maxsize=1024)
def _codes(tensors: tuple[_CodedTensor, ...], bits: int) -> list[ScaledCode]:
    """Those of the consecutive parts of a bucket. It can hold a large embedding, and at first the whole model."""
    parts: list[list[_CodedTensor]] = [[]]
    for tensor in tensors:
        for shape in _cut_between_rows(tensor.shape):
            if parts[-1] and sum(prod(piece.shape) for piece in parts[-1]) + prod(shape) > chunks.GPU_CHUNK:
                parts.append([])
            parts[-1].append(tensor._replace(shape=shape))
    return [_code_of(part, bits) for part in parts]


def _code_of(part: list[_CodedTensor], bits: int) -> ScaledCode:
    return ScaledCode(
        layout=eden_codes.layout_of(tuple(piece.shape for piece in part), bits),
        columns=tuple(prod(piece.shape[1:]) if piece.is_uneven else 0 for piece in part),
        keeps_zeros=tuple(piece.is_masked for piece in part),
    )


def _cut_between_rows(shape: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
    if not prod(shape):
        return
    rows, *row_shape = shape or (1,)
    most = max(1, chunks.GPU_CHUNK // prod(row_shape))
    for first in range(0, rows, most):
        yield min(most, rows - first), *row_shape
