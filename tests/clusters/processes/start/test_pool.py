"""Worker processes: what they carry out, one call after another, and what happens when one fails."""

import multiprocessing
import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import jobs
import pytest

from manyhands import lab
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.runs.folder import RunFolder
from manyhands.strategies import AllReduce, LocalSGD
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError, UserError

OPTIONS = Processes(threads=1)


@pytest.fixture(scope="module")
def pool() -> Iterator[ProcessPool]:
    with ProcessPool(3, OPTIONS) as pool:
        yield pool
    assert not multiprocessing.active_children()


def specify(workers: int, **options: Any) -> Specification:
    cluster = options.pop("cluster", OPTIONS)
    defaults: dict[str, Any] = {"task": "mnist-mini/logistic", "strategy": LocalSGD(), "epochs": 1}
    return Specification(cluster=cluster, workers=workers, **(defaults | options))


@pytest.mark.slow
def test_results_come_by_rank_from_processes_that_stay(pool: ProcessPool) -> None:
    first, second = pool.call(jobs.whoami, "hello"), pool.call(jobs.whoami, "again")
    assert [answer[:3] for answer in first] == [("hello", rank, 3) for rank in range(3)]
    assert [answer[3] for answer in first] == [answer[3] for answer in second]
    assert len({answer[3] for answer in first}) == 3


@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_any_number_of_them_form_a_process_group(pool: ProcessPool, nodes: int) -> None:
    assert pool.call(jobs.total, 1000, nodes=nodes) == [sum(range(nodes))] * nodes


@pytest.mark.slow
def test_they_start_in_the_environment_of_now(pool: ProcessPool, monkeypatch: pytest.MonkeyPatch) -> None:
    """And not in that of the process of which they are copies, which is as old as the first pool."""
    pool.call(jobs.total, 1, nodes=1)
    monkeypatch.setenv("MANYHANDS_DATA", "/somewhere/else")
    with ProcessPool(1, OPTIONS) as new:
        assert new.call(jobs.variable, "MANYHANDS_DATA") == ["/somewhere/else"]


def test_their_garbage_collector_skips_imported_modules(pool: ProcessPool) -> None:
    """Visiting them would pause a run for a tenth of a second or more."""
    assert pool.call(jobs.collector_visits_torch) == [False] * 3


@pytest.mark.slow
def test_a_pool_trains_what_new_processes_train(pool: ProcessPool, tmp_path: Path) -> None:
    (before,) = pool.call(jobs.whoami, "", nodes=1)
    rows: list[dict[str, Any]] = []
    for workers in (2, 3):
        lab.train(specify(workers), out=tmp_path / f"pool{workers}", pool=pool, observer=rows.append)
    lab.train(specify(2), out=tmp_path / "new")
    ours, theirs = ((tmp_path / name / "model.safetensors").read_bytes() for name in ("pool2", "new"))
    assert ours == theirs
    assert [row["completed"] for row in rows] == [0, 1, 0, 1]
    assert RunFolder(tmp_path / "pool3").read_run()["status"] == "finished"
    assert pool.call(jobs.whoami, "", nodes=1) == [before]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="looks at /proc")
def test_runs_leave_no_threads_or_files_behind(pool: ProcessPool, tmp_path: Path) -> None:
    """The idle threads of Gloo's groups would slow all later measurements."""
    before = pool.call(jobs.holdings)
    for number, strategy in enumerate([AllReduce(), LocalSGD(period=2), AllReduce()]):
        lab.train(specify(3, strategy=strategy, samples=96), out=tmp_path / str(number), pool=pool)
        for (threads, files), (threads_now, files_now) in zip(before, pool.call(jobs.holdings), strict=True):
            assert threads_now < threads + 3  # of one group
            assert files_now < files + 7


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job", "error", "text"),
    [
        (jobs.fail, RunError, r"^node 1 died \(ZeroDivisionError: a defect\); the run was stopped$"),
        (jobs.refuse, RunError, r"^--what is wrong: take another$"),
        (
            jobs.die,
            RunError,
            rf"^node 1 died \({'exit status 9' if os.name == 'nt' else 'killed by SIGKILL'}\); the run was stopped$",
        ),
    ],
)
def test_a_failed_node_is_named_and_the_processes_start_again(
    pool: ProcessPool, job: Callable[..., None], error: type[Exception], text: str
) -> None:
    pids = [answer[3] for answer in pool.call(jobs.whoami, "")]
    with pytest.raises(error, match=text):
        pool.call(job, 1)
    assert not multiprocessing.active_children()
    assert {answer[3] for answer in pool.call(jobs.whoami, "")}.isdisjoint(pids)


@pytest.mark.slow
def test_what_does_not_fit_a_pool_is_refused(pool: ProcessPool, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="4 nodes need 4 processes, but the pool has 3"):
        pool.call(jobs.whoami, "", nodes=4)
    with pytest.raises(UserError, match="4 nodes need 4 processes, but the pool has 3"):
        lab.train(specify(4), out=tmp_path / "run", pool=pool)
    with pytest.raises(UserError, match="the pool and the specification differ in their number of hosts"):
        lab.train(specify(2, cluster=replace(OPTIONS, hosts=2)), out=tmp_path / "run", pool=pool)
    assert not (tmp_path / "run").exists()


def test_places_on_hosts() -> None:
    assert [ProcessRank.on_hosts(rank, 3, 0) for rank in range(3)] == [
        ProcessRank(rank, 3, rank, 3) for rank in range(3)
    ]
    assert [ProcessRank.on_hosts(rank, 5, 2) for rank in range(5)] == [
        ProcessRank(0, 5, 0, 3),
        ProcessRank(1, 5, 0, 2),
        ProcessRank(2, 5, 1, 3),
        ProcessRank(3, 5, 1, 2),
        ProcessRank(4, 5, 2, 3),
    ]
