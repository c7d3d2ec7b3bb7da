"""Copies a run's state and results before it trains for longer."""

import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from manyhands.runs.client_models import CLIENT_MODELS
from manyhands.runs.folder import (
    CLIENTS,
    EARLY,
    EPISODE,
    HISTORY,
    INPUTS,
    OPERATIONS,
    ORDER,
    RECOGNISED,
    SHORTER,
    WORKERS,
    RunFolder,
    disk_errors,
)
from manyhands.runs.saved_model import BESIDE_THE_WEIGHTS
from manyhands.utils.config.json_files import Json
from manyhands.utils.files.files import share_if_possible

_STATE = ("partition.json", RECOGNISED, INPUTS, HISTORY, EARLY, ORDER, CLIENTS, WORKERS, "checkpoints/[0-9]*/*")
_RESULTS = (
    *("ledger.json", "trace.json", "evaluation.json", OPERATIONS, EPISODE),
    *("model.safetensors", "model.pth", f"{CLIENT_MODELS}/*", *BESIDE_THE_WEIGHTS),
    *("report.html", "report.pdf", "figures/*", "tables/*", "events.out.tfevents.manyhands"),
)


def copy_state(run: RunFolder, target: Path, record: Json) -> None:
    """Copy what a run needs to go on into a new folder, whose ``run.json`` is the ``record``."""
    with disk_errors(target):
        _copy(_files(run, _STATE), run.path, target)
    RunFolder(target).write_json("run.json", record)


def keep_shorter(run: RunFolder, target: Path, record: Json) -> None:
    """Like `copy_state`, with the results too. The copy appears whole or not at all."""
    scratch = target.with_name(".new")
    with disk_errors(run.path):
        shutil.rmtree(scratch, ignore_errors=True)
        _copy(_files(run, _RESULTS), run.path, scratch)
        copy_state(run, scratch, record)
        shutil.rmtree(target, ignore_errors=True)  # of a command that was killed before it changed the run
        scratch.rename(target)


def are_of_one_run(first: str, second: str) -> bool:
    """Whether two values of ``--pretrained`` name the same run, perhaps at different lengths."""
    first, second = (re.sub(rf"/{SHORTER}/\d+-[a-z]+", "", Path(path).as_posix()) for path in (first, second))
    return first == second


def remove_results(run: RunFolder) -> None:
    """Delete the model, the evaluation and the reports, and the folders that this leaves empty."""
    files = _files(run, _RESULTS)
    run.remove(files)
    folders = {run.path / folder for file in files for folder in file.relative_to(run.path).parents[:-1]}
    for folder in sorted(folders, reverse=True):
        if not any(folder.iterdir()):
            run.remove([folder])


def forget_shorter_checkpoints(run: RunFolder) -> None:
    """Free the space of the shorter runs' checkpoints, once the longer run has finished."""
    for checkpoints in run.path.glob(f"{SHORTER}/*/checkpoints"):
        shutil.rmtree(checkpoints, ignore_errors=True)


def _files(run: RunFolder, patterns: Iterable[str]) -> list[Path]:
    """Return the run's own files that match, and none of another run inside its folder."""
    others = {run.path / SHORTER, *(record.parent for record in run.path.glob("*/**/run.json"))}
    files = {file for pattern in patterns for file in run.path.glob(pattern) if file.is_file()}
    return sorted(file for file in files if others.isdisjoint(file.parents))


def _copy(files: Iterable[Path], source: Path, target: Path) -> None:
    for file in files:
        copy = target / file.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if not (file.suffix == ".safetensors" and share_if_possible(file, copy)):
            shutil.copyfile(file, copy)
