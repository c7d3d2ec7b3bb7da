"""EDEN: a random rotation, and then a few bits for each number. `eden_codes` describes its messages."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import pi
from typing import TYPE_CHECKING

from manyhands.updates.compression import COMPRESSIONS, Stream, UnbiasedCompression
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

VARIANCES = {1: pi / 2 - 1, 2: 0.1331, 4: 0.0117}
"""by bits: E‖C(v) − v‖² / ‖v‖². It is D / (1 − D), where D is the squared error of rounding a standard normal number"""


@COMPRESSIONS.register("eden")
@dataclass(frozen=True)
class Eden(UnbiasedCompression):
    """Each block of 128 numbers rotated at random, and rounded to 1, 2 or 4 bits. A mean needs no error feedback.

        C(v) = ‖v‖² / ⟨Rv, Q(Rv)⟩ · R⁻¹ Q(Rv)

    The rotation R makes the numbers nearly normal, and the factor makes the result nearly unbiased. A block takes
    16 · bits + 2 bytes. Tensors and rows of zeros stay zeros.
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
        import torch

        from manyhands.updates import eden_codes

        layout = eden_codes.layout_of(stream.shapes, self.bits)
        message = vector.new_empty(layout.message_bytes, dtype=torch.uint8)
        if not vector.is_meta:
            eden_codes.encode(vector, layout, stream.draw(), message)
        return message

    def mean_of(self, payloads: "Sequence[Tensor]", stream: Stream) -> "Tensor":
        import torch

        from manyhands.updates import eden_codes

        mean = payloads[0].new_empty(stream.size, dtype=torch.float32)
        if not mean.is_meta:
            layout = eden_codes.layout_of(stream.shapes, self.bits)
            eden_codes.decode_mean(torch.stack(list(payloads)), layout, mean)
        return mean
