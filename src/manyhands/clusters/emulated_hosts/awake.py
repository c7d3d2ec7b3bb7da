"""Keeps the cores of emulated hosts from sleeping while the hosts wait.

A core with nothing to do sleeps, and in a virtual machine it can then take milliseconds to wake up: each message and
each timer of a token bucket would be late by a time that depends on the machine's neighbours. So a process spins on
each core, in an idle control group: the kernel runs it only if nothing else wants the core, and interrupts it at once.
"""

import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

_SPIN = "import select\nwhile not select.select([0], [], [], 0)[0]: sum(range(10_000))"
"""ends when its standard input closes, so also when its parent is killed"""


def keep_awake(cores: Iterable[int], group: Path) -> list[subprocess.Popen[bytes]]:
    """Start a process on each core, in an empty control group; closing its standard input ends it.

    Kernels before 5.15 have no idle groups. There, nothing is started.
    """
    if not (group / "cpu.idle").exists():
        return []
    (group / "cpu.idle").write_text("1")
    processes = []
    for core in cores:
        process = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _SPIN], stdin=subprocess.PIPE, start_new_session=True, cwd="/"
        )
        (group / "cgroup.procs").write_text(str(process.pid))
        os.sched_setaffinity(process.pid, [core])
        processes.append(process)
    return processes
