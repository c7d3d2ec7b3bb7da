"""A clock for real nodes on which each pass through the model takes an hour. No delay of the system comes near that."""

import threading
import time
from collections import Counter
from types import SimpleNamespace

from torch import Tensor
from toys import Normed

from manyhands.clusters.processes import account

HOUR = 3600
_passes = Counter[str]()
"""of this process, by the kind of time that they are"""


class Leaping(Normed):
    """Moves the clock of its process, unless it runs in another thread, beside the work of the node."""

    def forward(self, inputs: Tensor) -> Tensor:
        if threading.current_thread() is threading.main_thread():
            _passes["compute" if self.training else "evaluation"] += 1
        return super().forward(inputs)


def _nanoseconds() -> int:
    return time.perf_counter_ns() + (_passes["compute"] + _passes["evaluation"]) * HOUR * 10**9


def install(_: object) -> None:
    """Give this clock to the nodes in a process of a pool."""
    account.time = SimpleNamespace(perf_counter_ns=_nanoseconds)
    _passes.clear()


def remove(_: object) -> Counter[str]:
    """Give them the real clock again, and return the passes since `install`."""
    account.time = time
    return _passes
