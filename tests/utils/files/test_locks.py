"""A folder has one owner, on one host or on several."""

import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import filelock
import psutil
import pytest

from manyhands.utils.errors import BusyError
from manyhands.utils.files import locks

HOST = socket.gethostname()
OWNER = """
import os, socket, sys
from pathlib import Path
from manyhands.utils.files import locks

folder, host, lease = sys.argv[1:]
if host != socket.gethostname():
    os.getpid, socket.gethostname = lambda: 1, lambda: host
locks.RENEWAL, locks.LEASE = 0.01, float(lease)
with locks.locked(Path(folder)):
    print(flush=True)
    input()
"""


def owner(folder: Path, host: str = HOST) -> subprocess.Popen[bytes]:
    """Another command, which has the folder by now."""
    command = [sys.executable, "-c", OWNER, str(folder), host, str(locks.LEASE)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdout
    assert process.stdout.readline()
    return process


def assert_busy(folder: Path) -> None:
    assert locks.is_locked(folder)
    with pytest.raises(BusyError, match=r"^another command is working on"), locks.locked(folder):
        pass


def assert_free(folder: Path) -> None:
    with locks.locked(folder) as claim:
        assert list(folder.iterdir()) == [claim.file]
    assert not list(folder.iterdir())


@pytest.fixture
def short_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "RENEWAL", 0.01)
    monkeypatch.setattr(locks, "LEASE", 0.1)


def test_of_commands_that_begin_at_once_exactly_one_gets_the_folder(tmp_path: Path) -> None:
    together = threading.Barrier(4)

    def compete(folder: Path) -> bool:
        together.wait()
        try:
            with locks.locked(folder) as claim:
                together.wait()
                return not claim.is_lost() and locks.is_locked(folder)
        except BusyError:
            together.wait()
            return False

    with ThreadPoolExecutor(4) as threads:
        for folder in (tmp_path / str(number) for number in range(5)):
            assert sorted(threads.map(compete, [folder] * 4)) == [False, False, False, True]
            assert not os.listdir(folder)


@pytest.mark.slow
@pytest.mark.parametrize("is_asked_first", [False, True])
def test_on_its_host_the_folder_of_a_killed_command_is_free_at_once(
    is_asked_first: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "LEASE", 10_000)
    with owner(tmp_path) as other:
        assert_busy(tmp_path)
        other.kill()
    assert not (is_asked_first and locks.is_locked(tmp_path))
    assert_free(tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("short_lease")
def test_on_its_host_a_suspended_command_keeps_its_folder(tmp_path: Path) -> None:
    with owner(tmp_path) as other:
        try:
            psutil.Process(other.pid).suspend()
            os.utime(next(tmp_path.iterdir()), (1, 1))
            assert_busy(tmp_path)
        finally:
            other.kill()


@pytest.mark.slow
def test_another_host_has_the_folder_while_it_renews_its_lease(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "LEASE", 10_000)
    with owner(tmp_path, "node7") as other:
        assert_busy(tmp_path)
        other.kill()
    assert locks.is_locked(tmp_path), "nobody can know yet that it has died"
    os.utime(next(tmp_path.iterdir()), (0, time.time() - 10_001))
    assert not locks.is_locked(tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("short_lease")
@pytest.mark.parametrize("was_written", [True, False])
def test_the_lease_of_a_host_that_has_died_ends(
    was_written: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with owner(tmp_path, "node7") as other:
        other.kill()
    if not was_written:
        next(tmp_path.iterdir()).write_bytes(b"")
    assert_free(tmp_path)
    assert "seems to have died" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.usefixtures("short_lease")
@pytest.mark.parametrize("host", [HOST, "node7"], ids=["this host", "another host"])
def test_it_also_ends_on_a_file_system_that_cannot_swap_files(
    host: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert filelock.SoftFileLease  # this loads its modules
    for name, module in list(sys.modules.items()):
        if name.startswith("filelock") and "exchange_names" in vars(module):
            monkeypatch.setattr(module, "exchange_names", lambda *_: False)
    with owner(tmp_path, host) as other:
        other.kill()
    assert_free(tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("short_lease")
def test_a_copy_of_a_busy_folder_becomes_free(tmp_path: Path) -> None:
    with locks.locked(tmp_path / "busy") as claim:
        assert_free(shutil.copytree(tmp_path / "busy", tmp_path / "copy"))
        assert not claim.is_lost()


def test_the_files_of_earlier_releases_lock_nothing(tmp_path: Path) -> None:
    for name in (".lock", ".lock+node7+1a2b+0.1.2.3+0a1b2c"):
        (tmp_path / name).touch()
    assert not locks.is_locked(tmp_path)
    with locks.locked(tmp_path):
        assert list(map(locks.is_claim, os.listdir(tmp_path))) == [True] * 3


def test_a_suspended_owner_lives_even_if_it_is_another_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def hidden(_: psutil.Process) -> None:
        raise psutil.AccessDenied

    monkeypatch.setattr(locks, "RENEWAL", 1e-6)  # no renewal is recent enough
    with owner(tmp_path) as process:
        try:
            psutil.Process(process.pid).suspend()
            assert locks.has_living_owner(tmp_path)
            monkeypatch.setattr(psutil.Process, "open_files", hidden)
            assert locks.has_living_owner(tmp_path)
        finally:
            process.kill()
    assert not locks.has_living_owner(tmp_path)
