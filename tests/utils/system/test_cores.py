"""How many cores a container has."""

from math import inf
from pathlib import Path

import pytest

from manyhands.utils.system.cores import available_cores, quota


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
