"""Where the tensors of a vector are in a message of ``eden``. `eden_codes` describes the code."""

from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor

WORDS = 16
SMALLEST_TILE, SMALL_TILE, USUAL_TILE = 2**10, 2**12, 2**14
"""the numbers of a slice that have their own scales. These add a half, a quarter and an eighth to two bits"""
TILES_PER_WORKER = 4


class CodedTensor(NamedTuple):
    """A tensor of a model, or some of its rows, within a vector."""

    shape: tuple[int, ...]
    start: int
    """the index of its first number in the vector"""
    place: int
    """the index of that number in the model"""
    strides: tuple[int, ...] | None = None
    """its order in the vector, if that may not be the contiguous one"""

    def view_in(self, vector: "Tensor") -> "Tensor":
        numbers = vector[self.start : self.start + prod(self.shape)]
        return numbers.as_strided(self.shape, self.strides) if self.strides else numbers.view(self.shape)


class TensorPlace(NamedTuple):
    """Where a tensor is in the vector, the model, the blocks and the message. The kernels read these fields."""

    start: int
    size: int
    place: int
    first_block: int
    rows: int
    columns: int
    first_measure: int

    @property
    def numbers(self) -> slice:
        return slice(self.start, self.start + self.size)

    @property
    def measures(self) -> slice:
        return slice(self.first_measure, self.first_measure + 2 * (self.rows + self.columns))


@dataclass(frozen=True, kw_only=True, eq=False)
class CodeLayout:
    """What the sender and the receivers of a message both know."""

    bits: int
    tensors: tuple[TensorPlace, ...]
    permuted: tuple[CodedTensor, ...]
    """the tensors that are not contiguous"""
    size: int
    """the length of the shortest vector that holds all tensors"""
    blocks: int
    blocks_start: int

    @property
    def message_bytes(self) -> int:
        return self.blocks_start + self.blocks * block_bytes(self.bits)

    def blocks_in(self, message: "Tensor") -> "Tensor":
        """Return a view, uint8 [blocks, bytes]."""
        return message[self.blocks_start :].view(self.blocks, block_bytes(self.bits))


def tile_size(weights: int, workers: int) -> int:
    """Return the fewest numbers in the tiles into which a model's tensors are cut.

    Each worker should own several, or a whole bucket would pass through one worker's link. A model that is too small
    for that still gives each worker one.
    """
    slice_size = weights // workers
    if slice_size < SMALL_TILE:
        return max(slice_size, SMALLEST_TILE)
    return min(max(slice_size // TILES_PER_WORKER, SMALL_TILE), USUAL_TILE)


def block_bytes(bits: int) -> int:
    return bits * WORDS + 2
