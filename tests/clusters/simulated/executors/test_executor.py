"""What computes for the simulated nodes, what it leaves to chance (nothing), and what happens if a process dies."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import forked
from manyhands import lab
from manyhands.cli.main import main
from manyhands.clusters.simulated.executors.executor import Executor
from manyhands.clusters.simulated.executors.executor_choice import Choice, choose_executor
from manyhands.clusters.simulated.executors.helpers import Helper
from manyhands.kernels.native import library_file
from manyhands.optim.optimizers import SGD
from manyhands.strategies import AllReduce, FedAvg, parse_strategy
from manyhands.tasks.partition import PARTITIONS
from manyhands.tasks.task import Task
from manyhands.trainer.choices.hardware import PLAIN_CPU
from manyhands.trainer.choices.kernel_choice import Kernels
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import RunError, UserError
from waiting import until

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="only Linux copies processes safely")


def dense() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 9), nn.ReLU(), nn.Linear(9, 3))


def normed() -> nn.Module:
    """With batch statistics, and with dropout that uses torch's shared random generator."""
    return nn.Sequential(nn.Conv2d(1, 3, 3), nn.BatchNorm2d(3), nn.ReLU(), nn.Flatten(), nn.Dropout(), nn.Linear(12, 3))


def images(model: Callable[[], nn.Module] = dense, samples: int = 120, **options: Any) -> Task:
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randint(0, 256, (samples, 1, 4, 4), generator=generator, dtype=torch.uint8)
    targets = inputs.float().mean((1, 2, 3)).argsort() % 3
    return Task(model=model, train=(inputs, targets), test=(inputs, targets), mean=(0.5,), std=(0.3,), **options)


def specify(executor: str = "auto", threads: int | None = 2, **options: Any) -> Specification:
    given: dict[str, Any] = {
        "strategy": FedAvg(fraction=0.5, local_epochs=2),
        "workers": 9,
        "rounds": 3,
        "batch_size": 5,
        "lr": 0.1,
        "optimizer": SGD(momentum=0.9, weight_decay=1e-3),
        "partition": PARTITIONS.parse("dirichlet:0.5"),
        "cluster": Simulated(executor=executor, threads=threads, jitter=0.3, slow=("1:3",)),  # type: ignore[arg-type]
        "kernels": "torch",
    }
    return Specification(**(given | options))


# ---- the choice


def choice(task: Task, kernels: str = "torch", **options: Any) -> Choice:
    experiment = lab.prepare(specify(**{"rounds": 1000} | options), task)
    return choose_executor(Runtime(experiment, replace(PLAIN_CPU, kernels=Kernels(name=kernels, why=""))))


@pytest.mark.slow
def test_processes_compute_if_threads_would_wait_for_each_other() -> None:
    everywhere = {"strategy": AllReduce(), "rounds": None, "epochs": 1000}
    assert choice(images()).name == "processes"
    assert choice(images(), rounds=2).why == "auto: starting processes would take longer than this run"
    assert choice(images(), **everywhere).why.startswith("auto: on so few cores")
    assert choice(images(), threads=8, **everywhere).name == "processes"
    assert choice(images(), threads=1).name == "threads"
    assert choice(images(), "native").why == "auto: native kernels do not need Python's lock"
    assert choice(images(), executor="threads") == Choice("threads", "asked for")
    assert choice(images(), "native", executor="processes") == Choice("processes", "asked for")


@pytest.mark.slow
def test_where_processes_are_impossible_they_are_refused_in_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    arguments = ["--task", "cartpole/mlp", "--epochs", "1", "--out", "out", "--cluster.executor", "processes"]
    assert main(["train", *arguments]) == 2
    refusal = capsys.readouterr().err
    assert refusal.startswith("manyhands: error: --cluster.executor processes is impossible: the environments")
    assert refusal.count("\n") == 1
    assert not list(tmp_path.iterdir())


# ---- the results


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"strategy": parse_strategy("fedprox:mu=0.1")},
        {"strategy": parse_strategy("scaffold")},
        {"strategy": parse_strategy("scaffold"), "optimizer": SGD(momentum=0.5)},
        {"strategy": parse_strategy("moon")},
        {"strategy": AllReduce(), "rounds": None, "epochs": 2},
        {"accumulate": 2, "warm_up": 2, "optimizer": SGD(momentum=0.5, weight_decay=0.1, decay_norms_and_biases=False)},
    ],
    ids=["fedprox", "scaffold", "scaffold with momentum", "moon", "all-reduce", "accumulation"],
)
def test_any_number_of_threads_or_processes_gives_the_same_bits(options: dict[str, Any], tmp_path: Path) -> None:
    contents = set()
    for executor, cores in (("threads", 2), ("processes", 1 if "accumulate" in options else 3)):
        out = lab.train(
            specify(executor, cores, **{"workers": 5} | options), task=images(normed, 60), out=tmp_path / executor
        )
        names = ("model.safetensors", "history.jsonl", "ledger.json")
        contents.add(b"".join((out / name).read_bytes() for name in names))
        assert json.loads((out / "run.json").read_text())["executor"]["name"] == executor
    assert len(contents) == 1


@pytest.mark.slow
def test_one_thread_computes_all_models_that_share_a_random_generator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if a client starts by itself, as with asynchronous servers, while others are still being computed."""
    threads = set()
    original = Executor._train

    def spy(self: Executor, clients: Any, learner: Any) -> Any:
        threads.add(threading.get_ident())
        return original(self, clients, learner)

    monkeypatch.setattr(Executor, "_train", spy)
    lab.train(specify("threads", strategy=parse_strategy("fedbuff")), task=images(normed), out=tmp_path / "out")
    assert len(threads) == 1


class Interrupt:
    def __call__(self, row: dict[str, Any]) -> None:
        if row["completed"] == 2:
            raise KeyboardInterrupt


@pytest.mark.slow
def test_a_resumed_run_is_an_uninterrupted_one(tmp_path: Path) -> None:
    whole = lab.train(specify("processes"), task=images(), out=tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        lab.train(specify("processes"), task=images(), out=tmp_path / "broken", observer=Interrupt())
    resumed = lab.resume(tmp_path / "broken", task=images())
    for name in ("model.safetensors", "history.jsonl", "ledger.json"):
        assert (resumed / name).read_bytes() == (whole / name).read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize(("kernels", "parts"), [("native", 1), ("torch", 8)])
def test_clients_with_little_work_are_computed_one_after_another(
    kernels: str, parts: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if kernels == "native" and not library_file().exists():
        pytest.skip("the kernels are not compiled")
    found: list[list[int]] = []
    original = Executor._train

    def spy(self: Executor, clients: Any, learner: Any) -> Any:
        found.append([client.steps.rank for client in clients])
        return original(self, clients, learner)

    monkeypatch.setattr(Executor, "_train", spy)
    lab.train(specify("threads", strategy=FedAvg(), rounds=1, kernels=kernels), task=images(), out=tmp_path / "run")
    assert len(found) == parts
    assert sorted(rank for part in found for rank in part) == list(range(9))


@pytest.mark.slow
def test_eager_pytorch_needs_no_plug_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("manyhands.trainer.choices.kernel_choice.PROVIDER", "absent:Provider")
    monkeypatch.setattr("manyhands.clusters.simulated.executors.dispatch.FAST_DISPATCHER", "absent:Provider")
    lab.train(specify(rounds=1), task=images(), out=tmp_path)


@pytest.mark.slow
def test_prepared_inputs_change_no_bit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = lab.train(specify(), task=images(), out=tmp_path / "prepared")
    monkeypatch.setattr("manyhands.clusters.simulated.executors.executor.PREPARED_BYTES", 0)
    second = lab.train(specify(), task=images(), out=tmp_path / "batch-by-batch")
    assert (first / "model.safetensors").read_bytes() == (second / "model.safetensors").read_bytes()


# ---- processes that fail


def refuse(outputs: Tensor, targets: Tensor) -> Tensor:
    if torch.is_grad_enabled():
        raise UserError("this loss is wrong")
    return F.cross_entropy(outputs, targets, reduction="none")


def test_errors_reach_the_simulation(tmp_path: Path) -> None:
    task = images(loss=refuse)
    with pytest.raises(UserError, match=r"^this loss is wrong$"):
        lab.train(specify("processes", partition=PARTITIONS.parse("iid")), task=task, out=tmp_path / "run")


@pytest.mark.slow
def test_a_process_that_dies_ends_the_run_with_a_clear_message() -> None:
    executor = Executor(Runtime(lab.prepare(specify(), images())), threads=2, kind="processes")
    try:
        helper = executor._helpers[0]
        assert isinstance(helper, Helper)
        assert helper._process.pid
        os.kill(helper._process.pid, signal.SIGKILL)
        with pytest.raises(RunError, match=r"was ended, perhaps for lack of memory$"):
            helper._ask(len)
    finally:
        executor.close()


@pytest.mark.slow
def test_no_process_outlives_the_simulation(tmp_path: Path) -> None:
    """Even if the simulation is killed."""
    script = tmp_path / "script.py"
    script.write_text(
        f"import sys, time; sys.path[:] = {[str(Path(__file__).parent), *sys.path]!r}\n"
        "from test_executor import *\n"
        "executor = Executor(Runtime(lab.prepare(specify(), images())), threads=2, kind='processes')\n"
        "print(*[helper._process.pid for helper in executor._helpers], flush=True)\n"
        "time.sleep(1000)\n"
    )
    simulation = subprocess.Popen([*forked.python(), script], stdout=subprocess.PIPE, text=True)
    assert simulation.stdout
    helpers = [int(number) for number in simulation.stdout.readline().split()]
    assert len(helpers) == 2
    simulation.kill()
    simulation.wait()
    assert until(lambda: not any(map(_alive, helpers))), "they are still there"


def _alive(process: int) -> bool:
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
