"""Notices from outside that a script waits for the link, by the data that the kernel has yet to deliver."""

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence

from manyhands.utils.machine import network

QUEUED = 4096
"""bytes under way from which the link counts as busy; heartbeats are shorter"""
LOOKS = 60
"""at the link, for a verdict while the script runs"""
FEWEST_BUSY_LOOKS = 6
"""for a verdict on a script that has ended before"""
SHORTEST_PAUSE = 0.25
"""seconds between two looks. A look takes some milliseconds, so the pause grows to a hundredth of the time so far"""


def is_mostly_busy(looks: Sequence[bool]) -> bool:
    """Whether the link was busy at more than half of the looks between its first and its last transfer."""
    busy = [number for number, is_busy in enumerate(looks) if is_busy]
    return len(busy) >= FEWEST_BUSY_LOOKS and 2 * len(busy) > busy[-1] - busy[0] + 1


class SlowLinkWatch:
    """Calls ``on_slow`` at most once. ``peers`` returns the addresses of the hosts whose link is to be watched now."""

    def __init__(self, peers: Callable[[], Collection[str]], on_slow: Callable[[], None]) -> None:
        self._peers, self._on_slow = peers, on_slow
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop, and give the verdict on a short script."""
        self._has_ended.set()
        self._thread.join()

    def _watch(self) -> None:
        looks, began = deque[bool](maxlen=LOOKS), time.monotonic()
        while not self._has_ended.wait(max(SHORTEST_PAUSE, (time.monotonic() - began) / 100)):
            if not (peers := self._peers()):
                began = time.monotonic()
                continue
            looks.append(network.bytes_under_way(peers) >= QUEUED)
            if 2 * sum(looks) > LOOKS:
                break
        if is_mostly_busy(looks):
            self._on_slow()
