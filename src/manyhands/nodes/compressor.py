"""The coding of a node's messages. Statistics at the end of a vector always travel as they are."""

from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from math import prod

import torch
from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.learner.mesh import Ranks
from manyhands.nodes.accounts.meter import WorkMeter
from manyhands.nodes.storage import Storage
from manyhands.tasks.shapes import hooks_on
from manyhands.updates.chunks import Piece
from manyhands.updates.codes.eden import Eden
from manyhands.updates.codes.eden_coder import EdenCoder
from manyhands.updates.compression import Coder, Compression, CompressionUse, MeanOver, Uncompressed
from manyhands.updates.effects import note_effect
from manyhands.updates.exchange import Carrier, ChunkedMean, Update, WholeCarrier
from manyhands.updates.statistics import attach, detach, join, split
from manyhands.utils.pytorch.tensors import mark_unused

CODED_STEPS = "update/draws"
"""the kept tensor that counts the gradients that have travelled coded"""


@dataclass(eq=False, kw_only=True)
class Compressor:
    """Compresses and rounds what a node sends. It keeps the errors in the node's storage, and books the work."""

    storage: Storage
    meter: WorkMeter
    rank: int
    workers: Ranks
    seed: int
    compression: Compression = field(default_factory=Uncompressed)
    wire: torch.dtype | None = None
    """the type in which gradients and gathered weights travel (``--wire``); None: tensors keep their types"""
    is_lead: bool = False
    """whether this node counts, for all workers, the means in which the compression has saved no bytes"""
    learner: Learner | None = None
    """the learner that has the task's model, if the node has all of it"""
    masked: frozenset[Tensor] = frozenset()
    """the parameters of a script whose zeros eden must keep. All ranks must change this before the same pass"""
    codes_after_pass: bool = False
    """whether eden waits for the end of the next backward pass in a real process, to show how much it slows one"""

    @property
    def place(self) -> int:
        return self.workers.index(self.rank)

    @property
    def is_exact(self) -> bool:
        """Whether the strategy has no compression."""
        return isinstance(self.compression, Uncompressed)

    def rounded(self, tensor: Tensor) -> Tensor:
        """Return a ``tensor`` in the type of ``--wire``. `Node.mean_gradient` rounds; `Node.send` does not."""
        self.meter.note_use("wire")
        return tensor.to(self.wire) if self.wire and tensor.is_floating_point() and tensor.itemsize > 2 else tensor

    # ---- Single messages

    def compress(self, vector: Tensor, stream: str, statistics: int | None) -> Tensor:
        if self.is_exact:
            return vector
        update, exact = split(vector, self._statistics(vector.numel(), statistics))
        with self.meter.compressing("compress", update.numel()):
            payload = attach(self._coder(stream, update.numel()).encode(update), exact)
        self._hold_errors(stream)
        return payload

    def decompress(self, payload: Tensor, size: int, statistics: int | None) -> Tensor:
        if self.is_exact:
            return payload
        count = self._statistics(size, statistics)
        with self.meter.compressing("decompress", size - count):
            if not count:
                return self._coder("received", size).decode(payload)
            payload, exact = detach(payload, count)
            return join(self._coder("received", size - count).decode(payload), exact)

    def encode(self, vector: Tensor) -> Tensor:
        """Compress a ``vector`` that is not an update, such as whole weights. It gets no error feedback."""
        if self.is_exact:
            return vector
        part, exact = split(vector, self._statistics(vector.numel()))
        with self.meter.compressing("encode", part.numel()):
            return attach(self._coder("vector", part.numel()).encode(part, feedback=False), exact)

    # ---- Means of all workers

    def gradient_coder(self) -> EdenCoder | None:
        """Return the coder of `Node.mean_gradient`'s buckets, if they travel coded. Tensors with hooks get masks."""
        if type(self.compression) is not Eden or len(self.workers) == 1:
            return None
        note_effect("compression")
        parameters = self.learner.state.parameters if self.learner else ()
        masked = frozenset(number for number, parameter in enumerate(parameters) if hooks_on(parameter)[0])
        coder = self.compression.coder(self.storage.layout.shapes, len(self.workers))
        return replace(coder, seed=self.seed, worker=self.place, masked=masked)

    async def mean_pieces(
        self,
        update: Update,
        stream: str,
        decay: float,
        over: MeanOver,
        calls: WholeCarrier,
        carrier_for: Callable[[Coder], Carrier],
    ) -> AsyncIterator[Piece]:
        """Yield the mean of all workers' ``update`` in pieces, each with its place. See `Node.mean`.

        Chunks travel with the carrier that ``carrier_for`` returns, and whole vectors with the collective ``calls``.
        """
        whole = slice(0, len(update.vector))
        coder = self._coder(stream, whole.stop, decay)
        if not coder.works_in_chunks or (over == "senders" and not self.compression.lossless):
            yield whole, await self._whole_mean(update.at(whole), coder, over, calls)
        else:
            mean = ChunkedMean(update, coder, carrier_for(coder), self.place, self.meter.compressions)
            pieces = mean.pieces()
            while True:
                with self.meter.booking("compute" if self.compression.lossless else "compression"):
                    try:
                        piece = await anext(pieces)  # with a default, it would unpack tuples that resume the node
                    except StopAsyncIteration:
                        break
                yield piece
            if mean.sends_decoded and self.is_lead:
                self.meter.count(uncompressed=1)
        self._hold_errors(stream)

    def without_unused(self, mean: Tensor, unused: Sequence[bool], stream: str) -> Tensor:
        """Return a mean gradient in which the ``unused`` parameters have none.

        What it had there belongs to earlier steps, and so returns to the residual.
        """
        mean, sizes = mean.clone(), list(map(prod, self.storage.layout.shapes))
        residual = self.storage.kept.get(f"{stream}/residual")
        for number in compress(range(len(sizes)), unused):
            part = mean.split_with_sizes(sizes)[number]
            if residual is not None:
                residual.split_with_sizes(sizes)[number].add_(part.to(residual.device))
            mark_unused(part)
        return mean

    async def _whole_mean(self, vector: Tensor, coder: Coder, over: MeanOver, calls: WholeCarrier) -> Tensor:
        """Return the mean by the compression's own method."""

        async def all_reduce(part: Tensor) -> Tensor:
            if part.nbytes >= vector.nbytes and self.is_lead:
                self.meter.count(uncompressed=1)
            return await calls.all_reduce(part)

        async def all_combine(part: Tensor, combine: Callable[[Sequence[Tensor]], Tensor]) -> Tensor:
            self.meter.compressions[CompressionUse("add", vector.numel())] += len(self.workers) - 1
            return await calls.all_combine(part, combine)

        with self.meter.compressing("mean", vector.numel()):
            eden = self.compression
            if isinstance(eden, Eden) and eden.bits_back(len(self.workers)) and over == "workers":
                self.meter.compressions[CompressionUse("add", vector.numel())] += 1
                return await eden.mean_by_slices(vector, coder, self.place, calls.all_to_all, calls.all_combine)
            return await coder.mean(vector, all_reduce, all_combine, over)

    def _coder(self, stream: str, size: int, decay: float = 1.0) -> Coder:
        note_effect("compression")
        return Coder(
            self.compression,
            self.storage.layout.layers(size),
            self.storage.kept,
            stream=stream,
            seed=self.seed,
            rank=self.rank,
            workers=len(self.workers),
            decay=decay,
        )

    def _statistics(self, size: int, given: int | None = None) -> int:
        return self.storage.layout.statistics_in(size) if given is None else given

    def _hold_errors(self, stream: str) -> None:
        """Let the error feedback of a stream spill to disk until the next update."""
        kept = self.storage.kept
        self.storage.spill.hold_in(kept, (name for name in kept if name.startswith(f"{stream}/")))
