"""The disks of a job's hosts: which ranks share one, how a file gets to another, and what happens if one fails."""

import re
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import torch

from manyhands.scripts.distribute.checkpoints.rank_files import writing
from manyhands.scripts.distribute.hints import in_script
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.utils.errors import RunError, UserError

T = TypeVar("T")

CHUNK = 2**24
"""bytes of a file that travel at a time"""
FAILED_WRITE = re.compile(r"file write failed|unexpected pos|\(os error \d+\)")
"""how ``torch.save`` and safetensors report a full disk"""


class Disks:
    """All ranks must make each call together. ``call``: what the script is doing, for messages."""

    def __init__(self, job: ScriptJob, call: str) -> None:
        self.job, self.rank, self._call = job, job.place.rank, call

    def gather(self, value: Any = None) -> list[Any]:
        """Wait for all ranks, and return a small value of each."""
        with self.job.explaining():
            return self.job.gather(self._call, value, may_take_long=True)

    def describe(self, path: Path) -> str:
        return f"{path} on {self.job.host_of(self.rank)}"

    @contextmanager
    def electing(self, folder: Path, value: Any = None) -> Iterator[tuple[bool, list[Any]]]:
        """Yields whether this is the first of the ranks that see the same folder, and the ``value`` of each rank.

        The ranks meet at the start of the block, and again at its end.
        """
        probe = folder / f".{secrets.token_hex(8)}.probe"
        probe.mkdir(parents=True)
        try:
            probes, values = zip(*self.gather((probe.name, value)), strict=True)
            yield not any((folder / name).exists() for name in probes[: self.rank]), list(values)
            self.gather()
        finally:
            probe.rmdir()

    def send(self, original: Path, source: int, copy: Path, target: int, size: int) -> None:
        """Copy a file of ``size`` bytes from one rank to another.

        If a disk fails, all ranks raise UserError. The copy may then exist, with zeros where the source has failed.
        """

        def take_part() -> None:
            chunks = self._chunks(size, source, target)
            try:
                if self.rank == source:
                    with original.open("rb") as reader:
                        for chunk in chunks:
                            reader.readinto(chunk)
                elif self.rank == target:
                    with writing(copy, self.rank) as writer:
                        writer.writelines(chunks)
            except OSError:
                for _ in chunks:  # the other rank waits for the rest
                    pass
                raise

        self.at_all_ranks((original if self.rank == source else copy).parent, take_part)

    def _chunks(self, size: int, source: int, target: int) -> Iterator[memoryview]:
        """Transfer so many bytes. Yields each chunk at the source before it leaves, and at the target once it is in."""
        for start in range(0, size, CHUNK):
            chunk = torch.zeros(min(CHUNK, size - start), dtype=torch.uint8, device="cpu")
            if self.rank == source:
                yield chunk.numpy().data
            self.job.transfer(chunk, source, target)
            if self.rank == target:
                yield chunk.numpy().data

    def size_of(self, file: Path, holder: int) -> int:
        """The bytes of a file that one rank has."""
        return self.at_all_ranks(file.parent, lambda: file.stat().st_size if self.rank == holder else 0)[holder]

    def local_paths(self, paths: Sequence[Path], home: Path) -> dict[str, Path]:
        """By name, where this rank has or would have the ``paths`` of all ranks. ``home``: its usual folder."""
        local = {path.name: path for path in paths}
        for their_home, theirs in self.gather((portable(home), list(map(portable, paths)))):
            for path in map(Path, theirs):
                usual = home if path.parent == Path(their_home) else path.parent
                local.setdefault(path.name, (paths[0].parent if paths else usual) / path.name)
        return local

    # ---- failures

    def at_all_ranks(self, path: Path, work: Callable[[], T]) -> list[T]:
        """Do some work on each disk, and `gather` its results. If it fails at one rank, all raise UserError."""
        result, failure = None, ""
        try:
            result = work()
        except Exception as error:
            failure = in_script(error) if isinstance(error, UserError) else self._explain(error, path)
            if not failure:
                raise
        results, failures = zip(*self.gather((result, failure)), strict=True)
        if any(failures):
            raise UserError(next(filter(None, failures)))
        return list(results)

    @contextmanager
    def changing(self, path: Path) -> Iterator[None]:
        """If the disk fails in this block, end the job, because the others may wait in a library's barrier."""
        try:
            with self.job.explaining():
                yield
        except Exception as error:
            if not (failure := self._explain(error, path)):
                raise
            if self.job.place.world > 1:
                self.job.end(self.job.ending_for(UserError(failure)))
            raise UserError(failure) from None

    def _explain(self, error: Exception, path: Path) -> str:
        """The message for a failure of the disk; empty for other errors."""
        causes = [cause.strerror for cause in (error, error.__context__) if isinstance(cause, OSError)]
        if FAILED_WRITE.search(str(error)):
            causes.append("the disk may be full")
        if isinstance(error, UserError | RunError) or not any(causes):
            return ""
        return (
            f"cannot keep checkpoints in {self.describe(path)} ({next(filter(None, causes))}): choose a writeable "
            "folder with enough space; the last complete checkpoint stands"
        )


def portable(path: Path | str) -> str:
    """A path for other hosts, which may have the project in another place."""
    absolute = Path(path).absolute()
    return (absolute.relative_to(Path.cwd()) if absolute.is_relative_to(Path.cwd()) else absolute).as_posix()
