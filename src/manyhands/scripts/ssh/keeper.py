"""Runs ``launch`` on one host for a supervisor, and lets no process of it outlive the attempt. This imports no torch.

Both talk over standard input and output. So no shell sees a path or an argument.

| the supervisor sends | the keeper answers |
|---|---|
| | ``ready``, and from then on a ``beat`` every few seconds |
| ``order`` | ``checked`` |
| ``fetch``, if it wants the mirror's results with some ending | ``results``, and then these files |
| ``update``, if it copies the project | ``moved``, if the mirror has made room, and ``wanted`` |
| these files | ``updated`` |
| ``start`` | ``out`` and ``err`` for each line of output, the events of `Supervision`, and at last ``ended`` |
| ``tunnel`` | ``tunnel`` |
| ``alone``, when all other hosts have ended | |
| the end of the input, or ``stop``, then perhaps ``kill`` | |

Any answer may be ``failed`` instead.
"""

import json
import os
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import wait
from contextlib import closing, suppress
from functools import partial
from importlib.util import find_spec
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, NamedTuple

from manyhands import __version__
from manyhands.scripts.job import supervision
from manyhands.scripts.job.checkpoint_log import FileUse, digest_of
from manyhands.scripts.job.project import JOBS, checksums_of
from manyhands.scripts.job.supervision import Cause, Role, Supervision
from manyhands.scripts.ssh.channel import KeeperChannel
from manyhands.scripts.ssh.mirror import SHARD, Mirror, ProjectOffer
from manyhands.scripts.ssh.transfer import send_files
from manyhands.scripts.ssh.tunnel import TunnelEnd
from manyhands.scripts.ssh.variables import fitting_this_host
from manyhands.utils.errors import UserError
from manyhands.utils.machine import network
from manyhands.utils.processes import main_module, processes, signals
from manyhands.utils.processes.threads import in_background

MODULE = "manyhands.scripts.ssh.keeper"
LEAVING = 15.0
"""seconds that ``launch`` may take to end, beyond the script's grace"""
LEFTOVERS = 5.0
"""seconds between SIGTERM and SIGKILL, for the processes that ``launch`` has left behind"""
REDRAWING = 10.0
"""seconds between two lines for a progress bar"""
LONGEST_LINE = 1 << 20


class KeeperOrder(NamedTuple):
    """What a host must have to take part, and what it is asked."""

    folders: list[str]
    """the paths under which a host may know the working folder; for a mirror, one path relative to that"""
    script: str
    is_module: bool
    grace: int
    beat: float
    """seconds between two signs of life"""
    variables: dict[str, str]
    library_variables: dict[str, str]
    """which a host skips if they do not fit it"""
    excluded: list[str]
    mirror: str = ""
    """its name; empty if the host has its own files"""
    compared: tuple[str, ...] = ()
    """files whose checksums the supervisor wants"""
    last_save: tuple[str, str] | None = None
    """the path and the digest of the job's newest checkpoint"""


class HostFacts(NamedTuple):
    """The answer to a `KeeperOrder`."""

    client_address: str
    """from which the host sees ssh come"""
    server_address: str
    """at which it is reached"""
    machine: str
    """a text that tells it from other machines"""
    checksums: dict[str, int]
    has_last_save: bool
    has_other_job: bool
    """whether another job of this user works in the same folder"""
    skipped_variables: list[str]


class Start(NamedTuple):
    arguments: list[str]
    """of ``manyhands launch``"""
    role: Role


class HostKeeper:
    """``job`` and ``attempt`` are in its command line, where later keepers on this machine can read them."""

    def __init__(self, job: str, attempt: int) -> None:
        self._job, self._attempt = job, attempt
        self._channel = KeeperChannel(0, 1)
        self._tunnel = TunnelEnd(self._channel)
        self._mirror: Mirror | None = None
        self._must_stop, self._must_kill = threading.Event(), threading.Event()

    def run(self) -> None:
        try:
            self._channel.send("ready", __version__)
            order = KeeperOrder(*self._channel.receive().content)
            in_background(partial(self._beat, order.beat))
            self._channel.send("checked", self._check(order))
            start = self._prepare(order)
            scratch = _make_scratch()
        except EOFError:
            return
        except UserError as error:
            self._channel.send("failed", [str(error), 0.0, Cause.REFUSED])
            self._channel.send("ended", 2)
        else:
            with scratch:
                status = self._launch(order, start, scratch.name)
            self._channel.send("ended", status)

    def _beat(self, seconds: float) -> None:
        """Beats also end a connection that the supervisor gave up while this machine was cut off."""
        while self._channel.send("beat"):
            time.sleep(seconds)

    # ---- before the start

    def _check(self, order: KeeperOrder) -> HostFacts:
        """Check this host, and go to the script's folder."""
        if not find_spec("torch"):
            raise UserError(f"{sys.executable} lacks PyTorch: install it there, or name another Python with --python")
        if order.mirror:
            self._enter_mirror(order)
        else:
            _enter_own_folder(order)
        client, _, server, *_ = (os.environ.get("SSH_CONNECTION") or "   ").split(" ")
        return HostFacts(
            client_address=client,
            server_address=server,
            machine=" ".join([socket.gethostname(), *sorted(network.own_addresses())]),
            checksums=checksums_of(order.compared),
            has_last_save=bool(order.last_save and _has_file(*order.last_save)),
            has_other_job=self._has_other_job(),
            skipped_variables=sorted(order.library_variables.keys() - fitting_this_host(order.library_variables)),
        )

    def _has_other_job(self) -> bool:
        keepers = processes.others_running(MODULE)
        return any(other.folder == os.getcwd() and self._job not in other.arguments for other in keepers)

    def _enter_mirror(self, order: KeeperOrder) -> None:
        try:
            self._mirror = Mirror(order.mirror)
            folder = self._mirror.root / order.folders[0]
            folder.mkdir(parents=True, exist_ok=True)
            os.chdir(folder)
        except OSError as error:
            raise _mirror_failure(error) from None

    def _prepare(self, order: KeeperOrder) -> Start:
        """Follow the orders about files, until the one to start comes. Raises EOFError if none will."""
        while True:
            kind, content, _ = self._channel.receive()
            if kind not in ("start", "fetch", "update"):
                raise EOFError
            self._end_earlier_attempts()
            if kind == "start":
                arguments, role = content
                return Start(arguments, Role(*role))
            assert self._mirror
            try:
                if kind == "fetch":
                    self._send_results(self._mirror, ProjectOffer.read(content[0]), content[1], order.excluded)
                else:
                    self._update(self._mirror, ProjectOffer.read(content))
            except OSError as error:
                raise _mirror_failure(error) from None
            self._enter_mirror(order)  # the user may have deleted the working folder, and made it again

    def _end_earlier_attempts(self) -> None:
        """A machine that has slept or was cut off may still run the script, which holds its GPUs and writes files."""
        for other in processes.others_running(MODULE):
            if other.arguments[:1] == [self._job] and int(other.arguments[1]) < self._attempt:
                processes.kill_descendants(other.pid)

    def _send_results(self, mirror: Mirror, offer: ProjectOffer, ending: str, excluded: list[str]) -> None:
        results, bases = mirror.results(offer, excluded)
        names = {str(path) for name in results if name.endswith(ending) for path in (name, *Path(name).parents)}
        results = {name: entry for name, entry in results.items() if name in names}
        self._tell_moved(mirror)
        self._channel.send("results", [[entry.size for entry in results.values() if entry.is_file], bases])
        send_files(self._channel, mirror.root, results, lambda _: None)

    def _update(self, mirror: Mirror, offer: ProjectOffer) -> None:
        receiver = mirror.claim(f"{self._job}-{offer.time}", is_shared=self._has_other_job())
        wanted = mirror.wanted(offer) if receiver else []
        self._tell_moved(mirror)
        self._channel.send("wanted", wanted)
        if receiver:
            with closing(receiver):
                while (message := self._channel.receive()).kind != "sent":
                    receiver.take(message)
            mirror.note(offer)
        else:
            self._channel.receive()
        self._channel.send("updated")

    def _tell_moved(self, mirror: Mirror) -> None:
        if mirror.earlier.names:
            self._channel.send("moved", [mirror.earlier.names, str(mirror.earlier.folder)])

    # ---- the job

    def _launch(self, order: KeeperOrder, start: Start, scratch: str) -> int:
        """Return the exit code of ``launch``, once none of its processes is left."""
        processes.adopt_orphans()
        signals.on_any_request_to_end(self._leave)
        (out, to_out), (err, to_err) = os.pipe(), os.pipe()
        events, to_events = (end.detach() for end in socket.socketpair())
        role = start.role
        tunnel_port = self._tunnel.listen(role.place) if role.place else 0
        variables = {
            "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath)]),
            "PWD": os.getcwd(),
            **fitting_this_host(order.library_variables),
            **order.variables,
            supervision.VARIABLE: Supervision(role, to_events, scratch, tunnel_port).save(),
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
            in_background(partial(self._relay_events, os.fdopen(events, "rb", closefd=False))),
            in_background(partial(self._relay_output, out, "out")),
            in_background(partial(self._relay_output, err, "err")),
        ]
        in_background(partial(self._follow_orders, events))
        in_background(partial(self._stop_when_asked, launch, order.grace))
        processes.wait_among_orphans(launch)
        processes.end_descendants(LEFTOVERS)
        while wait(relays, LEFTOVERS).not_done and self._channel.is_sending:
            pass  # the user's pager, or a slow link, has not taken the last lines yet
        return launch.returncode

    def _leave(self) -> None:
        """Stop, because this machine shuts down."""
        in_background(lambda: self._channel.send("failed", ["the machine has shut down", inf, Cause.LOST]))
        self._must_stop.set()

    def _follow_orders(self, to_launch: int) -> None:
        with suppress(OSError, EOFError):
            while True:
                message = self._channel.receive()
                if message.kind == "tunnel":
                    self._tunnel.deliver(message)
                elif message.kind == "alone":
                    os.write(to_launch, b".")
                else:
                    self._must_stop.set()
                if message.kind == "kill":
                    self._must_kill.set()
        self._must_stop.set()
        self._tunnel.close()

    def _stop_when_asked(self, launch: subprocess.Popen[bytes], grace: int) -> None:
        self._must_stop.wait()
        processes.ask_to_end(launch)
        self._must_kill.wait(2 * grace + LEAVING)  # for a save that is under way, and for one after SIGTERM
        processes.kill_descendants()

    def _relay_events(self, events: IO[bytes]) -> None:
        saved = set[str]()
        for line in events:
            kind, content = json.loads(line)
            if kind == "store":
                self._tunnel.store_port = content[1]
            if kind == "file" and (use := FileUse(*content)).is_write and use.path not in saved:
                saved.add(use.path)
                self._note_saved(Path(use.path).absolute())
            self._channel.send(kind, content)

    def _note_saved(self, file: Path) -> None:
        if file.suffix == SHARD and file.is_relative_to(self._mirror.root if self._mirror else Path.cwd()):
            self._channel.send("sharded")
        if self._mirror:
            with suppress(OSError):
                self._mirror.note_saved(str(file))

    def _relay_output(self, pipe: int, kind: str) -> None:
        """Send each line. Of those that a progress bar draws over each other, send only a few."""
        drawn = -inf
        with open(pipe, encoding="utf-8", errors="replace", newline="") as stream:
            while line := stream.readline(LONGEST_LINE):
                if line.endswith("\r"):
                    if line.isspace() or time.monotonic() < drawn + REDRAWING:
                        continue
                    drawn = time.monotonic()
                self._channel.send(kind, line.rstrip("\r\n"))


def _has_file(path: str, digest: str) -> bool:
    with suppress(OSError):
        return digest_of(path) == digest
    return False


def _mirror_failure(error: OSError) -> UserError:
    return UserError(f"cannot use the copy in ~/{JOBS} ({error.strerror}): check that folder and the disk")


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
    HostKeeper(sys.argv[1], int(sys.argv[2])).run()
