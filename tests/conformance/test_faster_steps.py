"""Steps that a processor computes together or compiled: eager PyTorch's results, and a line if that is impossible."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from shutil import which
from typing import Any

import pytest
import torch
from table import Interrupt, Run, distance, specify, train
from torch import Tensor, nn
from toys import Dropped, Normed, Plain, Spared, toy

from manyhands import Specification, Task, lab
from manyhands.kernels import compiled
from manyhands.runs.folder import RunFolder
from manyhands.tasks.registry import load_task
from manyhands.trainer.choices.kernel_choice import kernels_for
from manyhands.trainer.options.cluster import Simulated
from manyhands.utils.errors import RunError

pytestmark = pytest.mark.slow

WAYS: dict[str, dict[str, Any]] = {
    "compiled": {"kernels": "compiled"},
    "together": {"cluster": Simulated(threads=1, executor="cohorts")},
}


def record(run: Run) -> Any:
    return RunFolder(run.folder).read_run()


@pytest.fixture
def compiler(monkeypatch: pytest.MonkeyPatch) -> Callable[[Any], None]:
    """Traced steps run as they are, which saves the time of compiling. The result sets another ``torch.compile``."""

    def use(function: Any) -> None:
        monkeypatch.setattr(compiled, "_COMPILED", {})
        monkeypatch.setattr(torch, "compile", lambda graph, **_: function(graph))

    use(lambda graph: graph)
    return use


def check_against_eager(specification: Specification, task: Task, folder: Path) -> Run:
    """A run that rounds differently from eager PyTorch, but not with more cores or an interruption."""
    cluster = specification.cluster.require(Simulated)
    whole = train(specification, task, folder / "whole")
    eager = train(
        replace(specification, kernels="torch", cluster=replace(cluster, executor="auto")), task, folder / "e"
    )
    assert distance(eager.weights, whole.weights) < 1e-5
    assert whole.ledger == eager.ledger
    with pytest.raises(KeyboardInterrupt):
        train(
            replace(specification, cluster=replace(cluster, threads=3)), task, folder / "parts", observer=Interrupt(1)
        )
    resumed = Run(lab.resume(folder / "parts", task=task))
    assert resumed.files() == whole.files()
    assert record(resumed)["kernels"] == record(whole)["kernels"]
    return whole


@pytest.mark.parametrize("variant", ["gossip", "fedprox:fraction=0.9", "parameter-server:consistency=async"])
def test_workers_are_computed_together(variant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls, vmap = [], torch.vmap
    monkeypatch.setattr(torch, "vmap", lambda *given, **options: calls.append(0) or vmap(*given, **options))  # type: ignore[func-returns-value]
    model = Plain if "async" in variant else Normed  # checkpoints of busy workers need their statistics at once
    run = check_against_eager(specify(variant, 10, batch_size=7, **WAYS["together"]), toy(model, 160), tmp_path)
    assert record(run)["executor"] == {"name": "cohorts", "why": "asked for"}
    assert len(calls) > 3, "more than the checks of three starts"


@pytest.mark.skipif(which("c++") is None, reason="no C++ compiler on this machine")
def test_a_compiled_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """torch would first build a test program for each set of vector instructions. Every compiler has the usual ones."""
    monkeypatch.setattr(
        "torch._inductor.cpu_vec_isa.VecISA.check_build", lambda isa, code: str(isa) in ("avx2", "asimd")
    )
    monkeypatch.setattr("torch._inductor.config.cpp_cache_precompile_headers", False)  # it pays only for many files
    task = toy(Normed, 63)  # whole batches, because each other size would be compiled too
    run = check_against_eager(specify("gossip", 3, batch_size=7, kernels="compiled"), task, tmp_path)
    assert record(run)["kernels"] == {"chosen": "compiled", "why": "asked for"}


@pytest.mark.usefixtures("compiler")
def test_traced_steps_accumulate_and_take_frozen_weights_from_their_own_run(tmp_path: Path) -> None:
    class Frozen(Plain):
        def __init__(self) -> None:
            super().__init__()
            self.layers[0].requires_grad_(False)

    for seed in (0, 1):
        specification = specify("all-reduce", 2, accumulate=2, seed=seed, kernels="compiled")
        run = check_against_eager(specification, toy(Frozen, 70), tmp_path / str(seed))
        assert record(run)["kernels"]["chosen"] == "compiled"
    assert len(compiled._COMPILED) == 1


class Curious(Plain):
    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs if inputs.mean() > 0 else -inputs)


class Counting(Plain):
    steps = 0

    def forward(self, inputs: Tensor) -> Tensor:
        self.steps += self.training
        return super().forward(inputs / (1 + self.steps // 1000))


class Hiding(Plain):
    """Uses a weight in a way that torch.func does not see."""

    def __init__(self) -> None:
        super().__init__()
        self.hidden = [self.layers[2].bias]

    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs) + 9 * self.hidden[0]


@pytest.mark.usefixtures("compiler")
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (Dropped, "random numbers"),
        (Spared, "does not use all parameters"),
        (Curious, "depends on the values in tensors"),
        (Counting, "remembers something"),
        pytest.param(Hiding, "would not be that of eager PyTorch", marks=pytest.mark.fails_a_trial),
    ],
)
def test_other_models_get_one_line_and_the_bits_of_eager_pytorch(
    model: type[nn.Module], reason: str, way: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    task = toy(model, 48)
    eager = train(specify("gossip", 3, epochs=1, kernels="torch"), task, tmp_path / "eager")
    capsys.readouterr()
    run = train(specify("gossip", 3, epochs=1, **WAYS[way]), task, tmp_path / "run")
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "warning" in line]
    assert reason in line
    assert run.files() == eager.files()
    assert (record(run)["kernels"]["chosen"], record(run)["executor"]["name"]) == ("torch", "threads")
    assert line.endswith(record(run)["kernels" if way == "compiled" else "executor"]["why"])


def test_a_run_goes_on_without_a_compiler_and_says_so(
    compiler: Callable[[Any], None], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def missing(*_: object) -> None:
        raise RuntimeError("InvalidCxxCompiler: No working C++ compiler found")

    with pytest.raises(KeyboardInterrupt):
        train(specify("all-reduce", 2, kernels="compiled"), toy(), tmp_path, observer=Interrupt(1))
    compiler(lambda graph: missing)
    why = "training steps are not compiled: this machine has no C++ compiler"
    assert record(Run(lab.resume(tmp_path, task=toy())))["kernels"] == {"chosen": "torch", "why": why}
    assert f"warning: {why}\n" in capsys.readouterr().err


@pytest.mark.usefixtures("compiler")
def test_auto_compiles_only_long_runs_and_a_resumed_run_keeps_its_choice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def chosen(model: type[nn.Module], epochs: int) -> str:
        experiment = lab.prepare(specify("all-reduce", 2, epochs=epochs), toy(model))
        return kernels_for(experiment, may_compile=True).name

    assert [chosen(Plain, epochs) for epochs in (2, 1000, 10_000)] == ["torch", "torch", "compiled"]
    assert "compiling the training step (auto: compiling pays in a run of 300,000 gradients)" in capsys.readouterr().err
    assert chosen(Curious, 10_000) == chosen(Dropped, 10_000) == "torch"
    assert not capsys.readouterr().err
    with pytest.raises(KeyboardInterrupt):
        train(specify("all-reduce", 2, epochs=10_000), toy(), tmp_path, observer=Interrupt(1))
    monkeypatch.setattr("manyhands.kernels.choice.FEWEST_STEPS", 10**9)
    with pytest.raises(KeyboardInterrupt):
        lab.resume(tmp_path, task=toy(), observer=Interrupt(2))
    assert record(Run(tmp_path))["kernels"]["chosen"] == "compiled"


@pytest.mark.usefixtures("compiler")
@pytest.mark.parametrize("way", WAYS)
def test_a_token_that_does_not_exist_is_reported_with_its_step(way: str, tmp_path: Path) -> None:
    task = load_task("addition/gpt:layers=1,width=8,heads=2").first(64)
    task = replace(task, train=task.train.each(torch.clone), test=task.test.first(4))
    task.train.inputs[60, 2] = 99
    with pytest.raises(RunError, match=r"^worker \d fails in its step \d, with the training samples .*60.*IndexError"):
        train(specify("all-reduce", 2, **WAYS[way]), task, tmp_path)
    assert "asked for" in (record(Run(tmp_path))["kernels"]["why"], record(Run(tmp_path))["executor"]["why"])
