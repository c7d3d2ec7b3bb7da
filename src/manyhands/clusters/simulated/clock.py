"""Virtual time: a clock in whole nanoseconds, and a queue of events.

Events have a total order (time, priority, sequence). So a simulation gives the same bits everywhere.
"""

import heapq
from collections.abc import Callable, Generator
from types import coroutine
from typing import Any, NamedTuple, Protocol


@coroutine
def resumed() -> Generator[None, Any, Any]:
    """Suspend a node's strategy until an event resumes the node; returns what it is resumed with."""
    return (yield)


class Resume(Protocol):
    """Lets the strategy of a node continue from `resumed`, with an answer, until it waits again."""

    def __call__(self, rank: int, answer: Any = None, /) -> None: ...


class Clock:
    """The simulated time, in nanoseconds since the start of the run. Time cannot go backwards."""

    def __init__(self, now: int = 0) -> None:
        self._now = now

    @property
    def now(self) -> int:
        return self._now

    def advance(self, to: int) -> None:
        assert to >= self._now, f"time cannot go backwards, from {self._now} to {to} ns"
        self._now = to


class Event(NamedTuple):
    """An action at a time (ns). The sequence is unique, so actions are never compared."""

    time: int
    priority: int
    sequence: int
    action: Callable[..., None]
    arguments: tuple[Any, ...] = ()


class EventQueue:
    """Pending events, earliest first. At the same time, the lower priority comes first, then the event pushed first."""

    def __init__(self) -> None:
        self._heap: list[Event] = []
        self._pending: set[int] = set()
        self._pushed = 0

    def __len__(self) -> int:
        return len(self._pending)

    def push(self, time: int, action: Callable[..., None], *arguments: Any, priority: int = 0) -> Event:
        """Plan ``action(*arguments)`` for a time (ns); returns the event, which can be cancelled."""
        event = Event(time, priority, self._pushed, action, arguments)
        self._pushed += 1
        self._pending.add(event.sequence)
        heapq.heappush(self._heap, event)
        return event

    def cancel(self, event: Event) -> None:
        """Remove an event, unless it was popped or cancelled already."""
        self._pending.discard(event.sequence)
        if len(self._heap) > 2 * len(self._pending) + 64:  # cancelled events must not fill the memory
            self._heap = [event for event in self._heap if event.sequence in self._pending]
            heapq.heapify(self._heap)

    def pop(self) -> Event:
        """Remove and return the next event; raises IndexError if none is pending."""
        while True:
            event = heapq.heappop(self._heap)
            if event.sequence in self._pending:
                self._pending.remove(event.sequence)
                return event

    def clear(self) -> None:
        """Cancel all events."""
        self._heap, self._pending = [], set()

    def run(self, clock: Clock) -> None:
        """Run the events, each at its time, until none is pending."""
        while self._pending:
            event = self.pop()
            clock.advance(event.time)
            event.action(*event.arguments)
