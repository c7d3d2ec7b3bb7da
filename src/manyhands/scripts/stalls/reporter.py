"""The thread of a rank that tells where the script is. It imports nothing once it runs, and never touches a GPU."""

import atexit
import os
import sys
import threading
import zlib
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile
from typing import TYPE_CHECKING

from manyhands.scripts.job.place import Place
from manyhands.scripts.stalls.state import PERIOD, RankState, Waits, write_state
from manyhands.utils.processes.call_stack import FRAMEWORKS, StackCall, calls_of
from manyhands.utils.processes.threads import start_unnoticed

if TYPE_CHECKING:
    from manyhands.scripts.job.script_steps import StepCounter

C10D = "torch.distributed.distributed_c10d"
OUR_STEP = "manyhands.scripts.distribute", "manyhands.scripts.drop_in"
ACTIVITIES: dict[str, tuple[str, Waits]] = {
    "_frozen_importlib": ("importing a module", "no"),
    "manyhands.scripts.ranks.script_files": ("in torch.save() or torch.load()", "no"),
    "manyhands.scripts.ranks.script_group": ("in dist.init_process_group()", "yes"),
    "manyhands.clusters.processes": ("in an exchange of manyhands", "yes"),
    "manyhands.scripts.distribute.job": ("in an exchange of manyhands", "yes"),
    "torch.utils.data": ("waiting for its DataLoader", "no"),
    "torch._dynamo.convert_frame": ("in torch.compile", "no"),
    "torch.nn.parallel": ("in DistributedDataParallel", "maybe"),
    "torch.distributed.fsdp": ("in FSDP", "maybe"),
    "torch.distributed.tensor": ("in an operation of DTensor", "maybe"),
    "torch.autograd": ("in backward()", "maybe"),
    **dict.fromkeys(OUR_STEP, ("in a step of manyhands", "maybe")),
    "threading": ("waiting for a thread", "unknown"),
}
"""by the start of a module's name. The first that fits counts."""
MOST_LINES = 3


class RankReporter:
    """Writes the `RankState` of this process regularly, until it ends."""

    steps: "StepCounter | None" = None
    """is set once the script has imported torch"""
    _running: "RankReporter | None" = None

    def __init__(self, place: Place) -> None:
        self._folder, self._main_thread = place.folder, threading.get_ident()
        self._identity = RankState(place.rank, place.world, os.getpid(), {}, is_spawner=True)
        self._last = self._identity
        self._is_over, self._is_looking = threading.Event(), threading.Lock()

    @classmethod
    def of_process(cls, place: Place) -> "RankReporter":
        """Return the reporter of this process, and start it if there is none. A fork does not inherit the thread."""
        if not cls._running or cls._running._identity.pid != os.getpid():
            cls._running = cls(place)
            atexit.register(cls._running._stop)
            start_unnoticed(cls._running._run)
        return cls._running

    def note_rank(self, rank: int, world: int) -> None:
        """Note the rank with which the script joins its process group. It may be stopped before its next report."""
        with self._is_looking:
            self._identity = self._identity._replace(rank=rank, world=world, is_spawner=False)
            write_state(self._folder, self._identity._replace(beat=self._last.beat))

    def _run(self) -> None:
        while not self._is_over.is_set():
            with self._is_looking, suppress(Exception):  # the script may change anything meanwhile
                self._last = self._look()
                write_state(self._folder, self._last)
            self._is_over.wait(PERIOD)

    def _stop(self) -> None:
        """C++ would abort the process if Python ended this thread in a call of torch."""
        if os.getpid() != self._identity.pid:
            return
        self._is_over.set()
        with self._is_looking:
            step = self.steps.count if self.steps else 0
            write_state(self._folder, self._identity._replace(step=step, activity="after the end of the script"))

    def _look(self) -> RankState:
        state = self._identity._replace(beat=self._last.beat + 1, step=self.steps.count if self.steps else 0)
        if state.step != self._last.step or self._is_over.is_set():
            return state
        calls = list(calls_of(self.steps.thread)) if self.steps and self.steps.thread else []
        if not any(call.is_users for call in calls):
            calls = list(calls_of(self._main_thread))
        return locate(state._replace(operations=_count_operations()), calls)


def locate(state: RankState, calls: Sequence[StackCall]) -> RankState:
    """Add what a thread's calls tell. The frameworks' own lines are left out, because a wait there may poll."""

    def is_inner(call: StackCall) -> bool:
        return call.is_standard or call.package in FRAMEWORKS

    outer = [call for call in calls if not is_inner(call)]
    shown = [call for call in outer if call.is_users] or outer  # the script may be an installed module
    activity, waits = _activity_in(list(takewhile(is_inner, calls)))
    if not activity and outer[:1] != shown[:1]:
        activity = f"in {outer[0].package}"
    if len(shown) > MOST_LINES:
        shown[MOST_LINES - 1 : -1] = []
    return state._replace(
        position=zlib.crc32(ascii(outer).encode()),
        lines=", called from ".join(map(str, shown)),
        activity=activity,
        waits=waits,
    )


def _activity_in(calls: Sequence[StackCall]) -> tuple[str, Waits]:
    collectives = [call.function for call in calls if call.module == C10D]
    is_ours = any(call.module.startswith(OUR_STEP) for call in calls)
    if collectives and not is_ours:
        return f"in dist.{collectives[-1]}()", "yes"
    for module, activity in ACTIVITIES.items():
        if any(call.module.startswith(module) for call in calls):
            return activity
    return "", "unknown"


def _count_operations() -> dict[str, int]:
    """With NCCL, only these numbers show who waits: its calls return at once, and a rank stands still later."""
    counts = {}
    with suppress(KeyError, AttributeError, RuntimeError):  # torch is not there yet, or the backend does not count
        for group, name in list(vars(sys.modules[C10D])["_world"].pg_names.items()):
            counts[name] = group._get_sequence_number_for_group()
    return counts
