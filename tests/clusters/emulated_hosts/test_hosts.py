"""Emulated hosts: which process is on which host, what passes the links, and that nothing is left behind."""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import jobs
import pytest
from hypothesis import given
from hypothesis import strategies as st
from proc import TWO_WORKERS, alive, descendants, family, forked_manyhands

import forked
from manyhands import lab
from manyhands.clusters.emulated_hosts import medium
from manyhands.clusters.emulated_hosts.cgroups import PREFIX
from manyhands.clusters.emulated_hosts.hosts import Hosts, bucket, check_machine
from manyhands.clusters.emulated_hosts.namespaces import within
from manyhands.clusters.processes.backend import ProcessBackend, TorchrunBackend
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.runs.folder import RunFolder
from manyhands.strategies import AllReduce, LocalSGD
from manyhands.trainer.options.cluster import RATES, Processes, check_rate
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError
from waiting import until

pytestmark = pytest.mark.linux

emulated = [pytest.mark.namespaces, pytest.mark.usefixtures("emulation")]
MBIT = 1e6 / 8


def options(hosts: int = 2, **others: Any) -> Processes:
    return Processes(**{"hosts": hosts, "threads": 1, **others})


def groups_of(pid: int) -> set[Path]:
    """The control groups that a process made and has not removed."""
    folders = [(folder, name) for folder, names, _ in os.walk("/sys/fs/cgroup") for name in names]
    return {Path(folder, name) for folder, name in folders if name.startswith(f"{PREFIX}{pid}-")}


def namespaces() -> dict[int, int]:
    """Network namespaces of all processes: inode by pid."""
    found = {}
    for folder in os.listdir("/proc"):
        if folder.isdigit():
            try:
                found[int(folder)] = os.stat(f"/proc/{folder}/ns/net").st_ino
            except OSError:
                continue
    return found


# ---- without making hosts


@given(rate=st.floats(*RATES))
def test_a_bucket_holds_the_largest_packet_and_little_more(rate: float) -> None:
    packet, burst, queue = bucket(rate)
    assert 1514 <= packet <= 65_536
    assert packet < burst < queue
    assert burst <= max(packet + 1600, 0.3e-3 * rate + 1)


@pytest.mark.parametrize("rate", [0.0, 1e6 / 8 - 1, 33e9 / 8, float("inf"), float("nan"), -1.0])
def test_an_impossible_rate_is_refused(rate: float) -> None:
    with pytest.raises(
        UserError, match=r"--cluster.network must be between 1 Mbit/s and 32 Gbit/s for emulated hosts, not"
    ):
        check_rate(rate)


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"hosts": -1}, "--cluster.hosts must be at least 0, not -1"),
        ({"hosts": 251}, "--cluster.hosts must be between 1 and 250, not 251"),
        (
            {"network": "1kbit/s"},
            "--cluster.network must be between 1 Mbit/s and 32 Gbit/s for emulated hosts, not 1 kbit/s",
        ),
        ({"network": "fast"}, "unknown network 'fast': 'fast' is not a rate: .*"),
        ({"delay": "long"}, "'long' is not a time: .*"),
        ({"cpus": -1.0}, "--cluster.cpus must be at least 0, not -1.0"),
        ({"slow": ("x",)}, "--cluster.slow takes RANK:FACTOR, e.g. 3:4, not 'x'"),
        ({"interface": "eth0"}, "emulated hosts have their own network interfaces: remove --cluster.interface"),
        (
            {"hosts": 0, "network": "2Gbit/s"},
            "--cluster.network is for emulated hosts: add --cluster.hosts, or remove it",
        ),
        ({"hosts": 0, "slow": ("0:2",)}, "--cluster.slow is for emulated hosts: add --cluster.hosts, or remove it"),
    ],
)
def test_options_that_cannot_be_are_refused(given: dict[str, Any], text: str) -> None:
    with pytest.raises(UserError, match=f"^{text}$"):
        options(**given)


def test_hosts_are_no_more_than_nodes_and_slow_nodes_are_among_them(tmp_path: Path) -> None:
    specification = Specification(task="mnist-mini/logistic", strategy=LocalSGD(), workers=2, cluster=options(3))
    with pytest.raises(UserError, match=r"^--cluster.hosts 3 is more than the 2 nodes: each host needs a node$"):
        lab.train(specification, out=tmp_path / "run")
    assert not (tmp_path / "run").exists()
    with pytest.raises(UserError, match=r"^--cluster.slow names node 2, but the nodes are 0 to 1$"):
        options(slow=("2:4",)).check(2)
    options(slow=("1:4",)).check(2)


def test_torchrun_and_accelerators_are_refused() -> None:
    specification = Specification(task="mnist-mini/logistic", strategy=LocalSGD(), workers=2, cluster=options())
    experiment = lab.prepare(specification)
    with pytest.raises(UserError, match=r"^torchrun has its own hosts: remove --cluster.hosts, or .*"):
        TorchrunBackend(ProcessRank(0, 2, 0, 2)).check(experiment)
    with pytest.raises(UserError, match=r"^emulated hosts only work with --device cpu"):
        ProcessBackend().check(replace(experiment, specification=replace(specification, device="cuda")))


def test_without_root_or_linux_the_error_says_what_works_instead(monkeypatch: pytest.MonkeyPatch) -> None:
    without = "remove --cluster.hosts to run the processes over this machine's loopback$"
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(UserError, match=f"^emulated hosts need (root|Linux).*: {without}"), Hosts(2, 1e8):
        pass
    monkeypatch.setattr(sys, "platform", "darwin")
    with pytest.raises(UserError, match=f"^emulated hosts need Linux: {without}"), Hosts(2, 1e8):
        pass


def test_without_pyroute2_the_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setitem(sys.modules, "pyroute2", None)
    with pytest.raises(UserError, match=r"^emulated hosts need pyroute2: pip install pyroute2, or"):
        check_machine()


# ---- on real hosts


@pytest.fixture(scope="module")
def pool(emulation: None) -> Iterator[ProcessPool]:
    with ProcessPool(3, options(2, cpus=0.5, network="200Mbit/s")) as pool:
        yield pool


class TestHosts:
    pytestmark = emulated

    def test_each_process_lives_on_its_host_alone(self, pool: ProcessPool) -> None:
        seen = pool.call(jobs.surroundings)
        assert [len({seen[a]["namespace"], seen[b]["namespace"]}) for a, b in ((0, 1), (1, 2), (0, 2))] == [2, 2, 1]
        assert os.stat("/proc/self/ns/net").st_ino not in {each["namespace"] for each in seen}
        assert all(each["interfaces"] == ["eth0", "lo"] for each in seen)
        assert [each["address"] for each in seen] == ["10.77.0.1", "10.77.0.2", "10.77.0.1"]
        assert all(each["groups"] and all(each["groups"]) for each in seen)
        assert all(len(each["cores"]) == 1 for each in seen)
        assert [each["local"] for each in seen] == [(0, 2), (0, 1), (1, 2)]

    @pytest.mark.slow
    def test_all_that_processes_say_to_each_other_passes_the_links(self, pool: ProcessPool) -> None:
        """Two workers send each half of a vector of N numbers and receive the other, then again: 4 N bytes, and
        headers of 66 for each 1448; acknowledgements come on top, one for two segments at the most."""
        numbers = 500_000
        least = 4 * numbers * (1 + 66 / 1448)
        # TCP may resend segments, so take the lowest of three counts.
        calls = [pool.call(jobs.total_and_bytes, numbers, nodes=2) for _ in range(3)]
        for of_worker in zip(*calls, strict=True):
            results, sent, received = zip(*of_worker, strict=True)
            assert set(results) == {1.0}
            for counted in (sent, received):
                assert 0.999 * least <= min(counted) <= 1.03 * least

    def test_an_idle_process_keeps_each_core_of_the_hosts_awake(self, pool: ProcessPool) -> None:
        assert pool.hosts
        assert pool.hosts._groups
        group = pool.hosts._groups._idle
        if not (group / "cpu.idle").exists():
            pytest.skip("this kernel has no idle groups")
        assert (group / "cpu.idle").read_text() == "1\n"
        cores = [
            core for pid in (group / "cgroup.procs").read_text().split() for core in os.sched_getaffinity(int(pid))
        ]
        assert sorted(cores) == pool.hosts.cores[:2]

    @pytest.mark.slow
    def test_a_rate_is_a_limit_and_can_be_changed(self, pool: ProcessPool) -> None:
        assert pool.hosts
        measured = {}
        for rate in (20 * MBIT, 400 * MBIT):
            pool.hosts.shape(rate)
            # If the receiver stalls, bytes pile up and it measures too high a rate.
            measured[rate], latency = min(pool.hosts.measure() for _ in range(2))
            assert 0 < latency < 1
            assert 0 < measured[rate] <= rate
        assert measured[20 * MBIT] < measured[400 * MBIT]

    @pytest.mark.slow
    def test_a_run_has_the_network_and_the_quotas_of_its_specification(self, pool: ProcessPool, tmp_path: Path) -> None:
        cluster = options(2, cpus=0.4, network="100Mbit/s", slow=("1:2",))
        specification = Specification(
            task="mnist-mini/logistic", strategy=AllReduce(), workers=2, epochs=1, cluster=cluster
        )
        folder = lab.train(specification, out=tmp_path / "run", pool=pool)
        network = RunFolder(folder).read_run()["network"]
        assert network.keys() == {"nominal", "measured", "latency", "hosts", "cpus"}
        assert (network["nominal"], network["hosts"], network["cpus"]) == (100 * MBIT, 2, 0.4)
        assert 0 < network["measured"] <= network["nominal"]
        assert pool.hosts
        assert pool.hosts.rate == 100 * MBIT
        assert pool.hosts._groups
        shown = {
            (path.parent.name, path.read_text())
            for group in pool.hosts._groups.groups
            for path in group.glob("host?/cpu.*")
        }
        assert {("host0", "4000\n"), ("host1", "2000\n")} <= shown or {
            ("host0", "4000 10000\n"),
            ("host1", "2000 10000\n"),
        } <= shown

    @pytest.mark.slow
    def test_several_may_be_at_once(self) -> None:
        before = groups_of(os.getpid())
        with Hosts(2, 1e8) as one, Hosts(3, 1e7) as other:
            assert len({one.host(0).namespace, other.host(0).namespace}) == 2
            assert one.measure(0.05)[0] > 0
            assert other.measure(0.05)[0] > 0
            assert groups_of(os.getpid()) - before
        assert groups_of(os.getpid()) <= before

    @pytest.mark.slow
    @pytest.mark.parametrize("network", ["40Mbit/s", "40Mbit/s,shared"])
    def test_a_delay_holds_back_each_packet_and_leaves_nothing(self, network: str) -> None:
        groups, processes = groups_of(os.getpid()), set(descendants(os.getpid()))
        with Hosts.on_network(2, network, "20ms") as hosts:
            hosts.power_off(1)
            hosts.power_on(1)
            rate, latency = hosts.measure(0.05)
        assert latency >= 0.02
        assert rate > 0
        assert groups_of(os.getpid()) <= groups
        assert set(descendants(os.getpid())) <= processes

    @pytest.mark.slow
    @pytest.mark.parametrize("delay", ["", "2ms"])
    def test_a_shared_channel_limits_the_sum_of_all_messages(self, delay: str) -> None:
        """Two pairs of hosts have no link in common, so a switch would take half as long."""
        size = 500_000
        with Hosts.on_network(4, "80Mbit/s,shared", delay) as hosts, ThreadPoolExecutor() as threads:
            hosts.shape(20 * MBIT)
            began = time.perf_counter()
            received = list(threads.map(partial(transfer, hosts, size), (0, 2), (1, 3)))
            seconds = time.perf_counter() - began
        assert received == [size, size]
        assert seconds >= 2 * size / (20 * MBIT)

    @pytest.mark.slow
    def test_without_tap_devices_a_delay_is_refused(self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
        monkeypatch.setattr(medium, "TAP_DEVICES", tmp_path / "tun")
        with pytest.raises(UserError, match="give the network without a latency"), Hosts(2, 1e8, delay=0.02):
            pass


def transfer(hosts: Hosts, size: int, source: int, to: int) -> int:
    """Send so many bytes from host to host, and return how many arrive."""
    listener = within(hosts._namespaces[to], lambda: socket.create_server((hosts.address(to), 0)))
    sender = within(hosts._namespaces[source], lambda: socket.create_connection(listener.getsockname()))
    with listener, sender, listener.accept()[0] as receiver, ThreadPoolExecutor() as threads:
        threads.submit(sender.sendall, bytes(size))
        return len(receiver.recv(size, socket.MSG_WAITALL))


class TestRemoval:
    """After whatever end: no process, no control group, no namespace (which lives as long as processes in it)."""

    pytestmark = emulated
    FLAGS = (*TWO_WORKERS, "--hosts", "2", "--network", "300Mbit/s", "--epochs", "100000", "--quiet")

    @pytest.mark.slow
    @pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
    def test_after_an_exception(self, error: type[BaseException]) -> None:
        before, groups = set(namespaces().values()), groups_of(os.getpid())
        files = len(os.listdir("/proc/self/fd"))
        inside: set[object] = set()

        def fail() -> None:
            with ProcessPool(2, options()) as pool:
                inside.update(each["namespace"] for each in pool.call(jobs.surroundings))
                assert groups_of(os.getpid()) - groups
                raise error

        with pytest.raises(error):
            fail()
        assert len(inside) == 2
        assert inside.isdisjoint(before)
        assert inside.isdisjoint(namespaces().values())
        assert groups_of(os.getpid()) <= groups
        assert len(os.listdir("/proc/self/fd")) <= files + 2, "the resource tracker of Python and its pipe may be new"

    @pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, 9])
    @pytest.mark.slow
    def test_in_the_middle_of_a_run(self, number: signal.Signals, tmp_path: Path) -> None:
        program = [sys.executable, "-m", "manyhands"] if number == signal.SIGTERM else forked_manyhands()
        command = [*program, "train", *self.FLAGS, "--out", str(tmp_path / "run")]
        own = os.stat("/proc/self/ns/net").st_ino
        launcher = subprocess.Popen(command, stderr=subprocess.PIPE, text=True, start_new_session=True)
        run = RunFolder(tmp_path / "run")
        assert until(lambda: len(run.read_history()) > 2), launcher.communicate()
        pids, launcher_pid = family(launcher), forked.program_of(launcher).pid
        inside = {inode for pid, inode in namespaces().items() if pid in pids} - {own}
        assert len(inside) == 2
        assert groups_of(launcher_pid)
        if number == signal.SIGKILL:
            launcher.kill()  # it alone, which cannot say good-bye
        else:
            os.killpg(launcher.pid, number)  # of a fresh one, this reaches the workers too
        _, complaint = launcher.communicate()
        if number == signal.SIGINT:
            assert complaint.startswith("manyhands: interrupted; continue with:")
        assert until(lambda: not any(map(alive, pids)))
        assert until(lambda: not groups_of(launcher_pid))
        assert inside.isdisjoint(namespaces().values())

    @pytest.mark.slow
    def test_while_it_starts(self, tmp_path: Path) -> None:
        command = [sys.executable, "-m", "manyhands", "train", *self.FLAGS, "--out", str(tmp_path / "run")]
        launcher = subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True)
        assert until(lambda: bool(groups_of(launcher.pid)))
        pids = descendants(launcher.pid)
        launcher.kill()
        launcher.wait()
        assert until(lambda: not groups_of(launcher.pid))
        assert until(lambda: not any(map(alive, pids)))
