"""What runs on this machine."""

import subprocess

import psutil

import forked

TWO_WORKERS = [
    "--task",
    "mnist-mini/logistic",
    "--strategy",
    "local-sgd",
    "--cluster",
    "processes",
    "--workers",
    "2",
    "--cluster.threads",
    "1",
]
"""the flags of a small training on two processes"""


FORKING = """
import multiprocessing, sys
from manyhands.cli.main import main

multiprocessing.set_executable(sys.executable)
sys.exit(main())
"""


def forked_manyhands() -> list[str]:
    """The words for a ``manyhands`` that imports nothing, and nor do its workers. See `forked.program_of`."""
    return [*forked.python(), "-c", FORKING]


def family(process: subprocess.Popen) -> set[int]:
    """The processes that a command has started, directly or not, also if it is forked."""
    return {member.pid for member in forked.family_of(process)} - {process.pid, forked.program_of(process).pid}


def alive(pid: int) -> bool:
    """Whether a process runs; one that has ended but was not waited for does not."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


def descendants(pid: int) -> set[int]:
    """The processes that a process has started, and those that they have started."""
    try:
        return {child.pid for child in psutil.Process(pid).children(recursive=True)}
    except psutil.Error:
        return set()
