"""The supervisor's end of the connection to one keeper."""

import json
import os
import re
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Any, NamedTuple

from manyhands import __version__
from manyhands.clusters.launch.ssh import keeper
from manyhands.clusters.launch.ssh.host_list import SshHost
from manyhands.utils.system import processes
from manyhands.utils.system.threads import in_background

NOTICE = re.compile("manyhands: (?!warning|error|.*this host)")
"""the start of a line that means the same, whichever host gives it"""


class SharedOutput:
    """Prints the lines of all hosts, each with its host's name. A notice that all hosts give is printed once."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._first_hosts: dict[str, SshHost] = {}
        """the host that has given each notice first"""

    def print(self, host: SshHost, line: str, *, is_error: bool) -> None:
        stream = sys.stderr if is_error else sys.stdout
        with self._lock, suppress(OSError):  # even if nobody reads on, the host must be able to write
            if NOTICE.match(line) and self._first_hosts.setdefault(line, host) != host:
                return
            print(f"[{host.name}] {line}\n", end="", file=stream, flush=True)


class HostFailure(NamedTuple):
    moment: float
    """as of `time.monotonic`"""
    message: str


class KeeperConnection:
    """Starts a keeper with a ``command`` and an ``order``, prints its output, and keeps its other events in attributes.

    Another thread sets these, and then calls ``on_news``.
    """

    def __init__(
        self,
        host: SshHost,
        command: Sequence[str],
        order: keeper.KeeperOrder,
        output: SharedOutput,
        on_news: Callable[[], None],
    ) -> None:
        self.host, self._order, self._output, self._on_news = host, order, output, on_news
        self.is_checked = self.is_started = False
        self.client_address = self.machine = ""
        """the address from which the host sees ssh come, and a text that tells it from other machines"""
        self.copy_folder = ""
        self.store: tuple[str, int] | None = None
        self.failure: HostFailure | None = None
        self.status: int | None = None
        """the exit code of the host's ``launch``, or of the command if the keeper has told none; None until then"""
        self.is_lost = False
        """whether the command has ended without the keeper's last event"""
        self.ended_at = inf
        self._complaints = deque[bytes](maxlen=50)
        # Ctrl-C must not end ssh, and a jump host must not find a terminal to ask in.
        self._process = processes.start_apart(command, os.environ | {"SSH_ASKPASS_REQUIRE": "never"})
        self._complaining = in_background(lambda: self._complaints.extend(self._process.stderr or ()))
        self._listening = threading.Thread(target=self._listen, daemon=True)
        self._listening.start()

    @property
    def has_ended(self) -> bool:
        return self.status is not None

    @property
    def complaints(self) -> str:
        """The last lines that the command has written to standard error."""
        return b"".join(self._complaints.copy()).decode(errors="replace")

    def send_files(self, packed: bytes) -> None:
        """Begin to send them, in another thread."""
        in_background(lambda: self._write(packed))

    def start(self, start: keeper.Start) -> None:
        self.is_started = True
        self._send(start)

    def stop(self) -> None:
        """Let the script save and end."""
        if self.is_started:
            self._write(keeper.STOP)
        else:
            self._hang_up()

    def kill(self) -> None:
        if self.is_started:
            self._write(keeper.KILL)

    def close(self) -> None:
        """End the command. A keeper that still runs on another machine then stops its script by itself."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(2 if self.has_ended else 0)
        self._hang_up()
        self._listening.join(2)

    def _send(self, message: object) -> None:
        self._write(json.dumps(message).encode() + b"\n")

    def _write(self, content: bytes) -> None:
        assert self._process.stdin
        keeper.write_unless_gone(self._process.stdin.fileno(), content)  # `_listen` notices if the keeper has gone

    def _hang_up(self) -> None:
        processes.end_group(self._process)  # with the user's ProxyCommand

    def _listen(self) -> None:
        for line in self._process.stdout or ():
            event = line.partition(keeper.MARK)[2]
            with suppress(json.JSONDecodeError, UnicodeDecodeError):  # the login's output, or a line that breaks off
                self._note(*json.loads(event))
        status = processes.wait_and_end_group(self._process)  # under nohup, a ProxyCommand would outlive its ssh
        if not self.has_ended:
            with suppress(TimeoutError):
                self._complaining.result(1)
            self.is_lost = True
            self._note("ended", status)

    def _note(self, kind: str, content: Any) -> None:
        match kind:
            case "out" | "err":
                self._output.print(self.host, content, is_error=kind == "err")
                return
            case "ready":  # until now, a shell that the login has started might have read the order
                self._send([__version__, self._order])
            case "checked":
                self.client_address, self.machine = content
                self.is_checked = True
            case "copied":
                self.copy_folder = content
            case "store":
                self.store = tuple(content)
            case "failed":
                message, age = content
                self.failure = HostFailure(time.monotonic() - age, message)
            case "ended":
                self.ended_at = time.monotonic()
                self.status = content
        self._on_news()
