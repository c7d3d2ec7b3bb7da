"""The folder of `DistributedRun.save`, in which each rank has its own files. The ranks need not share a disk."""

import os
import re
from collections.abc import Callable
from pathlib import Path
from pickle import PicklingError
from typing import Any, BinaryIO

import torch

from manyhands.own_loop.checkpoint import State
from manyhands.own_loop.job import ScriptJob
from manyhands.utils.errors import UserError

NAME = re.compile(r"(?P<number>\d+)-rank-(?P<rank>\d+)-of-(?P<world>\d+)\.pt")


class RankFiles:
    """Checkpoints are numbered from 1. One is complete if all ranks have their file of it.

    All ranks must make each call together. If one fails, all raise UserError.
    """

    def __init__(self, folder: Path, job: ScriptJob) -> None:
        self.folder, self._job = folder, job
        self._latest = 0
        """the checkpoint that this run has written or read last"""

    def write(self, state: State) -> None:
        """Add a checkpoint, and when it is complete, delete those before the previous one."""
        numbers = self._at_all_ranks("run.save()", self._numbers)
        number = 1 + max(max(own, default=0) for own in numbers)
        self._at_all_ranks("the end of run.save()", lambda: self._write(state, self._path(number)))
        for old in numbers[self._job.place.rank]:
            if old < self._latest:
                self._path(old).unlink(missing_ok=True)
        self._latest = number

    def read(self, warn: Callable[[str], None]) -> State | None:
        """This rank's part of the newest checkpoint that all ranks can read; None if there is none yet."""
        self._at_all_ranks("run.load()", self._check_world)
        numbers = self._at_all_ranks("run.load()", self._numbers)
        complete = sorted(set.intersection(*map(set, numbers)))
        if complete:
            return self._read_newest(complete, warn)
        if newest := max(max(own, default=0) for own in numbers):
            lacking = next(rank for rank, own in enumerate(numbers) if newest not in own)
            problem = f"rank {lacking} lacks its file {self._path(newest, lacking)}"
            if newest > 1:
                raise UserError(f"{problem}: copy it there, or choose another folder to start again")
            warn(f"{problem}, so the first checkpoint is incomplete, and the run starts again")
        return None

    def _read_newest(self, numbers: list[int], warn: Callable[[str], None]) -> State:
        *older, self._latest = numbers
        state: State = {}
        try:
            self._at_all_ranks("run.load()", lambda: state.update(self._read(self._path(self._latest))))
        except UserError as error:
            if not older:
                raise UserError(f"{error}: restore it, or choose another folder to start again") from None
            warn(f"{error}, so the run continues from the checkpoint before it")
            return self._read_newest(older, warn)
        return state

    def _at_all_ranks(self, call: str, work: Callable[[], Any]) -> list[Any]:
        """The small result of each rank's work."""
        result, failure = None, ""
        try:
            result = work()
        except UserError as error:
            failure = str(error)
        except OSError as error:
            failure = (
                f"rank {self._job.place.rank} cannot keep checkpoints in {self.folder} ({error.strerror}): "
                "choose a writeable folder with enough space"
            )
        results, failures = zip(*self._job.gather(call, (result, failure), may_take_long=True), strict=True)
        if any(failures):
            raise UserError(next(filter(None, failures)))
        return list(results)

    def _path(self, number: int, rank: int | None = None) -> Path:
        place = self._job.place
        return self.folder / f"{number:06}-rank-{place.rank if rank is None else rank}-of-{place.world}.pt"

    def _names(self) -> list[re.Match[str]]:
        files = self.folder.iterdir() if self.folder.exists() else ()
        return [name for file in files if (name := NAME.fullmatch(file.name))]

    def _numbers(self) -> list[int]:
        return [int(name["number"]) for name in self._names() if name[0] == self._path(int(name["number"])).name]

    def _check_world(self) -> None:
        worlds = {int(name["world"]) for name in self._names()}
        if worlds and self._job.place.world not in worlds:
            raise UserError(
                f"{self.folder} has checkpoints of {min(worlds)} ranks, but this run has {self._job.place.world}: "
                "start as many, or choose another folder to start again"
            )

    def _write(self, state: State, path: Path) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        partial = self.folder / f"rank-{self._job.place.rank}.partial"
        try:
            with partial.open("wb") as file:
                _save(state, file)
                file.flush()
                os.fsync(file.fileno())
            if unsafe := torch.serialization.get_unsafe_globals_in_checkpoint(partial):
                raise UserError(
                    f"run.load() could not read this state, because it has a {min(unsafe)}: let state_dict() return "
                    "tensors and plain values, or allow it with torch.serialization.add_safe_globals"
                )
            partial.replace(path)
        finally:
            partial.unlink(missing_ok=True)

    def _read(self, path: Path) -> State:
        try:
            return dict(torch.load(path, map_location="cpu", weights_only=True))
        except Exception as error:  # a damaged file can cause nearly any
            raise UserError(f"rank {self._job.place.rank} cannot read {path} ({type(error).__name__})") from None


def _save(state: State, file: BinaryIO) -> None:
    try:
        torch.save(state, file)
    except RuntimeError as error:
        if isinstance(error.__context__, OSError):  # torch hides a full disk behind an error of its own
            raise error.__context__ from None
        raise
    except (AttributeError, TypeError, PicklingError) as error:
        raise UserError(
            f"run.save() cannot store this state ({error}): let state_dict() return tensors and plain values"
        ) from None
