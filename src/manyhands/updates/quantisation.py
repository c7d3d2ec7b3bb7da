"""Compressions with fewer bits for each number: bf16, int8, E3M0, QSGD and signs."""

from dataclasses import dataclass
from math import pi, sqrt
from typing import TYPE_CHECKING, Annotated

from manyhands.updates.compression import COMPRESSIONS, AllCombine, AllReduce, Compression, Stream
from manyhands.utils import limits
from manyhands.utils.bounds import Bounds

if TYPE_CHECKING:
    import torch
    from torch import Tensor

Bucket = Annotated[int, Bounds(least=1, most=limits.BUCKET.most)]
MAX_LEVELS = 2**15 - 1
"""the most levels of QSGD, so that a signed level fits into 16 bits"""


@COMPRESSIONS.register("bf16")
@dataclass(frozen=True)
class BFloat16(Compression):
    """Each number rounded to bfloat16, which has 8 significant bits: 2n bytes.

    Means over workers are also summed in bfloat16. Error feedback does not include the rounding of these sums.
    """

    paper = "Kalamkar et al. 2019, A Study of BFLOAT16 for Deep Learning Training"
    url = "https://arxiv.org/abs/1905.12322"
    accurate = True

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        return vector.bfloat16()

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        return payload.float()

    async def mean(
        self, vector: "Tensor", stream: Stream, all_reduce: AllReduce, all_combine: AllCombine
    ) -> "tuple[Tensor, Tensor]":
        payload = self.encode(vector, stream)
        mean = await all_reduce(payload)
        return self.decode(mean, stream), self.decode(payload, stream)


@COMPRESSIONS.register("int8")
@dataclass(frozen=True)
class Int8(Compression):
    """Each number as one of 255 multiples of a scale, with unbiased random rounding.

        scale = max |v| / 127,  Q(v)_i = scale · ⌊v_i / scale + u⌋,  u uniform in [0, 1)

    Each bucket of numbers has its own scale: n + 4 ⌈n / bucket⌉ bytes.
    """

    bucket: Bucket = 512
    """how many numbers share a scale"""

    paper = "Gupta et al. 2015, Deep Learning with Limited Numerical Precision"
    url = "https://arxiv.org/abs/1502.02551"
    accurate = True

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        import torch

        buckets = padded(vector, self.bucket).view(-1, self.bucket)
        scales = _not_zero(buckets.abs().amax(1) / 127)
        levels = _round_at_random(buckets.div_(scales[:, None]), stream).clamp_(-127, 127)
        return as_bytes(scales, levels.view(-1)[: len(vector)].to(torch.int8))

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        import torch

        head = 4 * -(-stream.size // self.bucket)
        scales, levels = as_floats(payload[:head]), payload[head:].view(torch.int8)
        buckets = padded(levels, self.bucket).float().view(-1, self.bucket)
        return buckets.mul_(scales[:, None]).view(-1)[: stream.size]


@COMPRESSIONS.register("e3m0")
@dataclass(frozen=True)
class E3M0(Compression):
    """Floating-point numbers of 4 bits: a sign and 3 bits for the exponent, as in Streaming DiLoCo.

    Each number becomes the nearest of 0 and ± scale · 2^−e, with e from 0 to 6. The scale is the largest magnitude in a
    bucket of numbers. This takes 4 ⌈n / 8⌉ + 4 ⌈n / bucket⌉ bytes.
    """

    bucket: Bucket = 512
    """how many numbers share a scale"""

    paper = "Douillard et al. 2025, Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch"
    url = "https://arxiv.org/abs/2501.18512"

    def quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        """Numbers change by at most a third, unless they become 0; then they are below 2⁻⁷ of the largest."""
        return max(8 / 9 - self.bucket / 2**14, 1 / self.bucket)

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        import torch

        buckets = padded(vector.float(), self.bucket).view(-1, self.bucket)
        shares = buckets.abs()
        scales = _not_zero(shares.amax(1))
        shares.div_(scales[:, None])
        exponents = (shares / 0.75).view(torch.int32).bitwise_right_shift_(23).sub_(120)  # 1 to 7 for 2⁻⁶ to 1
        codes = exponents.clamp_(1, 7).mul_(shares >= 2**-7).add_(8 * (buckets < 0))
        return as_bytes(scales, pack(codes.view(-1)[: len(vector)], 4))

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        import torch

        head = 4 * -(-stream.size // self.bucket)
        scales, codes = as_floats(payload[:head]), unpack(payload[head:], stream.size, 4).int()
        exponents = codes & 7
        powers = (exponents + 120).bitwise_left_shift_(23).bitwise_or_(codes >> 3 << 31).view(torch.float32)
        buckets = padded(powers.mul_(exponents > 0), self.bucket).view(-1, self.bucket)
        return buckets.mul_(scales[:, None]).view(-1)[: stream.size]


@COMPRESSIONS.register("qsgd")
@dataclass(frozen=True)
class QSGD(Compression):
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
    """above zero; 7 levels take 4 bits per number, 127 take 8"""
    bucket: Bucket = 512
    """how many numbers share a norm"""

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

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        buckets = padded(vector, self.bucket).view(-1, self.bucket)
        norms = _not_zero(buckets.norm(dim=1))
        numbers = buckets.div_(norms[:, None]).mul_(self.levels)
        levels = _round_at_random(numbers, stream).clamp_(-self.levels, self.levels)
        codes = levels.add_(self.levels).view(-1)[: len(vector)]
        damping = 1 + self.variance if stream.feedback else 1.0
        return as_bytes(norms / damping, pack(codes, self.width))

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        head = 4 * -(-stream.size // self.bucket)
        norms, codes = as_floats(payload[:head]), unpack(payload[head:], stream.size, self.width)
        buckets = padded(codes, self.bucket).float().sub_(self.levels).view(-1, self.bucket)
        return buckets.mul_((norms / self.levels)[:, None]).view(-1)[: stream.size]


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


def _round_at_random(numbers: "Tensor", stream: Stream) -> "Tensor":
    """Each number rounded down or up, with probabilities that make the expected value right. Changes ``numbers``.

    Long vectors need most of the time to get new memory, so this and its callers use that which they have.
    """
    lower = numbers.floor()
    return lower.add_(stream.uniform(numbers).lt_(numbers.sub_(lower)))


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
    planes, places = eighths.new_empty(width, eighths.shape[1], dtype=torch.uint8), _places(eighths)
    for bit, plane in enumerate(planes.unbind()):
        bits = ((eighths >> bit) & 1).to(torch.uint8)
        torch.sum(bits << places, 0, dtype=torch.uint8, out=plane)
    return planes.view(-1)


def unpack(payload: "Tensor", count: int, width: int) -> "Tensor":
    """The numbers in the result of `pack`, of an integer type [count]."""
    planes, places = payload.view(width, -1), _places(payload)
    eighths = planes.new_zeros(8, planes.shape[1], dtype=_integer_type(width))
    for bit, plane in enumerate(planes.unbind()):
        eighths |= (plane >> places).bitwise_and_(1).to(eighths.dtype).bitwise_left_shift_(bit)
    return eighths.view(-1)[:count]


def _places(like: "Tensor") -> "Tensor":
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
