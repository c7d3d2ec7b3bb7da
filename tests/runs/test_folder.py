"""A run's folder is never half-written."""

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from manyhands.runs.folder import RunFolder, disk_errors, new_run_path
from manyhands.runs.format import FORMAT
from manyhands.utils.errors import BusyError, RunError, UserError
from manyhands.utils.limits import FILE_SIZE
from manyhands.utils.machine import capacity

SPECIFICATION = {"task": "mnist", "strategy": {"name": "gossip"}, "cluster": {"name": "simulated"}, "workers": 2}
RECORD = {"format": FORMAT, "status": "running", "specification": SPECIFICATION}
TAKEN_OVER = pytest.mark.skipif(sys.platform == "win32", reason="Windows lets nobody delete the open file of a lock")


@pytest.fixture
def folder(tmp_path: Path) -> RunFolder:
    return RunFolder.create(tmp_path / "run", {"run.json": RECORD})


def files(folder: RunFolder) -> set[str]:
    return {path.relative_to(folder.path).as_posix() for path in folder.path.rglob("*") if path.is_file()}


def test_a_new_folder_has_its_files(folder: RunFolder) -> None:
    assert files(folder) == {"run.json"}
    assert folder.read_run() == RECORD


def test_an_empty_folder_may_be_used_and_another_not(tmp_path: Path) -> None:
    RunFolder.create(tmp_path, {})
    (tmp_path / "file").write_text("mine")
    with pytest.raises(UserError, match="is not empty: choose another --out"):
        RunFolder.create(tmp_path, {"run.json": {}})
    assert os.listdir(tmp_path) == ["file"]


def test_a_folder_that_cannot_have_all_its_files_has_none(tmp_path: Path) -> None:
    with pytest.raises(TypeError):
        RunFolder.create(tmp_path / "run", {"run.json": {}, "partition.json": object()})
    assert not (tmp_path / "run").exists()


def test_a_file_is_replaced_whole_or_not_at_all(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(_: int) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fsync", broken)
    with pytest.raises(RunError, match="Input/output error"):
        folder.update_run(status="finished")
    assert folder.read_run()["status"] == "running"
    assert files(folder) == {"run.json"}


def test_writers_with_one_process_number_do_not_collide(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each container counts from 1. The second writer even takes the lock, while the first is in the middle."""

    def meanwhile(_: int) -> None:
        monkeypatch.setattr(os, "fsync", lambda _: None)
        other = RunFolder(folder.path)
        other.write_bytes("study.json", b"second")
        with other.locked():
            other.write_bytes("study.json", b"third")

    monkeypatch.setattr(os, "fsync", meanwhile)
    folder.write_bytes("study.json", b"first")
    assert (folder.path / "study.json").read_bytes() == b"first"


@TAKEN_OVER
def test_a_command_that_has_lost_its_lock_changes_nothing(folder: RunFolder) -> None:
    changes = [
        lambda: folder.fill({}),
        lambda: folder.update_run(status="failed"),
        lambda: folder.append_row("history.jsonl", {}),
        lambda: folder.cut_rows("history.jsonl", 0),
        lambda: folder.write_checkpoint({"completed": 1}, [b"late"]),
        lambda: folder.set_aside(folder.path / "run.json"),
        folder.clear,
    ]
    with folder.locked():
        folder.append_row("history.jsonl", {"completed": 0})
        next(folder.path.glob("*.lock")).unlink()  # as another command does that takes over
        before = {name: (folder.path / name).read_bytes() for name in files(folder)}
        for change in changes:
            with pytest.raises(BusyError, match="another command has taken over"):
                change()
        folder.discard()
    assert {name: (folder.path / name).read_bytes() for name in files(folder)} == before


@TAKEN_OVER
@pytest.mark.parametrize("replaced", [1, 2, 3], ids=["tensors", "state", "checkpoint"])
def test_a_command_that_stands_still_in_a_checkpoint_leaves_those_of_the_next_owner(
    replaced: int, folder: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after Ctrl-Z on another host, when it has just ``replaced`` so many files."""
    replace, done = os.replace, []

    def stand_still(source: Path, target: Path) -> None:
        replace(source, target)
        done.append(target)
        if len(done) == replaced:
            monkeypatch.setattr(os, "replace", replace)
            next(folder.path.glob("*.lock")).unlink()
            with (other := RunFolder(folder.path)).locked():
                for completed in (2, 3):
                    other.write_checkpoint({"completed": completed}, [b"theirs"])

    monkeypatch.setattr(os, "replace", stand_still)
    with folder.locked(), pytest.raises(BusyError, match="another command has taken over"):
        folder.write_checkpoint({"completed": 2}, [b"late"])
    assert [(path / "tensors.safetensors").read_bytes() for path in folder.checkpoints()] == [b"theirs"] * 2


def test_rows_are_read_up_to_the_last_whole_one(folder: RunFolder) -> None:
    assert folder.read_rows("order.jsonl") == []
    for number in range(3):
        folder.append_row("order.jsonl", {"completed": number})
    with (folder.path / "order.jsonl").open("a") as file:
        file.write('{"completed": 3')
    assert folder.read_rows("order.jsonl") == [{"completed": number} for number in range(3)]
    folder.cut_rows("order.jsonl", 2)
    assert (folder.path / "order.jsonl").read_text() == '{"completed": 0}\n{"completed": 1}\n'


def test_limits_do_not_keep_a_run_from_resuming(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(3):
        folder.append_row("clients.jsonl", {"completed": number})
    folder.write_checkpoint({"completed": 1}, [b"x"])
    monkeypatch.setitem(vars(FILE_SIZE), "most", 0)
    monkeypatch.setattr(capacity, "memory_gib", lambda: 1e-9)
    folder.cut_rows("clients.jsonl", 2)
    assert (folder.path / "clients.jsonl").read_text() == '{"completed": 0}\n{"completed": 1}\n'
    assert newest(folder) == ({"format": FORMAT, "completed": 1}, b"x")


def test_a_damaged_row_is_an_error(folder: RunFolder) -> None:
    (folder.path / "history.jsonl").write_text('{"completed"\n{"completed": 1}\n')
    with pytest.raises(UserError, match=r"history\.jsonl is damaged"):
        folder.read_history()


def newest(folder: RunFolder) -> tuple[dict[str, object], bytes]:
    state, tensors = next(folder.read_checkpoints())
    return state, tensors.read_bytes()


def test_the_last_two_checkpoints_are_kept(folder: RunFolder) -> None:
    for completed in (1, 2, 10):
        folder.write_checkpoint({"completed": completed}, [bytes([completed])])
        assert newest(folder) == ({"format": FORMAT, "completed": completed}, bytes([completed]))
    folder.write_checkpoint({"completed": 10, "again": True}, [b"x"])
    assert newest(folder) == ({"format": FORMAT, "completed": 10, "again": True}, b"x")
    assert [path.name for path in folder.checkpoints()] == ["000002", "000010"]
    assert len(files(folder)) == 5


@pytest.mark.parametrize("file", ["state.json", "tensors.safetensors"])
def test_one_wrong_bit_is_noticed_and_the_checkpoint_before_is_read(file: str, folder: RunFolder) -> None:
    for completed in (1, 2):
        folder.write_checkpoint({"completed": completed, "more": [0.5]}, [bytes(100)])
    path = folder.path / "checkpoints" / "000002" / file
    content = path.read_bytes()
    for bit in range(0, 8 * len(content), 7):
        wrong = bytearray(content)
        wrong[bit // 8] ^= 1 << bit % 8
        path.write_bytes(wrong)
        assert [state["completed"] for state, _ in folder.read_checkpoints()] == [1]


def test_a_checkpoint_that_fails_leaves_the_one_before(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    folder.write_checkpoint({"completed": 1}, [b"good"])
    calls = []

    def second_fails(_: int) -> None:
        calls.append(1)
        if len(calls) == 2:
            raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", second_fails)
    with pytest.raises(RunError, match="free some space"):
        folder.write_checkpoint({"completed": 2}, [b"better"])
    assert newest(folder) == ({"format": FORMAT, "completed": 1}, b"good")
    assert [path.name for path in (folder.path / "checkpoints").iterdir()] == ["000001"]


def test_what_was_being_written_when_the_machine_died_is_no_checkpoint(folder: RunFolder) -> None:
    folder.write_checkpoint({"completed": 1}, [b"good"])
    (folder.path / "checkpoints" / ".000002.new").mkdir()
    assert newest(folder) == ({"format": FORMAT, "completed": 1}, b"good")
    folder.write_checkpoint({"completed": 2}, [b"better"])
    assert newest(folder) == ({"format": FORMAT, "completed": 2}, b"better")


def test_no_checkpoint(folder: RunFolder) -> None:
    assert folder.checkpoints() == list(folder.read_checkpoints()) == []


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, r"run\.json is missing: .* is not the folder of a run"),
        ("{", r"run\.json is damaged"),
        ("[1]", r"run\.json is damaged"),
        ('{"format": "1"}', r"run\.json is damaged"),
        (
            json.dumps({"format": FORMAT + 1}),
            f"reads formats up to {FORMAT}",
        ),
    ],
)
def test_a_run_json_that_cannot_be_used(folder: RunFolder, content: str | None, message: str) -> None:
    path = folder.path / "run.json"
    path.unlink() if content is None else path.write_text(content)
    with pytest.raises(UserError, match=message):
        folder.read_run()


def test_new_paths_differ_even_within_a_second(tmp_path: Path) -> None:
    paths: set[Path] = set()
    for _ in range(5):
        path = new_run_path(tmp_path, "gossip")
        path.mkdir()
        paths.add(path)
    assert len(paths) == 5
    assert all("gossip" in path.name for path in paths)


@pytest.mark.parametrize(
    ("error", "kind", "words"),
    [
        (PermissionError(13, "Permission denied"), UserError, "choose a writeable folder for --out"),
        (NotADirectoryError(20, "Not a directory"), UserError, "choose a writeable folder for --out"),
        (OSError(30, "Read-only file system"), UserError, "choose a writeable folder for --out"),
        (OSError(28, "No space left on device"), RunError, "free some space or choose another folder for --out"),
    ],
)
def test_errors_of_the_file_system_give_one_line(error: OSError, kind: Any, words: str) -> None:
    with pytest.raises(kind) as caught, disk_errors(Path("runs/x")):
        raise error
    assert str(caught.value) == f"cannot write to {Path('runs/x')} ({error.strerror}): {words}"
