"""The mean of the hosts' gradients with ``eden``. All ranks decode the same messages, so they get the same bits."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress, count

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.accumulation import Accumulation
from manyhands.clusters.processes.code_exchange import HostGroups, swap_collectively, swap_in_background
from manyhands.nodes.node import Node
from manyhands.tasks.shapes import hooks_on
from manyhands.updates.compiled import code_kernels
from manyhands.updates.eden_coder import CodedPart
from manyhands.updates.eden_codes import SEED_BYTES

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
        self.is_in_background = device.type == "cpu" and not groups.own_host
        """whether threads do the work, so that any thread may `complete` it"""
        has_hooks = torch.tensor([bool(hooks_on(one)[0]) for one in parameters], dtype=torch.float32, device="cpu")
        dist.all_reduce(has_hooks := has_hooks.to(device), group=groups.everybody)  # they may be at one rank only
        self._masked = frozenset(compress(count(), has_hooks.tolist()))
        self._room = max(LEAST_ROOM, sum(local(parameter).numel() for parameter in parameters))
        """the bytes of all messages that may be under way"""
        self._under_way: deque[tuple[int, Callable[[], None]]] = deque()
        """the bytes that each exchange holds, and what completes it"""
        self._postponed: deque[Callable[[], object]] = deque()

    def start(
        self,
        vector: Tensor,
        parameters: Sequence[Tensor],
        step: int,
        factor: float,
        on_arrival: Callable[[], None] = lambda: None,
    ) -> int:
        """Begin to replace the gradients in a vector by the mean of their multiples. Return the bytes of its messages.

        ``on_arrival`` may be called from any thread.
        """
        coder = self._node.compressor.gradient_coder()
        assert coder
        coder = replace(coder, shapes=self._shapes, masked=self._masked)
        numbers = [self._numbers[parameter] for parameter in parameters if self._local(parameter).numel()]
        strides = [_strides(tensor) for tensor in map(self._local, parameters) if tensor.numel()]

        def gradients() -> list[Tensor]:
            shapes = [torch.Size(self._shapes[number]) for number in numbers]
            pieces = zip(vector.split_with_sizes([shape.numel() for shape in shapes]), shapes, strides, strict=True)
            return [piece.as_strided(shape, order) if order else piece.view(shape) for piece, shape, order in pieces]

        notes = vector.new_empty(len(numbers), dtype=torch.float32)
        self.accumulation.subtract(numbers, gradients, notes)
        if factor != 1:
            vector *= factor
            notes *= factor
        if own_host := self._groups.own_host:  # its ranks average exactly
            for tensor in filter(len, (vector, notes)):
                summing = dist.all_reduce(tensor.div_(own_host.size()), group=own_host, async_op=True)
                self._run_in_order(summing.wait, waits=True)

        def decode(part: CodedPart, messages: Tensor) -> None:
            part.decode_mean(messages, vector, notes)
            on_arrival()

        code_kernels(vector)  # so that no two threads load them
        parts, swap = coder.parts(numbers, strides), swap_in_background if self.is_in_background else swap_collectively

        def send(part: CodedPart, held: int) -> None:
            while self._lacks_room(held):
                self._under_way.popleft()[1]()
            messages = vector.new_empty(len(self._node.workers), part.message_bytes, dtype=torch.uint8)
            encode = partial(part.encode, vector, notes, coder.seed_of(step))
            self._under_way.append((held, swap(self._groups, messages, encode, partial(decode, part))))

        for part in parts:
            held = len(self._node.workers) * part.message_bytes
            self._run_in_order(partial(send, part, held), waits=self._lacks_room(held))
        self.then(partial(self.accumulation.add_back, numbers, gradients, notes))
        return sum(part.message_bytes - SEED_BYTES for part in parts)

    def _lacks_room(self, needed: int) -> bool:
        return bool(self._under_way) and needed + sum(size for size, _ in self._under_way) > self._room

    def _run_in_order(self, work: Callable[[], object], *, waits: bool) -> None:
        if self._postponed or (waits and not self._may_wait):
            self._postponed.append(work)
        else:
            work()

    def then(self, call: Callable[[], None]) -> None:
        """Call this when all that has begun is complete."""
        self._run_in_order(partial(self._under_way.append, (0, call)), waits=False)

    def end_pass(self) -> Callable[[], None]:
        """Do the postponed work, and return a function that completes all that has begun."""
        while self._postponed:
            self._postponed.popleft()()
        under_way, self._under_way = self._under_way, deque()
        self.accumulation.has_new_means = True

        def complete() -> None:
            while under_way:
                under_way.popleft()[1]()

        return complete


def _strides(parameter: Tensor) -> tuple[int, ...] | None:
    """Return those of its gradient in a bucket, or None if that is contiguous. DDP follows only dense parameters."""
    if parameter.is_contiguous() or torch.empty_like(parameter, device="meta").stride() != parameter.stride():
        return None
    return parameter.stride()
