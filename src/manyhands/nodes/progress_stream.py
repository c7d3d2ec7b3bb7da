"""Shared weights that follow the workers' progress, which travels as signs while they go on computing."""

from collections.abc import Iterator
from math import inf
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.nodes.node import SHARED_WEIGHTS, Node
from manyhands.nodes.pending_swap import PendingSwap
from manyhands.nodes.shared_statistics import SharedStatistics
from manyhands.updates.chunks import chunks, within
from manyhands.updates.signs import BLOCK, code_bytes, encode_progress, merge_progress
from manyhands.utils.system.tensors import to_device


class _Message(NamedTuple):
    """Views of the parts of a message, in their order."""

    numbers: Tensor
    """float32: the sender's share in the mean, and then `SharedStatistics.values`, if it has sent them"""
    changes: Tensor
    """see `SharedStatistics.changes`"""
    code: Tensor
    """of the sender's progress, see `manyhands.updates.signs`"""


class ProgressStream:
    """A worker's *progress* is the difference of its own weights from the shared ones. It includes all that is unsent.

    All workers make the same calls, so they have the same `Node.shared_weights` after each. A worker multiplies
    what it sends by the ``rate``, also in its own weights. The node holds all lasting state.
    """

    def __init__(self, node: Node, rate: float) -> None:
        self._node, self._rate = node, rate
        self._shared = node.kept(SHARED_WEIGHTS, node.initial_weights, role="anchor")
        self._own, self._statistics = node.exact_parameters(), SharedStatistics(node, self._shared)

    def part(self, number: int, count: int) -> slice:
        """One of ``count`` nearly equal slices of the parameters. They have whole blocks, so some may be empty."""
        size = self._node.layout.parameters
        blocks = -(-size // BLOCK)
        return slice(*(min(end * blocks // count * BLOCK, size) for end in (number, number + 1)))

    async def send(self, step: int, part: slice, *, with_statistics: bool) -> None:
        """Start to send this part of the progress to all workers, except for what is under way already."""
        node, statistics = self._node, self._statistics
        if len(node.workers) == 1:
            node.posted.clear()
            for chunk in chunks(len(self._shared), self._shared):
                self._shared[chunk] = node.sliced_weights[chunk]
            return
        size = part.stop - part.start
        with node.coding(8 * size):
            values = statistics.values() if with_statistics and node.layout.buffers else ()
            length = 4 * (1 + len(values)) + statistics.report_bytes + code_bytes(size)
            message = self._shared.new_empty(length, dtype=torch.uint8)
            numbers, changes, code = self._read(message, part)
            numbers[:1].fill_(node.mean_factor / len(node.workers))
            if isinstance(values, Tensor):
                numbers[1:] = values
            if statistics.report_bytes:
                changes.copy_(statistics.changes())
            unmerged = [self._read(swap.own, part).code for swap in node.posted if swap.part == part]
            for place, at in self._chunks(part):
                own = self._own[place]
                encode_progress(own, self._shared[place], [one[at] for one in unmerged], code[at], self._rate)
                if self._rate != 1:
                    self._own[place] = own
        await node.post(step, part, message)

    async def merge(self, until: float = inf) -> None:
        """Wait for what was sent up to this step. The mean of all workers takes the place of this worker's progress."""
        posted = self._node.posted
        while posted and posted[0].step <= until:
            swap = posted[0]
            messages = await swap.result()
            with self._node.coding(16 * (swap.part.stop - swap.part.start)):
                self._merge(swap, [self._read(message, swap.part) for message in messages])
            del posted[0]

    def _merge(self, swap: PendingSwap, messages: list[_Message]) -> None:
        if self._shared.is_meta:
            return
        sent, shares = self._read(swap.own, swap.part), [float(message.numbers[0]) for message in messages]
        codes = [to_device(message.code, self._shared.device) for message in messages]
        for place, at in self._chunks(swap.part):
            own = self._own[place]
            merge_progress(own, self._shared[place], sent.code[at], [code[at] for code in codes], shares)
            self._own[place] = own
        if len(sent.numbers) > 1:
            self._statistics.merge(sent.numbers[1:], [message.numbers[1:] for message in messages], shares)
        if self._statistics.report_bytes:
            self._statistics.note_changes([message.changes for message in messages])

    async def flush(self) -> None:
        """Exchange all parts once more, and go on from the shared weights. What their signs lack is dropped."""
        node, size = self._node, self._node.layout.parameters
        await self.merge()
        await self.send(0, slice(0, size), with_statistics=True)
        await self.merge()
        for chunk in chunks(size, self._shared):
            self._own[chunk] = self._shared[chunk]
        if node.layout.buffers:
            node.sliced_weights[size:] = self._shared[size:]

    def _read(self, message: Tensor, part: slice) -> _Message:
        lengths = self._statistics.report_bytes, code_bytes(part.stop - part.start)
        numbers, changes, code = message.split_with_sizes([len(message) - sum(lengths), *lengths])
        return _Message(numbers.view(torch.float32), changes, code)

    def _chunks(self, part: slice) -> Iterator[tuple[slice, slice]]:
        """The place of each chunk of a part in the parameters, and in the part's code. A dry run has none."""
        if part.start < part.stop and not self._shared.is_meta:
            for chunk in chunks(part.stop - part.start, self._shared, BLOCK):
                yield within(part, chunk), slice(code_bytes(chunk.start), code_bytes(chunk.stop))
