"""Measures how much of a core this process gets while it wants one."""

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from zlib import crc32

import torch

from manyhands.utils.machine import cores


class CoreClock:
    """Adds up seconds between `start` and `stop`, which the thread that computes must call."""

    def __init__(self) -> None:
        self._seconds = Counter[str]()
        self._started: dict[str, float] = {}

    def go_on_from(self, record: Mapping[str, float]) -> None:
        """Add the seconds in the `record` of an interrupted run."""
        self._seconds.update({name: record[name] for name in _read() if name in record})

    def start(self) -> None:
        self._started = _read()

    def stop(self) -> None:
        now = _read()
        self._seconds.update({name: now[name] - before for name, before in self._started.items() if name in now})
        self._started = {}

    @contextmanager
    def running(self) -> Iterator[None]:
        self.start()
        yield
        self.stop()

    def record(self) -> dict[str, float]:
        """Return a `ProcessorRecord`; nothing before the first `stop`."""
        if not self._seconds:
            return {}
        group = crc32(f"{cores.machine_name()} {cores.own_cores()}".encode())
        counts = {"threads": torch.get_num_threads(), "cores": cores.own_physical_cores(), "group": group}
        return {**self._seconds, **counts}


def _read() -> dict[str, float]:
    clocks = {"elapsed": time.perf_counter(), "running": time.thread_time(), "all_threads": cores.busy_seconds()}
    queued = cores.queued_seconds()
    return clocks if queued is None else clocks | {"queued": queued}
