"""A communication hook for PyTorch's DDP, which sends the gradients between hosts with the compression ``eden``.

The ranks of a host average exactly. The first one encodes that mean, and gathers the messages of all hosts while the
backward pass goes on. All ranks decode the same messages, so they get the same gradients.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import count
from math import prod
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.futures import Future

from manyhands.clusters.processes.heartbeat import FOREVER
from manyhands.own_loop.grid import RankGrid
from manyhands.own_loop.steps.parts import Shapes
from manyhands.own_loop.torch_private import GradBucket
from manyhands.updates import eden_codes
from manyhands.updates.eden_codes import CodeLayout
from manyhands.utils import seeds
from manyhands.utils.system.tensors import trainable

BUCKETS = 8
"""of a small model. Nothing hides the last one, but each adds the link's latency"""
SMALLEST_BUCKET, USUAL_BUCKET = 0.125, 25.0
"""MiB"""
LONGEST_PART = 2**23
"""numbers in a message. A bucket can hold a large embedding, and in the first step the whole model"""


def bucket_megabytes(model: nn.Module) -> float:
    """A ``bucket_cap_mb`` with which most of the gradient travels during the backward pass."""
    megabytes = sum(parameter.nbytes for parameter in trainable(model)) / 2**20
    return min(max(megabytes / BUCKETS, SMALLEST_BUCKET), USUAL_BUCKET)


class _Part(NamedTuple):
    """A part of a bucket whose messages are under way."""

    gradient: Tensor
    layout: CodeLayout
    messages: Tensor
    gathering: dist.Work | None
    """None except at the first rank of a host"""


class GradientHook:
    """All ranks must make it together. ``group``: that of DDP, with all ranks.

    It waits and decodes in autograd's thread, and not in callbacks. So all ranks make their collective operations in
    the same order, and with NCCL only the GPU waits.
    """

    def __init__(self, model: nn.Module, bits: int, grid: RankGrid, group: dist.ProcessGroup) -> None:
        self._bits, self._grid, self._group = bits, grid, group
        self._first_ranks = group
        self._own_host: dist.ProcessGroup | None = None
        if grid.ranks_per_worker > 1:
            backend = None if group is dist.group.WORLD else dist.get_backend(group)
            self._own_host = [dist.new_group(list(row), FOREVER, backend) for row in grid.rows][grid.worker]
            self._first_ranks = dist.new_group(list(grid.columns[0]), FOREVER, backend)
        parameters = trainable(model)
        self._parameter_count = len(parameters)
        self._room = sum(map(Tensor.numel, parameters))
        """the bytes of all messages that may be under way"""
        self._parts: deque[_Part] = deque()
        self._buckets: list[tuple[Future[Tensor], Tensor]] = []
        self._parameters_seen = 0
        self._message_numbers = count()
        self._lengths: list[int] = []
        self.message_lengths: list[int] = []
        """the bytes of this host's messages in the last whole pass"""
        self.replacement: Callable[[GradBucket], Future[Tensor]] | None = None
        """a hook that the script has registered later. PyTorch takes only one"""

    def average(self, bucket: GradBucket) -> Future[Tensor]:
        """The hook. The futures of a backward pass complete with its last bucket."""
        if self.replacement:
            return self.replacement(bucket)
        gradient = bucket.buffer()
        if gradient.is_sparse:
            gradient = gradient.coalesce() / self._grid.world
            self._lengths.append(gradient.indices().nbytes + gradient.values().nbytes)
            dist.all_reduce(gradient, group=self._group)
        else:
            layouts = _layouts(tuple(tuple(tensor.shape) for tensor in bucket.gradients()), self._bits)
            for layout, part in zip(
                layouts, gradient.split_with_sizes([layout.size for layout in layouts]), strict=True
            ):
                self._send(part, layout)
        future: Future[Tensor] = Future()
        self._buckets.append((future, gradient))
        self._parameters_seen += len(bucket.parameters())  # is_last() is wrong in the first step of a static graph
        if self._parameters_seen == self._parameter_count:
            self._finish_pass()
        return future

    def _send(self, gradient: Tensor, layout: CodeLayout) -> None:
        grid = self._grid
        self._make_room(grid.workers * layout.message_bytes)
        if self._own_host:
            dist.all_reduce(gradient.div_(grid.ranks_per_worker), group=self._own_host)
        messages = gradient.new_empty(grid.workers, layout.message_bytes, dtype=torch.uint8)
        gathering = None
        if grid.position == 0:
            own = messages[grid.worker]
            seed = seeds.entropy("eden", grid.worker, next(self._message_numbers))
            eden_codes.encode(gradient, layout, seed, own)
            gathering = dist.all_gather(list(messages), own, self._first_ranks, async_op=True)
        self._parts.append(_Part(gradient, layout, messages, gathering))
        self._lengths.append(layout.message_bytes)

    def _make_room(self, needed: int) -> None:
        while self._parts and needed + sum(part.messages.nbytes for part in self._parts) > self._room:
            self._receive()

    def _receive(self) -> None:
        part = self._parts.popleft()
        if part.gathering:
            part.gathering.wait()
        if self._own_host:
            dist.broadcast(part.messages, self._grid.row[0], self._own_host)
        eden_codes.decode_mean(part.messages, part.layout, part.gradient)

    def _finish_pass(self) -> None:
        while self._parts:
            self._receive()
        for future, gradient in self._buckets:
            future.set_result(gradient)
        self.message_lengths = self._lengths
        self._buckets, self._lengths = [], []
        self._parameters_seen = 0


@lru_cache(maxsize=1024)
def _layouts(shapes: Shapes, bits: int) -> list[CodeLayout]:
    """Those of the consecutive parts of a bucket."""
    parts: list[list[tuple[int, ...]]] = [[]]
    for shape in _cut_between_rows(shapes):
        if parts[-1] and sum(map(prod, parts[-1])) + prod(shape) > LONGEST_PART:
            parts.append([])
        parts[-1].append(shape)
    return [eden_codes.layout_of(tuple(part), bits) for part in parts]


def _cut_between_rows(shapes: Iterable[tuple[int, ...]]) -> Iterator[tuple[int, ...]]:
    for shape in filter(prod, shapes):
        rows, *row_shape = shape or (1,)
        most = max(1, LONGEST_PART // prod(row_shape))
        for first in range(0, rows, most):
            yield min(most, rows - first), *row_shape
