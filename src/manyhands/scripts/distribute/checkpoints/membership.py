"""Which saved state each worker continues from, when workers have left or joined since the checkpoint.

The launcher decides who takes part. The ranks only tell each other which files they have, and all compute the same
`Assignment` from that.
"""

import re
from collections.abc import Sequence, Set
from dataclasses import dataclass
from typing import NamedTuple, Self

from manyhands.scripts.distribute.checkpoints.origins import ID_LENGTH

NAME = re.compile(r"(\d+)-rank-(\d+)-of-(\d+)(?:-([0-9a-f]+))?\.pt")


class RankFile(NamedTuple):
    """One rank's file of a checkpoint."""

    number: int
    """of the checkpoint; a later one has a higher number"""
    rank: int
    world: int
    """how many ranks have saved it"""
    token: str
    """the `run`, and then digits that tell it from a checkpoint with the same number that other hosts have saved"""

    @classmethod
    def parse(cls, name: str) -> Self | None:
        """None for the name of any other file."""
        match = NAME.fullmatch(name)
        file = cls(int(match[1]), int(match[2]), int(match[3]), match[4] or "") if match else None
        return file if file and file.name == name else None

    @property
    def name(self) -> str:
        ending = f"-{self.token}.pt" if self.token else ".pt"
        return f"{self.number:06}-rank-{self.rank}-of-{self.world}{ending}"

    @property
    def run(self) -> str:
        """The id of its run; empty for a file of 0.2.0."""
        return self.token[:ID_LENGTH] if len(self.token) > ID_LENGTH else ""

    def of_rank(self, rank: int) -> Self:
        """Another rank's file of the same checkpoint."""
        return self._replace(rank=rank)

    def of_worker(self, ranks_per_worker: int) -> list[Self]:
        """The files of all ranks of the worker that has saved this one."""
        first = self.rank - self.rank % ranks_per_worker
        return [self.of_rank(first + position) for position in range(ranks_per_worker)]


@dataclass(frozen=True)
class Assignment:
    """How the present ranks continue from a checkpoint."""

    files: Sequence[RankFile]
    """the one that each rank loads"""
    owners: Sequence[int]
    """for each rank, the one that takes over its file; if that is another one, this rank is new, and gets a copy"""

    @property
    def number(self) -> int:
        return self.files[0].number

    @property
    def is_unchanged(self) -> bool:
        """Whether the same number of ranks continue, each from its own file."""
        return all((file.rank, file.world) == (rank, len(self.files)) for rank, file in enumerate(self.files))

    def describe(self, ranks_per_worker: int) -> str:
        """How the workers have changed, in words."""
        counts = self.files[0].world, len(set(self.files)), len(self.files)
        saved, kept, present = (count // ranks_per_worker for count in counts)
        return f"{kept} continuing, {saved - kept} lost, {present - kept} new"


def assign(held: Sequence[Set[RankFile]], ranks_per_worker: int) -> Assignment | None:
    """Choose the newest checkpoint of which a worker's files exist; None if there is none.

    ``held``: the files that each rank can read. If the same ranks were stopped in the middle of a save, this chooses
    the last complete checkpoint, because that gives the same bits.
    """
    existing, world = set[RankFile]().union(*held), len(held)

    def saved_workers(checkpoint: RankFile) -> list[list[RankFile]]:
        firsts = range(0, checkpoint.world, ranks_per_worker)
        workers = [checkpoint.of_rank(first).of_worker(ranks_per_worker) for first in firsts]
        return [files for files in workers if existing.issuperset(files)]

    def is_complete(checkpoint: RankFile) -> bool:
        return len(saved_workers(checkpoint)) * ranks_per_worker == checkpoint.world

    usable = filter(saved_workers, {file.of_rank(0) for file in existing})
    by_age = sorted(usable, key=lambda checkpoint: (checkpoint.number, is_complete(checkpoint), checkpoint))[::-1]
    if not by_age:
        return None
    # The hosts of the newest checkpoint have deleted those that are outdated, which a returning host may still have.
    up_to_date = [files for files in held if any(file.of_rank(0) == by_age[0] for file in files)]
    recent = {file.of_rank(0) for files in up_to_date for file in files}
    for checkpoint in filter(recent.__contains__, by_age):
        if checkpoint.world != world:
            break
        if is_complete(checkpoint):
            return Assignment([checkpoint.of_rank(rank) for rank in range(world)], range(world))
    workers = [held[first : first + ranks_per_worker] for first in range(0, world, ranks_per_worker)]
    chosen = _share_out(saved_workers(by_age[0]), workers)
    loads = {worker * ranks_per_worker + part: file for worker in chosen for part, file in enumerate(chosen[worker])}
    owners = {file: rank for rank, file in reversed(loads.items())}
    return Assignment([loads[rank] for rank in range(world)], [owners[loads[rank]] for rank in range(world)])


def _share_out(saved: list[list[RankFile]], workers: Sequence[Sequence[Set[RankFile]]]) -> dict[int, list[RankFile]]:
    """One of the ``saved`` workers for each present one, so that few are left over, and few files must travel.

    The present workers that only get copies come last.
    """

    def at_hand(worker: int, among: list[list[RankFile]]) -> list[list[RankFile]]:
        return [files for files in among if all(file in own for file, own in zip(files, workers[worker], strict=True))]

    left, chosen = list(saved), {}
    for worker in range(len(workers)):
        if own := at_hand(worker, left):
            chosen[worker] = own[0]
            left.remove(own[0])
    for worker in sorted(set(range(len(workers))) - chosen.keys()):
        if left:
            chosen[worker] = left.pop(0)
        else:
            choices = at_hand(worker, saved) or saved
            chosen[worker] = choices[worker % len(choices)]
    return chosen
