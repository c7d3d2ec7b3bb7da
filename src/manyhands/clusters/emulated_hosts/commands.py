"""Runs one command on each emulated host, and shows the output of all."""

import os
import subprocess
import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TextIO

from manyhands.clusters.emulated_hosts.hosts import INTERFACE, Hosts
from manyhands.utils.processes import output, signals

VARIABLES = {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "GLOO_SOCKET_IFNAME": INTERFACE}


def run_on_hosts(
    hosts: Hosts, commands: Sequence[Sequence[str]], folders: Sequence[Path], variables: Mapping[str, str]
) -> list[int]:
    """Returns the exit status of each command. After Ctrl-C or SIGTERM, they all get SIGTERM, and time to end."""
    processes = [
        subprocess.Popen(
            command,
            cwd=folder,
            env={**os.environ, **VARIABLES, **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            errors="replace",
            start_new_session=True,
            preexec_fn=hosts.host(number).enter,
        )
        for number, (command, folder) in enumerate(zip(commands, folders, strict=True))
    ]
    copiers = [
        threading.Thread(target=_copy, args=(source, target, number), daemon=True)
        for number, process in enumerate(processes)
        for source, target in ((process.stdout, sys.stdout), (process.stderr, sys.stderr))
    ]
    for copier in copiers:
        copier.start()
    try:
        return [process.wait() for process in processes]
    finally:
        with signals.termination_ignored():
            for process in processes:
                process.terminate()
            for process in processes:
                process.wait()
        hosts.close()  # a process that a command has left behind would keep its pipes open
        for copier in copiers:
            copier.join()


def _copy(lines: Iterable[str], target: TextIO, host: int) -> None:
    for line in lines:
        if output.NO_HOST_NAME.decode() in line:  # the hosts have no name server
            continue
        with suppress(OSError):  # even if nobody reads on, the command must be able to write
            target.write(f"[host {host}] {line.rstrip()}\n")
            target.flush()
