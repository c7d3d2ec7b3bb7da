"""Whether the simulated clock still agrees with real processes. No test here measures a time.

``recorded/`` has a calibration and the real runs of ``manyhands validate`` that followed it, so a change of the model
shows against them. A change of the real processes shows in what can be counted, live.
"""

import json
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from statistics import fmean

import pytest

from manyhands import lab
from manyhands.advice.predict.calibrate import as_simulated, quick_task
from manyhands.advice.predict.validate import Case, ProfiledTask, measure, predict_step
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.simulated.dry_run import dry_run
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.nodes.accounts.trace import Span, decode
from manyhands.runs.folder import RunFolder
from manyhands.trainer.options.cluster import Processes

pytestmark = pytest.mark.slow

RECORDED = Path(__file__).parent / "recorded"
HOSTS = Processes(hosts=1, network="1Gbit/s", cpus=0.3, threads=1)
SYNCHRONOUS = ("all-reduce", "parameter-server", "gossip:topology=ring", "local-sgd:period=4")
ERRORS = {
    "all-reduce": 0.04,
    "parameter-server": 0.05,
    "parameter-server:consistency=async": 0.16,
    "gossip:topology=ring": 0.09,
    "local-sgd:period=4": 0.04,
}
"""the mean absolute errors that the command has printed, whose predictions are means of more dry runs than here"""


@pytest.fixture(scope="module")
def task() -> ProfiledTask:
    return ProfiledTask(task=quick_task("mnist-mini/lenet5"), profile=RECORDED / "lenet5-profile.json", batch_size=64)


@pytest.mark.parametrize(("strategy", "error"), ERRORS.items())
def test_predictions_agree_with_recorded_runs(strategy: str, error: float, task: ProfiledTask) -> None:
    errors = []
    for line in (RECORDED / "lenet5-steps.jsonl").read_text().splitlines():
        recorded = json.loads(line)
        seconds, case = fmean(recorded.pop("seconds")), Case(**recorded)
        if case.strategy == strategy:
            errors.append(predict_step(case, task, HOSTS, seeds=2).seconds / seconds - 1)
    assert abs(fmean(errors)) < 0.07, errors
    assert fmean(map(abs, errors)) < error + 0.03, errors


@pytest.fixture(scope="module")
def pool(emulation: None) -> Iterator[ProcessPool]:
    with ProcessPool(3, Processes(hosts=3, network="1Gbit/s", cpus=0.6, threads=1)) as pool:
        yield pool


def calls(spans: Iterable[Span], asks: bool) -> list[str]:
    """What a worker does, in order. If it ``asks`` for messages, they arrive at times that depend on chance."""
    starts = ("gradient", "to ", "all-reduce", "bucket", *(() if asks else ("from ",)))
    names = [span.name for span in spans if span.name.startswith(starts) and span.kind != "hidden"]
    return [name for name, _ in groupby("all-reduce" if name.startswith("bucket") else name for name in names)]


@pytest.mark.namespaces
@pytest.mark.parametrize("strategy", SYNCHRONOUS)
def test_real_processes_send_and_wait_as_predicted(
    strategy: str, task: ProfiledTask, pool: ProcessPool, tmp_path: Path
) -> None:
    """With three steps in an epoch, the periods of local SGD end within an epoch, and the last one ends early."""
    workers = 2 if strategy == "parameter-server" else 3
    case = Case(task=task.task.name, strategy=strategy, workers=workers, network="1Gbit/s", batch_size=64, steps=3)
    measured = measure(case, task, pool, tmp_path / "run")
    assert measured.bytes == predict_step(case, task, HOSTS, seeds=1).bytes

    profile = DeviceProfile.load(str(task.profile))
    specification = case.specification(as_simulated(task.profile, profile, HOSTS))
    predicted, run = dry_run(lab.outline(specification, task.task), traced=True), RunFolder(tmp_path / "run")
    for rank, node in enumerate(run.read_json("ledger.json")["nodes"]):
        expected = predicted.ledgers[rank].to_json()
        for key in ("bytes_sent", "bytes_received", "messages_sent", "to"):
            assert node[key] == expected[key], (rank, key)
    spans, asks = decode(run.read_json("trace.json")), strategy.startswith("gossip")
    for rank in range(workers):
        assert calls(spans[rank], asks) == calls(predicted.traces[rank].spans, asks)
