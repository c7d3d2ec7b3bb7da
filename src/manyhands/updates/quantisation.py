"""Compressions with fewer bits for each number: bf16, int8, E3M0, QSGD and signs."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from math import lcm, pi, sqrt
from typing import TYPE_CHECKING, Annotated, Literal

from manyhands.updates.chunks import assemble, chunks
from manyhands.updates.compiled import compiled, is_plain
from manyhands.updates.compression import (
    COMPRESSIONS,
    AllCombine,
    AllReduce,
    ChunkedCompression,
    ChunkReader,
    Compression,
    CompressionKernels,
    Stream,
)
from manyhands.utils import limits
from manyhands.utils.bounds import Bounds
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import to_device
from manyhands.utils.user_code.own_code import is_of_package

if TYPE_CHECKING:
    import torch
    from torch import Tensor

Bucket = Annotated[int, Bounds(least=1, most=limits.BUCKET.most)]
Reduce = Literal["gather", "slices"]
"""how workers form a mean of their messages: see `manyhands.updates.exchange`"""
Multiples = Callable[[slice], "Tensor"]
"""returns what the codes of one chunk stand for, as a new vector of float32"""
MAX_LEVELS = 2**15 - 1
"""the most levels of QSGD, so that a signed level fits into 16 bits"""


@COMPRESSIONS.register("bf16")
@dataclass(frozen=True)
class BFloat16(ChunkedCompression):
    """Each number rounded to bfloat16, which has 8 significant bits: 2n bytes.

    Means over workers are also summed in bfloat16. Error feedback does not include the rounding of these sums.
    """

    paper = "Kalamkar et al. 2019, A Study of BFLOAT16 for Deep Learning Training"
    url = "https://arxiv.org/abs/1905.12322"
    accurate = summable = True

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        import torch

        return vector.to(torch.bfloat16, copy=True)  # error feedback changes the vector

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        return payload.float()

    async def mean(
        self, vector: "Tensor", stream: Stream, all_reduce: AllReduce, all_combine: AllCombine
    ) -> "tuple[Tensor, Tensor]":
        payload = self.encode(vector, stream)
        mean = await all_reduce(payload)
        return self.decode(mean, stream), self.decode(payload, stream)


@dataclass(frozen=True)
class BucketReader(ChunkReader):
    """Reads multiples of one step for each bucket of numbers."""

    multiples: Multiples
    steps: "Tensor"
    bucket: int

    def read(self, chunk: slice) -> "Tensor":
        buckets, first = _in_buckets(self.multiples(chunk), self.bucket), chunk.start // self.bucket
        return buckets.mul_(self.steps[first : first + len(buckets), None]).view(-1)[: chunk.stop - chunk.start]


class Bucketed(ChunkedCompression):
    """Each number as a code for a multiple of its bucket's scale. A message has all scales, and then all codes."""

    bucket: int
    reduce: Reduce

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.by_slices and not is_of_package(type(self)):
            raise UserError(f"reduce=slices needs a built-in compression: remove it from {self.name}")

    @property
    def grain(self) -> int:
        return lcm(self.bucket, 8)  # eight codes fill whole bytes

    @property
    def by_slices(self) -> bool:
        return self.reduce == "slices"

    def message_bytes(self, size: int) -> int:
        """The length of the message for a vector of this size."""
        return 4 * -(-size // self.bucket) + self._code_bytes(size)

    def kernels(self, like: "Tensor") -> CompressionKernels | None:
        import torch

        if is_plain(like) and like.dtype in (torch.float32, torch.uint8) and is_of_package(type(self)):
            return compiled().kernels_of(self)
        return None

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        if kernels := self.kernels(vector):
            return kernels.encode(vector.float(), stream)
        scales, codes = [], []
        for chunk in chunks(len(vector), vector, self.grain):
            scale, code = self._quantise(_in_buckets(vector[chunk].float(), self.bucket), stream)
            scales.append(scale)
            codes.append(code.view(-1)[: chunk.stop - chunk.start])
        return as_bytes(*scales, *self._pack(codes))

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        if kernels := self.kernels(payload):
            return assemble(stream.size, kernels.mean([payload], stream.size))
        reader, places = self.reader(payload, stream), chunks(stream.size, payload, self.grain)
        return assemble(stream.size, ((chunk, reader.read(chunk)) for chunk in places))

    def reader(self, payload: "Tensor", stream: Stream) -> ChunkReader:
        head, body = payload.split_with_sizes([4 * -(-stream.size // self.bucket), self._code_bytes(stream.size)])
        return BucketReader(self._multiples(body, stream.size), self._steps(as_floats(head)), self.bucket)

    def _quantise(self, buckets: "Tensor", stream: Stream) -> "tuple[Tensor, Tensor]":
        """The scale of each bucket, float32 [b], and the code of each number, [b, bucket]."""
        raise NotImplementedError

    def _pack(self, codes: "list[Tensor]") -> "list[Tensor]":
        """The codes of all chunks as they are sent."""
        raise NotImplementedError

    def _code_bytes(self, size: int) -> int:
        """The length of so many packed codes."""
        raise NotImplementedError

    def _multiples(self, packed: "Tensor", size: int) -> Multiples:
        """What ``size`` packed codes stand for, in `_steps`."""
        raise NotImplementedError

    def _steps(self, scales: "Tensor") -> "Tensor":
        """For each bucket, the number of which its codes are multiples."""
        return scales


@COMPRESSIONS.register("int8")
@dataclass(frozen=True)
class Int8(Bucketed):
    """Each number as one of 255 multiples of a scale, with unbiased random rounding.

        scale = max |v| / 127,  Q(v)_i = scale · ⌊v_i / scale + u⌋,  u uniform in [0, 1)

    Each bucket of numbers has its own scale: n + 4 ⌈n / bucket⌉ bytes.
    """

    bucket: Bucket = 512
    """how many numbers share a scale"""
    reduce: Reduce = "gather"
    """how workers compute a mean. With gather, each sends its message to all others. With slices, each averages one
    slice and sends it back. That saves bytes with many workers, but rounds twice"""

    paper = "Gupta et al. 2015, Deep Learning with Limited Numerical Precision"
    url = "https://arxiv.org/abs/1502.02551"
    accurate = True

    def _quantise(self, buckets: "Tensor", stream: Stream) -> "tuple[Tensor, Tensor]":
        import torch

        numbers = buckets.abs()
        scales = _not_zero(numbers.amax(1) / 127)
        levels = _round_at_random(torch.div(buckets, scales[:, None], out=numbers), stream)
        return scales, levels.clamp_(-127, 127).to(torch.int8)

    def _pack(self, codes: "list[Tensor]") -> "list[Tensor]":
        return codes

    def _code_bytes(self, size: int) -> int:
        return size

    def _multiples(self, packed: "Tensor", size: int) -> Multiples:
        import torch

        return lambda chunk: packed[chunk].view(torch.int8).float()


@COMPRESSIONS.register("e3m0")
@dataclass(frozen=True)
class E3M0(Bucketed):
    """Floating-point numbers of 4 bits: a sign and 3 bits for the exponent, as in Streaming DiLoCo.

    Each number becomes the nearest of 0 and ± scale · 2^−e, with e from 0 to 6. The scale is the largest magnitude in a
    bucket of numbers. This takes 4 ⌈n / 8⌉ + 4 ⌈n / bucket⌉ bytes.
    """

    bucket: Bucket = 512
    """how many numbers share a scale"""
    reduce: Reduce = "gather"
    """how workers compute a mean. With gather, each sends its message to all others. With slices, each averages one
    slice and sends it back. That saves bytes with many workers, but rounds twice"""

    paper = "Douillard et al. 2025, Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch"
    url = "https://arxiv.org/abs/2501.18512"

    def quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        """Numbers change by at most a third, unless they become 0; then they are below 2⁻⁷ of the largest."""
        return max(8 / 9 - self.bucket / 2**14, 1 / self.bucket)

    def _quantise(self, buckets: "Tensor", stream: Stream) -> "tuple[Tensor, Tensor]":
        """All masks are numbers: on a processor, a comparison that gives bools takes six times as long."""
        import torch

        shares = buckets.abs()
        scales = _not_zero(shares.amax(1))
        shares.div_(scales[:, None])
        exponents = (shares / 0.75).view(torch.int32).bitwise_right_shift_(23).sub_(120)  # 1 to 7 for 2⁻⁶ to 1
        codes = exponents.clamp_(1, 7).clamp_(max=shares.ge_(2**-7).view(torch.int32))  # 0 where the share is less
        signs = torch.bitwise_right_shift(buckets.view(torch.int32), 31, out=shares.view(torch.int32))  # -1 or 0
        return scales, codes.sub_(signs, alpha=8).to(torch.uint8)

    def _pack(self, codes: "list[Tensor]") -> "list[Tensor]":
        """Two neighbours share a byte, and the first has the lower bits."""
        import torch

        pairs = (padded(chunk, 8).view(torch.int16) for chunk in codes)
        return [pair.bitwise_or_(pair >> 4).to(torch.uint8) for pair in pairs]

    def _code_bytes(self, size: int) -> int:
        return 4 * -(-size // 8)

    def _multiples(self, packed: "Tensor", size: int) -> Multiples:
        import torch

        def read(chunk: slice) -> "Tensor":
            pairs = _e3m0_pairs(packed.device).index_select(0, packed[chunk.start // 2 : -(-chunk.stop // 2)].int())
            return pairs.view(torch.float32)[: chunk.stop - chunk.start]

        return read


@lru_cache
def _e3m0_pairs(device: "torch.device") -> "Tensor":
    """For each byte, the bits of the two floats that it stands for: int64 [256]."""
    import torch

    values = [sign * 2.0 ** (exponent - 7) if exponent else 0.0 for sign in (1, -1) for exponent in range(8)]
    pairs = torch.tensor([(first, second) for second in values for first in values], dtype=torch.float32, device="cpu")
    return to_device(pairs.view(torch.int64).view(-1), device)


@COMPRESSIONS.register("qsgd")
@dataclass(frozen=True)
class QSGD(Bucketed):
    """Each number as a sign and one of ``levels`` fractions of its bucket's norm, with unbiased random rounding.

        Q(v)_i = ‖v‖₂ · sgn(v_i) · ξ_i,  ξ_i = ⌊levels · |v_i| / ‖v‖₂ + u⌋ / levels,  u uniform in [0, 1)

    This takes b ⌈n / 8⌉ + 4 ⌈n / bucket⌉ bytes, where b is the number of bits of 2 · levels. The paper shortens this
    with an Elias code: for normally distributed numbers, from 2.06 to 0.45 bits per number with one level, and from
    4.06 to 1.5 with 7 levels. Here the length of a message does not depend on its content, so that dry runs know it.

    The error has a bound: E‖Q(v) − v‖² ≤ ω ‖v‖² with ω = min(bucket / levels², √bucket / levels). This can be more than
    ‖v‖², and error feedback would then make the error grow. So with error feedback, the message is Q(v) / (1 + ω),
    whose mean error is smaller than ‖v‖ (Beznosikov et al. 2020, https://arxiv.org/abs/2002.12410).
    """

    levels: Annotated[int, Bounds(least=1, most=MAX_LEVELS)]
    """the number of magnitudes above zero. 7 levels take 4 bits per number, and 127 take 8"""
    bucket: Bucket = 512
    """how many numbers share a norm"""
    reduce: Reduce = "gather"
    """how workers compute a mean. With gather, each sends its message to all others. With slices, each averages one
    slice and sends it back. That saves bytes with many workers, but rounds twice"""

    paper = "Alistarh et al. 2017, QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding"
    url = "https://arxiv.org/abs/1610.02132"
    usual = "7"

    @property
    def variance(self) -> float:
        """The bound ω of E‖Q(v) − v‖² / ‖v‖²."""
        return min(self.bucket / self.levels**2, sqrt(self.bucket) / self.levels)

    @property
    def accurate(self) -> bool:
        """Whether the error is at most a tenth of the vector: with buckets of 512, from 227 levels on."""
        return self.variance <= 0.01

    def quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        return 1 / (1 + self.variance)

    @property
    def width(self) -> int:
        """Bits per number."""
        return (2 * self.levels).bit_length()

    def _quantise(self, buckets: "Tensor", stream: Stream) -> "tuple[Tensor, Tensor]":
        norms = _not_zero(buckets.norm(dim=1))
        levels = _round_at_random((buckets / norms[:, None]).mul_(self.levels), stream)
        codes = levels.clamp_(-self.levels, self.levels).add_(self.levels)
        damping = 1 + self.variance if stream.feedback else 1.0
        return norms / damping, codes.to(_integer_type(self.width))

    def _pack(self, codes: "list[Tensor]") -> "list[Tensor]":
        import torch

        return [pack(torch.cat(codes), self.width)]

    def _code_bytes(self, size: int) -> int:
        return self.width * -(-size // 8)

    def _multiples(self, packed: "Tensor", size: int) -> Multiples:
        codes = unpack(packed, size, self.width)
        return lambda chunk: codes[chunk].float().sub_(self.levels)

    def _steps(self, scales: "Tensor") -> "Tensor":
        return scales / self.levels


@COMPRESSIONS.register("sign")
@dataclass(frozen=True)
class Sign(Compression):
    """EF-signSGD: the signs, times the mean magnitude: ⌈n / 8⌉ + 4 bytes.

        C(v) = ‖v‖₁ / n · sign(v)

    Zero has the sign +.
    """

    paper = "Karimireddy et al. 2019, Error Feedback Fixes SignSGD and other Gradient Compression Schemes"
    url = "https://arxiv.org/abs/1901.09847"

    def quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        """‖v‖₁² / (n ‖v‖₂²) for normally distributed numbers; vectors with a few large numbers have less."""
        return 2 / pi

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        magnitude = vector.abs().sum() / max(len(vector), 1)
        return as_bytes(magnitude.view(1), pack(vector >= 0, 1))

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        magnitude, positive = as_floats(payload[:4]), unpack(payload[4:], stream.size, 1)
        return positive.float().mul_(2).sub_(1).mul_(magnitude)


def _in_buckets(numbers: "Tensor", bucket: int) -> "Tensor":
    """A vector as [buckets, bucket]: a view, unless the last bucket must be filled with zeros."""
    return (padded(numbers, bucket) if len(numbers) % bucket else numbers).reshape(-1, bucket)


def _round_at_random(numbers: "Tensor", stream: Stream) -> "Tensor":
    """Each number rounded down or up, with probabilities that make the expected value right. Changes ``numbers``."""
    lower = numbers.floor()
    return lower.add_(numbers.sub_(lower).gt_(stream.dither(numbers)))


def _not_zero(scales: "Tensor") -> "Tensor":
    """Replace zeros, so that buckets of zeros can be divided by their scale."""
    import torch

    return scales.clamp_(min=torch.finfo(torch.float32).tiny)


def pack(numbers: "Tensor", width: int) -> "Tensor":
    """Whole numbers from 0 to 2**width - 1 as bytes: uint8 [width · ⌈n / 8⌉].

    The lowest bits of all numbers come first, then the second lowest, and so on. The eight bits of a byte belong to
    numbers that are ⌈n / 8⌉ apart, so that all operations work on long contiguous vectors.
    """
    import torch

    eighths = padded(numbers.to(_integer_type(width)), 8).view(8, -1)
    planes, places = eighths.new_empty(width, eighths.shape[1], dtype=torch.uint8), bit_places(eighths)
    for bit, plane in enumerate(planes.unbind()):
        bits = ((eighths >> bit) & 1).to(torch.uint8)
        torch.sum(bits << places, 0, dtype=torch.uint8, out=plane)
    return planes.view(-1)


def unpack(payload: "Tensor", count: int, width: int) -> "Tensor":
    """The numbers in the result of `pack`, of an integer type [count]."""
    planes, places = payload.view(width, -1), bit_places(payload)
    eighths = planes.new_zeros(8, planes.shape[1], dtype=_integer_type(width))
    for bit, plane in enumerate(planes.unbind()):
        eighths |= (plane >> places).bitwise_and_(1).to(eighths.dtype).bitwise_left_shift_(bit)
    return eighths.view(-1)[:count]


def bit_places(like: "Tensor") -> "Tensor":
    """The positions of the eight bits in a byte: uint8 [8, 1]."""
    import torch

    return torch.arange(8, out=like.new_empty(8, dtype=torch.uint8)).view(8, 1)  # quick for meta tensors, too


def _integer_type(width: int) -> "torch.dtype":
    import torch

    return torch.uint8 if width <= 8 else torch.int32


def padded(vector: "Tensor", multiple: int) -> "Tensor":
    """A copy of the vector, extended by zeros until its length is a multiple."""
    import torch.nn.functional as F

    return F.pad(vector, (0, -len(vector) % multiple))


def as_bytes(*tensors: "Tensor") -> "Tensor":
    """The bytes of several tensors with one dimension, in order: uint8 [bytes]."""
    import torch

    return torch.cat([tensor.view(torch.uint8) for tensor in tensors])


def as_floats(payload: "Tensor") -> "Tensor":
    """The float32 numbers in these bytes, which need not be aligned in memory."""
    import torch

    return payload.clone().view(torch.float32)
