"""Runs ``launch`` on one host for a supervisor, and lets no process of it outlive the job. This imports no torch.

Both talk in lines of JSON, over standard input and output. So no shell sees a path or an argument.

| the supervisor sends | the keeper answers |
|---|---|
| | ``ready`` |
| the `KeeperOrder` | ``checked``, or ``failed`` |
| the files, if it copies any | ``copied``, or ``failed`` |
| the `Start` | ``out`` and ``err`` for each line of output, the events of `Supervision`, and at last ``ended`` |
| the end of the input, or a line `STOP`, then perhaps `KILL` | |
"""

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import wait
from contextlib import ExitStack, suppress
from functools import partial
from importlib.util import find_spec
from math import inf
from tempfile import TemporaryDirectory
from typing import IO, Any, NamedTuple

from manyhands import __version__
from manyhands.clusters.launch import supervision
from manyhands.clusters.launch.ssh import folder_copy
from manyhands.utils.errors import UserError
from manyhands.utils.system import main_module, network, processes, signals
from manyhands.utils.system.threads import in_background

MODULE = "manyhands.clusters.launch.ssh.keeper"
MARK = b"manyhands-keeper "
"""comes before each event, because a login script may print too"""
STOP, KILL = b"stop\n", b"kill\n"
LEAVING = 15.0
"""seconds that ``launch`` may take to end, beyond the script's grace"""
LEFTOVERS = 5.0
"""seconds between SIGTERM and SIGKILL, for the processes that ``launch`` has left behind"""
REDRAWING = 10.0
"""seconds between two lines for a progress bar"""
LONGEST_LINE = 1 << 20


class KeeperOrder(NamedTuple):
    """What a host must have to take part."""

    folders: list[str]
    """the paths under which a host may know the working folder; for a copy, one path relative to that"""
    script: str
    is_module: bool
    copy_name: str
    """for the new folder; empty if the host has its own files"""
    variables: dict[str, str]
    grace: int


class Start(NamedTuple):
    arguments: list[str]
    """of ``manyhands launch``"""
    name: str
    place: int


class HostKeeper:
    def __init__(self) -> None:
        self._orders = open(0, "rb", closefd=False)  # noqa: SIM115 - Python aborts if a thread reads sys.stdin at the exit
        self._sending = threading.Lock()
        self._must_stop, self._must_kill = threading.Event(), threading.Event()

    def run(self) -> None:
        try:
            with ExitStack() as unless_started:
                order = self._prepare(unless_started)
                start = Start(*self._read())
                scratch = _make_scratch()
                unless_started.pop_all()
        except EOFError:
            return
        except UserError as error:
            self._tell("failed", [str(error), 0.0])
            self._tell("ended", 2)
        else:
            with scratch:
                status = self._launch(order, start, scratch.name)
            self._tell("ended", status)

    def _read(self) -> Any:
        line = self._orders.readline()
        if line == STOP or not line.endswith(b"\n"):
            raise EOFError
        return json.loads(line)

    def _tell(self, kind: str, content: object) -> None:
        """Send an event, or drop it if the supervisor has gone: the script may still print while it saves."""
        with self._sending:
            write_unless_gone(1, MARK + json.dumps([kind, content]).encode() + b"\n")

    # ---- before the start

    def _prepare(self, unless_started: ExitStack) -> KeeperOrder:
        """Check this host, and go to the script's folder."""
        self._tell("ready", None)
        version, fields = self._read()
        if version != __version__:
            raise UserError(f"{sys.executable} has manyhands {__version__}: install {version} there, or give --python")
        if not find_spec("torch"):
            raise UserError(f"{sys.executable} lacks PyTorch: install it there, or name another Python with --python")
        order = KeeperOrder(*fields)
        if not order.copy_name:
            _enter_own_folder(order)
        client = os.environ.get("SSH_CONNECTION", "").partition(" ")[0]
        machine = " ".join([socket.gethostname(), *sorted(network.own_addresses())])
        self._tell("checked", [client, machine])
        if order.copy_name:
            self._enter_copy(order, unless_started)
            self._tell("copied", os.getcwd())
        return order

    def _enter_copy(self, order: KeeperOrder, unless_started: ExitStack) -> None:
        if not self._orders.peek(1):
            raise EOFError
        try:
            root = folder_copy.make_new_folder(order.copy_name)
            unless_started.callback(shutil.rmtree, root, ignore_errors=True)
            folder_copy.receive(self._orders, root)
            folder = root / order.folders[0]
            folder.mkdir(parents=True, exist_ok=True)
            os.chdir(folder)
        except OSError as error:
            raise UserError(
                f"cannot write the copy into ~/{folder_copy.COPIES} ({error.strerror}): check that folder and the disk"
            ) from None

    # ---- the job

    def _launch(self, order: KeeperOrder, start: Start, scratch: str) -> int:
        """Return the exit code of ``launch``, once none of its processes is left."""
        processes.adopt_orphans()
        signals.on_any_request_to_end(self._must_stop.set)
        (out, to_out), (err, to_err) = os.pipe(), os.pipe()
        events, to_events = (end.detach() for end in socket.socketpair())
        variables = {
            "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath)]),
            "PWD": os.getcwd(),
            **order.variables,
            supervision.VARIABLE: json.dumps(supervision.Supervision(start.name, start.place, to_events, scratch)),
        }
        launch = subprocess.Popen(
            [sys.executable, "-P", "-m", "manyhands", "launch", *start.arguments],
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=to_out,
            stderr=to_err,
            pass_fds=[to_events],
        )
        for pipe in (to_events, to_out, to_err):
            os.close(pipe)
        relays = [
            in_background(partial(self._relay_events, os.fdopen(events, "rb"))),
            in_background(partial(self._relay_output, out, "out")),
            in_background(partial(self._relay_output, err, "err")),
        ]
        in_background(self._follow_orders)
        in_background(partial(self._stop_when_asked, launch, order.grace))
        processes.wait_among_orphans(launch)
        processes.end_descendants(LEFTOVERS)
        while wait(relays, LEFTOVERS).not_done and self._sending.locked():
            pass  # the user's pager, or a slow link, has not taken the last lines yet
        return launch.returncode

    def _follow_orders(self) -> None:
        with suppress(OSError):
            for line in self._orders:
                self._must_stop.set()
                if line == KILL:
                    self._must_kill.set()
        self._must_stop.set()

    def _stop_when_asked(self, launch: subprocess.Popen[bytes], grace: int) -> None:
        self._must_stop.wait()
        processes.ask_to_end(launch)
        self._must_kill.wait(grace + LEAVING)
        processes.kill_descendants()

    def _relay_events(self, events: IO[bytes]) -> None:
        for line in events:
            self._tell(*json.loads(line))

    def _relay_output(self, pipe: int, kind: str) -> None:
        """Send each line. Of those that a progress bar draws over each other, send only a few."""
        drawn = -inf
        with open(pipe, encoding="utf-8", errors="replace", newline="") as stream:
            while line := stream.readline(LONGEST_LINE):
                if line.endswith("\r"):
                    if line.isspace() or time.monotonic() < drawn + REDRAWING:
                        continue
                    drawn = time.monotonic()
                self._tell(kind, line.rstrip("\r\n"))


def write_unless_gone(pipe: int, content: bytes) -> None:
    """Write all of it, or drop it if the reader has gone."""
    rest = memoryview(content)
    with suppress(OSError):
        while rest:
            rest = rest[os.write(pipe, rest) :]


def _enter_own_folder(order: KeeperOrder) -> None:
    folder = next(filter(os.path.isdir, order.folders), order.folders[0])
    try:
        os.chdir(folder)
    except OSError as error:
        raise UserError(
            f"cannot enter the folder {folder} ({error.strerror}): add --copy, or put the script there"
        ) from None
    sys.path += os.environ.get("PYTHONPATH", "").split(os.pathsep)  # Python took relative entries from the home
    if order.is_module and not main_module.may_be_module(order.script):
        raise UserError(f"there is no module '{order.script}': install it there, or add --copy")
    if not order.is_module and not os.path.isfile(order.script):
        raise UserError(f"there is no script {os.path.abspath(order.script)}: add --copy, or put it there")


def _make_scratch() -> TemporaryDirectory[str]:
    try:
        return TemporaryDirectory(prefix="manyhands-keeper-", ignore_cleanup_errors=True)
    except OSError as error:
        raise UserError(f"cannot make a temporary folder ({error.strerror}): check /tmp and its disk") from None


if __name__ == "__main__":
    HostKeeper().run()
