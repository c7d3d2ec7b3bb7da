"""What runs on this machine."""

import psutil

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
