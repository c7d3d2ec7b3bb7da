"""The files in which each rank keeps its own state, on one disk. Such a file is whole, or does not exist."""

import json
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from pathlib import Path
from pickle import PicklingError
from typing import Any, BinaryIO
from zipfile import BadZipFile, ZipFile

import torch

from manyhands.runs.migrations import NewerFormatError, migrated, stamped
from manyhands.scripts.distribute.checkpoints.membership import RankFile
from manyhands.scripts.distribute.checkpoints.origins import Origin, SavedRun
from manyhands.scripts.distribute.checkpoints.replicas import State, with_replicas
from manyhands.utils.errors import UserError
from manyhands.utils.files.files import replacing

FindMismatch = Callable[[Mapping[str, Any], Path], str]
"""says why the present run cannot continue from the state in a file; empty if it can"""


def files_in(folder: Path) -> list[RankFile]:
    """List the files of all ranks in a folder, which need not exist."""
    paths = folder.iterdir() if folder.exists() else ()
    return sorted(file for path in paths if (file := RankFile.parse(path.name)))


@contextmanager
def writing(path: Path, rank: int) -> Iterator[BinaryIO]:
    """Write a file atomically. If the rank is killed, its next write in the folder replaces what is left."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path, path.with_name(f"rank-{rank}.partial")) as scratch, scratch.open("wb") as output:
        yield output


def write_state(folder: Path, file: RankFile, state: State) -> None:
    """Raises UserError if `read_state` could not read it."""
    with writing(folder / file.name, file.rank) as output:
        try:
            torch.save(stamped(state), output)
        except (AttributeError, TypeError, PicklingError) as error:
            raise UserError(
                f"run.save() cannot store this state ({error}): let state_dict() return tensors and plain values"
            ) from None
        output.flush()
        if unsafe := torch.serialization.get_unsafe_globals_in_checkpoint(output.name):
            raise UserError(
                f"run.load() could not read this state, because it has a {min(unsafe)}: let state_dict() return "
                "tensors and plain values, or allow it with torch.serialization.add_safe_globals before run.load()"
            )


def read_state(folder: Path, file: RankFile, ranks_per_worker: int) -> State:
    """Read a file in today's format. It may refer to tensors in the other files of its worker."""
    path, siblings = folder / file.name, file.of_worker(ranks_per_worker)
    state = migrated("rank file", _map(path), path)
    state |= {"run": migrated("script state", state["run"], path), "objects": state["objects"]}
    return with_replicas(state, cache(lambda position: _map(folder / siblings[position].name)))


def find_damage(folder: Path, file: RankFile, ranks_per_worker: int) -> str:
    """Say why `read_state` would fail, or give wrong numbers; empty if the files are sound."""
    try:
        for sibling in file.of_worker(ranks_per_worker):
            _check_sums(folder / sibling.name)
        read_state(folder, file, ranks_per_worker)
    except NewerFormatError:  # if it counted as damaged, the run would go on and delete it
        raise
    except KeyError:
        return "it is not from run.save()"
    except Exception as error:  # a damaged file can cause nearly any
        return type(error).__name__
    return ""


def read_labels(folder: Path, place: str = "", find_mismatch: FindMismatch = lambda *_: "") -> list[SavedRun]:
    """Read what each file says of its run, the newest last. Leave out a file if not even its name tells the run."""
    labels = []
    for file in files_in(folder):
        try:
            labels.append(_read_label(folder / file.name, file, find_mismatch))
        except Exception:  # whoever loads the file says what is wrong with it
            if file.run:
                origin = Origin(run=file.run, settings={})
                labels.append(SavedRun(origin=origin, step=0, saved=time.time(), name=file.name))
    return [replace(label, place=place) for label in labels]


def _read_label(path: Path, file: RankFile, find_mismatch: FindMismatch) -> SavedRun:
    state = _map(path)
    saved = state.get("saved") or path.stat().st_mtime
    origin = Origin(**state["origin"]) if file.run else _guess_origin(state, file, saved)
    step = state["run"]["workers"][file.rank]["numbers"]["sampler"]["drawn"]
    return SavedRun(origin=origin, step=step, saved=saved, name=file.name, mismatch=find_mismatch(state["run"], path))


def _guess_origin(state: State, file: RankFile, saved: float) -> Origin:
    """A file of 0.2.0 tells its run only if it has a copy of ``run.json``."""
    origin = Origin(run="0.2.0", settings={}, world=file.world, began=saved)
    if not (texts := state.get("history", {}).get("texts")):
        return origin
    record = json.loads(texts[0])
    settings = {"optimizer": record["specification"]["optimizer"]["name"], "lr": record["specification"]["lr"]}
    return replace(origin, run=f"0.2.0 {record['script']['run']}", settings=settings)


def _map(path: Path) -> State:
    """Open a file. Its tensors stay on the disk until they are used."""
    state: State = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    return state


def _check_sums(path: Path) -> None:
    """Raise BadZipFile if bytes of the file have changed, because ``torch.load`` would take them for weights."""
    with ZipFile(path) as archive:
        has_sums = any(part.CRC for part in archive.infolist())  # a script can switch them off
        if has_sums and (name := archive.testzip()):
            raise BadZipFile(name)
