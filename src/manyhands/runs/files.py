"""Reads the files of a run folder. Damaged content is reported and skipped. Nothing here imports torch."""

import json
import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

from manyhands.nodes.accounts.ledger import Ledger
from manyhands.runs.folder import HISTORY, RunFolder
from manyhands.runs.format import (
    ClientMetricsRecord,
    ClientsRow,
    EpisodeRecord,
    EvaluationRecord,
    LedgerRecord,
    OperationsRecord,
    PartitionRecord,
    SitesRecord,
    UnplayableRecord,
    WorkersRow,
)
from manyhands.runs.migrations import Kind, NewerFormatError, migrated
from manyhands.utils.bounds import Bounds
from manyhands.utils.config.json_files import Json, check_type, parse_json, read_json
from manyhands.utils.errors import UserError
from manyhands.utils.files.svg import is_picture
from manyhands.utils.machine.capacity import check_rows
from manyhands.utils.measures import MOST_CLASSES

_BASE64 = re.compile("[A-Za-z0-9+/]+=*")

BYTES = ("algorithmic", "wire", "measured")
"""the three ways to count a node's bytes"""
_QUANTITIES = (
    *("seconds", "epoch", "round", "samples", "bytes", "train_loss", "test_loss", "test_accuracy", "consensus"),
    *("worst_decile", "spread", "personal_accuracy", "personalisation_gain"),
)
"""columns of the history that are always present after reading"""
_COUNTED = ("seconds", "epoch", "round", "completed", "step", "exchange", "samples", "environment_steps", "bytes")
_SHARES = ("test_accuracy", "validation_accuracy", "worst_decile", "spread", "personal_accuracy")
_BOUNDS = dict.fromkeys((*_COUNTED, "consensus"), Bounds(least=0)) | dict.fromkeys(_SHARES, Bounds(least=0, most=1))
MOST_NAMED = 10
"""damaged lines of a file that a problem names"""
LAST_BYTES = 16_384
"""how much of the end of a history is searched for its last row"""
MOST_STATE_BYTES = 16_000_000
"""largest ``state.json`` of a checkpoint that is read; those of thousands of nodes are skipped"""


class NotWrittenYet(str):
    """A problem that is none while the run goes on, because some files are written only at its end."""


class IgnoredPart(str):
    """A problem with something that is there, but cannot be used."""


def read_history(file: Path, problems: list[str]) -> list[Json]:
    """The complete rows of the history; quantities that are missing or impossible are None.

    Raises UserError if the file is too large for this machine.
    """
    try:
        rows = _read_rows(file, history_row, problems)
    except OSError:
        problems.append(f"{file.name} is missing or cannot be read")
        return []
    if not rows:
        problems.append(NotWrittenYet(f"{file.name} has no evaluation yet"))
    return rows


def read_optional_rows(file: Path, convert: Callable[[Json], Json], problems: list[str]) -> list[Json]:
    """The complete rows of a file that not every run has, each passed through ``convert``."""
    try:
        return _read_rows(file, convert, problems)
    except FileNotFoundError:
        return []
    except OSError:
        problems.append(f"{file.name} cannot be read")
    except UserError:
        problems.append(IgnoredPart(f"{file.name} is too large for this machine and ignored"))
    return []


def _read_rows(file: Path, convert: Callable[[Json], Json], problems: list[str]) -> list[Json]:
    """The complete lines of a file; ``problems`` names the damaged ones."""
    check_rows(file)
    rows, damaged, impossible = [], [], []
    for number, line in enumerate(file.read_bytes().split(b"\n")[:-1], start=1):
        try:
            rows.append(row := convert(stored := parse_json(line)))
        except UserError:
            damaged.append(str(number))
            continue
        lost = [key for key, value in stored.items() if value is not None and row.get(key, value) is None]
        impossible += [f"{key:.40} cannot be {stored[key]!r:.30} in line {number}" for key in lost]
    if damaged:
        listed = ", ".join(damaged[:MOST_NAMED]) + _and_more(len(damaged) - MOST_NAMED)
        lines_are = f"lines {listed} are" if len(damaged) > 1 else f"line {listed} is"
        problems.append(IgnoredPart(f"{file.name}: {lines_are} damaged and ignored"))
    if impossible:
        these_are = f"this value{_and_more(len(impossible) - 1)} {'are' if len(impossible) > 1 else 'is'}"
        problems.append(IgnoredPart(f"{file.name}: {impossible[0]}; {these_are} ignored"))
    return rows


def _and_more(count: int) -> str:
    return f" and {count:,} more" if count > 0 else ""


def history_row(row: Json) -> Json:
    """A row with None for each known field that is missing, or has a value that it cannot have."""
    checked = {key: value if _is_possible(key, value) else None for key, value in row.items()}
    return checked | {key: checked.get(key) for key in _QUANTITIES}


def _is_possible(key: str, value: Any) -> bool:
    if key in ("figures", "logged"):
        return isinstance(value, dict)
    if key in _QUANTITIES or key in _BOUNDS or key.startswith(("test_", "validation_", "train_set_")):
        return finite(value) is not None and (key not in _BOUNDS or value in _BOUNDS[key])
    return True


def clients_row(row: Json) -> Json:
    """Check a row of ``clients.jsonl``; numbers that are not finite become None."""
    check_type(ClientsRow, row)
    per_client, per_rank = ("loss", "accuracy"), ("train_loss", "own_loss", "own_accuracy")
    ranks, clients = row["ranks"], len(row["loss"])
    known = {key: [finite(value) for value in row[key]] for key in (*per_client, *per_rank)}
    lengths = dict.fromkeys(per_client, clients) | dict.fromkeys(per_rank, len(ranks))
    _need(all(len(known[key]) == length for key, length in lengths.items()) and all(rank < clients for rank in ranks))
    return {"completed": row["completed"], "ranks": ranks, **known, **_on_training_set(row)}


def workers_row(row: Json) -> Json:
    """Check a row of ``workers.jsonl``; losses that are not finite numbers become None."""
    check_type(WorkersRow, row)
    losses = [finite(value) for value in row["train_loss"]]
    return {"completed": row["completed"], "train_loss": losses, **_on_training_set(row)}


def _on_training_set(row: Json) -> Json:
    return {
        key: [finite(value) for value in row[key]] for key in ("train_set_loss", "train_set_accuracy") if key in row
    }


def read_part(
    file: Path, check: Callable[[Json], object], problems: list[str], kind: Kind | None = None
) -> Json | None:
    """The content of another JSON file in the folder; None if it is missing or damaged, which ``problems`` says.

    ``kind``: that of a file with a format of its own.
    """
    if not file.exists():
        problems.append(NotWrittenYet(f"{file.name} is missing"))
        return None
    try:
        content: Json = read_json(file)
        content = migrated(kind, content, file) if kind else content
        check(content)
    except NewerFormatError as error:
        problems.append(error.describe_within(file.parent))
        return None
    except UserError:
        problems.append(IgnoredPart(f"{file.name} is damaged and ignored"))
        return None
    return content


def check_ledger(ledger: Json) -> None:
    """Raise UserError if something that reports read from a ledger is missing or wrong."""
    check_type(LedgerRecord, ledger)


def check_partition(partition: Json) -> None:
    """Raise UserError if something that reports read from ``partition.json`` is missing or wrong."""
    check_type(PartitionRecord, partition)
    workers = len(partition["counts"])
    _need_table(partition["counts"], workers, len(partition["classes"]))
    _need("test_samples" not in partition or len(partition["test_samples"]) == workers)
    images = partition.get("sample_images", ())
    _need(all(image["worker"] < workers and _BASE64.fullmatch(image["png"]) for image in images))


def check_evaluation(evaluation: Json) -> None:
    """Raise UserError if ``evaluation.json`` is damaged."""
    check_type(ClientMetricsRecord, evaluation)
    if "classes" not in evaluation:
        return
    check_type(EvaluationRecord, evaluation)
    classes = len(evaluation["classes"])
    _need(len(evaluation["per_class_accuracy"]) == classes)
    if classes <= MOST_CLASSES or "confusion" in evaluation:
        _need_table(evaluation.get("confusion", []), classes, classes)
    for pair in evaluation.get("confused", ()):
        _need(max(pair["true"], pair["predicted"]) < classes and all(map(_BASE64.fullmatch, pair["images"])))


def check_sites(sites: Json) -> None:
    """Raise UserError if something that reports read from ``sites.json`` is missing or wrong."""
    check_type(SitesRecord, sites)


def check_episode(episode: Json) -> None:
    """Raise UserError if something that reports read from ``episode.json`` is missing or wrong."""
    pictures = check_type(EpisodeRecord, episode)["pictures"]
    _need(bool(pictures) and all(map(is_picture, pictures)))


_OPERATIONS = {"compute": 3, "send": 3, "receive": 3, "ask": 2, "mean": 4, "end": 1}
"""the length of each, see `manyhands.clusters.simulated.operations`"""


def check_operations(content: Json) -> None:
    """Raise UserError if something that reports read from ``operations.json`` is missing or wrong."""
    if "unplayable" in content:
        check_type(UnplayableRecord, content)
        return
    for workers, recorded in check_type(OperationsRecord, content)["workers"].items():
        operations, programs = recorded["operations"], recorded["programs"]
        _need(all(one and len(one) == _OPERATIONS.get(str(one[0])) for one in operations))
        _need(0 < int(workers) <= len(recorded["nodes"]) and all(len(program) == 3 for program in programs))
        _need(max(recorded["nodes"]) < len(programs))
        _need(max(chain(*chain(*programs)), default=-1) < len(operations))
    try:
        json.dumps(content, allow_nan=False)  # for the page's script
    except ValueError:
        _need(False)


def _need(fits: bool) -> None:
    if not fits:
        raise UserError("its parts do not fit each other")


def _need_table(rows: Sequence[Any], height: int, width: int) -> None:
    _need(width > 0 and len(rows) == height and all(len(row) == width for row in rows))


def finite(value: Any) -> float | None:
    """The value if it is a finite number, else None."""
    return value if type(value) in (int, float) and value in Bounds() else None


def last_row(folder: Path) -> Json | None:
    """The last complete row of the history, also of a run that has not finished; None if there is none."""
    try:
        with (folder / HISTORY).open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - LAST_BYTES))
            lines = file.read().split(b"\n")
    except OSError:
        return None
    for line in reversed(lines[:-1]):  # what follows the last newline is empty or still being written
        with suppress(UserError):
            row: Json = parse_json(line)
            return row
    return None


def accounts_so_far(folder: Path, workers: int) -> list[Json]:
    """The nodes' accounts up to the last checkpoint, in the form of ``nodes`` in ``ledger.json``.

    Empty if there is no checkpoint. Nodes that have done nothing yet are missing, as in the checkpoint.
    """
    try:
        states = RunFolder(folder).checkpoints()
        file = states[-1] / "state.json"
        if file.stat().st_size > MOST_STATE_BYTES:
            return []
        nodes: dict[str, Any] = read_json(file)["nodes"]
        return [_account(int(rank), workers, numbers["ledger"]) for rank, numbers in nodes.items()]
    except OSError, IndexError, ValueError, TypeError, KeyError, AttributeError:
        return []  # there is none yet, or the next one is just replacing it


def _account(rank: int, workers: int, state: Json) -> Json:
    account = Ledger(**state).to_json()
    if any(finite(value) is None for value in account["seconds"].values()):
        raise ValueError("seconds")
    return {"rank": rank, "role": "worker" if rank < workers else "server"} | account
