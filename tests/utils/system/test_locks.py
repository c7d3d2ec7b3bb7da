"""A folder has one owner, whatever the locks of its file system do."""

import errno
import os
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from manyhands.utils.errors import BusyError
from manyhands.utils.system import locks

OWNER = """
import os, socket, sys
from pathlib import Path
from manyhands.utils.system import locks

folder, host, reach = sys.argv[1:]
os.getpid, socket.gethostname, locks.RENEWAL = lambda: 1, lambda: host, 0.01
if reach == "nobody":
    locks._try_lock = lambda handle, shared=False: True
with locks.locked(Path(folder)):
    print(flush=True)
    input()
"""
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="it needs /proc and Linux's locks")


def owner(folder: Path, host: str, reach: str) -> subprocess.Popen[bytes]:
    """Another command, which has the folder by now. ``reach``: whom its locks keep out."""
    command = [sys.executable, "-c", OWNER, str(folder), host, reach]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdout
    assert process.stdout.readline()
    return process


def lock_with(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any) -> None:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(os, "getpid", lambda: 1)
    if kind == "flock, as on macOS":
        monkeypatch.delattr("fcntl.F_OFD_SETLK")
        monkeypatch.setattr(locks, "_process", lambda: "")
    elif kind == "no module":
        monkeypatch.setitem(sys.modules, "fcntl", None)
    elif kind != "locks":
        for name in ("fcntl.fcntl", "fcntl.flock"):
            monkeypatch.setattr(name, refuse if kind == "an error" else lambda *_: None)


@pytest.mark.parametrize(
    "kind",
    [
        "locks",
        *(pytest.param(kind, marks=on_linux) for kind in ("flock, as on macOS", "nothing", "an error", "no module")),
    ],
)
def test_of_commands_that_begin_at_once_exactly_one_gets_the_folder(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock_with(kind, monkeypatch)
    together = threading.Barrier(4)

    def compete(folder: Path) -> bool:
        together.wait()
        try:
            with locks.locked(folder) as claim:
                together.wait()
                return claim.exists() and locks.is_locked(folder)
        except BusyError:
            together.wait()
            return False

    with ThreadPoolExecutor(4) as threads:
        for folder in (tmp_path / str(number) for number in range(5)):
            assert sorted(threads.map(compete, [folder] * 4)) == [False, False, False, True]
            assert not os.listdir(folder)


@pytest.mark.slow
@pytest.mark.parametrize("reach", ["all", pytest.param("nobody", marks=on_linux)])
def test_on_its_host_the_folder_of_a_killed_command_is_free_at_once(
    reach: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock_with("locks" if reach == "all" else "nothing", monkeypatch)
    monkeypatch.setattr(locks, "_is_renewed", lambda *_: pytest.fail("it waits"))
    with owner(tmp_path, socket.gethostname(), reach) as other:
        assert locks.is_locked(tmp_path)
        with pytest.raises(BusyError, match=r"^another command is working on"), locks.locked(tmp_path):
            pass
        other.kill()
    assert not locks.is_locked(tmp_path)
    with locks.locked(tmp_path) as claim:
        assert list(tmp_path.iterdir()) == [claim]


@pytest.mark.slow
def test_another_host_has_the_folder_while_it_renews_its_claim(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "LEASE", 1000)
    with owner(tmp_path, "node7", "nobody") as other:
        with pytest.raises(BusyError, match=r"^another command on node7 is working on"), locks.locked(tmp_path):
            pass
        other.kill()
    assert locks.is_locked(tmp_path), "nobody can know yet that it has died"
    os.utime(next(tmp_path.iterdir()), (0, time.time() - 1001))
    assert not locks.is_locked(tmp_path)
    monkeypatch.setattr(locks, "RENEWAL", 0.01)
    with locks.locked(tmp_path) as claim:
        assert list(tmp_path.iterdir()) == [claim]
