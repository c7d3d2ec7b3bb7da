"""Short notices in the store that all processes share, besides the messages between nodes.

They do what Gloo cannot: look for a message without waiting, wait for one only until a deadline, and halt another node.
"""

import json
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, Self, TypeVar

from torch._C._distributed_c10d import Store

from manyhands.nodes.message import NOTHING
from manyhands.trainer.callback import Callback, RunProgress
from manyhands.utils.config.json_files import Json
from manyhands.utils.processes.threads import alongside

T = TypeVar("T")

NAP = 1e-3
"""seconds between two looks for an announced message"""
PERIOD = 0.2
"""seconds between two updates of the progress"""
PROGRESS = "progress"


class StoreChannel:
    """The notices that a node leaves and finds. ``rank``: its own."""

    def __init__(self, store: Store, rank: int) -> None:
        self._store, self._rank = store, rank

    def announce(self, to: int) -> None:
        """Tell a node that one more message is on its way to it."""
        self._store.add(f"announced/{to}", 1)

    def announced(self) -> int:
        """The number of messages that were sent to this node."""
        return self._store.add(f"announced/{self._rank}", 0)

    def wait(self, received: int, seconds: float) -> bool:
        """Wait until more messages are announced than were received; False if the time is up before."""
        deadline = time.monotonic() + seconds
        while self.announced() <= received:
            left = deadline - time.monotonic()
            if left <= 0:
                return False
            time.sleep(min(left, NAP))
        return True

    def write(self, state: Any) -> None:
        """Leave a notice about this node, for JSON, which replaces its last one."""
        self._store.set(f"about/{self._rank}", json.dumps(state))

    def read(self, rank: int) -> Any:
        """The last notice about a node; waits for its first one."""
        return json.loads(self._store.get(f"about/{rank}"))

    def halt(self, ranks: Sequence[int], job: int) -> None:
        """Tell nodes to stop the local steps of a job."""
        for rank in ranks:
            self._store.set(f"halted/{rank}/{job}", "1")

    def until_halted(self, steps: Iterable[T], job: int) -> Iterator[T]:
        """The steps of a job, such as its batches, until this node is told to stop."""
        key = f"halted/{self._rank}/{job}"
        for step in steps:
            if job != NOTHING and self._store.check([key]):
                return
            yield step

    def next_number(self, pool: int) -> int:
        """The next of the numbers 0, 1, … that all nodes share; each pool has its own."""
        return self._store.add(f"taken/{pool}", 1) - 1

    def take_all(self, pools: Iterable[int]) -> None:
        """Leave none of the numbers in these pools to the nodes."""
        for pool in pools:
            self._store.add(f"taken/{pool}", 2**40)


class ProgressWriter(Callback):
    """A callback, and a context manager, that tells the launcher how much of the training is done.

    It ignores the rows of the history, because the launcher reads them in the run folder.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._writing = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._writing.close()

    def on_train_begin(self, record: Json, progress: Callable[[], RunProgress]) -> None:
        """Write the progress to the store regularly, in another thread."""

        def write(is_over: threading.Event) -> None:
            while True:
                self._store.set(PROGRESS, json.dumps(progress()))
                if is_over.wait(PERIOD):
                    return

        self._writing.enter_context(alongside(write))


def read_progress(store: Store) -> RunProgress:
    """How far the run is, once a `ProgressWriter` has written it."""
    return RunProgress(*json.loads(store.get(PROGRESS)))
