"""Emulated machines for ``overnight.py``, each with its own network, processes, name, home and sshd. Needs root."""

import os
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

NETWORK = "10.83.0"


def run(*words: object) -> None:
    subprocess.run(list(map(str, words)), check=True)


class Machine:
    def __init__(self, room: "Room", number: int) -> None:
        self.name, self.address = f"lab{number}", f"{NETWORK}.{number + 1}"
        self.home, self._room = room.folder / self.name, room
        self.namespace = room.add_namespace(self.name)
        self._boot: psutil.Popen | None = None
        self.home.mkdir()
        peer = ["peer", "name", "eth0", "netns", self.namespace]
        run("ip", "-n", room.switch, "link", "add", self.name, "master", "br0", "type", "veth", *peer)
        run("ip", "-n", self.namespace, "addr", "add", f"{self.address}/24", "dev", "eth0")
        run("ip", "-n", self.namespace, "link", "set", "eth0", "up")
        if room.rate:
            limit = ["root", "tbf", "rate", room.rate, "burst", "32kb", "latency", "100ms"]
            run("tc", "-n", self.namespace, "qdisc", "add", "dev", "eth0", *limit)
            run("tc", "-n", room.switch, "qdisc", "add", "dev", self.name, *limit)
        (self.home / "tmp").mkdir()
        (self.home / "sshd_config").write_text(
            f"HostKey {room.folder}/host_key\nAuthorizedKeysFile {room.folder}/user_key.pub\n"
            f"StrictModes no\nPidFile none\nPermitUserRC no\nSetEnv {' '.join(self.variables)}\n"
        )

    @property
    def variables(self) -> list[str]:
        return [f"HOME={self.home}", f"TMPDIR={self.home}/tmp", "OMP_NUM_THREADS=1", "CUDA_VISIBLE_DEVICES="]

    def switch_on(self) -> None:
        log = self.home / "sshd_log"
        log.write_text("")
        steps = [f"hostname {self.name}", "mount -t tmpfs -o mode=755 run /run", "mkdir /run/sshd"]
        steps.append(f"exec /usr/sbin/sshd -D -E {log} -f {self.home}/sshd_config")
        apart = ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        words = ["ip", "netns", "exec", self.namespace, *apart, "sh", "-ec", ";".join(steps)]
        self._boot = psutil.Popen(words, stderr=subprocess.DEVNULL)
        while "listening" not in log.read_text():
            assert self._boot.poll() is None, f"{self.name} does not boot"
            time.sleep(0.05)
        self.set_cable("up")

    @property
    def _sshd(self) -> psutil.Process:
        assert self._boot
        return self._boot.children()[0]

    def enter(self) -> list[str]:
        """Return the words that run a command on this machine."""
        return ["nsenter", f"--target={self._sshd.pid}", "--mount", "--uts", "--net", "--pid"]

    def processes(self) -> list[psutil.Process]:
        """Return all that descend from a login."""
        return self._sshd.children(recursive=True) if self._boot else []

    def send_signal(self, number: int) -> None:
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def set_cable(self, state: str) -> None:
        run("ip", "-n", self._room.switch, "link", "set", self.name, state)

    def cut_power(self) -> None:
        """No packet tells the others."""
        if self._boot:
            self.set_cable("down")
            self._sshd.kill()  # the first process takes all others with it
            self._boot.wait()
            self._boot = None

    def shut_down(self) -> None:
        """As with systemd, all processes get SIGTERM and SIGHUP while the network is still up."""
        self.send_signal(signal.SIGTERM)
        self.send_signal(signal.SIGHUP)
        psutil.wait_procs(self.processes(), 10)
        self.cut_power()

    def sleep(self) -> None:
        self.set_cable("down")
        self.send_signal(signal.SIGSTOP)

    def wake(self) -> None:
        self.send_signal(signal.SIGCONT)
        self.set_cable("up")


class Room(ExitStack):
    """The user sits at the first machine. ``rate``: of each machine's link, as ``tc`` takes it; empty for no limit."""

    def __init__(self, folder: Path, rate: str) -> None:
        super().__init__()
        self.folder, self.rate = folder, rate
        self.machines: list[Machine] = []

    def build(self, count: int) -> None:
        for key in ("host_key", "user_key"):
            run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.folder / key)
        self.switch = self.add_namespace("switch")
        run("ip", "-n", self.switch, "link", "add", "br0", "up", "type", "bridge")
        for number in range(count):
            self.machines.append(machine := Machine(self, number))
            self.callback(machine.cut_power)
            machine.switch_on()
        self._write_client()

    def add_namespace(self, name: str) -> str:
        namespace = f"overnight-{os.getpid()}-{name}"
        run("ip", "netns", "add", namespace)
        self.callback(run, "ip", "netns", "del", namespace)
        run("ip", "-n", namespace, "link", "set", "lo", "up")
        return namespace

    def _write_client(self) -> None:
        """Make an ``ssh`` that knows only this room."""
        folder = self.folder
        (folder / "known_hosts").write_text(f"room {(folder / 'host_key.pub').read_text()}")
        names = "".join(f"Host {machine.name}\n HostName {machine.address}\n" for machine in self.machines)
        (folder / "ssh_config").write_text(
            f"{names}Host *\n IdentityFile {folder}/user_key\n IdentitiesOnly yes\n IdentityAgent none\n"
            f" HostKeyAlias room\n UserKnownHostsFile {folder}/known_hosts\n"
        )
        (folder / "bin").mkdir()
        (folder / "bin" / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/ssh_config "$@"\n')
        (folder / "bin" / "ssh").chmod(0o755)

    def command(self, folder: Path, words: list[str]) -> list[str]:
        """Return the words that run a command in this folder of the user's machine."""
        first = self.machines[0]
        path = f"PATH={self.folder}/bin:{os.environ['PATH']}"
        return [*first.enter(), "env", f"--chdir={folder}", path, *first.variables, *words]
