"""How the workers are arranged if each holds only a part of the model: ``data=2,pipeline=2,tensor=2``.

Workers along the axes *pipeline* and *tensor* hold one copy of the model together; those along *data* hold different
copies, which a strategy trains. Neighbours along *tensor* have consecutive ranks, because they communicate most. With
two workers on each axis, ranks 0 to 3 hold the first copy: 0 and 1 its first half, 2 and 3 its second half.
"""

from dataclasses import dataclass, replace
from typing import Literal

from manyhands.utils.bounds import Count
from manyhands.utils.config.values import Unnamed, Value, write_fields
from manyhands.utils.errors import UserError

Ranks = range | tuple[int, ...]
"""ranks of nodes, ascending"""
Axis = Literal["data", "pipeline", "tensor", "model"]
"""the axes of a mesh, and "model" for all workers that hold the same copy of the model"""


@dataclass(frozen=True)
class Mesh(Value):
    """The number of workers on each axis."""

    data: Count | None = None
    """copies of the model; default: as many as the other axes leave workers for"""
    pipeline: Count = 1
    """workers that hold consecutive blocks of a copy"""
    tensor: Count = 1
    """workers that split each block"""

    def __str__(self) -> str:
        return write_fields(self)

    @property
    def holders(self) -> int:
        """The number of workers that hold a copy of the model together."""
        return self.pipeline * self.tensor

    @property
    def copies(self) -> int:
        """How many copies of the model there are, once that is known."""
        assert self.data
        return self.data

    def of(self, workers: int) -> "Mesh":
        """This mesh with all axes known; raises UserError if it does not have this number of workers."""
        if (self.data or workers // self.holders) * self.holders != workers:
            needed = str(self.data * self.holders) if self.data else f"a multiple of {self.holders}"
            raise UserError(f"--mesh {self} needs {needed} workers, not {workers}")
        return replace(self, data=workers // self.holders)

    def groups_of(self, rank: int) -> dict[Axis, range]:
        """For each axis, the ranks of the workers that differ from this one only in their place on it, in order."""
        first = rank - rank % self.holders
        return {
            "data": range(rank % self.holders, self.copies * self.holders, self.holders),
            "model": range(first, first + self.holders),
            "pipeline": range(first + rank % self.tensor, first + self.holders, self.tensor),
            "tensor": range(rank - rank % self.tensor, rank - rank % self.tensor + self.tensor),
        }

    def groups(self) -> list[range]:
        """All groups of workers that average or add up tensors."""
        every = [self.groups_of(rank) for rank in range(self.copies * self.holders)]
        return list(dict.fromkeys(own[axis] for axis in ("data", "model", "tensor") for own in every))


Unnamed("mesh", Mesh, "data=N,pipeline=N,tensor=N")
