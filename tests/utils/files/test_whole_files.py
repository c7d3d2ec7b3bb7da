"""A write that is cut leaves the old file, and one that ends leaves what a write in place would have left."""

import os
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest
import torch

from manyhands.utils.files import whole_files
from manyhands.utils.files.whole_files import SCRATCH, write_whole

KILLED = """
import os, sys
from manyhands.utils.files import whole_files

def write(path):
    with open(path, "w") as file:
        file.write("half")
    os._exit(1)

if sys.argv[2] == "hidden":
    whole_files._scratch_in = lambda folder, name, links: whole_files._hidden_scratch(folder, name)
whole_files.write_whole(sys.argv[1], write, links=sys.argv[3])
"""


@pytest.fixture(autouse=True, params=["nameless", "hidden"])
def scratch_kind(request, monkeypatch):
    """File servers, macOS and Windows have no nameless files."""

    def unsupported(*_):
        raise OSError

    if request.param == "hidden":
        monkeypatch.setattr(whole_files, "_nameless_scratch", unsupported)
    return request.param


@pytest.fixture
def file(tmp_path):
    (tmp_path / "last.pt").write_text("old")
    return tmp_path / "last.pt"


def save(path, write=lambda path: Path(path).write_text("new")):
    write_whole(str(path), write, links=None)


def fail_halfway(path):
    Path(path).write_text("half")
    raise RuntimeError("file write failed")


@pytest.mark.parametrize("name", ["last.pt", "last", "step.5.pth.tar", ".last.pt", "größe.pt", "größe/last.pt"])
def test_the_bytes_are_those_of_plain_torch(name, tmp_path):
    path, state = tmp_path / name, {"weight": torch.arange(5.0)}
    path.parent.mkdir(exist_ok=True)
    torch.save(state, path)
    expected, mode = path.read_bytes(), path.stat().st_mode
    for _ in ("over the old file", "as a new file"):
        save(path, lambda scratch: torch.save(state, scratch))
        assert (path.read_bytes(), path.stat().st_mode) == (expected, mode)
        assert list(path.parent.iterdir()) == [path]
        path.unlink()


def test_a_failed_write_leaves_the_old_file_and_no_new_one(file):
    for path in (file, file.with_name("next.pt")):
        with pytest.raises(RuntimeError, match=r"(?s)file write failed.*is unchanged"):
            save(path, fail_halfway)
    assert list(file.parent.iterdir()) == [file]
    assert file.read_text() == "old"


def test_a_search_for_checkpoints_finds_only_whole_ones(file):
    found = []
    save(file.with_name("next.pt"), lambda _: found.extend([*file.parent.rglob("*.pt"), *file.parent.glob("next*")]))
    assert found == [file]


@pytest.mark.slow
def test_kills_leave_the_old_file_and_do_not_pile_up(file, scratch_kind, tmp_path_factory):
    for _ in range(3):
        subprocess.run([sys.executable, "-c", KILLED, file, scratch_kind, tmp_path_factory.mktemp("links")])
    assert file.read_text() == "old"
    assert len(list(file.parent.iterdir())) <= 2
    save(file)
    assert list(file.parent.iterdir()) == [file]


def test_another_machines_scratch_stays_until_it_is_abandoned(file):
    in_use, abandoned = (file.with_name(f"{SCRATCH}elsewhere-99999999-{token}") for token in "ab")
    in_use.mkdir()
    abandoned.mkdir()
    os.utime(abandoned, (0, 0))
    save(file)
    assert set(file.parent.iterdir()) == {file, in_use}


def test_several_writers_leave_the_file_of_one(file):
    def write_around_another(path):
        with open(path, "w") as outer:
            outer.write("out")
            save(file, lambda path: Path(path).write_text("a longer inner one"))
            outer.write("er")

    save(file, write_around_another)
    assert file.read_text() == "outer"


@pytest.mark.unix
@pytest.mark.parametrize("is_dangling", [False, True])
def test_symbolic_links_stay(file, is_dangling):
    (file.parent / "links").mkdir()
    first, second = file.parent / "links/first", file.with_name("second")
    first.symlink_to("../second")
    second.symlink_to(file.name)
    if is_dangling:
        file.unlink()
    save(first)
    assert (first.is_symlink(), second.is_symlink(), file.read_text()) == (True, True, "new")


def test_all_hard_links_get_the_new_content_or_none(file):
    os.link(file, other := file.with_name("other"))
    with pytest.raises(RuntimeError):
        save(file, fail_halfway)
    assert other.read_text() == "old"
    save(file)
    assert other.read_text() == "new"


@pytest.mark.unix
def test_rights_and_owner_stay(file):
    file.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(file, 1234, 5678)
    old = file.stat()
    save(file)
    new = file.stat()
    assert (new.st_mode, new.st_uid, new.st_gid) == (old.st_mode, old.st_uid, old.st_gid)
    assert new.st_ino != old.st_ino


@pytest.mark.unix
def test_an_open_file_shows_the_new_content(file):
    with tempfile.NamedTemporaryFile(dir=file.parent) as empty, file.open("rb") as filled:
        for opened in (empty, filled):
            save(opened.name)
            assert opened.read() == b"new"


@pytest.mark.unix
def test_devices_pipes_and_descriptors_are_written_directly(file):
    os.mkfifo(pipe := file.with_name("pipe"))
    writer = threading.Thread(target=save, args=[pipe])
    writer.start()
    assert pipe.read_text() == "new"
    writer.join()
    with file.open("rb+") as opened:
        paths, written = [os.devnull, f"/dev/fd/{opened.fileno()}"], []
        for path in paths:
            save(path, written.append)
    assert written == paths


def test_a_bad_path_gets_the_writers_own_error(tmp_path):
    with pytest.raises(RuntimeError, match=r"Parent directory .*missing does not exist"):
        save(tmp_path / "missing/last.pt", lambda path: torch.save(1, path))


@pytest.mark.parametrize("refused", ["_scratch_in", "when_closed"])
def test_a_folder_that_allows_no_new_file_or_no_renaming_gets_a_write_in_place(file, refused, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(whole_files, refused, refuse)
    save(file)
    assert [path.read_text() for path in file.parent.iterdir()] == ["new"]
