"""Which ranks of a script form a worker, and which of them exchange with each other."""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class RankGrid:
    """All ranks as a table, in which each row is a worker of consecutive ranks.

    The ranks of a column have the same part of the model, and run the strategy on it with each other.
    """

    rank: int
    world: int
    ranks_per_worker: int = 1

    @property
    def workers(self) -> int:
        """The number of workers."""
        return self.world // self.ranks_per_worker

    @property
    def worker(self) -> int:
        """The number of this rank's worker, from 0."""
        return self.rank // self.ranks_per_worker

    @property
    def position(self) -> int:
        """This rank's place in its worker, from 0."""
        return self.rank % self.ranks_per_worker

    @property
    def rows(self) -> list[range]:
        """The ranks of each worker."""
        return [range(first, first + self.ranks_per_worker) for first in range(0, self.world, self.ranks_per_worker)]

    @property
    def columns(self) -> list[range]:
        """The ranks of each position."""
        return [range(position, self.world, self.ranks_per_worker) for position in range(self.ranks_per_worker)]

    @property
    def row(self) -> range:
        """The ranks of this rank's worker."""
        return self.rows[self.worker]

    @property
    def column(self) -> range:
        """The ranks with this rank's position, one of each worker."""
        return self.columns[self.position]

    def differ_between_workers(self, by_rank: Sequence[Hashable]) -> bool:
        """Whether any ranks with the same position have different values."""
        return any(len({by_rank[rank] for rank in column}) > 1 for column in self.columns)
