"""The mean of the hosts' gradients with ``eden``. All ranks decode the same messages, so they get the same bits."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress, count

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.means.accumulation import Accumulation
from manyhands.clusters.processes.means.code_exchange import CodeExchange, CodeParcel, HostGroups
from manyhands.clusters.processes.means.mean_check import MeanCheck
from manyhands.nodes.node import Node
from manyhands.tasks.shapes import hooks_on
from manyhands.updates.codes.eden_coder import Part
from manyhands.updates.compiled import code_kernels
from manyhands.updates.compression import Uncompressed

LEAST_ROOM = 2**22


class CodedMean:
    """Averages the gradients of these parameters, bucket by bucket. All ranks must make it together.

    ``local`` returns this rank's numbers of a parameter or a gradient. ``may_wait``: whether `start` may wait for other
    ranks. If not, it leaves such work to `end_pass`.
    """

    def __init__(
        self,
        node: Node,
        parameters: Sequence[Tensor],
        groups: HostGroups,
        local: Callable[[Tensor], Tensor] = lambda tensor: tensor,
        *,
        may_wait: bool = True,
    ) -> None:
        self._node, self._groups, self._local, self._may_wait = node, groups, local, may_wait
        self._numbers = dict(zip(parameters, count()))
        self._shapes = tuple(tuple(local(parameter).shape) for parameter in parameters)
        self.accumulation = Accumulation(parameters, node.state, local)
        device = parameters[0].device
        self._exchange = CodeExchange(groups, device)
        self._check = MeanCheck(groups.everybody)
        self._after_check: list[Callable[[], None]] = []
        has_hooks = torch.tensor([bool(hooks_on(one)[0]) for one in parameters], dtype=torch.float32, device="cpu")
        dist.all_reduce(has_hooks := has_hooks.to(device), group=groups.everybody)  # they may be at one rank only
        self._masked = frozenset(compress(count(), has_hooks.tolist()))
        self._room = max(LEAST_ROOM, sum(local(parameter).numel() for parameter in parameters))
        """the bytes of all messages that may be under way"""
        self._under_way: deque[tuple[int, Callable[[], object]]] = deque()
        """the bytes that each exchange holds, and what completes it"""
        self._postponed: deque[Callable[[], object]] = deque()

    @property
    def is_in_background(self) -> bool:
        """Whether threads do the work of the present pass, so that any thread may complete it."""
        return self._exchange.is_in_background and not self._check.is_open

    def start(
        self,
        vector: Tensor,
        parameters: Sequence[Tensor],
        step: int,
        factor: float,
        on_arrival: Callable[[], None] = lambda: None,
    ) -> Sequence[Part]:
        """Begin to replace the gradients in a vector by the mean of their multiples. Return the parts that travel.

        ``on_arrival`` may be called from any thread.
        """
        coder = self._node.compressor.gradient_coder()
        assert coder
        masked = self._masked.union(self._numbers[parameter] for parameter in self._node.compressor.masked)
        coder = replace(coder, shapes=self._shapes, masked=masked)
        numbers = [self._numbers[parameter] for parameter in parameters if self._local(parameter).numel()]
        strides = [_strides(tensor) for tensor in map(self._local, parameters) if tensor.numel()]

        def gradients() -> list[Tensor]:
            shapes = [torch.Size(self._shapes[number]) for number in numbers]
            pieces = zip(vector.split_with_sizes([shape.numel() for shape in shapes]), shapes, strides, strict=True)
            return [piece.as_strided(shape, order) if order else piece.view(shape) for piece, shape, order in pieces]

        self._check.note(vector, numbers, coder, factor)
        notes = vector.new_empty(len(numbers), dtype=torch.float32)
        self.accumulation.subtract(numbers, gradients, notes)
        if factor != 1:
            vector *= factor
            notes *= factor
        if self._groups.own_host:
            for tensor in filter(len, (vector, notes)):
                self._run_in_order(self._exchange.average_on_host(tensor), waits=True)

        code_kernels(vector)  # so that no two threads load them
        parts, seeds = coder.parts(numbers, strides), (coder.seed_of(step), coder.seed_of_means(step))
        for part in parts:
            parcel = CodeParcel(part, len(self._node.workers), vector, notes, *seeds, on_arrival)
            self._run_in_order(partial(self._send, parcel), waits=self._lacks_room(parcel.held_bytes))
        if self._check.is_open:
            self._after_exchanges(partial(self._check.note_mean, vector))
        self._after_exchanges(partial(self.accumulation.add_back, numbers, gradients, notes))
        return parts

    def _send(self, parcel: CodeParcel) -> None:
        while self._lacks_room(parcel.held_bytes):
            self._under_way.popleft()[1]()
        self._under_way.append((parcel.held_bytes, self._exchange.start(parcel)))

    def _lacks_room(self, needed: int) -> bool:
        return bool(self._under_way) and needed + sum(size for size, _ in self._under_way) > self._room

    def _run_in_order(self, work: Callable[[], object], *, waits: bool) -> None:
        if self._postponed or (waits and not self._may_wait) or self._node.compressor.codes_after_pass:
            self._postponed.append(work)
        else:
            work()

    def then(self, call: Callable[[], None]) -> None:
        """Call this when all that has begun is complete, and has been checked if that is due."""
        if self._check.is_open:
            self._after_check.append(call)
        else:
            self._after_exchanges(call)

    def _after_exchanges(self, call: Callable[[], None]) -> None:
        self._run_in_order(partial(self._under_way.append, (0, call)), waits=False)

    def end_pass(self) -> Callable[[], None]:
        """Do the postponed work, and return a function that completes all that has begun."""
        self._node.compressor.codes_after_pass = False
        while self._postponed:
            self._postponed.popleft()()
        self._exchange.end_pass()
        if self._check.is_open:
            self._under_way.append((0, self._conclude_check))
        else:
            self._check.skip()
        under_way, self._under_way = self._under_way, deque()
        self.accumulation.has_new_means = True

        def complete() -> None:
            while under_way:
                under_way.popleft()[1]()

        return complete

    def _conclude_check(self) -> None:
        calls, self._after_check = self._after_check, []
        if not self._check.conclude():
            self._node.compressor.compression = Uncompressed()
        for call in calls:
            call()


def _strides(parameter: Tensor) -> tuple[int, ...] | None:
    """Return those of its gradient in a bucket, or None if that is contiguous. DDP follows only dense parameters."""
    if parameter.is_contiguous() or torch.empty_like(parameter, device="meta").stride() != parameter.stride():
        return None
    return parameter.stride()
