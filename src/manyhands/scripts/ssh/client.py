"""The system's ``ssh``: the command that starts a keeper, and what its failures mean."""

import os
import re
import shlex
import socket
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from manyhands.scripts.ssh import keeper
from manyhands.scripts.ssh.channel import header_of
from manyhands.scripts.ssh.host_list import SSH_PORT, SshHost
from manyhands.utils.machine import network
from manyhands.utils.processes import shell

KEEPER = ("-P", "-m", keeper.MODULE)
"""the words after ``python``. With -P, no file in the current folder can hide a module"""
LOGGED_IN = shlex.quote(header_of("login").decode())
"""a message that tells a machine whose Python starts slowly from one that does not answer"""
OWN_NAME_ADDRESS = "127.0.1.1"
"""to which Debian and Ubuntu resolve the machine's full name"""
OTHER_PYTHON = "or name another Python with --python"
SSH_FAILED, CANNOT_RUN = 255, (126, 127)
"""exit statuses: of ssh itself, and of a command that cannot start"""


class Obstacle(NamedTuple):
    """Why a host cannot take part. Hosts with the same ``problem`` share a line."""

    problem: str
    remedy: str = ""
    may_pass: bool = False
    """whether the machine may just be off. Others are asked rarely, because failed logins can get a user banned."""

    def __str__(self) -> str:
        return ": ".join(filter(None, [self.problem, self.remedy]))


@dataclass(frozen=True, kw_only=True)
class SshClient:
    python: str
    """its path on the other hosts"""
    wait: int
    """seconds within which the user learns that a host does not answer"""
    timeout: int
    """seconds of silence after which a connection counts as lost"""

    def command(self, host: SshHost, arguments: Sequence[str]) -> list[str]:
        """Return the words that start a keeper on a host. All but these few settings come from the user's files."""
        settings = {
            "BatchMode": "yes",
            "ConnectTimeout": max(1, self.wait // 2),
            "ServerAliveInterval": max(1, self.timeout // 4),
            "ServerAliveCountMax": 3,
            "ControlMaster": "no",  # or the user's other sessions could share this connection, and end with it
            "ClearAllForwardings": "yes",
            "RemoteCommand": "none",
            "LogLevel": "INFO",  # with less, ssh would not say why it fails
        }
        options = [f"-o{name}={value}" for name, value in settings.items()]
        variables = ["PYTHONUNBUFFERED=1"]
        if path := os.environ.get("PYTHONPATH"):
            variables.append(f"PYTHONPATH={path}")
        python = " ".join([self._quoted_python, *KEEPER, *arguments])
        start = f"echo {LOGGED_IN}; exec {python}"  # env itself would take a path with = for a variable
        remote = shlex.join(["exec", "env", *variables, "sh", "-c", start])
        return ["ssh", "-T", *options, "--", host.destination, remote]

    def explain(self, host: SshHost, status: int, complaints: str) -> Obstacle:
        """Say why no keeper has answered. ``complaints``: what ssh and the host have written to standard error."""
        last_line = last_complaint(complaints) or f"exit status {status}"
        if status == SSH_FAILED and "timed out" in complaints:
            return self.explain_silence(host)
        if status == SSH_FAILED:
            return _explain_ssh(host, complaints, last_line)
        if status in CANNOT_RUN:
            return Obstacle(
                f"there is no Python at {self.python}", f"create the environment at that path, {OTHER_PYTHON}"
            )
        if missing := re.search(r"No module named '?([\w.]+)|Unknown option: -P", complaints):
            package = missing[1] or "manyhands"
            return self.explain_lack("this version of manyhands" if package.startswith("manyhands.") else package)
        check = shell.join(["ssh", host.destination, self.python, "-m", "manyhands", "--version"])
        return Obstacle(f"manyhands does not start ({last_line})", f"make this command work: {check}", may_pass=True)

    def explain_lack(self, package: str) -> Obstacle:
        """The remedy never installs by name, because ``manyhands`` on PyPI is another project."""
        install = f"{self._quoted_python} -m pip install -c constraints.txt ."
        return Obstacle(
            f"{self.python} lacks {package}",
            f"copy the repository of manyhands there and run '{install}' in it, {OTHER_PYTHON}",
        )

    @property
    def _quoted_python(self) -> str:
        if self.python.startswith("~/"):
            return f"~/{shlex.quote(self.python.removeprefix('~/'))}"
        return shlex.quote(self.python)

    def explain_silence(self, host: SshHost) -> Obstacle:
        return Obstacle(
            "ssh gets no answer in time",
            f"check that the machine is on, and that '{_login(host)} true' ends without a question; or raise --wait",
            may_pass=True,
        )


def last_complaint(complaints: str) -> str:
    """Return the last line that names a cause. If a jump host fails, ssh adds some that do not."""
    lines = complaints.strip().splitlines() or [""]
    causes = [line for line in lines if not re.search("UNKNOWN port|kex_exchange_id|stdio forwarding", line)]
    return (causes or lines)[-1]


def _explain_ssh(host: SshHost, complaints: str, last_line: str) -> Obstacle:
    if "Permission denied (" in complaints or "Too many authentication failures" in complaints:
        install_key = shell.join(["ssh-copy-id", host.destination])
        return Obstacle(
            "ssh needs a password, or a key that the host accepts",
            f"check the user's name, and run '{install_key}'. If your key has a passphrase, run 'ssh-add'",
        )
    if "IDENTIFICATION HAS CHANGED" in complaints:
        return Obstacle("the host's key has changed", f"find out why; '{_login(host)}' shows the details")
    if "Host key verification failed" in complaints:
        return Obstacle("ssh does not know the host's key yet", f"run '{_login(host)}' once, and confirm the key")
    cause = re.sub(r"^(ssh|channel \d+): .*: ", "", last_line)  # without the address, so that hosts can share a line
    return Obstacle(
        f"ssh cannot connect ({cause})",
        f"check the name, that the machine is on and runs sshd, and that '{_login(host)}' works",
        may_pass=True,
    )


def _login(host: SshHost) -> str:
    return f"ssh {host.destination}"


def leads_to_this_machine(host: SshHost) -> bool:
    """Whether ssh would connect to this machine's own sshd. Another port or a proxy may lead anywhere."""
    try:
        answer = subprocess.run(
            ["ssh", "-G", "--", host.destination], stdin=subprocess.DEVNULL, capture_output=True, check=False
        )
    except OSError:  # the connection will fail too, and say why
        return False
    settings = dict(line.partition(" ")[::2] for line in os.fsdecode(answer.stdout).splitlines())
    if settings.get("port") != str(SSH_PORT) or settings.keys() & {"proxyjump", "proxycommand"}:
        return False
    name = settings.get("hostname", "")
    if name == socket.gethostname().lower():
        return True
    own_addresses = network.own_addresses() | {OWN_NAME_ADDRESS}
    with suppress(OSError, ValueError):
        return any(address in own_addresses for *_, (address, *_) in socket.getaddrinfo(name, None))
    return False
