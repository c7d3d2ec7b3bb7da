"""What the user has asked for with ``--ssh``."""

import secrets
import shutil
import socket
from collections.abc import Sequence
from concurrent.futures import wait
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from manyhands.scripts.job.project import Project
from manyhands.scripts.ssh.client import SshClient, leads_to_this_machine
from manyhands.scripts.ssh.host_list import SshHost
from manyhands.scripts.ssh.keeper import KeeperOrder
from manyhands.scripts.ssh.mirror import Original
from manyhands.utils.errors import UserError
from manyhands.utils.processes.threads import in_background

LOOKUP = 0.1
"""the share of ``--wait`` in which to find out which of the names stands for this machine"""


class LaunchArguments(Protocol):
    """Writes the arguments of ``manyhands launch`` for each host, up to those of the script."""

    def of_first(self, host: SshHost, count: int, address: str) -> list[str]:
        """``count``: of all hosts. ``address``: at which the others reach this one; empty if that is not known."""

    def of_other(self, host: SshHost, store: tuple[str, int]) -> list[str]: ...


@dataclass(frozen=True, kw_only=True)
class SshJob:
    hosts: Sequence[SshHost]
    """all that may train, the preferred ones first"""
    here: SshHost | None
    """the user's machine, which has rank 0; None if it does not train"""
    counts: range
    """of the hosts in an attempt"""
    is_persistent: bool
    """whether the job retries a script's errors, and waits for machines without a limit"""
    client: SshClient
    order: KeeperOrder
    """for hosts with their own files"""
    project: Project
    original: Original | None
    """of the mirrors; None without ``--copy``"""
    arguments: LaunchArguments
    restart_arguments: Sequence[str] | None
    """which make the script resume; None if the user has not said how it does"""
    key: str
    command: Sequence[str]
    """as the user has typed it"""
    skips_checks: bool = False
    token: str = field(default_factory=lambda: secrets.token_hex(4))
    """tells this job from others"""


def split_off_this_machine(hosts: Sequence[SshHost], patience: float) -> tuple[SshHost, list[SshHost]]:
    """Return this machine and the others. A host file usually lists this one too, which must not take part twice."""
    if not shutil.which("ssh"):
        raise UserError("--ssh needs the program ssh: install OpenSSH's client, or use --hosts and --join")
    lookups = {host: in_background(partial(leads_to_this_machine, host)) for host in hosts}
    wait(lookups.values(), LOOKUP * patience)
    own = [host for host, lookup in lookups.items() if lookup.done() and lookup.result()]
    here = own[0] if own else SshHost(socket.gethostname().partition(".")[0])
    return here, [host for host in hosts if host not in own]
