"""Reads the hosts of ``--ssh``: names with commas between them, or a host file of DeepSpeed, Open MPI or MPICH."""

import os
import re
from pathlib import Path
from typing import NamedTuple

from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import as_utf8

USER, NAME, IPV6 = r"(\w[\w.@+-]*@)?", r"\w[\w.-]*", r"([\da-fA-F]{0,4}:){2,7}[\da-fA-F.]*(%[\w.-]+)?"
DESTINATION = re.compile(rf"{USER}({NAME}|{IPV6})|ssh://{USER}({NAME}|\[{IPV6}\])(:(?P<port>\d{{1,5}}))?", re.ASCII)
"""nothing that ssh could take for an option, or that a shell would interpret in the user's ProxyCommand"""
MOST_SLOTS, SSH_PORT = 512, 22
MOST_HOSTS = 300
"""Each takes three of the 1,024 open files that a process usually may have."""
LONGEST_FILE = 1_000_000
"""bytes"""


class SshHost(NamedTuple):
    destination: str
    """as ssh takes it, such as ``me@lab3``"""
    slots: int | None = None
    """its processes; None for the default of ``launch``"""

    @property
    def name(self) -> str:
        return self.destination.removeprefix("ssh://").rpartition("@")[2]


def read_hosts(text: str) -> list[SshHost]:
    """Return the hosts in their order. Raises UserError for a list or a file that is not understood."""
    is_file = os.path.exists(text) and not os.path.isdir(text)
    hosts = _read_file(text) if is_file else _read_list(text)
    if len(hosts) > MOST_HOSTS:
        raise UserError(f"--ssh takes at most {MOST_HOSTS} hosts, not {len(hosts):,}: use --hosts and --join for more")
    return hosts


def _read_list(text: str) -> list[SshHost]:
    if "/" in text.replace("ssh://", "") or text.endswith((".txt", "hostfile")):
        raise UserError(f"there is no host file '{text}': check its path, or give --ssh names such as lab1,me@lab2")
    hosts = [_read_host(entry, "--ssh") for entry in text.split(",") if entry.strip()]
    if not hosts:
        raise UserError("--ssh names no host: give names such as lab1,me@lab2, or a file with one on each line")
    destinations = [host.destination for host in hosts]
    for destination in destinations:
        if destinations.count(destination) > 1:
            raise UserError(f"--ssh names {destination} twice: name it once, or as {destination}:2 for two processes")
    return hosts


def _read_file(path: str) -> list[SshHost]:
    """Read a host on each line. As in MPI, the slots of a repeated host add up."""
    try:
        with open(path, "rb") as file:  # it may be a pipe, as in --ssh <(scontrol show hostnames)
            content = file.read(LONGEST_FILE + 1)
    except OSError as error:
        raise UserError(f"cannot read the host file '{path}' ({error.strerror}): check its permissions") from None
    if len(content) > LONGEST_FILE:
        raise UserError(f"'{path}' is too large for a host file: check its name")
    lines = as_utf8(Path(path), content, warn=None).decode().splitlines()
    hosts: dict[str, SshHost] = {}
    for number, line in enumerate(lines, 1):
        if entry := line.partition("#")[0].strip():
            host = _read_host(entry, f"line {number} of {path}")
            if earlier := hosts.get(host.destination):
                host = host._replace(slots=(earlier.slots or 1) + (host.slots or 1))
            hosts[host.destination] = host
    if not hosts:
        raise UserError(f"the host file '{path}' names no host: write one on each line, such as 'lab1 slots=2'")
    return list(hosts.values())


def _read_host(entry: str, where: str) -> SshHost:
    """Read ``lab1``, ``lab1 slots=2`` or ``lab1:2``. MPI's ``max_slots`` counts only without ``slots``."""
    destination, *fields = re.sub(r"\s*=\s*", "=", entry).split()
    slots = {}
    if counted := re.fullmatch(r"([^:]+):(\d{1,9})", destination):
        destination, slots["slots"] = counted[1], int(counted[2])
        if slots["slots"] == SSH_PORT or slots["slots"] > MOST_SLOTS:
            raise UserError(f"{where} asks for {counted[2]} processes: for a port, write ssh://{counted[0]}")
    for field in fields:
        if not (setting := re.fullmatch(r"(slots|max[_-]slots)=(\d{1,9})", field)):
            raise UserError(f"{where} has '{field:.40}' after a host: write a host as lab1, me@lab1 or 'lab1 slots=2'")
        if setting[1] in slots:
            raise UserError(f"{where} gives {setting[1]} twice: remove one")
        slots[setting[1]] = int(setting[2])
    parts = DESTINATION.fullmatch(destination)
    if not parts or destination.isdigit() or not 0 < int(parts["port"] or SSH_PORT) < 2**16:
        raise UserError(f"{where} has '{destination:.60}', which is no host: write one as lab1, me@lab1 or 10.0.0.2")
    count = slots.get("slots", max(slots.values(), default=None))
    if count is not None and not 1 <= count <= MOST_SLOTS:
        raise UserError(f"{where} gives {destination} {count} slots: give 1 to {MOST_SLOTS}, or remove the host")
    return SshHost(destination, count)
