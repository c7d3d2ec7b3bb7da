"""The processor cores of this process."""

import os
from contextlib import suppress
from math import ceil, inf
from pathlib import Path


def available_cores() -> int:
    """The number of processor cores that this process may use, also in a container that gets only some of them."""
    found = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    with suppress(OSError):
        limit = quota(Path("/proc/self/cgroup").read_text())
        found = min(found, ceil(limit)) if limit < inf else found
    return found


def quota(groups: str, mounted: Path = Path("/sys/fs/cgroup")) -> float:
    """The processor time per second that Linux gives to control groups, in cores; infinite without a limit.

    ``groups``: as in ``/proc/self/cgroup``. All groups above them have limits, too.
    """
    least = inf
    for line in groups.splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            with suppress(OSError, ValueError):
                if controllers:  # the first version of control groups
                    folder = mounted / "cpu" / group
                    allowed, period = ((folder / f"cpu.cfs_{name}_us").read_text() for name in ("quota", "period"))
                else:
                    allowed, period = (mounted / group / "cpu.max").read_text().split()
                if float(allowed) > 0:
                    least = min(least, float(allowed) / float(period))
    return least
