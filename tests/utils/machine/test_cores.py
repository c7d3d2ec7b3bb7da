"""How many cores a container has, and how many are free."""

from collections import Counter
from math import inf
from pathlib import Path
from types import SimpleNamespace

import pytest

from manyhands.utils.machine import cores as module
from manyhands.utils.machine.cores import CoreMeter, available_cores, quota


@pytest.mark.parametrize(
    ("groups", "files", "cores"),
    [
        ("0::/", {"cpu.max": "400000 100000"}, 4),
        ("0::/", {"cpu.max": "max 100000"}, inf),
        ("0::/", {}, inf),
        ("0::/pods/one", {"pods/cpu.max": "150000 100000", "pods/one/cpu.max": "max 100000"}, 1.5),
        ("5:cpu,cpuacct:/\n0::/", {"cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}, 0.5),
        ("5:cpu,cpuacct:/\n4:cpuset:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, inf),
    ],
)
def test_limits_of_containers_count(groups: str, files: dict[str, str], cores: float, tmp_path: Path) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert quota(groups, tmp_path) == cores


def test_there_is_at_least_one_core() -> None:
    assert available_cores() >= 1


@pytest.mark.parametrize(
    ("cores", "available", "is_low_priority", "loads", "free"),
    [
        (2, 2, False, [0, 0.2, 0.3, 0], [2, 2, 2, 2]),
        (2, 2, False, [0, 0.5, 0.5, 1, 0, 0], [2, 2, 1, 1, 1, 2]),  # a busy program comes and goes
        (2, 2, False, [0, 2, 0, 1, 0], [2, 2, 2, 2, 2]),  # short bursts
        (2, 2, False, [1] * 12, [1] * 12),
        (8, 8, False, [3, 3, 8, 8], [5, 5, 5, 1]),
        (64, 2, False, [40, 40, 63, 63], [2, 2, 2, 1]),  # a container on a large machine
        (8, 8, True, [7] * 10 + [0, 0], [*[1] * 9, 8, 8, 8]),  # a program that gives way
        (2, 2, True, [1] * 12, [*[1] * 9, 2, 1, 1]),  # one that does not
    ],
)
def test_the_load_of_other_processes_lowers_the_free_cores(monkeypatch, cores, available, is_low_priority, loads, free):
    """This process uses all that the others leave."""
    seconds = SimpleNamespace(now=0.0, own=0.0)

    def seconds_by_kind():
        low_priority = cores * seconds.now - seconds.own if is_low_priority else 0.0
        return Counter(user=cores * seconds.now - low_priority, nice=low_priority, steal=seconds.now)

    clocks = SimpleNamespace(monotonic=lambda: seconds.now, process_time=lambda: seconds.own)
    monkeypatch.setattr(module, "time", clocks)
    monkeypatch.setattr(module, "_seconds_by_kind", seconds_by_kind)
    monkeypatch.setattr(module, "own_cores", lambda: range(cores))
    monkeypatch.setattr(module, "available_cores", lambda: available)
    meter, found = CoreMeter(), []
    for load in loads:
        seconds.now, seconds.own = seconds.now + 1, seconds.own + cores - load
        found.append(meter.free_cores())
    assert found == free
