"""The thread of a launcher that passes on the states of its ranks, and prints the notice of a stalled job."""

import socket
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import wait
from contextlib import suppress
from pathlib import Path

from torch.distributed import DistError

from manyhands.scripts.job.settings import HostSettings
from manyhands.scripts.job.store import JobStore, StoreQueue
from manyhands.scripts.stalls.judge import SILENCE, StallJudge
from manyhands.scripts.stalls.notice import describe_stall
from manyhands.scripts.stalls.state import PERIOD, RankState, read_states
from manyhands.utils.processes.processes import condition_of
from manyhands.utils.processes.threads import in_background
from manyhands.utils.terminal import terminal


class StallWatch:
    """Watches for one host, in a ``with`` block. The store's host judges, and the others ``say`` its notices."""

    def __init__(self, settings: HostSettings, store: JobStore, say: Callable[[str], None]) -> None:
        self._store, self._say, self._is_judge = store, say, settings.has_store
        self._name = _name_of_host(settings)
        self._judge = StallJudge()
        self._source: tuple[int, Path] | None = None
        self._states: list[RankState] = []
        self._beat = 0
        self._heard: dict[int, tuple[int, float]] = {}
        """for each host, its last beat, and the seconds since that has come"""
        self._is_over = threading.Event()

    def __enter__(self) -> "StallWatch":
        self._thread = in_background(self._run)
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        wait([self._thread], PERIOD)  # a call to a lost store never returns

    def follow(self, arrival: int, folder: Path) -> None:
        """Pass on the states in an agent's folder. ``arrival``: the host's number in the order of arrival."""
        self._source = arrival, folder

    def _run(self) -> None:
        with suppress(DistError):  # the host reports that the store is lost
            notices, looked = self._store.mailbox("stalls"), time.monotonic()
            while not self._is_over.wait(PERIOD):
                now = time.monotonic()
                self._look(notices, min(now - looked, 2 * PERIOD))  # more if this process has stood still too
                looked = now
            self._publish()

    def _look(self, notices: StoreQueue, seconds: float) -> None:
        """Do one round, so many seconds after the last one."""
        self._publish()
        if not self._is_judge:
            for lines in notices.take_new():
                self._say("warning: " + "\n".join(lines))
        elif duration := self._judge.look(self._collect(seconds), seconds):
            lines = describe_stall(self._judge.states, duration)
            terminal.tell("manyhands: warning: " + "\n".join(lines), always=True)
            notices.post(lines)

    def _publish(self) -> None:
        if not self._source:
            return
        arrival, folder = self._source
        states = read_states(folder) or self._states  # the folder is removed when the script has ended here
        self._states = [state._replace(host=self._name, condition=condition_of(state.pid)) for state in states]
        self._beat += 1
        self._store.write(f"states/{arrival}", [self._beat, self._states])

    def _collect(self, seconds: float) -> list[RankState]:
        """Return the states of all hosts."""
        states = []
        for arrival in range(1, (self._store.read("arrivals") or 0) + 1):
            beat, rows = self._store.read(f"states/{arrival}") or (0, [])
            last_beat, silence = self._heard.get(arrival, (0, 0.0))
            silence = silence + seconds if beat == last_beat else 0.0
            self._heard[arrival] = beat, silence
            for state in map(RankState._make, rows):
                is_lost = silence > SILENCE and state.condition != "ended"
                states.append(state._replace(condition="unreachable") if is_lost else state)
        return current_ranks(states)


def _name_of_host(settings: HostSettings) -> str:
    if settings.supervision:
        return settings.name
    return socket.gethostname() if settings.is_alone else settings.address


def current_ranks(states: Iterable[RankState]) -> list[RankState]:
    """Keep one state for each rank of the job as it is now.

    Others are those of hosts that have left, and of processes that have only spawned the ranks.
    """

    def relevance(state: RankState) -> tuple[bool, ...]:
        return state.condition != "ended", state.condition != "unreachable", not state.is_spawner

    ordered = sorted(states, key=relevance)
    if not ordered:
        return []
    world = ordered[-1].world
    return list({state.rank: state for state in ordered if state.world == world}.values())
