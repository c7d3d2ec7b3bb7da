"""Makes Linux look like Windows or macOS to manyhands, in every Python that has this folder in its PYTHONPATH.

PRETEND is ``win32`` or ``darwin``. The modules of manyhands then import stand-ins for ``sys``, ``os`` and others. These
lack what that system lacks, according to Python's documentation. Libraries still get the real modules.

Windows also has its rules for files in the working directory, its encoding, and its coarse clock.
"""

import builtins
import errno
import fcntl
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import warnings
from contextlib import suppress
from types import ModuleType, SimpleNamespace
from typing import Any

SYSTEM = os.environ.get("PRETEND", "linux")
ONLY_LINUX = {"os": "sched_.*|unshare|setns|memfd_create|posix_fadvise|posix_fallocate|fdatasync", "fcntl": "F_OFD_.*"}
ONLY_UNIX = {
    "os": "fork|killpg|set[ps].*id|setpgrp|gete?[ug]id|getpg.*|p(read|write)|sysconf|uname|nice|mkfifo"
    "|statvfs|wait[34]?|fchmod|getloadavg|register_at_fork|O_(CLOEXEC|NOFOLLOW|NONBLOCK|DIRECTORY)",
    "signal": "SIG(ALRM|KILL|HUP|STOP|CONT|PIPE|QUIT|CHLD|USR.)|SIG_(BLOCK|SETMASK)|.*itimer|alarm|pthread_.*",
    "socket": "AF_UNIX",
    "time": "clock_gettime.*",
    "multiprocessing.context": "Fork.*",
}
UNIX_MODULES = {"fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"}
FORBIDDEN_NAME = re.compile(r'[<>:"|?*\x00-\x1f]|[ .](/|$)|/(con|prn|aux|nul|com\d|lpt\d)([./]|$)', re.IGNORECASE)


def is_ours(names: dict[str, Any] | None) -> bool:
    return str((names or {}).get("__name__")).startswith("manyhands")


def minds_the_system(names: dict[str, Any]) -> bool:
    """Whether a module has other code for Windows. Here it runs that for Linux, which deletes open files."""
    return str(names.get("__name__")).startswith("filelock")


# ---- modules


def stand_in(real: ModuleType) -> Any:
    name = real.__name__
    lacks = [ONLY_LINUX.get(name), ONLY_UNIX.get(name) if SYSTEM == "win32" else None]
    lacking, other = re.compile("|".join(filter(None, lacks))), DIFFERENT.get(name, {})

    class StandIn:
        def __getattr__(self, attribute: str) -> Any:
            if lacking.fullmatch(attribute):
                raise AttributeError(f"module '{name}' has no attribute '{attribute}' on {SYSTEM}")
            return other[attribute](real) if attribute in other else getattr(real, attribute)

        def __setattr__(self, attribute: str, value: Any) -> None:
            setattr(real, attribute, value)

    return StandIn() if any(lacks) or other else real


def pretending_import(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
    if not is_ours(globals):
        return real_import(name, globals, locals, fromlist, level)
    if SYSTEM == "win32" and name in UNIX_MODULES:
        raise ModuleNotFoundError(f"No module named '{name}' on {SYSTEM}", name=name)
    return stand_in(real_import(name, globals, locals, fromlist, level))


def only_spawn(multiprocessing: Any) -> Any:
    def get_context(method: str) -> Any:
        if method != "spawn":
            raise ValueError(f"cannot find context for '{method}'")
        return multiprocessing.get_context(method)

    return get_context


class Popen(subprocess.Popen[Any]):
    def __init__(self, *arguments: Any, creationflags: int = 0, **options: Any) -> None:
        assert options.keys().isdisjoint({"process_group", "start_new_session", "preexec_fn", "pass_fds"})
        super().__init__(*arguments, process_group=0 if creationflags else None, **options)


def with_working_set(psutil: Any) -> type:
    class Process(psutil.Process):
        def memory_info(self) -> Any:
            found = super().memory_info()
            return SimpleNamespace(rss=found.rss, vms=found.vms, peak_wset=found.rss)

    return Process


def fsync(file: int) -> None:
    if fcntl.fcntl(file, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))


DIFFERENT: dict[str, dict[str, Any]] = {
    "sys": {"platform": lambda _: SYSTEM},
    "multiprocessing": {"get_context": only_spawn},
    "fcntl": {"F_FULLFSYNC": lambda _: 51},  # Linux refuses it, as a file server does
}
"""by module and name: what makes the value on the other system from the real module"""
if SYSTEM == "win32":
    DIFFERENT |= {
        "os": {"O_TEMPORARY": lambda _: 0, "fsync": lambda _: fsync, "kill": lambda _: lambda pid, _: os.kill(pid, 9)},
        "psutil": {"Process": with_working_set},
        "signal": {"SIGBREAK": lambda _: signal.SIGUSR1, "CTRL_BREAK_EVENT": lambda _: signal.SIGUSR1},
        "socket": {"if_nameindex": lambda _: lambda: [(1, "loopback_0")]},
        "subprocess": {"CREATE_NEW_PROCESS_GROUP": lambda _: 0x200, "Popen": lambda _: Popen},
        "tempfile": {"TemporaryFile": lambda _: tempfile.NamedTemporaryFile},
        "time": {"process_time": lambda _: lambda: int(time.process_time() * 64) / 64},
    }


# ---- files


def watch_files(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in ("open", "os.mkdir", "os.rename", "os.remove", "shutil.rmtree") or isinstance(arguments[0], int):
        return
    if event == "os.remove" and arguments[1] != -1:  # by rmtree, which has been asked already
        return
    for path in map(os.path.abspath, map(os.fsdecode, arguments[: 2 if event == "os.rename" else 1])):
        if path.startswith(("/proc/", "/sys/")) and is_ours(caller()):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if SYSTEM == "win32" and path.startswith(HOME):
            if FORBIDDEN_NAME.search(path, len(HOME) - 1):
                raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), path)
            if event not in ("open", "os.mkdir") and is_in_use(path) and not minds_the_system(caller()):
                raise PermissionError(errno.EACCES, "The file is being used", path)


def caller() -> dict[str, Any]:
    """The names of the module that has opened a file."""
    frame: Any = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("pathlib"):
        frame = frame.f_back
    return frame.f_globals


def is_in_use(path: str) -> bool:
    """Whether this process has opened or mapped a file, or one in this folder."""
    with open("/proc/self/maps", encoding="utf-8") as maps:
        used = [line.split(maxsplit=5)[-1].strip() for line in maps if path in line]
    for number in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            used.append(os.readlink(f"/proc/self/fd/{number}"))
    return any(f"{one}/".startswith(f"{path}/") for one in used)


if SYSTEM != "linux":
    HOME = os.getcwd() + "/"
    real_import, builtins.__import__ = builtins.__import__, pretending_import
    sys.addaudithook(watch_files)
if SYSTEM == "win32":
    warnings.filterwarnings("error", category=EncodingWarning, module="manyhands")  # needs PYTHONWARNDEFAULTENCODING
    warnings.filterwarnings("ignore", category=EncodingWarning, append=True)
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(encoding="cp1252", errors=stream.errors)  # type: ignore[union-attr]
