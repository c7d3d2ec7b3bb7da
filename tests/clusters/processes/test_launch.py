"""How runs on processes of this host fail: with one line that names the node, and nothing left behind."""

import multiprocessing
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jobs
import pytest
from proc import alive, descendants
from safetensors.torch import load

from manyhands import lab
from manyhands.clusters.processes.backend import TorchrunBackend
from manyhands.clusters.processes.heartbeat import Monitor
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.nodes.faults import FAULTS
from manyhands.runs.folder import RunFolder
from manyhands.runs.reading import RunView
from manyhands.strategies import FedAvg, LocalSGD, ParameterServer, Strategy, parse_strategy
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine.network import loopback_interface
from manyhands.utils.processes.processes import is_computing
from waiting import until


def specify(strategy: Strategy | None = None, **options: Any) -> Specification:
    return Specification(
        **{
            "task": "mnist-mini/logistic",
            "strategy": strategy or LocalSGD(),
            "cluster": Processes(threads=1),
            "workers": 2,
            **options,
        }
    )


class Saboteur:
    """Sends a signal to a node's process once so many epochs are done."""

    def __init__(self, rank: int, number: signal.Signals, completed: int = 1) -> None:
        self.rank, self.number, self.completed = rank, number, completed
        self.pids: set[int] = set()
        self._of_earlier_tests = descendants(os.getpid())

    def __call__(self, row: dict[str, Any]) -> None:
        if row["completed"] == self.completed:
            nodes = {child.name: child.pid for child in multiprocessing.active_children()}
            self.pids = descendants(os.getpid())
            pid = nodes[f"manyhands-node-{self.rank}"]
            assert pid is not None
            os.kill(pid, self.number)

    def assert_nothing_is_left(self) -> None:
        assert len(self.pids) >= 2
        assert until(lambda: not any(map(alive, self.pids - self._of_earlier_tests - self._lasting())))

    @staticmethod
    def _lasting() -> set[int | None]:
        """Python's own, which live as long as we do: one keeps track of shared resources, of one others are copies."""
        from multiprocessing import forkserver, resource_tracker

        return {resource_tracker._resource_tracker._pid, forkserver._forkserver._forkserver_pid}  # type: ignore[attr-defined]


class Murderer:
    """Kills a node several times. It lets each process run two epochs first, so that there is a new checkpoint."""

    def __init__(self, rank: int, times: int) -> None:
        self.name, self.times = f"manyhands-node-{rank}", times
        self.first: dict[int | None, int] = {}
        """of each process: the epochs that were done when it was first seen"""

    def __call__(self, row: dict[str, Any]) -> None:
        for child in multiprocessing.active_children():
            if child.name == self.name:
                first = self.first.setdefault(child.pid, row["completed"])
                if row["completed"] == first + 2 and len(self.first) <= self.times:
                    child.kill()


@pytest.mark.slow
@pytest.mark.unix
def test_after_a_node_was_killed_all_go_on_from_the_last_checkpoint(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Twice; the results are the same, bit for bit."""
    whole = lab.train(specify(epochs=30), out=tmp_path / "whole")
    lab.train(specify(epochs=30), out=tmp_path / "run", observer=Murderer(1, times=2))
    for name in ("model.safetensors", "evaluation.json"):
        assert (tmp_path / "run" / name).read_bytes() == (whole / name).read_bytes()
    run, history = RunFolder(tmp_path / "run"), RunFolder(whole).read_history()
    assert [row["test_loss"] for row in run.read_history()] == [row["test_loss"] for row in history]
    assert run.read_run()["status"] == "finished"
    news = "node 1 died (killed by SIGKILL); all go on from the last checkpoint"
    assert run.read_run()["warnings"][-2:] == [news, news]


@pytest.mark.slow
@pytest.mark.unix
def test_a_kill_while_all_wait_for_a_worker_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker has crashed as planned; then another one is killed."""
    victims: list[str] = []

    def sleep(seconds: float) -> None:
        """The launcher does not wait for the worker, but kills the victims at that moment."""
        if seconds < 1:
            time.sleep(seconds)
            return
        for child in multiprocessing.active_children():
            if child.name in victims:
                child.kill()
                child.join()

    monkeypatch.setattr(
        "manyhands.clusters.processes.start.pool.time", SimpleNamespace(sleep=sleep, monotonic=time.monotonic)
    )
    faults = (FAULTS.parse("crash:0@epoch:2,rejoin@time:1000s"),)
    crash = specify(parse_strategy("zero"), epochs=4, samples=640, faults=faults)
    whole = lab.train(crash, out=tmp_path / "whole")
    victims.append("manyhands-node-1")
    run = RunFolder(lab.train(crash, out=tmp_path / "run"))
    assert (run.path / "model.safetensors").read_bytes() == (whole / "model.safetensors").read_bytes()
    assert "killed by SIGKILL" in run.read_run()["warnings"][-1]
    assert [change["step"] for change in run.read_run()["changes"]] == [2 * 10]


@pytest.mark.parametrize(("name", "samples"), [("parameter-server:consistency=async", 1200), ("ad-psgd", 6000)])
@pytest.mark.slow
@pytest.mark.unix
def test_asynchronous_runs_go_on_after_a_node_was_killed(name: str, samples: int, tmp_path: Path) -> None:
    """A step through a server takes several times as long, so its epochs have fewer."""
    specification = specify(parse_strategy(name), epochs=30, samples=samples)
    run = RunFolder(lab.train(specification, out=tmp_path / "run", observer=Murderer(1, times=1)))
    assert [row["completed"] for row in run.read_history()] == list(range(31))
    assert "killed by SIGKILL" in run.read_run()["warnings"][-1]
    assert RunView.read(run.path).status == "finished"


@pytest.mark.slow
@pytest.mark.unix
def test_a_node_that_is_killed_again_and_again_ends_the_run_and_is_named(tmp_path: Path) -> None:
    """Before another checkpoint was written, so that it would never end."""
    over = threading.Event()

    def kill() -> None:
        while not over.wait(0.01):
            # active_children() would read exit codes, and each can be read only once: the launcher needs them
            for child in list(multiprocessing.process._children):
                if child.name == "manyhands-node-1" and child.pid:
                    with suppress(ProcessLookupError):
                        os.kill(child.pid, signal.SIGKILL)

    thread = threading.Thread(target=kill)
    thread.start()
    try:
        with pytest.raises(RunError, match=r"^node 1 died \(killed by SIGKILL\); the run was stopped$"):
            lab.train(specify(epochs=10_000), out=tmp_path / "run")
    finally:
        over.set()
        thread.join()
    assert RunFolder(tmp_path / "run").read_run()["status"] == "failed"


HASTY = Processes(threads=1, timeout=0.5)
HERE = [
    f"at jobs.py:{number}"
    for number, line in enumerate(Path(jobs.__file__).read_text().splitlines(), 1)
    if line.endswith("  # here")
]


def judge(monkeypatch: pytest.MonkeyPatch, when: Callable[[list[bool]], object], silent: int | None = None) -> None:
    """Let a short timeout count only for what a test is about, and not for the pauses of a busy machine.

    ``when`` gets whether each node waits at a marked line. Only the node ``silent`` can be lost.
    """
    verdict, name = Monitor.verdict, f"manyhands-node-{silent}"

    def verdict_if_due(monitor: Monitor) -> str:
        return verdict(monitor) if when([beat.text.endswith(tuple(HERE)) for beat in monitor._beats.values()]) else ""

    monkeypatch.setattr(Monitor, "verdict", verdict_if_due)
    monkeypatch.setattr(
        "manyhands.clusters.processes.start.pool.is_computing",
        lambda process: process.name != name or is_computing(process),
    )


@pytest.mark.slow
@pytest.mark.unix
def test_a_node_that_hangs_is_given_up_after_the_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker stands still; that is noticed after the time it was given."""
    saboteur = Saboteur(rank=0, number=signal.SIGSTOP)
    judge(monkeypatch, lambda _: saboteur.pids, silent=0)
    specification = specify(ParameterServer(), workers=1, epochs=10_000, cluster=HASTY)
    with pytest.raises(RunError, match=r"^node 0 is lost: no heartbeat for 0.5 s \(--cluster.timeout\)$"):
        lab.train(specification, out=tmp_path / "run", observer=saboteur)
    saboteur.assert_nothing_is_left()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "waits"),
    [
        (jobs.Deadlock(), f"node 0 waits for node 1 {HERE[0]}; node 1 waits for node 0 {HERE[0]}"),
        (jobs.OneStepMore(), f"node 0 waits for the other nodes {HERE[1]}; node 1 waits for node 0 {HERE[2]}"),
    ],
    ids=["messages", "gradient"],
)
def test_nodes_that_wait_for_each_other_name_the_lines_of_their_strategy(
    strategy: Strategy, waits: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    judge(monkeypatch, all)
    with pytest.raises(RunError, match=f"^all nodes have waited for each other for 0.5 s .*: {waits}$"):
        lab.train(specify(strategy, cluster=HASTY, kernels="torch"), out=tmp_path / "run")  # these use DDP


@pytest.mark.slow
def test_a_node_may_take_longer_than_the_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    judge(monkeypatch, any, silent=0)
    run = RunFolder(lab.train(specify(jobs.LongEpoch(), epochs=1, cluster=HASTY), out=tmp_path / "run"))
    assert run.is_finished()
    assert run.read_last_row()["seconds"] > 1


def test_gloo_can_have_several_interfaces() -> None:
    name = loopback_interface()
    Processes(interface=f"{name},{name}").check(2)
    with pytest.raises(UserError, match=r"^--cluster.interface must be"):
        Processes(interface=f"{name},none7").check(2)


@pytest.mark.slow
def test_a_training_that_diverges_stops_says_where_and_keeps_the_checkpoint_of_before(tmp_path: Path) -> None:
    """After the first round the weights are huge, but finite."""
    specification = specify(FedAvg(local_steps=2), task="mnist-mini/mlp", lr=1e3, rounds=3)
    with pytest.raises(RunError, match=r"^the loss is (nan|inf) at step \d+ of worker [01]: .* --lr \(now 1000\)"):
        lab.train(specification, out=tmp_path / "run")
    assert not multiprocessing.active_children()
    run = RunFolder(tmp_path / "run")
    assert run.read_run()["status"] == "failed"
    assert [row["completed"] for row in run.read_history()] == [0, 1]
    completed, tensors = next(run.read_checkpoints())
    assert completed["completed"] == 1
    assert all(tensor.isfinite().all() for tensor in load(tensors.read_bytes()).values())


def test_a_port_in_use_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        with pytest.raises(UserError, match=f"^--cluster.port {port} cannot be used .*: choose another, or 0$"):
            lab.train(specify(cluster=Processes(port=port)), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_the_place_of_a_process_is_what_torchrun_says(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TORCHELASTIC_RUN_ID", raising=False)
    assert ProcessRank.of_torchrun() is None
    given = {"TORCHELASTIC_RUN_ID": "x", "RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2"}
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    assert ProcessRank.of_torchrun() == ProcessRank(rank=3, world=4, local_rank=1, local_world=2)


def check_world(specification: Specification, world: int) -> None:
    TorchrunBackend(ProcessRank(0, world, 0, world)).check(lab.prepare(specification))


@pytest.mark.slow
def test_torchrun_must_start_a_process_for_each_node() -> None:
    check_world(specify(workers=3), 3)
    check_world(specify(FedAvg(), workers=3), 4)
    with pytest.raises(UserError, match="torchrun started 3 processes, but --workers 2 need 2"):
        check_world(specify(), 3)
    with pytest.raises(UserError, match="torchrun started 2 processes, but --workers 2 and 1 server need 3"):
        check_world(specify(FedAvg()), 2)
