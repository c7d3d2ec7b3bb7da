"""How other processes start and end."""

import multiprocessing
import os
import signal
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from multiprocessing import connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

if TYPE_CHECKING:
    from multiprocessing.context import ForkContext, ForkServerContext, SpawnContext  # Windows has only the last

    import psutil

MOST_PIPES = 60
"""that Windows can wait for at once"""
_SET_CHILD_SUBREAPER = 36
"""from <linux/prctl.h>"""
_starts_copies = ContextVar("starts_copies", default=False)


def starter(imported: list[str]) -> "ForkContext | ForkServerContext | SpawnContext":
    """What starts worker processes. On Linux they are copies of a server process that has ``imported`` these modules.

    The server starts with the first process and ends with the program. Windows cannot copy a process, and the libraries
    of macOS cannot be used in a copy. There, each process imports the modules itself.
    """
    if sys.platform != "linux":
        return multiprocessing.get_context("spawn")
    if _starts_copies.get():
        return fork_context()
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(imported)
    return context


def fork_context() -> "ForkContext":
    """What starts copies of this process, on Linux."""
    from manyhands.utils.processes.copying import Copying

    return Copying()


@contextmanager
def starting_copies(begin: Callable[[], None]) -> Iterator[None]:
    """In this block, `starter` copies this process on Linux. That saves the server's import of torch.

    Each copy calls ``begin`` first. Python cannot undo that at the end of the block.
    """
    if sys.platform == "linux":
        os.register_at_fork(after_in_child=begin)
    earlier = _starts_copies.set(True)
    try:
        yield
    finally:
        _starts_copies.reset(earlier)


def end_with_parent() -> None:
    """End this process when the one that has started it ends, even if that one is killed."""
    parent = multiprocessing.parent_process()
    assert parent is not None

    def watch() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


def wait_for_any(pipes: Sequence[connection.Connection], seconds: float) -> None:
    """Wait for so many seconds at most; less if there is something to read in one of the pipes."""
    connection.wait(pipes[:MOST_PIPES] if sys.platform == "win32" else pipes, seconds)


def is_computing(process: BaseProcess) -> bool:
    """Whether it runs, or waits for a core or a disk. Outside Linux, nearly all do that are not stopped."""
    import psutil

    try:
        return psutil.Process(process.pid).status() in (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)
    except psutil.Error:
        return False


def condition_of(pid: int) -> Literal["runs", "stopped", "ended"]:
    """Tell whether a process has ended, or a signal or a debugger has stopped it."""
    import psutil

    try:
        status = psutil.Process(pid).status()
    except psutil.Error:
        return "ended"
    if status in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP):
        return "stopped"
    return "ended" if status == psutil.STATUS_ZOMBIE else "runs"


def writable_files(pid: int) -> dict[str, bool]:
    """Return the files on disks that a process has open for writing, and whether also for reading. Only Linux tells.

    Unlike psutil's list, this has files without a name, but not standard output and standard error.
    """
    files = {}
    with suppress(OSError):  # the process has ended
        for link in list(Path(f"/proc/{pid}/fd").iterdir()):
            with suppress(OSError):  # it has closed the file
                mode, path = link.lstat().st_mode, os.readlink(link)
                is_on_disk = link.is_file() and os.path.dirname(path) != "/dev/shm" and not path.startswith("/memfd:")
                if int(link.name) > 2 and mode & stat.S_IWUSR and is_on_disk:
                    files[path] = bool(mode & stat.S_IRUSR)
    return files


def end_with_children(process: subprocess.Popen[bytes]) -> None:
    """End a process and all that it has started, on a system without process groups."""
    import psutil

    with suppress(psutil.Error):
        for child in psutil.Process(process.pid).children(recursive=True) if process.poll() is None else ():
            with suppress(psutil.Error):
                child.terminate()
    process.terminate()


def start_apart(command: Sequence[str], environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
    """Start a command with three pipes, and without this terminal or its Ctrl-C. `end_group` ends it."""
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment, start_new_session=True)


def end_group(process: subprocess.Popen[bytes], *, kills: bool = False) -> None:
    """End a process of `start_apart`, with all that it has started. Unless this ``kills``, it only asks them to."""
    if sys.platform == "win32":
        end_with_children(process)
    elif process.poll() is None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL if kills else signal.SIGTERM)


def wait_and_end_group(process: subprocess.Popen[bytes]) -> int:
    """Return the exit code of a process of `start_apart`, and ask those that it leaves behind to end."""
    status = process.wait()
    if sys.platform != "win32":
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGTERM)
    return status


def ask_to_end(process: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM without polling the process, for which `wait_among_orphans` may be waiting."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGTERM)


def adopt_orphans() -> None:
    """Keep all descendants below this process, even those whose parent ends. Only Linux can do that."""
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def wait_among_orphans(child: subprocess.Popen[bytes]) -> None:
    """Wait for the end of a child. Adopted processes that end meanwhile do not stay as zombies."""
    while child.returncode is None:
        pid, status = os.waitpid(-1, 0)
        if pid == child.pid:
            child.returncode = os.waitstatus_to_exitcode(status)


def end_descendants(seconds: float) -> None:
    """Ask all processes below this one to end, and kill those that are left after so many seconds."""
    import psutil

    descendants = psutil.Process().children(recursive=True)
    for process in descendants:
        with suppress(psutil.Error):
            process.terminate()
    psutil.wait_procs(descendants, seconds)
    while killed := kill_descendants():  # one may just have started another
        if psutil.wait_procs(killed, seconds)[1]:
            return


def kill_descendants(pid: int | None = None) -> list["psutil.Process"]:
    """Kill all processes below one, by default this one, as far as that is allowed. Return them."""
    import psutil

    killed = []
    with suppress(psutil.NoSuchProcess):
        for process in psutil.Process(pid).children(recursive=True):
            with suppress(psutil.Error):
                process.kill()
                killed.append(process)
    return killed


class RunningModule(NamedTuple):
    pid: int
    arguments: list[str]
    folder: str


def others_running(module: str) -> list[RunningModule]:
    """Return this user's other processes that ``python -m`` has started with this module."""
    import psutil

    others, user = [], psutil.Process().username()
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            words = process.cmdline()
            if module in words and process.pid != os.getpid() and process.username() == user:
                others.append(RunningModule(process.pid, words[words.index(module) + 1 :], process.cwd()))
    return others


def cause_of_end(code: int | None) -> str:
    """An exit code of `multiprocessing` in words."""
    if code is not None and code < 0:
        with suppress(ValueError):  # real-time signals have no names
            return f"killed by {signal.Signals(-code).name}"
    return f"exit status {code}"


class Background:
    """A command that runs without a terminal, so that Ctrl-C in ours does not reach it. Its output is kept."""

    def __init__(self, words: Sequence[str]) -> None:
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 - it stays open as long as this object
        apart: dict[str, Any]
        if sys.platform == "win32":
            apart = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
        else:
            apart = {"process_group": 0}
        self._process: subprocess.Popen[bytes] = subprocess.Popen(
            words, stdin=subprocess.DEVNULL, stdout=self._output, stderr=subprocess.STDOUT, **apart
        )

    @property
    def status(self) -> int | None:
        """The exit status of the process; None while it runs."""
        return self._process.poll()

    def last_output(self, most: int) -> str:
        """So many bytes at the end of what it has written. This does not move the place at which it writes."""
        start = max(0, os.fstat(self._output.fileno()).st_size - most)
        if sys.platform == "win32":  # there, the file has a name, and can be opened again as a temporary one
            with open(self._output.name, "rb", opener=lambda name, how: os.open(name, how | os.O_TEMPORARY)) as file:
                file.seek(start)
                content = file.read(most)
        else:
            content = os.pread(self._output.fileno(), most, start)
        return content.decode(errors="replace")

    def interrupt(self) -> None:
        """Interrupt the process, as Ctrl-C in its own terminal would."""
        if sys.platform == "win32":
            try:
                self._process.send_signal(signal.CTRL_BREAK_EVENT)
            except OSError:  # this program has no console
                self._kill()
        else:
            with suppress(ProcessLookupError, PermissionError):  # macOS raises the second if it has just ended
                os.killpg(self._process.pid, signal.SIGINT)

    def finish(self, seconds: float) -> None:
        """Wait for its end. After so many seconds, kill it and all processes that it has started."""
        try:
            self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            self._kill()
            self._process.wait()

    def _kill(self) -> None:
        import psutil

        with suppress(psutil.Error):
            first = psutil.Process(self._process.pid)
            with suppress(psutil.Error):
                first.suspend()  # so that it starts no more processes. On Windows, a venv's Python starts the real one
            for process in [first, *first.children(recursive=True)]:
                with suppress(psutil.Error):
                    process.kill()
