"""Shared weights that follow the workers' progress, which travels as signs while they go on computing."""

from math import inf
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.nodes.node import Node
from manyhands.nodes.storage import SHARED_WEIGHTS
from manyhands.nodes.streams.pending_swap import PendingSwap
from manyhands.nodes.streams.shared_statistics import SharedStatistics
from manyhands.updates.chunks import chunks, views_of, within
from manyhands.updates.codes.sign_codes import ArrivedCodes, LeavingCode
from manyhands.updates.codes.signs import BLOCK, code_bytes, exchange_progress
from manyhands.updates.compiled import compiled
from manyhands.utils.pytorch.tensors import to_device

ENCODING_BYTES, MERGING_BYTES = 8, 16
"""that these read and write for each weight, on the simulated clock"""


class _Message(NamedTuple):
    """Views of the parts of a message, in their order."""

    numbers: Tensor
    """float32: the sender's share in the mean, and then `SharedStatistics.values`, if it has sent them"""
    changes: Tensor
    """see `SharedStatistics.changes`"""
    code: Tensor
    """of the sender's progress, see `manyhands.updates.codes.signs`"""


class ProgressStream:
    """A worker's *progress* is the difference of its own weights from the shared ones. It includes all that is unsent.

    All workers make the same calls, so they have the same `Storage.shared_weights` after each. A worker multiplies
    what it sends by a ``rate``, also in its own weights. The node holds all lasting state.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._shared = node.kept(SHARED_WEIGHTS, node.initial_weights, role="anchor")
        self._own, self._statistics = node.storage.exact_parameters(), SharedStatistics(node, self._shared)

    def part(self, number: int, count: int) -> slice:
        """One of ``count`` nearly equal slices of the parameters. They have whole blocks, so some may be empty."""
        size = self._node.layout.parameters
        blocks = -(-size // BLOCK)
        return slice(*(min(end * blocks // count * BLOCK, size) for end in (number, number + 1)))

    async def exchange(self, step: int, part: slice, *, rate: float, merge_until: float, with_statistics: bool) -> None:
        """Merge what was sent up to a step, and then start to send this part of the progress to all workers.

        What is under way already does not travel again. If the same part arrives and leaves, that takes one pass.
        """
        node = self._node
        if len(node.workers) == 1:
            self._share_own_weights()
            return
        arrived = None
        while node.storage.posted and node.storage.posted[0].step <= merge_until:
            if arrived:
                self._update(part, arrived, None)
            oldest, arrived = node.storage.posted[0].part, await self._receive()
            if oldest != part:
                self._update(oldest, arrived, None)
                arrived = None
        length = code_bytes(part.stop - part.start)
        message, code = self._begin_message(length, with_statistics=with_statistics)
        unmerged = [self._read(swap.own, length).code for swap in node.storage.posted if swap.part == part]
        self._update(part, arrived, LeavingCode(code, unmerged, rate))
        await post(node, step, part, message)

    async def flush(self, rate: float) -> None:
        """Exchange all parts once more, and go on from the shared weights. What their signs lack is dropped."""
        node, size = self._node, self._node.layout.parameters
        await self._exchange_now(slice(0, size), rate)
        if self._statistics.has_new_changes:  # a script has set a buffer after its last step
            await self._exchange_now(slice(0, 0), rate)
        for chunk in chunks(size, self._shared):
            self._own[chunk] = self._shared[chunk]
        if node.layout.buffers:
            node.storage.sliced_weights[size:] = self._shared[size:]

    async def _exchange_now(self, part: slice, rate: float) -> None:
        """Send a part and the statistics, and merge all that is under way."""
        await self.exchange(0, part, rate=rate, merge_until=inf, with_statistics=True)
        if self._node.storage.posted:
            self._update(part, await self._receive(), None)

    def _share_own_weights(self) -> None:
        """Keep the shared weights of a single worker up to date, because others may join it."""
        self._node.storage.posted.clear()
        for chunk in chunks(len(self._shared), self._shared):
            self._shared[chunk] = self._node.storage.sliced_weights[chunk]

    # ---- messages

    def _begin_message(self, length: int, *, with_statistics: bool) -> tuple[Tensor, Tensor]:
        """A message, and the view of its code of this ``length``, which is yet to be written."""
        node, statistics = self._node, self._statistics
        values = statistics.values() if with_statistics and node.layout.buffers else None
        floats = 1 if values is None else 1 + len(values)
        message = self._shared.new_empty(4 * floats + statistics.report_bytes + length, dtype=torch.uint8)
        numbers, changes, code = self._read(message, length)
        numbers.fill_(node.weighting.factor / len(node.workers))
        if values is not None:
            numbers[1:] = values
        if statistics.report_bytes:
            changes.copy_(statistics.changes())
        return message, code

    async def _receive(self) -> ArrivedCodes | None:
        """Wait for the oldest messages, merge their statistics, and return their codes. A dry run has none."""
        swap = self._node.storage.posted[0]
        size = swap.part.stop - swap.part.start
        codes, shares = await self._receive_codes(code_bytes(size))
        self._node.vector_bytes += MERGING_BYTES * size
        return ArrivedCodes(self._read(swap.own, code_bytes(size)).code, codes, shares) if codes else None

    async def _receive_codes(self, length: int) -> tuple[list[Tensor], list[float]]:
        """Do the work of `_receive` for codes of this ``length``. Return them with their shares in the mean."""
        node, swap = self._node, self._node.storage.posted[0]
        messages = [self._read(message, length) for message in await swap.result()]
        del node.storage.posted[0]
        if self._shared.is_meta:
            return [], []
        sent, shares = self._read(swap.own, length), [float(message.numbers[0]) for message in messages]
        if sent.numbers.numel() > 1:
            self._statistics.merge(sent.numbers[1:], [message.numbers[1:] for message in messages], shares)
        if self._statistics.report_bytes:
            self._statistics.note_changes([message.changes for message in messages])
        return [to_device(message.code, self._shared.device) for message in messages], shares

    def _read(self, message: Tensor, length: int) -> _Message:
        lengths = self._statistics.report_bytes, length
        numbers, changes, code = message.split_with_sizes([message.numel() - sum(lengths), *lengths])
        return _Message(numbers.view(torch.float32), changes, code)

    # ---- the weights

    def _update(self, part: slice, arrived: ArrivedCodes | None, leaving: LeavingCode | None) -> None:
        """Call `exchange_progress` where the weights are, or else on a copy of one chunk after the other."""
        size, shared = part.stop - part.start, self._shared
        with self._node.meter.coding(ENCODING_BYTES * size if leaving else 0):
            if shared.is_meta or not size:
                return
            if shared.is_cpu and compiled().has_kernels() and (views := views_of(self._own, part)):
                exchange_progress(views, shared[part], arrived, leaving)
                return
            for chunk in chunks(size, shared, BLOCK):
                place, at = within(part, chunk), slice(code_bytes(chunk.start), code_bytes(chunk.stop))
                own = self._own[place]
                exchange_progress([own], shared[place], arrived and arrived.at(at), leaving and leaving.at(at))
                if arrived or (leaving and leaving.rate != 1):
                    self._own[place] = own


async def post(node: Node, step: int, part: slice, message: Tensor) -> None:
    """Start to send a message to each worker, and to get one from each."""
    node.storage.posted.append(PendingSwap(step, part, message, await node._start_swap([message])))
