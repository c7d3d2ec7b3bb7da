"""Compression: how to write a vector in fewer bytes, with error feedback for what is lost.

Quantisation, EDEN and PowerSGD have their own files. They all import torch inside functions, so that the program can
read a configuration without it.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import prod
from statistics import NormalDist
from typing import TYPE_CHECKING, ClassVar, Literal, NamedTuple, cast

from manyhands.updates.chunks import CHUNK, Piece, chunks
from manyhands.utils import seeds
from manyhands.utils.config.values import Family, Value
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import mark_unused, to_device
from manyhands.utils.user_code.own_code import is_of_package

if TYPE_CHECKING:
    import numpy as np
    import torch
    from torch import Tensor


UseKind = Literal["encode", "compress", "decompress", "mean", "add"]
"""encode: without error feedback; compress: with it; mean: of one worker; add: each other worker's message in a mean"""


class CompressionUse(NamedTuple):
    """What a compression was used for, so that the simulation knows how long it takes."""

    kind: UseKind
    size: int
    """length of the vector"""


MeanOver = Literal["workers", "senders"]
"""what a mean of sparse messages divides each sum by: all workers, or those that have sent this number"""
AllReduce = Callable[["Tensor"], Awaitable["Tensor"]]
"""returns the mean over all workers of a tensor that each of them passes"""
AllToAll = Callable[["Tensor"], Awaitable["Sequence[Tensor]"]]
"""gives each worker its row of a matrix [workers, m], and returns the row from each"""
AllCombine = Callable[["Tensor", Callable[["Sequence[Tensor]"], "Tensor"]], Awaitable["Tensor"]]
"""returns what a function makes of the tensors of all workers, in the order of ranks"""


@dataclass(frozen=True, kw_only=True, eq=False)
class Stream:
    """A node's end of a series of messages with one purpose. It has its own state and random numbers."""

    name: str
    shapes: tuple[tuple[int, ...], ...]
    """of the layers in each vector, in order"""
    state: "dict[str, Tensor]"
    """what lasts from one message to the next, under keys that start with the stream's name"""
    seed: int
    rank: int
    workers: int = 1
    """how many workers form a mean together"""
    feedback: bool = True
    """whether the error of a message is added to the next one"""
    _first_dither: "list[Tensor]" = field(default_factory=list)

    @property
    def size(self) -> int:
        """The length of each vector."""
        return sum(map(prod, self.shapes))

    def kept(self, name: str) -> "Tensor | None":
        return self.state.get(f"{self.name}/{name}")

    def keep(self, name: str, value: "Tensor") -> None:
        self.state[f"{self.name}/{name}"] = value

    def draw(self, *, shared: bool = False) -> int:
        """A random number of 63 bits, different in each call. With ``shared``, all ranks draw the same numbers."""
        who = "all" if shared else self.rank
        count = next_count(self.state, f"{self.name}/{'shared-draws' if shared else 'draws'}")
        return seeds.entropy(self.seed, "compression", self.name, who, count) >> 65

    def uniform(self, like: "Tensor") -> "Tensor":
        """Random numbers in [0, 1), with a tensor's shape and device; different on each node.

        The device draws them itself, so a GPU gets other numbers than the processor from the same seed.
        """
        import torch

        if like.is_meta:
            return torch.empty_like(like)
        generator = torch.Generator(like.device).manual_seed(self.draw())
        return torch.rand(like.shape, generator=generator, dtype=torch.float32, device=like.device)

    def dither(self, like: "Tensor") -> "Tensor":
        """Like `uniform`, for the chunks of one vector; do not change the result.

        On a CPU, drawing all numbers would take longer than all other work on a message. So later chunks get the
        numbers of the first, plus one new random number, modulo 1 (Cranley & Patterson 1976,
        https://doi.org/10.1137/0713071). Any two of them are still independent, so rounding has the same mean and
        variance.
        """
        if not like.numel():  # the last part of a slice may be empty, and a simulation has no such part
            return like
        if not like.is_cpu:
            return self.uniform(like)
        numbers, shift = self.shifted_dither(like.numel(), lambda: self.uniform(like).float().view(-1))
        numbers = numbers[: like.numel()].view(like.shape)
        return (numbers + shift).frac_() if shift else numbers

    def shifted_dither(self, count: int, uniform: "Callable[[], Tensor]") -> "tuple[Tensor, float]":
        """A CPU's `dither` as at least ``count`` numbers, float32, and their shift. ``uniform`` draws new numbers."""
        if self._first_dither and count <= self._first_dither[0].numel():
            return self._first_dither[0], self.draw() / 2**63
        self._first_dither[:] = [uniform()]
        return self._first_dither[0], 0.0

    def shared_normal(self, count: int, like: "Tensor") -> "Tensor":
        """Standard normal random numbers, float32 [count], the same on all nodes."""
        import torch

        if like.is_meta:
            return like.new_empty(count)
        generator = torch.Generator().manual_seed(self.draw(shared=True))  # on the CPU: devices draw different numbers
        return torch.randn(count, generator=generator, dtype=torch.float32, device="cpu").to(like.device)


def next_count(state: "dict[str, Tensor]", name: str) -> int:
    """Return the next number, from 0, of a counter in a node's state."""
    import torch

    count = int(state.get(name, 0))
    state[name] = torch.full((1,), count + 1, dtype=torch.int64, device="cpu")
    return count


@dataclass(frozen=True)
class Compression(Value):
    """How a vector, float32 [n], becomes a shorter message.

    A message is one tensor with one dimension, and contains exactly the bytes that are sent. The receiver knows n and
    the shapes of the layers. All methods also work on meta tensors.

    Simulated runs need to know how long it takes: ``manyhands calibrate`` measures all registered compressions. The
    shipped profile, ``nominal.json``, has such times as well.
    """

    paper: ClassVar[str] = ""
    url: ClassVar[str] = ""
    lossless: ClassVar[bool] = False
    """whether messages have no errors, so that there is nothing to feed back"""
    layerwise: ClassVar[bool] = False
    """whether it needs whole layers, so that it cannot compress a part of a layer"""
    usual: ClassVar[str] = ""
    """usual options; its time is measured with them"""

    @property
    def accurate(self) -> bool:
        """Whether the error is always small, so that messages can contain weights and not only updates."""
        return False

    def check(self, size: int) -> None:
        """Raise UserError if it cannot compress vectors of this length."""

    def quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        """δ, above 0 and at most 1: the mean error has a bound, E‖v − C(v)‖² ≤ (1 − δ) ‖v‖².

        ``shapes``: of the layers in the vector.
        """
        return 1.0

    def usual_quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        """The δ of `quality` for normally distributed numbers instead of the worst vector."""
        return self.quality(shapes)

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        """The message for a vector."""
        raise NotImplementedError

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        """The vector in a message, float32 [n]. This needs no state of the sender."""
        raise NotImplementedError

    def add(self, total: "Tensor", payload: "Tensor", stream: Stream) -> None:
        """Add the vector in a message to a total, float32 [n]."""
        total += self.decode(payload, stream)

    async def mean(
        self, vector: "Tensor", stream: Stream, all_reduce: AllReduce, all_combine: AllCombine
    ) -> "tuple[Tensor, Tensor]":
        """The mean over all workers, and this worker's own vector as it is in that mean, with its error.

        By default, each worker gathers and decodes all messages. Each of N workers sends N − 1 messages for that, but
        only 2 (N − 1) / N vectors for an all-reduce. So with many workers, they all-reduce the decoded vectors instead:
        the mean is the same. Compressions whose messages can be added up override this method.
        """
        payload = self.encode(vector, stream)
        own = self.decode(payload, stream)
        if not gathering_is_shorter(payload, len(own), stream.workers):
            return await all_reduce(own), own

        def mean(payloads: "Sequence[Tensor]") -> "Tensor":
            total = own.new_zeros(len(own))
            if not total.is_meta:
                for each in payloads:
                    self.add(total, each, stream)
            return total.div_(len(payloads))

        return await all_combine(payload, mean), own

    def mean_of_senders(self, payloads: "Sequence[Tensor]", stream: Stream) -> "Tensor":
        """The mean of each number over the messages that contain it, and 0 if none does; float32 [n]."""
        raise UserError(f"compression {self} has no mean over senders: use block-top-k")


def gathering_is_shorter(payload: "Tensor", size: int, workers: int) -> bool:
    """Whether gathering such messages sends at most the bytes of an all-reduce of their vectors, float32 [size]."""
    return workers * payload.nbytes <= 2 * 4 * size


class UnbiasedCompression(Compression):
    """A compression whose errors cancel out, so that a mean over workers needs no error feedback."""

    def mean_of(self, payloads: "Sequence[Tensor]", stream: Stream) -> "Tensor":
        """The mean of the vectors in some messages, float32 [n]."""
        raise NotImplementedError

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        return self.mean_of([payload], stream)

    async def mean_without_feedback(
        self, vector: "Tensor", stream: Stream, all_reduce: AllReduce, all_combine: AllCombine
    ) -> "Tensor":
        """The first result of `Compression.mean`."""
        payload = self.encode(vector, stream)
        if gathering_is_shorter(payload, len(vector), stream.workers):
            return await all_combine(payload, partial(self.mean_of, stream=stream))
        return await all_reduce(self.decode(payload, stream))


class ChunkReader:
    """Decodes the vector in a message chunk by chunk."""

    def read(self, chunk: slice) -> "Tensor":
        """The numbers of a chunk as a new vector, float32."""
        raise NotImplementedError

    def add(self, total: "Tensor", chunk: slice, sign: int = 1) -> None:
        """Add the numbers of a chunk, times a sign, to a total that is as long as the chunk."""
        total.add_(self.read(chunk), alpha=sign)


@dataclass(frozen=True)
class PlainReader(ChunkReader):
    """Reads a message that is the vector itself, in any type."""

    numbers: "Tensor"

    def read(self, chunk: slice) -> "Tensor":
        import torch

        return self.numbers[chunk].to(torch.float32, copy=True)


class SparseReader(ChunkReader):
    """Reads values at positions in a vector of this size. The positions are ascending if it has several chunks."""

    def __init__(self, places: "Tensor", values: "Tensor", size: int) -> None:
        self._places, self._values, self._size = places, values, size

    def read(self, chunk: slice) -> "Tensor":
        numbers = self._values.new_zeros(chunk.stop - chunk.start)
        self.add(numbers, chunk)
        return numbers

    def add(self, total: "Tensor", chunk: slice, sign: int = 1) -> None:
        import torch

        places, values = self._places, self._values
        if len(total) < self._size:
            first, end = torch.searchsorted(places, places.new_tensor([chunk.start, chunk.stop])).tolist()
            places, values = places[first:end] - chunk.start, values[first:end]
        total[places] += sign * values


@dataclass(frozen=True)
class Feedback:
    """Error feedback in a kernel: the numbers become update · ``factor`` + ``decay`` · numbers, and then the error."""

    terms: "Callable[[slice], Sequence[Tensor]] | None" = None
    """gives the update at a place, as one vector or as two to subtract; None if the numbers contain it already"""
    factor: float = 1.0
    decay: float = 1.0


class CompressionKernels:
    """Compiled code that gives the results of a compression in one pass through a processor's memory."""

    def encode(self, numbers: "Tensor", stream: Stream, feedback: Feedback | None = None) -> "Tensor":
        """The message for some numbers, float32 [n]. They change only with ``feedback``."""
        raise NotImplementedError

    def mean(self, messages: "Sequence[Tensor]", size: int) -> Iterator[Piece]:
        """The chunks of the mean of the vectors of this size in some messages, added in their order."""
        raise NotImplementedError


class ChunkedCompression(Compression):
    """A compression whose messages can be read chunk by chunk, so that a mean needs no further whole vector."""

    summable: ClassVar[bool] = False
    """whether a message is the vector itself in some type, so that an all-reduce can add messages up"""

    @property
    def grain(self) -> int | None:
        """A vector can be cut at multiples of this, and each part sent on its own; None if it cannot be cut."""
        return 1

    @property
    def by_slices(self) -> bool:
        """Whether each worker averages one slice of the vector, and sends that mean to the others."""
        return False

    def reader(self, payload: "Tensor", stream: Stream) -> ChunkReader:
        """What decodes a message chunk by chunk."""
        return PlainReader(payload)

    def kernels(self, like: "Tensor") -> CompressionKernels | None:
        """The compiled code for a vector or a message like this one; None if PyTorch must compute."""
        return None


COMPRESSIONS: Family[Compression] = Family("compression", Compression)


@COMPRESSIONS.register("none")
@dataclass(frozen=True)
class Uncompressed(ChunkedCompression):
    """Each number as it is: 4n bytes."""

    lossless = True
    accurate = True

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        return vector

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        return payload

    async def mean(
        self, vector: "Tensor", stream: Stream, all_reduce: AllReduce, all_combine: AllCombine
    ) -> "tuple[Tensor, Tensor]":
        return await all_reduce(vector), vector


@dataclass(frozen=True)
class Sparse(Compression):
    """Sends k of the n numbers as they are. The others arrive as zeros."""

    usual = "0.01"

    k: int | float
    """how many numbers to send: a whole number, or a share of them that is above 0 and at most 1.0"""

    def __post_init__(self) -> None:
        super().__post_init__()
        if isinstance(self.k, int) and self.k < 1:
            raise UserError(f"k must be at least 1, not {self.k}")
        if isinstance(self.k, float) and not 0 < self.k <= 1:
            raise UserError(f"k must be a whole number, or a share above 0 and at most 1.0, not {self.k}")

    def check(self, size: int) -> None:
        if self.k > size:
            raise UserError(f"compression {self}: there are {size:,} numbers; k must be at most {size}, or a share")

    def quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        size = sum(map(prod, shapes))
        return self.entries(size) / size

    def entries(self, size: int) -> int:
        """How many numbers to send for a vector of this length: at least one, and at most all."""
        return min(size, max(1, round(self.k * size)) if isinstance(self.k, float) else self.k)


@COMPRESSIONS.register("top-k")
@dataclass(frozen=True)
class TopK(Sparse, ChunkedCompression):
    """The k numbers of largest magnitude, with their positions: 8k bytes, or 12k for more than 2³¹ numbers."""

    paper = "Aji & Heafield 2017, Sparse Communication for Distributed Gradient Descent"
    url = "https://arxiv.org/abs/1704.05021"
    grain = None

    def usual_quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        """∫ x² φ(x) dx over the two tails that hold a share k / n of all numbers."""
        share, normal = self.quality(shapes), NormalDist()
        tail = normal.inv_cdf(1 - share / 2)
        return share + 2 * tail * normal.pdf(tail)

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        import torch

        places = _largest(vector, self.entries(len(vector)))
        return torch.cat([places.to(_place_type(len(vector))).view(torch.int32), vector[places].view(torch.int32)])

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        places, values = self._entries_in(payload, stream)
        return _scatter(values, places, stream.size)

    def add(self, total: "Tensor", payload: "Tensor", stream: Stream) -> None:
        places, values = self._entries_in(payload, stream)
        total[places] += values

    def reader(self, payload: "Tensor", stream: Stream) -> ChunkReader:
        return SparseReader(*self._entries_in(payload, stream), stream.size)

    @staticmethod
    def _entries_in(payload: "Tensor", stream: Stream) -> "tuple[Tensor, Tensor]":
        """The positions in a message, int64 [k], and the numbers there, float32 [k]."""
        import torch

        place_type = _place_type(stream.size)
        words = place_type.itemsize // 4
        places, values = payload.tensor_split([len(payload) // (words + 1) * words])
        return places.clone().view(place_type).long(), values.view(torch.float32)  # the copy is aligned


def _place_type(size: int) -> "torch.dtype":
    """The shortest type for the positions in a vector."""
    import torch

    return torch.int32 if size <= 2**31 else torch.int64


@COMPRESSIONS.register("random-k")
@dataclass(frozen=True)
class RandomK(Sparse):
    """k numbers at random positions, which the receiver draws again from a seed.

    For a mean, all workers use the same positions, so that their messages can be added up: 4k bytes. A message to a
    single node also contains its seed: 4k + 8 bytes. The numbers are not scaled up by n / k, because error feedback
    sends the others later.
    """

    paper = "Stich et al. 2018, Sparsified SGD with Memory"
    url = "https://arxiv.org/abs/1809.07599"

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        import torch

        seed = _draw_seed(stream, vector)
        values = vector[self._places(seed, len(vector), vector.device)]
        return torch.cat([to_device(seed, vector.device).view(torch.int32), values.view(torch.int32)])

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        import torch

        seed, values = payload[:2].clone().view(torch.int64), payload[2:].view(torch.float32)
        return _scatter(values, self._places(seed, stream.size, payload.device), stream.size)

    async def mean(
        self, vector: "Tensor", stream: Stream, all_reduce: AllReduce, all_combine: AllCombine
    ) -> "tuple[Tensor, Tensor]":
        places = self._places(_draw_seed(stream, vector, shared=True), len(vector), vector.device)
        values = vector[places]
        mean = await all_reduce(values)
        return _scatter(mean, places, len(vector)), _scatter(values, places, len(vector))

    def _places(self, seed: "Tensor", size: int, device: "torch.device") -> "Tensor":
        """The positions that follow from a seed, int64 [k]."""
        import torch

        count = self.entries(size)
        if seed.is_meta:
            return seed.new_empty(count)
        drawn = seeds.stream("places", int(seed)).choice(size, count, replace=False, shuffle=False)
        return to_device(torch.from_numpy(drawn), device)


def _draw_seed(stream: Stream, like: "Tensor", *, shared: bool = False) -> "Tensor":
    """A random seed, int64 [1], in the processor's memory; without a value if ``like`` has none."""
    import torch

    if like.is_meta:
        return like.new_empty(1, dtype=torch.int64)
    return torch.tensor([stream.draw(shared=shared)], dtype=torch.int64, device="cpu")


SAMPLE = 2**16
"""how many numbers of a long vector are sampled to find the candidates for the largest"""


def _largest(vector: "Tensor", count: int) -> "Tensor":
    """The positions of the numbers of largest magnitude, int64 [count]; ascending if there is more than one chunk.

    For a long vector, a CPU compares only some candidates, and prefers the first among equal values. It uses NumPy,
    whose comparisons and selection are five times as fast as torch's.
    """
    import numpy as np
    import torch

    size = len(vector)
    if size <= CHUNK or vector.is_meta:
        return vector.abs().topk(count, sorted=False).indices
    if not vector.is_cpu:
        return _largest_by_chunks(vector, count).sort().values
    bits = vector.detach().view(torch.int32).numpy()

    def magnitudes(at: "slice | np.ndarray") -> "np.ndarray":
        """Floats without their sign sort in the same order as their bits, and NaN is the largest."""
        return bits[at] & 0x7FFFFFFF

    def nth_largest(numbers: "np.ndarray", rank: int) -> int:
        place = max(len(numbers) - rank, 0)
        return int(np.partition(numbers, place)[place])

    sample = magnitudes(np.random.default_rng(0).integers(size, size=SAMPLE))
    limit = nth_largest(sample, int(1.25 * count / size * SAMPLE) + 32)
    limit = max(limit, 1)  # leave out zeros, which can be most of the update of an embedding
    candidates = np.concatenate([np.flatnonzero(magnitudes(at) >= limit) + at.start for at in chunks(size, vector)])
    if len(candidates) < count and limit == 1:  # the first zeros fill the message
        candidates = np.union1d(candidates, np.arange(count))
    elif len(candidates) < count:  # the sample has misled
        candidates = np.arange(size)
    values = magnitudes(candidates)
    limit = nth_largest(values, count)
    is_taken = values > limit
    is_taken[np.flatnonzero(values == limit)[: count - is_taken.sum()]] = True
    return torch.from_numpy(candidates[is_taken])


def _largest_by_chunks(vector: "Tensor", count: int) -> "Tensor":
    """`_largest` in any order, without a wait for the device or a further vector of this length."""
    import torch

    places = vector.new_empty(0, dtype=torch.int64)
    for chunk in chunks(len(vector), vector):
        magnitudes = vector[chunk].abs()
        places = torch.cat([places, magnitudes.topk(min(count, len(magnitudes)), sorted=False).indices + chunk.start])
        if len(places) > count:
            places = places[vector[places].abs().topk(count, sorted=False).indices]
    return places


def _scatter(values: "Tensor", places: "Tensor", size: int) -> "Tensor":
    """A vector of this length with the values at their positions, and zeros elsewhere."""
    vector = values.new_zeros(size)
    vector[places] = values
    return vector


class Coder:
    """Compresses and decompresses the messages of a stream, with error feedback.

    Seide et al. 2014; Karimireddy et al. 2019, algorithm 2, https://arxiv.org/abs/1901.09847::

        p = vector + decay · residual;  send C(p);  residual = p - C(p)

    Without decay, all decoded messages and the residual add up to all vectors. With this, SGD converges with every
    compression whose error is smaller than the vector itself. With a ``decay`` below 1, the residual is a momentum,
    from which each message takes what it sends.

    A coder is created for each call. ``state`` holds what must last. ``shapes`` are those of the layers in the vector.
    The same seed, rank, stream, state and vector give the same message.
    """

    def __init__(
        self,
        compression: Compression,
        shapes: tuple[tuple[int, ...], ...],
        state: "dict[str, Tensor]",
        stream: str,
        seed: int,
        rank: int,
        workers: int = 1,
        decay: float = 1.0,
    ) -> None:
        self.compression, self.decay = compression, decay
        self.stream = Stream(name=stream, shapes=shapes, state=state, seed=seed, rank=rank, workers=workers)

    @property
    def works_in_chunks(self) -> bool:
        """Whether the compression is a built-in `ChunkedCompression`. Your own subclass gets whole vectors."""
        return isinstance(self.compression, ChunkedCompression) and is_of_package(type(self.compression))

    def encode(self, vector: "Tensor", *, feedback: bool = True) -> "Tensor":
        """The message for a vector, float32 [n]: one tensor with one dimension, exactly the bytes that are sent."""
        if self.compression.lossless or not feedback:
            return self.compression.encode(vector, replace(self.stream, feedback=False))
        if self.works_in_chunks:
            return self.take(self.accumulate(self.residual(vector), vector))
        wanted = self._with_residual(vector)
        payload = self.compression.encode(wanted, self.stream)
        self.residual(vector).sub_(self.decode(payload))
        return payload

    def decode(self, payload: "Tensor") -> "Tensor":
        """The vector in a message from any node, float32 [n]; does not change the state."""
        if payload.is_meta and not self.compression.lossless:  # a dry run needs only the shape
            return payload.float().new_empty(self.stream.size)
        return self.compression.decode(payload, self.stream)

    async def mean(
        self, vector: "Tensor", all_reduce: AllReduce, all_combine: AllCombine, over: MeanOver = "workers"
    ) -> "Tensor":
        """The mean over all workers of their whole vectors. All of them must call this, with the same stream."""
        if self.compression.lossless:
            return (await self.compression.mean(vector, self.stream, all_reduce, all_combine))[0]
        if over == "senders":  # an all-reduce would lose who has sent what, so the messages are always gathered
            return await all_combine(self.encode(vector), partial(self.compression.mean_of_senders, stream=self.stream))
        if isinstance(self.compression, UnbiasedCompression) and self.decay == 1:  # otherwise it keeps a momentum
            return await self.compression.mean_without_feedback(vector, self.stream, all_reduce, all_combine)
        wanted = self._with_residual(vector)
        mean, own = await self.compression.mean(wanted, self.stream, all_reduce, all_combine)
        self.residual(vector).sub_(own)
        return mean

    def residual(self, like: "Tensor", size: int | None = None, *, offloads: bool = False) -> "Tensor":
        """What the messages have not carried of the vectors so far, float32 [n]; it is changed in place.

        ``size``: n, if ``like`` has another length. ``offloads``: whether it is made in the host's memory.
        """
        residual, size = self.stream.kept("residual"), len(like) if size is None else size
        if residual is None:
            residual = mark_unused(like.new_empty(size, device="cpu" if offloads else None))  # adding it changes no bit
        elif residual.numel() > size:  # checkpoints of 0.1.0 go on with statistics
            residual = residual[:size].clone()
        self.stream.keep("residual", residual)
        return residual

    def accumulate(self, residual: "Tensor", vector: "Tensor") -> "Tensor":
        """Turn a residual, or a part of it, into what the next message should carry: vector + decay · residual."""
        import torch

        return torch.add(vector.detach(), residual, alpha=self.decay, out=residual)

    def _with_residual(self, vector: "Tensor") -> "Tensor":
        """Your own compression gets a copy, because it may keep it, or send a view of it."""
        wanted = self.accumulate(self.residual(vector), vector)
        return wanted if is_of_package(type(self.compression)) else wanted.clone()

    # ---- for a coder that works in chunks

    def take(self, wanted: "Tensor") -> "Tensor":
        """The message for a vector or a part of it. The error of the message stays in ``wanted``."""
        compression, size = cast(ChunkedCompression, self.compression), len(wanted)
        if kernels := compression.kernels(wanted):
            return kernels.encode(wanted, self.stream, Feedback())
        payload = compression.encode(wanted, replace(self.stream, shapes=((size,),)))
        if not wanted.is_meta:
            reader = self.reader(payload, size)
            for chunk in chunks(size, wanted, compression.grain or 1):
                reader.add(wanted[chunk], chunk, sign=-1)
        return payload

    def reader(self, payload: "Tensor", size: int) -> ChunkReader:
        """What decodes the message for a vector of this size chunk by chunk."""
        return cast(ChunkedCompression, self.compression).reader(payload, replace(self.stream, shapes=((size,),)))

    def branch(self, name: str, size: int) -> "Coder":
        """A coder for vectors of this size with a residual and random numbers of its own."""
        stream = self.stream
        return Coder(self.compression, ((size,),), stream.state, f"{stream.name}/{name}", stream.seed, stream.rank)


def is_residual(name: str) -> bool:
    """Whether this is the name under which a `Coder` keeps the error of its stream."""
    return name.endswith("/residual")
