"""EDEN: a random rotation, and then a few bits for each number. `eden_coder` describes its messages."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import pi
from typing import TYPE_CHECKING

from manyhands.updates.compression import COMPRESSIONS, Compression, Stream, UnbiasedCompression
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.updates.eden_coder import EdenCoder

VARIANCES = {1: pi / 2 - 1, 2: 0.1331, 4: 0.0117}
"""by bits: E‖C(v) − v‖² / ‖v‖². It is D / (1 − D), where D is the squared error of rounding a standard normal number"""
BUCKETS, SMALLEST_BUCKET, USUAL_BUCKET = 8, 2**17, 25 * 2**20
"""the buckets of a small model; and the least and the most bytes of gradients in one. The most is PyTorch's default"""


@COMPRESSIONS.register("eden")
@dataclass(frozen=True)
class Eden(UnbiasedCompression):
    """Each block of 128 numbers rotated at random, and rounded to 1, 2 or 4 bits. A mean needs no error feedback.

        C(v) = ‖v‖² / ⟨Rv, Q(Rv)⟩ · R⁻¹ Q(Rv)

    The rotation R makes the numbers nearly normal, and the factor makes the result nearly unbiased. A block takes
    16 · bits + 2 bytes, and each row and column 2 more for its scale. Rows and columns of zeros stay zeros. Vectors
    and small matrices travel exactly, as far as that costs few bytes.
    """

    bits: int = 2
    """for each number: 1, 2 or 4"""

    paper = "Vargaftik et al. 2022, EDEN: Communication-Efficient and Robust Distributed Mean Estimation"
    url = "https://arxiv.org/abs/2108.08842"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.bits not in VARIANCES:
            raise UserError(f"bits must be 1, 2 or 4, not {self.bits}")

    def quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        return 1 - VARIANCES[self.bits]

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        return self._coder(stream).encode(vector, step=0 if vector.is_meta else stream.draw())

    def mean_of(self, payloads: "Sequence[Tensor]", stream: Stream) -> "Tensor":
        return self._coder(stream).mean_of(payloads)

    def _coder(self, stream: Stream) -> "EdenCoder":
        from manyhands.updates.eden_coder import EdenCoder

        return EdenCoder(shapes=stream.shapes, bits=self.bits, is_gradient=False)


def bits_in_buckets(compression: Compression) -> int:
    """Return the bits with which DDP's buckets carry this compression; 0 if they cannot, as for your own subclass."""
    return compression.bits if type(compression) is Eden else 0


def coded_bucket_bytes(gradient_bytes: float) -> float:
    """Return the size of DDP's buckets for eden. Nothing hides the last one, so a small model gets small buckets."""
    return min(max(gradient_bytes / BUCKETS, SMALLEST_BUCKET), USUAL_BUCKET)
