"""A room of emulated machines with a real sshd each. It has its own keys and settings, and reads no ~/.ssh."""

import os
import shlex
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import psutil

from manyhands.clusters.emulated_hosts.hosts import Hosts
from waiting import until

SSHD = shutil.which("sshd", path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")


class Room:
    """The user sits at host 0. ``lab1`` and ``lab2`` share its disk; on ``lab3``, the folder ``work`` is empty."""

    def __init__(self, hosts: Hosts, folder: Path) -> None:
        self._hosts, self.folder, self.work = hosts, folder, folder / "work"
        self.enter = f"nsenter --net={hosts.host(0).namespace}"
        self.work.mkdir()
        for key in ("host_key", "user_key", "other_key"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True)
        self._write_client()
        self.home(0).mkdir()
        self._servers = [self._serve(number) for number in range(1, hosts.count)]

    def _write_client(self) -> None:
        folder, address = self.folder, self._hosts.address
        (folder / "known_hosts").write_text(f"room {(folder / 'host_key.pub').read_text()}")
        labs = "".join(f"Host lab{number}\n HostName {address(number)}\n" for number in range(1, self._hosts.count))
        (folder / "ssh_config").write_text(f"""{labs}
Host here
 HostName {address(0)}
Host off
 HostName {address(99)}
Host no-sshd
 HostName {address(1)}
 Port 2222
Host unknown
 HostName {address(1)}
 HostKeyAlias unknown
Host locked
 HostName {address(1)}
 IdentityFile {folder}/other_key
 LogLevel QUIET
Host silent
 ProxyCommand sleep 1000
Host broken-proxy
 ProxyCommand sh -c 'echo SSH-1.5-old; exec sleep 1000'
Host behind-jump
 HostName {address(2)}
 Port 2222
 ProxyJump lab1
Host * !locked
 IdentityFile {folder}/user_key
Host *
 HostKeyAlias room
 IdentitiesOnly yes
 IdentityAgent none
 UserKnownHostsFile {folder}/known_hosts
 GlobalKnownHostsFile none
""")
        (folder / "bin").mkdir()
        client = folder / "bin" / "ssh"
        client.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/ssh_config "$@"\n')
        client.chmod(0o755)

    def _serve(self, number: int) -> subprocess.Popen:
        folder, home = self.folder, self.home(number)
        home.mkdir(exist_ok=True)
        (home / ".bashrc").write_text("printf 'Welcome to the lab'")
        settings, log = home / "sshd_config", home / "sshd_log"
        log.write_text("")
        settings.write_text(f"""
ListenAddress {self._hosts.address(number)}
HostKey {folder}/host_key
AuthorizedKeysFile {folder}/user_key.pub
LoginGraceTime 0
AllowTcpForwarding {"yes" if number == 1 else "no"}
PermitUserRC no
StrictModes no
PidFile none
SetEnv HOME={home} TMPDIR={folder} CUDA_VISIBLE_DEVICES= GLOO_SOCKET_IFNAME=lo
""")
        steps = ["mount -t tmpfs -o mode=755 run /run", "mkdir /run/sshd"]
        if number == 3:
            steps.append(f"mount -t tmpfs work {self.work}")
        steps.append(f"exec {SSHD} -D -E {log} -f {settings}")
        server = subprocess.Popen(
            ["unshare", "--mount", "sh", "-ec", ";".join(steps)], preexec_fn=self._hosts.host(number).enter
        )
        until(lambda: server.poll() is not None or (log.exists() and "listening" in log.read_text()))
        assert server.poll() is None
        return server

    def home(self, number: int) -> Path:
        return self.folder / f"home{number}"

    def as_seen_by(self, number: int, path: Path) -> Path:
        return Path(f"/proc/{self._servers[number - 1].pid}/root{path}")

    def command(self, words: str, variables: str = "") -> str:
        """Return ``manyhands launch`` with these words, as a command that runs at host 0."""
        path, home = shlex.quote(str(self.folder / "bin")), shlex.quote(f"HOME={self.home(0)}")
        return (
            f'{self.enter} sh -c \'PATH="$0:$PATH" exec "$@"\' {path} env {variables} {home} manyhands launch {words}'
        )

    def processes(self) -> list[psutil.Process]:
        """Return all that run on any host, except the servers."""
        namespaces = {os.stat(self._hosts.host(number).namespace).st_ino for number in range(self._hosts.count)}
        servers = {server.pid for server in self._servers}
        return [
            process
            for process in psutil.process_iter()
            if _network_of(process) in namespaces and process.pid not in servers
        ]

    def processes_on(self, number: int) -> list[psutil.Process]:
        namespace = os.stat(self._hosts.host(number).namespace).st_ino
        return [process for process in self.processes() if _network_of(process) == namespace]

    def switch_off(self, number: int) -> None:
        self._servers[number - 1].kill()
        self._servers[number - 1].wait()
        self.signal_all(number, signal.SIGSTOP)
        self.signal_all(number, signal.SIGKILL)

    def switch_on(self, number: int) -> None:
        self._servers[number - 1] = self._serve(number)

    def signal_all(self, number: int, signal_number: int) -> None:
        for process in self.processes_on(number):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(signal_number)

    def close(self) -> None:
        for server in self._servers:
            server.kill()
            server.wait()


def _network_of(process: psutil.Process) -> int | None:
    try:
        return os.stat(f"/proc/{process.pid}/ns/net").st_ino
    except OSError:
        return None
