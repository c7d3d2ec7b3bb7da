"""Virtual time: a clock in whole nanoseconds, with a queue of events.

Events have a total order (time, number). So a simulation gives the same bits everywhere.
"""

import heapq
from collections.abc import Callable, Generator
from itertools import count
from types import coroutine
from typing import Any, Protocol


@coroutine
def resumed() -> Generator[None, Any, Any]:
    """Suspend a node's strategy until an event resumes the node; returns what it is resumed with."""
    return (yield)


class Resume(Protocol):
    """Lets the strategy of a node continue from `resumed`, with an answer, until it waits again."""

    def __call__(self, rank: int, answer: Any = None, /) -> None: ...


Event = tuple[int, int, Callable[..., None], tuple[Any, ...]]
"""time (ns), number, action and its arguments. The number is unique, so actions are never compared"""


class Clock:
    """The simulated time, and the pending events. Of those with the same time, the one pushed first comes first."""

    def __init__(self) -> None:
        self.now = 0
        """nanoseconds since the start of the run"""
        self._heap: list[Event] = []
        self._pending: set[int] = set()
        self._numbers = count()

    def advance(self, to: int) -> None:
        assert to >= self.now, f"time cannot go backwards, from {self.now} to {to} ns"
        self.now = to

    def push(self, time: int, action: Callable[..., None], *arguments: Any) -> int:
        """Plan ``action(*arguments)`` for a time (ns); returns the event's number, by which it can be cancelled."""
        number = next(self._numbers)
        self._pending.add(number)
        heapq.heappush(self._heap, (time, number, action, arguments))
        return number

    def cancel(self, number: int) -> None:
        """Remove an event, unless it has run or was cancelled already."""
        self._pending.discard(number)
        if len(self._heap) > 2 * len(self._pending) + 64:  # cancelled events must not fill the memory
            self._heap = [event for event in self._heap if event[1] in self._pending]
            heapq.heapify(self._heap)

    def clear(self) -> None:
        """Cancel all events."""
        self._heap, self._pending = [], set()

    def run(self) -> None:
        """Run the events, each at its time, until none is pending."""
        while self._pending:
            time, number, action, arguments = heapq.heappop(self._heap)
            if number in self._pending:
                self._pending.remove(number)
                self.advance(time)
                action(*arguments)
