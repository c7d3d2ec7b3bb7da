"""What one exchange of ``streaming-sgd`` merges and encodes, in PyTorch (`signs`) or in compiled code."""

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

OVERSHOOT = 1.5
"""the scale, as a multiple of the mean magnitude. With 1, the unsent progress would grow larger; with 2, without end"""


class ArrivedCodes(NamedTuple):
    """The codes of all workers' progress, to be merged."""

    sent: Tensor
    """this worker's"""
    codes: Sequence[Tensor]
    shares: Sequence[float]
    """of each in the mean"""

    def at(self, place: slice) -> "ArrivedCodes":
        return ArrivedCodes(self.sent[place], [code[place] for code in self.codes], self.shares)


class LeavingCode(NamedTuple):
    """The code of this worker's progress, to be written to ``out``."""

    out: Tensor
    unmerged: Sequence[Tensor]
    """earlier codes of the same weights that are still under way"""
    rate: float
    """multiplies the code. The worker's own weights move on by what that adds"""

    def at(self, place: slice) -> "LeavingCode":
        return LeavingCode(self.out[place], [code[place] for code in self.unmerged], self.rate)

    @property
    def factors(self) -> tuple[float, float]:
        """The scale as a multiple of the mean magnitude, and the share of the code that the `rate` has added."""
        return OVERSHOOT * self.rate, 1 - 1 / self.rate
