"""EDEN: a random rotation, and then a few bits for each number. `eden_coder` leads to its messages."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from math import pi
from typing import TYPE_CHECKING, Literal

from manyhands.updates.compression import (
    COMPRESSIONS,
    AllCombine,
    AllToAll,
    Coder,
    Compression,
    Stream,
    UnbiasedCompression,
)
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import is_of_package

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.updates.codes.eden_coder import EdenCoder

VARIANCES = {1: pi / 2 - 1, 2: 0.1331, 4: 0.0117}
"""by bits: E‖C(v) − v‖² / ‖v‖². It is D / (1 − D), where D is the squared error of rounding a standard normal number"""
BUCKETS, SMALLEST_BUCKET, USUAL_BUCKET = 10, 2**17, 25 * 2**20
"""the most buckets of a small model; and the least and the most bytes in one. The most is PyTorch's default"""
SLICES_CODE_LIKE = 3
"""With slices, any number of workers code for as long as so many do without them."""


@COMPRESSIONS.register("eden")
@dataclass(frozen=True)
class Eden(UnbiasedCompression):
    """Each block of 128 numbers rotated at random, and rounded to 1, 2 or 4 bits. A mean needs no error feedback.

        C(v) = ‖v‖² / ⟨Rv, Q(Rv)⟩ · R⁻¹ Q(Rv)

    The rotation R makes the numbers nearly normal, and the factor makes the result nearly unbiased. A block takes
    ``16 · bits + 2`` bytes. Each row and each column of a matrix takes 2 more bytes for its scale. Rows and columns of
    zeros stay zeros. Vectors and small matrices travel exactly, as far as that costs few bytes.
    """

    bits: int = 2
    """the bits for each number: 1, 2 or 4"""
    reduce: Literal["auto", "gather", "slices"] = field(default="auto", kw_only=True)
    """how workers compute a mean. With gather, each sends its message to all others. With slices, each averages one
    slice and sends it back, which rounds twice. auto takes slices if that sends less"""
    back: int | None = field(default=None, kw_only=True)
    """the bits with which the mean of a slice goes back; by default, as many as on the way there"""

    paper = "Vargaftik et al. 2022, EDEN: Communication-Efficient and Robust Distributed Mean Estimation"
    url = "https://arxiv.org/abs/2108.08842"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.bits not in VARIANCES:
            raise UserError(f"bits must be 1, 2 or 4, not {self.bits}")
        if self.back not in (None, *VARIANCES):
            raise UserError(f"back must be 1, 2 or 4, not {self.back}")
        if self.back and self.reduce == "gather":
            raise UserError("with reduce=gather, nothing goes back: remove one of these options")
        if (self.reduce == "slices" or self.back) and not is_of_package(type(self)):
            raise UserError(f"slices need a built-in compression: remove reduce and back from {self.name}")

    def __str__(self) -> str:
        """The text always has the bits, and names the other options."""
        if type(self) is not Eden:
            return super().__str__()
        reduce = "" if self.reduce == "auto" else f",reduce={self.reduce}"
        back = f",back={self.back}" if self.back else ""
        return f"{self.name}:{self.bits}{reduce}{back}"

    def bits_back(self, workers: int) -> int:
        """Return the bits with which so many workers send back the means of slices; 0 if they gather instead."""
        back = self.back or self.bits
        sends_less = self.bits + back < workers * self.bits and type(self) is Eden
        takes_slices = sends_less if self.reduce == "auto" else self.reduce == "slices"
        return back if takes_slices and workers > 1 else 0

    def coder(self, shapes: tuple[tuple[int, ...], ...], workers: int) -> "EdenCoder":
        """Return the first worker's coder for a mean of gradients."""
        from manyhands.updates.codes.eden_coder import EdenCoder, Slicing

        back = self.bits_back(workers)
        return EdenCoder(shapes=shapes, bits=self.bits, slicing=Slicing(workers, back) if back else None)

    def quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        return 1 - VARIANCES[self.bits]

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        return self._coder(stream).encode(vector, step=0 if vector.is_meta else stream.draw())

    def mean_of(self, payloads: "Sequence[Tensor]", stream: Stream) -> "Tensor":
        return self._coder(stream).mean_of(payloads)

    async def mean_by_slices(
        self, vector: "Tensor", coder: Coder, place: int, all_to_all: AllToAll, all_combine: AllCombine
    ) -> "Tensor":
        """Return what `Coder.mean` does, for the worker at this place among those that take slices."""
        stream, step = coder.stream, 0 if vector.is_meta else coder.stream.draw()
        sliced = replace(self.coder(stream.shapes, stream.workers), is_gradient=False, worker=place)
        if coder.decay != 1:  # the residual is a momentum, from which the message takes what it sends
            residual = coder.accumulate(coder.residual(vector), vector)
            vector = residual.clone()
            residual -= sliced.rounded(vector, step)
        return await sliced.mean(vector, step, all_to_all, all_combine)

    def _coder(self, stream: Stream) -> "EdenCoder":
        return replace(self.coder(stream.shapes, workers=1), is_gradient=False)


def bits_in_buckets(compression: Compression) -> int:
    """Return the bits with which DDP's buckets carry this compression; 0 if they cannot, as for your own subclass."""
    return compression.bits if type(compression) is Eden else 0


def coded_bucket_bytes(gradient_bytes: float) -> float:
    """Return the size of DDP's buckets for eden. Nothing hides the last one, so a small model gets small buckets."""
    return min(max(gradient_bytes / BUCKETS, SMALLEST_BUCKET), USUAL_BUCKET)
