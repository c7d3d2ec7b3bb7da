"""The mean of the workers' updates, in parts: one part travels while the next is compressed and the last is used.

Each part is a message of its own. Parts consist of whole chunks, so a compressed mean has the same bits however it is
cut, unless a backend adds it up. The workers combine their messages in one of three ways:

    ==========  ==============================================  ===================================================
    way         used for                                        bytes that each of N workers sends
    ==========  ==============================================  ===================================================
    all-reduce  no compression, bf16, or if gathering is more   2 (N − 1) / N · 4n, or half of that with bf16
    gather      other compressions                              (N − 1) · the message for n numbers
    slices      ``reduce=slices``                               2 (N − 1) · the message for ⌈n / N⌉ numbers
    ==========  ==============================================  ===================================================
"""

from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol, TypeVar, cast

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.updates.chunks import Piece, Sliced, assemble, chunk_length, chunks, on_device, ranges, within
from manyhands.updates.compression import (
    AllCombine,
    AllReduce,
    AllToAll,
    ChunkedCompression,
    Coder,
    CompressionUse,
    Feedback,
    gathering_is_shorter,
)
from manyhands.utils.pytorch.tensors import shard, to_device

T = TypeVar("T")
Started = Callable[[], Awaitable[T]]
"""a collective operation that goes on while the node computes; call it once, to wait for its result"""
Combine = Callable[[Sequence[Tensor]], Iterator[Piece]]
"""makes the pieces of a mean from the messages of all workers, in the order of their ranks"""

AHEAD = 2
"""parts that travel while a worker uses the mean of an earlier one"""
PARTS = 16
"""into how many a vector is cut. Nothing overlaps with the first and the last, but each adds a network's latency."""
LONGEST_PART = 2**22
"""numbers; the C library gets new pages for every block of twice this size"""
PART_PER_WORKER = 2**19
"""the fewest numbers of a part for each worker, so that the messages of a ring keep the length of 1 MiB"""


def is_cut(coder: Coder) -> bool:
    """Whether a mean of this coder's messages travels in parts, so that compressing overlaps with sending."""
    return coder.works_in_chunks and cast(ChunkedCompression, coder.compression).grain is not None


def part_length(size: int, workers: int) -> int:
    """How many numbers of a vector of this size travel together. A part has at least a chunk of its device."""
    return max(min(size // PARTS, LONGEST_PART), workers * PART_PER_WORKER)


async def done[T](result: T) -> T:
    """The result of an operation that has ended. ``partial(done, result)`` is `Started`."""
    return result


class Carrier(Protocol):
    """The collective operations that carry the parts. All workers start them, and wait for them, in the same order."""

    def part_length(self, size: int) -> int:
        """How many numbers of a vector of this size should travel together."""

    def empty(self, size: int, like: Tensor) -> Tensor:
        """Memory for a part, as from ``like.new_empty(size)``."""

    async def start_all_reduce(self, vector: Tensor) -> Started[Tensor]:
        """Start to average a vector over all workers. This may overwrite it."""

    async def start_all_to_all(self, rows: Tensor) -> Started[Sequence[Tensor]]:
        """Start to give each worker its row of a matrix [workers, m]. The result is the row from each worker."""

    async def start_all_combine(self, message: Tensor, combine: Combine, size: int) -> Started[Iterable[Piece]]:
        """Start to gather the messages of all workers. ``combine`` makes ``size`` numbers of them."""


@dataclass(frozen=True)
class WholeCarrier:
    """Carries a vector in one part, with operations that wait for their result.

    ``hold``: may move a vector to a file, because it waits for the slowest worker.
    """

    all_reduce: AllReduce
    all_to_all: AllToAll
    all_combine: AllCombine
    hold: Callable[[Tensor], Tensor]

    def part_length(self, size: int) -> int:
        return size

    def empty(self, size: int, like: Tensor) -> Tensor:
        return self.hold(like.new_empty(size))

    async def start_all_reduce(self, vector: Tensor) -> Started[Tensor]:
        return partial(done, await self.all_reduce(vector))

    async def start_all_to_all(self, rows: Tensor) -> Started[Sequence[Tensor]]:
        return partial(done, await self.all_to_all(rows))

    async def start_all_combine(self, message: Tensor, combine: Combine, size: int) -> Started[Iterable[Piece]]:
        mean = await self.all_combine(message, lambda messages: assemble(size, combine(messages)))
        return partial(done, [(slice(0, size), mean)])


class SoleCarrier:
    """The `Carrier` of a single worker, with the parts that two processes would have."""

    def part_length(self, size: int) -> int:
        return part_length(size, workers=2)

    def empty(self, size: int, like: Tensor) -> Tensor:
        return like.new_empty(size)

    async def start_all_reduce(self, vector: Tensor) -> Started[Tensor]:
        return partial(done, vector)

    async def start_all_to_all(self, rows: Tensor) -> Started[Sequence[Tensor]]:
        return partial(done, rows.unbind())

    async def start_all_combine(self, message: Tensor, combine: Combine, size: int) -> Started[Iterable[Piece]]:
        return partial(done, combine([message]))


@dataclass(frozen=True)
class Update:
    """The vector (``vector`` − ``minus``) · ``factor``, float32 [n], which is computed only where it is needed."""

    vector: Tensor | Sliced
    minus: Tensor | Sliced | None = None
    factor: float = 1.0
    like: Tensor | None = None
    """a float32 tensor on the device that computes; by default, that of the vector does"""
    offloads: bool = False
    """whether the error feedback is kept in the host's memory"""

    def terms(self, place: slice) -> list[Tensor]:
        """``vector`` at a place, and ``minus`` if there is one, on the device that computes."""
        terms = [term[place] for term in (self.vector, self.minus) if term is not None]
        device = (terms[0] if self.like is None else self.like).device
        return [term if term.device == device else to_device(term, device) for term in terms]

    def at(self, place: slice, out: Tensor | None = None) -> Tensor:
        """The numbers at a place; without ``out``, perhaps a view of the vector."""
        numbers, *minus = self.terms(place)
        if out is None:
            numbers = numbers - minus[0] if minus else numbers
            return numbers if self.factor == 1 else numbers * self.factor
        numbers = torch.sub(numbers, minus[0], out=out) if minus else out.copy_(numbers)
        return numbers if self.factor == 1 else numbers.mul_(self.factor)


class ChunkedMean:
    """One mean of the workers' updates, with the error feedback of a coder that `Coder.works_in_chunks`.

    ``place``: this worker's among all. ``uses``: gets the arithmetic that is done, before each collective operation.
    """

    def __init__(
        self, update: Update, coder: Coder, carrier: Carrier, place: int, uses: Counter[CompressionUse]
    ) -> None:
        self._update, self._coder, self._carrier, self._place, self._uses = update, coder, carrier, place, uses
        self._size, self._workers = len(update.vector), coder.stream.workers
        self._compression = cast(ChunkedCompression, coder.compression)
        self._like = update.vector[0:0] if update.like is None else update.like
        self._grain = self._compression.grain or 1
        self.sends_decoded: bool | None = None
        """whether the workers all-reduce decoded messages, because gathering would send more; the first part decides"""

    async def pieces(self) -> AsyncIterator[Piece]:
        """The pieces of the mean, as they arrive. The update may change at the places that have been yielded."""
        if not self._compression.lossless:
            self._uses[CompressionUse("mean", self._size)] += 1
        has_slices = self._compression.by_slices and self._workers > 1
        async for finish in _ahead(self._start_slices() if has_slices else self._start_parts()):
            for piece in await finish():
                yield piece

    def _parts(self, size: int, sharing: int = 1) -> list[slice]:
        """The parts of a vector, of which ``sharing`` travel together."""
        chunk = chunk_length(self._like, self._grain)
        wanted = -(-self._carrier.part_length(self._size) // sharing)
        return ranges(size, -(-wanted // chunk) * chunk)

    def _uncompressed(self, part: slice) -> Tensor:
        """A part of the update, in the carrier's memory."""
        numbers = self._carrier.empty(_length(part), self._like)
        for chunk in chunks(_length(part), numbers):
            self._update.at(within(part, chunk), out=numbers[chunk])
        return numbers

    def _compress(self, coder: Coder, part: slice) -> Tensor:
        """The message for a part of the update. The residual keeps its error."""
        update, kept = self._update, self._residual(self._coder, self._size)[part]
        is_whole = self._compression.grain is None  # then a residual in the host's memory may not fit on the GPU
        with on_device(kept, kept if is_whole else self._like) as residual:
            if kernels := self._compression.kernels(residual):
                feedback = Feedback(lambda chunk: update.terms(within(part, chunk)), update.factor, self._coder.decay)
                return kernels.encode(residual, coder.stream, feedback)
            for chunk in chunks(_length(part), residual):
                self._coder.accumulate(residual[chunk], update.at(within(part, chunk)).to(residual.device))
            return to_device(coder.take(residual), self._like.device)

    def _residual(self, coder: Coder, size: int) -> Tensor:
        return coder.residual(self._like, size, offloads=self._update.offloads)

    def _mean_of(self, messages: Sequence[Tensor], size: int) -> Iterator[Piece]:
        """The mean of the vectors of this size in some messages, added in their order."""
        like = self._like
        if like.is_meta:
            yield slice(0, size), like.new_empty(size)
            return
        if kernels := self._compression.kernels(messages[0]):
            yield from kernels.mean(messages, size)
            return
        first, *others = (self._coder.reader(message, size) for message in messages)
        for chunk in chunks(size, like, self._grain):
            total = first.read(chunk)
            for reader in others:
                reader.add(total, chunk)
            yield chunk, total.div_(len(messages)) if others else total

    # ---- every worker adds up everything

    async def _start_parts(self) -> AsyncIterator[Started[Iterable[Piece]]]:
        for part in self._parts(self._size) if self._compression.grain else [slice(0, self._size)]:
            yield partial(_moved, await self._start_part(part), part)

    async def _start_part(self, part: slice) -> Started[Iterable[Piece]]:
        carrier, size = self._carrier, _length(part)
        if self._compression.lossless:
            return await self._start_sum(self._uncompressed(part))
        message = self._compress(self._coder, part)
        if self._compression.summable:
            return await self._start_sum(message)
        if self.sends_decoded is None:
            self.sends_decoded = not gathering_is_shorter(message, size, self._workers)
        if self.sends_decoded:
            return await self._start_sum(assemble(size, self._mean_of([message], size)))
        self._uses[CompressionUse("add", size)] += self._workers - 1
        return await carrier.start_all_combine(message, partial(self._mean_of, size=size), size)

    async def _start_sum(self, numbers: Tensor) -> Started[Iterable[Piece]]:
        started, size = await self._carrier.start_all_reduce(numbers), len(numbers)

        async def finish() -> list[Piece]:
            mean, like = await started(), self._like
            return [(slice(0, size), mean if mean.dtype == like.dtype else self._carrier.empty(size, like).copy_(mean))]

        return finish

    # ---- every worker adds up one slice

    async def _start_slices(self) -> AsyncIterator[Started[Iterable[Piece]]]:
        """Average this worker's slice, and send the mean on. Its error is added to the next mean of the slice."""
        own = shard(self._size, self._place, self._workers)
        coder = self._coder.branch(f"slice-{self._place}-of-{self._workers}", _length(own))
        residual = self._residual(coder, _length(own))
        async for places, lengths, received in _ahead(self._scatter_slices()):
            place, size = places[self._place], _length(places[self._place])
            messages = [row[: lengths[self._place]] for row in await received()]
            with on_device(residual[place.start - own.start : place.stop - own.start], self._like) as wanted:
                for chunk, mean in self._mean_of(messages, size):
                    wanted[chunk].add_(mean)
                message = _padded(coder.take(wanted), max(lengths))
            self._uses[CompressionUse("compress", size)] += 1
            self._uses[CompressionUse("add", size)] += self._workers
            combine = partial(self._decode_slices, places, lengths)
            yield await self._carrier.start_all_combine(message, combine, sum(map(_length, places)))

    async def _scatter_slices(self) -> AsyncIterator[tuple[list[slice], list[int], Started[Sequence[Tensor]]]]:
        """Send each worker the next part of its slice. Yields these places, and the lengths of their messages."""
        slices = [shard(self._size, place, self._workers) for place in range(self._workers)]
        coders = [self._coder.branch(f"for-{place}", _length(whole)) for place, whole in enumerate(slices)]
        for part in self._parts(_length(slices[0]), sharing=self._workers):
            places = [within(whole, part) for whole in slices]
            messages = [self._compress(coder, place) for coder, place in zip(coders, places, strict=True)]
            lengths = [len(message) for message in messages]
            rows = torch.stack([_padded(message, max(lengths)) for message in messages])
            yield places, lengths, await self._carrier.start_all_to_all(rows)

    def _decode_slices(
        self, places: Sequence[slice], lengths: Sequence[int], rows: Sequence[Tensor]
    ) -> Iterator[Piece]:
        for place, length, row in zip(places, lengths, rows, strict=True):
            for chunk, mean in self._mean_of([row[:length]], _length(place)):
                yield within(place, chunk), mean


async def _ahead[T](starts: AsyncIterator[T]) -> AsyncIterator[T]:
    """The same operations, each only when `AHEAD` more have started."""
    under_way: deque[T] = deque()
    async for started in starts:
        under_way.append(started)
        if len(under_way) > AHEAD:
            yield under_way.popleft()
    while under_way:
        yield under_way.popleft()


async def _moved(started: Started[Iterable[Piece]], part: slice) -> Iterable[Piece]:
    """The pieces of a part, at their places in the whole vector."""
    return ((within(part, place), numbers) for place, numbers in await started())


def _length(place: slice) -> int:
    return int(place.stop - place.start)


def _padded(message: Tensor, length: int) -> Tensor:
    return message if len(message) == length else F.pad(message, (0, length - len(message)))
