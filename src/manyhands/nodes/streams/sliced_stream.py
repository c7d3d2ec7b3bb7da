"""A `ProgressStream` in two hops: each worker averages a slice of the codes, and sends the signs of that mean to all.

So a worker sends about two codes in a step, however many workers there are. Both hops share their messages: each has
the receiver's slice of the latest code, and the sender's *answer* to the slices that have just arrived.
"""

from collections.abc import Sequence
from math import inf

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.nodes.node import Node
from manyhands.nodes.streams.pending_swap import PendingSwap, SentCode
from manyhands.nodes.streams.progress_stream import MERGING_BYTES, ProgressStream
from manyhands.updates.codes.sign_codes import ArrivedCodes, LeavingCode
from manyhands.updates.codes.signs import BLOCK, BLOCK_BYTES, code_bytes, exchange_progress

UNSENT = "unsent mean"
"""begins the names of the kept tensors that have what the answers have missed"""
NO_PART = slice(0, 0)


class SlicedStream(ProgressStream):
    """A code reaches the shared weights with the second message after it."""

    async def exchange(self, step: int, part: slice, *, rate: float, merge_until: float, with_statistics: bool) -> None:
        """Take the oldest messages if they were sent up to a step. Then start to send this part, and an answer."""
        node, posted = self._node, self._node.storage.posted
        if len(node.workers) == 1:
            self._share_own_weights()
            forget_unsent(node)
            return
        answered = self._new_code(NO_PART)
        answer = answered.code
        if posted and posted[0].step <= merge_until:
            answered, answer = await self._merge_and_answer()
        leaving = self._new_code(part)
        unmerged = [answered, *(sent for swap in posted for sent in swap.sent)]
        self._update(part, None, LeavingCode(leaving.code, [one.code for one in unmerged if one.part == part], rate))
        messages = self._messages(leaving, answer, with_statistics=with_statistics)
        own = messages[node.compressor.place]
        posted.append(PendingSwap(step, part, own, await node._start_swap(messages), sent=(leaving, answered)))

    async def flush(self, rate: float) -> None:
        """Complete what is under way. The last exchange has one hop, because nothing could correct its second."""
        node, posted = self._node, self._node.storage.posted
        while any(swap.part != NO_PART for swap in posted):
            await self.exchange(0, NO_PART, rate=rate, merge_until=inf, with_statistics=False)
        while posted:
            await self._merge_and_answer()
        forget_unsent(node)
        await ProgressStream(node).flush(rate)

    def _new_code(self, part: slice) -> SentCode:
        code = self._shared.new_empty(code_bytes(part.stop - part.start), dtype=torch.uint8)
        return SentCode(part, self._node.compressor.place, code)

    def _messages(self, leaving: SentCode, answer: Tensor, *, with_statistics: bool) -> list[Tensor]:
        """Return one for each worker."""
        workers = len(self._node.workers)
        length = _slice_bytes(leaving.part, workers)
        slices = F.pad(leaving.code, (0, workers * length - len(leaving.code))).view(workers, length)
        head, _ = self._begin_message(0, with_statistics=with_statistics)
        return [torch.cat([head, owned, answer]) for owned in slices]

    async def _merge_and_answer(self) -> tuple[SentCode, Tensor]:
        """Wait for the oldest messages, and merge their answers. Return the own code of their slices, and the answer.

        They may be from a checkpoint of other workers. If their number has changed, nobody answers, and that progress
        travels again. If only this worker's place has, it answers zeros, and one slice of one code is lost.
        """
        swap, workers = self._node.storage.posted[0], len(self._node.workers)
        (unanswered, answered), senders = swap.sent, len(await swap.result())
        lengths = [_slice_bytes(sent.part, senders) for sent in swap.sent]
        codes, shares = await self._receive_codes(sum(lengths))
        self._node.vector_bytes += MERGING_BYTES * (answered.part.stop - answered.part.start)
        answer = unanswered.code.new_empty(_slice_bytes(unanswered.part, workers))
        if self._shared.is_meta:
            return unanswered, answer
        slices, answers = zip(*(code.split_with_sizes(lengths) for code in codes), strict=True)
        mean = torch.cat(answers)[: len(answered.code)]
        self._update(answered.part, ArrivedCodes(answered.code, [mean], [1.0]), None)
        if senders != workers:
            return self._new_code(NO_PART), answer[:0]
        if unanswered.place != self._node.compressor.place:
            answer.zero_()
        elif len(answer):
            with self._node.meter.coding(0):
                _encode_mean(self._unsent(unanswered.part, len(answer)), slices, shares, answer)
        return unanswered, answer

    def _unsent(self, part: slice, length: int) -> Tensor:
        """Return what the answers for this worker's slice of a part have missed so far. ``length``: of an answer."""
        node = self._node
        name = f"{UNSENT} of {part.start}:{part.stop} at {node.compressor.place} of {len(node.workers)}"
        if name in node.state:
            return node.state[name]
        forget_unsent(node, f"{UNSENT} of {part.start}:{part.stop} ")
        return node.kept(name, self._shared.new_zeros(length // BLOCK_BYTES * BLOCK), role="residual")


def forget_unsent(node: Node, prefix: str = UNSENT) -> None:
    """Drop what the answers of a worker have missed."""
    for name in [name for name in node.state if name.startswith(prefix)]:
        del node.state[name]


def _slice_bytes(part: slice, workers: int) -> int:
    """Return the length of each worker's slice of a code. All have equally many blocks, so the last may be padded."""
    return -(-code_bytes(part.stop - part.start) // (workers * BLOCK_BYTES)) * BLOCK_BYTES


def _encode_mean(unsent: Tensor, codes: Sequence[Tensor], shares: Sequence[float], answer: Tensor) -> None:
    """Write the code of their mean plus what is ``unsent``, and keep there what this code misses."""
    spare = torch.zeros_like(unsent)  # stands for the second set of weights, which an owner does not have
    exchange_progress([spare], unsent, ArrivedCodes(codes[0], codes, shares), None)
    exchange_progress([unsent], spare.zero_(), None, LeavingCode(answer, [], rate=1))
    exchange_progress([spare], unsent, ArrivedCodes(answer, [answer], [-1.0]), None)
