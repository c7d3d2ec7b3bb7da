"""The processor: its name, the cores of this process, and the time that it has used."""

import os
import platform
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from math import ceil, floor, inf
from pathlib import Path
from statistics import median_low
from typing import NamedTuple, Self

LOAD_SECONDS = 0.2
"""between two readings of the load. Systems count it in ticks of 10 to 16 ms"""
TOLERATED_LOAD = 0.35
"""of a core that still counts as free. A busy program gets at least half of one if it competes with our threads"""
RETRY_SECONDS = 10.0
"""between two tries with the cores of programs with a low priority. They fill idle cores, but may give way"""
_WORK = ("user", "nice", "system", "irq", "softirq")

_before_confinement: int | None = None


def own_cores() -> list[int]:
    """The numbers of the cores on which this process may run."""
    return sorted(os.sched_getaffinity(0)) if sys.platform == "linux" else list(range(os.cpu_count() or 1))


def available_cores() -> int:
    """The number of processor cores that this process may use, also in a container that gets only some of them."""
    found = len(own_cores())
    with suppress(OSError):
        limit = quota(Path("/proc/self/cgroup").read_text("utf-8"))
        found = min(found, ceil(limit)) if limit < inf else found
    return found


def physical_cores() -> int:
    """The `available_cores`, with the hyperthreads of one core counted once."""
    return min(available_cores(), own_physical_cores())


def own_physical_cores() -> int:
    """The number of physical cores to which the `own_cores` belong, whatever the quota."""
    return _count_physical(tuple(own_cores()))


@cache
def _count_physical(logical: tuple[int, ...], devices: Path = Path("/sys/devices/system/cpu")) -> int:
    """Only Linux says which of them belong together."""
    import psutil

    with suppress(OSError):
        return len({(devices / f"cpu{number}/topology/thread_siblings_list").read_bytes() for number in logical})
    return min(len(logical), psutil.cpu_count(logical=False) or len(logical))


def confine_to(cores: Sequence[int]) -> None:
    """Run only on these cores, as one of several processes among which a command divides the machine. Needs Linux."""
    global _before_confinement
    _before_confinement = machine_cores()
    os.sched_setaffinity(0, cores)


def machine_cores() -> int:
    """The `available_cores` of the whole command, also in a process that has only its part of them."""
    return _before_confinement or available_cores()


def control_groups(listed: str, controller: str, mounted: Path) -> Iterator[tuple[Path, int]]:
    """Yield the folder and the version of each control group whose limits for a ``controller`` apply to a process.

    ``listed``: its groups, as in ``/proc/self/cgroup``. All groups above them have limits, too.
    """
    for line in listed.splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        root, version = (mounted / controller, 1) if controllers else (mounted, 2)
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            yield root / group, version


def quota(groups: str, mounted: Path = Path("/sys/fs/cgroup")) -> float:
    """The processor time per second that Linux gives to control groups, in cores; infinite without a limit.

    ``groups``: as in ``/proc/self/cgroup``.
    """
    least = inf
    for folder, version in control_groups(groups, "cpu", mounted):
        with suppress(OSError, ValueError):
            if version == 1:
                allowed, period = ((folder / f"cpu.cfs_{name}_us").read_bytes() for name in ("quota", "period"))
            else:
                allowed, period = (folder / "cpu.max").read_bytes().split()
            if float(allowed) > 0:
                least = min(least, float(allowed) / float(period))
    return least


def processor_seconds() -> float:
    """A clock for the processor time of short computations.

    Windows counts that time in steps of 16 ms, which is longer than most training steps. There, this is the real time.
    """
    return time.perf_counter() if sys.platform == "win32" else time.process_time()


def busy_seconds() -> float:
    """The processor time of this process. Unlike `processor_seconds`, it never counts waits, but it may be coarse."""
    return time.process_time()


def thread_seconds() -> float:
    """Like `processor_seconds`, without the time of this process's other threads."""
    return time.perf_counter() if sys.platform == "win32" else time.thread_time()


def queued_seconds() -> float | None:
    """A clock for the time in which this thread was ready to run, but had no core or no quota left. Needs Linux."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except OSError, ValueError, IndexError:
        return None


def seconds_of_others() -> float:
    """A clock for the time that this process's cores spend on other programs, or lose to other virtual machines.

    Processes that this one has started do not count.
    """
    import psutil

    seconds = _seconds_by_kind()
    used: float = sum(seconds[kind] for kind in (*_WORK, "steal"))
    for process in (own := psutil.Process(), *own.children(recursive=True)):
        with suppress(psutil.Error):
            used -= sum(process.cpu_times()[:4])  # with its children that have ended
    return float(used)


def _seconds_by_kind() -> Counter[str]:
    """Clocks for the time that this process's cores spend in each way, by psutil's names."""
    import psutil

    cores, seconds = psutil.cpu_times(percpu=True), Counter[str]()
    for core in own_cores():
        if core < len(cores):
            seconds.update(cores[core]._asdict())
    return seconds


class _LoadSample(NamedTuple):
    """Clocks, in seconds."""

    now: float
    others: float
    """the processor time of other processes"""
    low_priority: float

    @classmethod
    def take(cls) -> Self:
        """Time that is lost to other virtual machines does not count: fewer threads would lose it too."""
        seconds = _seconds_by_kind()
        return cls(time.monotonic(), sum(seconds[kind] for kind in _WORK) - time.process_time(), seconds["nice"])


class CoreMeter:
    """Finds out how many cores other processes leave to this one."""

    def __init__(self) -> None:
        self._cores, self._available = len(own_cores()), available_cores()
        self._free = self._available
        self._last_reading = 1  # so that the first reading counts alone
        self._sample, self._reading = _LoadSample.take(), threading.Lock()
        self._retry_at = self._sample.now + RETRY_SECONDS

    def free_cores(self) -> int:
        """At least one. A short burst does not count: two readings in a row must agree on the direction of a change."""
        if time.monotonic() - self._sample.now >= LOAD_SECONDS and self._reading.acquire(blocking=False):
            try:
                self._read()
            finally:
                self._reading.release()
        return self._free

    def _read(self) -> None:
        last, sample = self._sample, _LoadSample.take()
        seconds = max(sample.now - last.now, LOAD_SECONDS)
        load, low_priority = (
            (sample.others - last.others) / seconds,
            (sample.low_priority - last.low_priority) / seconds,
        )
        reading = self._left_by(load)
        self._free = median_low((self._free, self._last_reading, reading))
        self._last_reading, self._sample = reading, sample
        if sample.now >= self._retry_at and low_priority > TOLERATED_LOAD:
            self._free = max(self._free, self._left_by(load - low_priority))
            self._retry_at = sample.now + RETRY_SECONDS

    def _left_by(self, load: float) -> int:
        return max(1, min(self._available, floor(self._cores - load + TOLERATED_LOAD)))


def free_cores() -> int:
    """The `available_cores` that other processes have not used in the last moments; at least one. It is cheap."""
    return _meter().free_cores()


_meter = cache(CoreMeter)
if hasattr(os, "register_at_fork"):  # a fork's processor time begins anew
    os.register_at_fork(after_in_child=_meter.cache_clear)


@cache
def processor_name() -> str:
    """The name of the processor, such as ``AMD EPYC 7B13`` or ``Apple M2``."""
    with suppress(OSError, subprocess.SubprocessError):
        if sys.platform == "darwin":
            command = ["/usr/sbin/sysctl", "-n", "machdep.cpu.brand_string"]
            return subprocess.run(command, capture_output=True, encoding="utf-8", timeout=5, check=True).stdout.strip()
        for line in Path("/proc/cpuinfo").read_text("utf-8").splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


def machine_name() -> str:
    """A text that only the processes of one machine have in common, also if they are in containers."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text("utf-8")
    except OSError:
        return platform.node()
