"""The supervisor's end of the connection to one keeper."""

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
from queue import Queue
from typing import Any, NamedTuple

from manyhands import __version__
from manyhands.scripts.job.supervision import Cause
from manyhands.scripts.ssh.channel import KeeperChannel, KeeperMessage
from manyhands.scripts.ssh.client import last_complaint
from manyhands.scripts.ssh.host_list import SshHost
from manyhands.scripts.ssh.keeper import HostFacts, KeeperOrder, Start
from manyhands.utils.processes import processes, signals
from manyhands.utils.processes.threads import in_background

NOTICE = re.compile("manyhands: (?!warning|error|.*this host)")
"""the start of a line that means the same, whichever host gives it"""
MOST_WAITING_LINES = 100_000


class News(threading.Event):
    """Set whenever any connection has heard something."""

    def wait_until(self, condition: Callable[[], object], seconds: float = inf) -> None:
        deadline = time.monotonic() + seconds
        while not condition() and time.monotonic() < deadline:
            self.wait(0.2)
            self.clear()


class SharedOutput:
    """Prints the lines of all hosts, each with its host's name. A notice that all hosts give is printed once.

    It has a thread of its own, so that a pager or a slow terminal does not hold up the store's tunnel.
    """

    def __init__(self) -> None:
        self._lines = Queue[tuple[SshHost, str, bool]](MOST_WAITING_LINES)
        self._first_hosts: dict[str, SshHost] = {}
        """the host that has given each notice first"""
        in_background(self._print_all)

    def print(self, host: SshHost, line: str, *, is_error: bool) -> None:
        self._lines.put((host, line, is_error))

    def finish_attempt(self) -> None:
        """Wait until all lines are printed."""
        self._lines.join()
        self._first_hosts.clear()

    def _print_all(self) -> None:
        while True:
            host, line, is_error = self._lines.get()
            if not NOTICE.match(line) or self._first_hosts.setdefault(line, host) == host:
                with suppress(OSError, ValueError):  # even if nobody reads on, the host must be able to write
                    print(f"[{host.name}] {line}\n", end="", file=sys.stderr if is_error else sys.stdout, flush=True)
            self._lines.task_done()


class HostFailure(NamedTuple):
    moment: float
    """as of `time.monotonic`"""
    message: str
    cause: Cause
    last_words: str = ""
    """of the script"""

    @property
    def is_loss(self) -> bool:
        """Whether the machine has gone, or has shut down."""
        return self.cause == Cause.LOST and self.moment == -inf


class Patience(NamedTuple):
    """The seconds of silence after which a host counts as lost. None stands for no limit."""

    for_login: float | None = None
    for_python: float | None = None
    for_beat: float | None = None


class KeeperConnection:
    """Starts a keeper with a ``command`` and an ``order``, and keeps its events in attributes.

    Another thread sets these, and then sets ``news``.
    """

    def __init__(
        self, host: SshHost, command: Sequence[str], order: KeeperOrder, patience: Patience, news: News
    ) -> None:
        self.host, self._order, self._patience, self._news = host, order, patience, news
        self.has_logged_in = self.is_started = self._is_stopped = False
        self.has_other_version = False
        self.facts: HostFacts | None = None
        self.answers: dict[str, Any] = {}
        """the content of the latest message of each kind that has no handler"""
        self.handlers: dict[str, Callable[[KeeperMessage], object]] = {}
        """by the kind of message. The other thread calls them."""
        self.told_failure: HostFailure | None = None
        self.status: int | None = None
        """the exit code of the host's ``launch``, or of the command if the keeper has told none; None until then"""
        self.silence = 0.0
        """the seconds after which the host was given up; 0 if it has always answered"""
        self._ending: HostFailure | None = None
        self._complaints = deque[bytes](maxlen=50)
        # Ctrl-C must not end ssh, and a jump host must not find a terminal to ask in.
        self._process = processes.start_apart(command, os.environ | {"SSH_ASKPASS_REQUIRE": "never"})
        assert self._process.stdin
        assert self._process.stdout
        self.channel = KeeperChannel(self._process.stdout.fileno(), self._process.stdin.fileno())
        self._complaining = in_background(lambda: self._complaints.extend(self._process.stderr or ()))
        self._listening = in_background(self._listen)

    @property
    def has_ended(self) -> bool:
        return self.status is not None

    @property
    def failure(self) -> HostFailure | None:
        """What has gone wrong on this host. The loss of its machine explains whatever it has told before."""
        if self._ending and (self._ending.moment == -inf or not self.told_failure):
            return self._ending
        return self.told_failure

    @property
    def complaints(self) -> str:
        """The last lines that the command has written to standard error."""
        return b"".join(self._complaints.copy()).decode(errors="replace")

    def send(self, kind: str, content: object = None) -> None:
        """Begin to send a message in another thread, because the pipe to a lost machine may be full."""
        in_background(lambda: self.channel.send(kind, content))

    def start(self, start: Start) -> None:
        self.is_started = True
        self.channel.send("start", start)

    def stop(self) -> None:
        """Let the script save and end."""
        self._is_stopped = True
        if self.is_started:
            self.send("stop")

    def close(self) -> None:
        """End the command, with the user's ProxyCommand. A keeper on another machine then stops by itself."""
        self._is_stopped = True
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(2 if self.has_ended else 0)
        processes.end_group(self._process)
        with suppress(TimeoutError):
            self._listening.result(2)

    def _listen(self) -> None:
        patience = self._patience.for_login
        try:
            while True:
                message = self.channel.receive(patience)
                patience = self._patience.for_beat if self.facts else self._patience.for_python
                self._note(message)
        except TimeoutError:
            self.silence = patience or 0.0
        except EOFError:
            pass
        finally:
            self._finish()

    def _finish(self) -> None:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(0 if self.silence else 5)
        processes.end_group(self._process, kills=bool(self.silence))  # with a full buffer, ssh puts off its end
        status = processes.wait_and_end_group(self._process)  # under nohup, a ProxyCommand would outlive its ssh
        if not self.has_ended:
            with suppress(TimeoutError):
                self._complaining.result(1)
            reason = last_complaint(self.complaints) or processes.cause_of_end(status)
            if self.silence:
                reason = f"no answer for {self.silence:.0f} s"
            self._ending = HostFailure(-inf, f"the connection is lost ({reason})", Cause.LOST)
            self.status = status
        self._news.set()
        self.channel.close()
        for pipe in filter(None, (self._process.stdin, self._process.stdout)):
            pipe.close()

    def _note(self, message: KeeperMessage) -> None:
        kind, content, _ = message
        if handler := self.handlers.get(kind):
            handler(message)
            return
        match kind:
            case "login":
                self.has_logged_in = True
            case "ready" if content != __version__:
                self.has_other_version = True
                processes.end_group(self._process)
            case "ready":  # until now, a shell that the login has started might have read the order
                self.has_logged_in = True
                self.send("order", self._order)
            case "checked":
                self.facts = HostFacts(*content)
            case "failed":
                text, age, cause, *last_words = content
                failure = HostFailure(time.monotonic() - age, text, Cause(cause), *last_words)
                self.told_failure = min(failure, self.told_failure or failure)
            case "ended":
                self._note_end(content)
            case _:
                self.answers[kind] = content
        self._news.set()

    def _note_end(self, status: int) -> None:
        if status and not self._is_stopped:
            is_asked_to_end = status in (128 + signals.TERMINATION, -signals.TERMINATION)
            message = f"launch was ended there ({processes.cause_of_end(status)})"
            if is_asked_to_end or status < 0:
                self._ending = HostFailure(-inf, message, Cause.LOST if is_asked_to_end else Cause.KILLED)
            else:
                self._ending = HostFailure(time.monotonic(), message, Cause.FAILED)
        self.status = status


def close_all(connections: Sequence[KeeperConnection]) -> None:
    """Close them at the same time, because each may take seconds."""
    for closing in [in_background(connection.close) for connection in connections]:
        closing.result()
