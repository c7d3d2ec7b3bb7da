"""Limits how much of which cores each emulated host may use, with Linux control groups of version 1 or 2.

https://docs.kernel.org/scheduler/sched-bwc.html and https://docs.kernel.org/admin-guide/cgroup-v2.html
"""

import contextlib
import itertools
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from pathlib import Path

from manyhands.clusters.emulated_hosts import cleanup
from manyhands.clusters.emulated_hosts.awake import keep_awake
from manyhands.clusters.emulated_hosts.errors import CannotEmulate
from manyhands.trainer.options.cluster import PERIOD_NS
from manyhands.utils.errors import UserError

MIN_CPUS = 0.1
"""the smallest share of a core for a host: the kernel refuses quotas below 1 ms"""
PREFIX = "manyhands-"
_NUMBERS = itertools.count()


@dataclass(frozen=True)
class Hierarchy:
    """A folder in which control groups with these ``controllers`` can be made."""

    version: int
    path: Path
    controllers: tuple[str, ...]


def find_hierarchies(mounts: str, own: str) -> tuple[Hierarchy, ...]:
    """Where this process can make groups that limit processors.

    In version 1 that is below its own group, in version 2 near the top. ``mounts`` is the text of /proc/self/mountinfo,
    ``own`` the text of /proc/self/cgroup. Raises UserError if there is no such place.
    """
    second: Path | None = None
    first: dict[str, Path] = {}
    mine = {
        name: path for _, names, path in (line.split(":", 2) for line in own.splitlines()) for name in names.split(",")
    }
    for line in mounts.splitlines():
        before, _, after = line.partition(" - ")
        root, point = before.split()[3:5]
        kind, _, options = after.split()[:3]
        if kind == "cgroup2":
            second = second or Path(point)
        elif kind == "cgroup":
            for name in {"cpu", "cpuset"} & set(options.split(",")):
                inside = mine.get(name, "/").removeprefix(root.rstrip("/")).strip("/")
                first[name] = Path(point) / inside
    if {"cpu", "cpuset"} <= first.keys():
        return tuple(Hierarchy(1, first[name], (name,)) for name in ("cpu", "cpuset"))
    if second:
        return (Hierarchy(2, _delegating(second, mine.get("", "/")), ("cpu", "cpuset")),)
    raise CannotEmulate("emulated hosts need control groups for cpu and cpuset, which are not mounted here: ")


def _delegating(top: Path, own: str) -> Path:
    """The nearest group above this process whose subgroups can have limits; a group that holds processes cannot."""
    here = top / own.strip("/")
    for path in (here, *here.parents):
        if not path.is_relative_to(top):
            break
        with contextlib.suppress(OSError):
            if {"cpu", "cpuset"} <= set((path / "cgroup.subtree_control").read_text().split()):
                return path
    try:
        (top / "cgroup.subtree_control").write_text("+cpu +cpuset")
    except OSError as error:
        raise CannotEmulate(
            f"emulated hosts need the controllers cpu and cpuset in {top}, which cannot be enabled ({error.strerror}): "
        ) from None
    return top


class ControlGroups:
    """A control group for each host. `close`, or the end of this process, removes them and kills the processes in them.

    Host h runs on ``ceil(cpus)`` cores. The hosts take the cores in turn and begin again after the last one. A host has
    as few cores as possible, because threads cannot use on one core what is left of the quota on another.
    """

    def __init__(self, count: int, cpus: float, cores: Sequence[int]) -> None:
        check_cpus(cpus, len(cores))
        self.cores = list(cores)
        process = Path("/proc/self")
        self._hierarchies = find_hierarchies((process / "mountinfo").read_text(), (process / "cgroup").read_text())
        name = f"{PREFIX}{os.getpid()}-{next(_NUMBERS)}"
        self.groups = [hierarchy.path / name for hierarchy in self._hierarchies]
        # It is beside the hosts' group, whose weight would let it take the cores from all other programs.
        self._idle = next(one.path for one in self._hierarchies if "cpu" in one.controllers) / f"{name}-idle"
        self._spinning: list[subprocess.Popen[bytes]] = []
        self._locks: list[int] = []
        self._cleanup = _start_cleanup([*self.groups, self._idle])
        try:
            for hierarchy, group in zip(self._hierarchies, self.groups, strict=True):
                _remove_abandoned(hierarchy.path)
                self._make(hierarchy, group, count, cpus)
            for host in range(count):
                self.limit(host, cpus)
            self._own(self._idle)
            used = {core for host in range(count) for core in self.cores_of(host, cpus)}
            self._spinning = keep_awake(sorted(used), self._idle)
        except OSError as error:
            self.close()
            raise UserError(f"emulated hosts need control groups, which cannot be made ({error})") from None
        except BaseException:
            self.close()
            raise

    def _own(self, group: Path) -> None:
        group.mkdir()
        self._locks.append(os.open(group, os.O_RDONLY))
        _lock(self._locks[-1], wait=True)  # shows that the owner is alive

    def _make(self, hierarchy: Hierarchy, group: Path, count: int, cpus: float) -> None:
        self._own(group)
        if hierarchy.version == 2:
            (group / "cgroup.subtree_control").write_text("+cpu +cpuset")
        if "cpu" in hierarchy.controllers:  # other processes of the machine must not slow down the hosts
            _give_most_weight(hierarchy, group)
            (group / "network").mkdir()
            _give_most_weight(hierarchy, group / "network")
        for folder in (group, *(group / f"host{host}" for host in range(count))):
            folder.mkdir(exist_ok=True)
            if "cpuset" in hierarchy.controllers:
                if hierarchy.version == 1:  # groups of version 1 do not inherit this
                    (folder / "cpuset.mems").write_text((folder.parent / "cpuset.mems").read_text())
                own = self.cores if folder == group else self.cores_of(int(folder.name.removeprefix("host")), cpus)
                (folder / "cpuset.cpus").write_text(",".join(map(str, own)))

    def cores_of(self, host: int, cpus: float) -> list[int]:
        """The cores on which a host runs."""
        width = min(ceil(cpus), len(self.cores))
        return [self.cores[(host * width + i) % len(self.cores)] for i in range(width)]

    def process_files(self, host: int) -> tuple[str, ...]:
        """A process that writes its number into these files moves into the host's groups, with all its threads."""
        return tuple(str(group / f"host{host}" / "cgroup.procs") for group in self.groups)

    def enter_network(self) -> None:
        """Move this process into a group that goes before all hosts, because it carries their packets."""
        for hierarchy, group in zip(self._hierarchies, self.groups, strict=True):
            if "cpu" in hierarchy.controllers:
                (group / "network" / "cgroup.procs").write_text(str(os.getpid()))

    def kill(self, host: int) -> None:
        """Kill the processes of a host, and wait until they are gone."""
        while cleanup.kill(str(self.groups[0] / f"host{host}")):
            time.sleep(0.005)

    def limit(self, host: int, cpus: float) -> None:
        """Set how many cores' time a host may use from now on; raises UserError for an impossible number."""
        check_cpus(cpus, len(self.cores))
        for hierarchy, group in zip(self._hierarchies, self.groups, strict=True):
            if "cpu" in hierarchy.controllers:
                for name, text in quota(hierarchy.version, cpus).items():
                    (group / f"host{host}" / name).write_text(text)

    def close(self) -> None:
        """Kill the processes that still run in the groups, and remove the groups."""
        self._cleanup.communicate()  # closes its input, and so starts the cleanup
        for group in (*self.groups, self._idle):
            cleanup.clear(str(group))  # in case the cleanup process was killed
        while self._spinning:
            self._spinning.pop().communicate()
        for lock in self._locks:
            os.close(lock)
        self._locks.clear()


def _give_most_weight(hierarchy: Hierarchy, group: Path) -> None:
    file, most = ("cpu.weight", 10_000) if hierarchy.version == 2 else ("cpu.shares", 262_144)
    (group / file).write_text(str(most))


def quota(version: int, cpus: float) -> dict[str, str]:
    """The texts to write into the files of a group, in this order, to give it this many cores' time in each period."""
    period = PERIOD_NS // 1000
    share = round(cpus * period)
    if version == 2:
        return {"cpu.max": f"{share} {period}"}
    return {"cpu.cfs_period_us": str(period), "cpu.cfs_quota_us": str(share)}


def check_cpus(cpus: float, cores: int) -> None:
    """Raise UserError if a host cannot have this many cores of this machine."""
    if not MIN_CPUS <= cpus <= cores:
        raise CannotEmulate(
            f"each emulated host can have {MIN_CPUS:g} to {cores} cores of this machine, not {cpus:.3g}: ",
            advice="use fewer --cluster.hosts, or change --cluster.cpus or --cluster.slow",
        )


def _start_cleanup(groups: Sequence[Path]) -> subprocess.Popen[bytes]:
    """Start the cleanup process. It has a session of its own, so neither Ctrl-C nor a closed terminal ends it."""
    command = [sys.executable, "-I", "-S", cleanup.__file__, *map(str, groups)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True, cwd="/")
    assert process.stdout is not None
    process.stdout.readline()
    return process


def _remove_abandoned(folder: Path) -> None:
    """Remove groups that nobody has locked: both their owner and its cleanup process were killed."""
    for group in folder.glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):
            number = os.open(group, os.O_RDONLY)
            try:
                _lock(number, wait=False)
                cleanup.clear(str(group))
            finally:
                os.close(number)


def _lock(folder: int, *, wait: bool) -> None:
    """Lock an open folder; raises OSError if another process has the lock, unless this one may ``wait``."""
    import fcntl  # Windows lacks it, but imports this module

    fcntl.flock(folder, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
