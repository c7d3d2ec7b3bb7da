"""The time that an advice may take."""

import re
import time
from collections.abc import Callable
from math import ceil, inf

from manyhands.utils.errors import UserError

_UNITS = {"s": 1, "m": 60, "min": 60, "h": 3600}
_TIME = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*(s|m|min|h)\s*")


class OutOfTime(Exception):
    """The budget, or the share of it that a stage may use, is spent."""


class Budget:
    """A time that runs from now on: seconds, or a text such as ``10min``.

    ``clock`` returns seconds. With `time.process_time`, the budget does not depend on what else the machine does.
    """

    def __init__(self, length: str | float, clock: Callable[[], float] = time.monotonic) -> None:
        found = _TIME.fullmatch(length) if isinstance(length, str) else None
        seconds = float(found[1]) * _UNITS[found[2]] if found else length
        if not isinstance(seconds, int | float) or not 0 < seconds < inf:
            raise UserError(f"--budget takes a time such as 90s, 10min or 2h, not {length!r:.40}")
        self.seconds, self._clock, self._start = float(seconds), clock, clock()

    @property
    def spent(self) -> float:
        return self._clock() - self._start

    @property
    def share(self) -> float:
        """The fraction of the budget that is spent, from 0 to 1."""
        return min(1.0, self.spent / self.seconds)

    @property
    def left(self) -> float:
        return self.seconds - self.spent

    def check(self, deadline: float) -> None:
        """Raise OutOfTime if so many seconds are spent."""
        if self.spent >= deadline:
            raise OutOfTime


def as_option(seconds: float) -> str:
    """A round budget that is at least this long: ``40s``, ``7min``, ``3h``."""
    if seconds <= 90:
        return f"{10 * ceil(seconds / 10)}s"
    return f"{ceil(seconds / 60)}min" if seconds <= 7200 else f"{ceil(seconds / 3600)}h"
