"""A run that is asked for more epochs or rounds goes on, or says why it cannot. Strategies: ``test_longer``."""

import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, ReduceLROnPlateau, StepLR

import manyhands as mh
from manyhands.cli.main import main
from manyhands.runs.folder import RunFolder
from manyhands.strategies import STRATEGIES, FedAvg, LocalSGD, ParameterServer

INPUTS = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
TARGETS = (INPUTS[:, 0] > 0).long()


def model() -> nn.Module:
    return nn.Linear(4, 2)


def sgd(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(module.parameters(), lr=0.3, momentum=0.5)


TASK = mh.Task(model=model, train=(INPUTS[:60], TARGETS[:60]), test=(INPUTS[60:], TARGETS[60:]), public=True)
RESULTS = ("model.safetensors", "history.jsonl", "ledger.json", "evaluation.json")


@pytest.fixture(autouse=True)
def examinations_are_shared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shared_profiling.STATELESS", (__name__,))


def train(out: Path, length: int, task: mh.Task = TASK, observer: Any = None, **options: Any) -> list[int]:
    """Train, and return the epochs or rounds that this call has evaluated."""
    options = {"strategy": "fedavg:fraction=0.5", "workers": 4, "batch_size": 5, "lr": 0.3} | options
    options[f"{mh.Specification(strategy=options['strategy']).strategy.unit}s"] = length
    rows: list[dict[str, Any]] = []
    mh.train(mh.Specification(**options), task=task, out=out, observer=observer or rows.append, quiet=True)
    return [row["completed"] for row in rows]


def results(run: Path) -> dict[str, Any]:
    record = RunFolder(run).read_run()
    entries = {key: record.get(key) for key in ("status", "specification", "reached", "kept", "facts")}
    return entries | {name: (run / name).read_bytes() for name in RESULTS}


def files(run: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in run.rglob("*") if file.is_file()}


def stop_after(completed: int) -> Callable[[dict[str, Any]], None]:
    def observer(row: dict[str, Any]) -> None:
        if row["completed"] > completed:
            raise KeyboardInterrupt

    return observer


def grow(tmp_path: Path, short: int, long: int, task: mh.Task = TASK, **options: Any) -> list[int]:
    """Check that a run that has grown is the uninterrupted one, and return what it has evaluated on the way."""
    train(tmp_path / "whole", long, task, **options)
    train(tmp_path / "run", short, task, **options)
    evaluated = train(tmp_path / "run", long, task, **options)
    assert results(tmp_path / "run") == results(tmp_path / "whole")
    return evaluated


def assert_is_refused(run: Path, reason: str, task: mh.Task = TASK, **options: Any) -> None:
    before = files(run)
    with pytest.raises(mh.UserError, match=f"cannot go on to 6 (rounds|epochs), because {reason}.*--pretrained"):
        train(run, 6, task, **options)
    assert files(run) == before


@pytest.mark.slow
def test_only_the_new_rounds_are_trained_again_and_again(tmp_path: Path) -> None:
    assert grow(tmp_path, 2, 4, warm_up=2) == [3, 4]
    train(tmp_path / "seven", 7, warm_up=2)
    assert train(tmp_path / "run", 7, warm_up=2) == [5, 6, 7]
    assert results(tmp_path / "run") == results(tmp_path / "seven")
    assert RunFolder(tmp_path / "run").read_run()["grown_from"] == [2, 4]
    assert results(tmp_path / "run/shorter/4-rounds") == results(tmp_path / "whole")
    assert not list(tmp_path.glob("run/shorter/*/checkpoints"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "evaluated"),
    [
        ({"evaluate_every": 2}, [4, 6]),
        ({"evaluate_every": 3}, [6]),
        ({"strategy": "local-sgd:period=4"}, [3, 4, 5, 6]),
        ({"strategy": "local-sgd:period=3"}, [4, 5, 6]),
        ({"validation": 0.2, "keep": "best", "evaluate_every": 2}, [4, 6]),
        ({"validation": 0.2, "keep": "best", "patience": 9}, [4, 5, 6]),
        ({"validation": 0.2, "patience": 2, "lr": 1e-9}, [3]),
        ({"validation": 0.2, "patience": 1, "lr": 1e-9}, [2]),
        ({"until": 0.6}, [1]),
        ({"until": 1.0, "lr": 1e-9}, [4, 5, 6]),
        ({"strategy": "fedavg:fraction=0.5,privacy=dp:1,2"}, [4, 5, 6]),
    ],
    ids=str,
)
def test_what_knew_of_the_end_is_repeated(options: dict[str, Any], evaluated: list[int], tmp_path: Path) -> None:
    assert grow(tmp_path, 3, 6, **options) == evaluated


@pytest.mark.slow
def test_a_run_without_an_earlier_checkpoint_repeats_its_only_epoch(tmp_path: Path) -> None:
    task = replace(TASK, test=(INPUTS.repeat(13, 1), TARGETS.repeat(13)))  # too many to evaluate the untrained model
    assert grow(tmp_path, 1, 2, task, strategy="local-sgd:period=2") == [1, 2]


@pytest.mark.slow
def test_rounds_can_follow_epochs(tmp_path: Path) -> None:
    specification = mh.Specification(strategy="fedavg:fraction=0.5", workers=4, batch_size=5, lr=0.3, epochs=1)
    mh.train(specification, task=TASK, out=tmp_path, quiet=True)
    assert train(tmp_path, 3) == [3]


@pytest.mark.slow
def test_a_stopped_run_can_grow(tmp_path: Path) -> None:
    train(tmp_path / "whole", 6)
    with pytest.raises(KeyboardInterrupt):
        train(tmp_path / "run", 4, observer=stop_after(2))
    assert train(tmp_path / "run", 6) == [3, 4, 5, 6]
    assert results(tmp_path / "run") == results(tmp_path / "whole")


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"schedule": "cosine"}, "the learning rate of --schedule cosine"),
        ({"schedule": "step:0.5"}, "the learning rate of --schedule step"),
        ({"warm_up": 4}, "its --warm-up 4"),
        pytest.param(
            {"strategy": "fedavg:privacy=dp-sgd:3", "batch_size": 100}, "the noise of dp-sgd", marks=pytest.mark.slow
        ),
    ],
    ids=str,
)
def test_a_length_that_changes_the_past_is_refused(options: dict[str, Any], reason: str, tmp_path: Path) -> None:
    train(tmp_path / "run", 3, **options)
    assert_is_refused(tmp_path / "run", reason, **options)
    assert train(tmp_path / "next", 3, pretrained=tmp_path / "run", **options) == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["checkpoints", "checkpoints/000003"])
def test_a_run_without_its_last_checkpoint_is_refused(lost: str, tmp_path: Path) -> None:
    train(tmp_path, 3)
    shutil.rmtree(tmp_path / lost)
    assert_is_refused(tmp_path, "its last checkpoint is missing")


@pytest.mark.slow
def test_a_smaller_length_leaves_the_run_as_it_is(tmp_path: Path) -> None:
    train(tmp_path, 3)
    before = files(tmp_path)
    with pytest.raises(mh.UserError, match=r"\(--rounds\), which has 3 rounds already"):
        train(tmp_path, 2)
    with pytest.raises(mh.UserError, match=r"\(--rounds, --lr\): choose another --out, and add --pretrained"):
        train(tmp_path, 4, lr=0.1)
    assert files(tmp_path) == before


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "fedavg"])
def test_the_values_of_a_scheduler_decide(strategy: str, tmp_path: Path) -> None:
    stepped = replace(TASK, optimizer=sgd, scheduler=lambda optimizer, steps: StepLR(optimizer, 4, 0.5))
    assert grow(tmp_path / "stepped", 3, 6, stepped, strategy=strategy) == [4, 5, 6]
    patient = replace(TASK, optimizer=sgd, scheduler=lambda optimizer: ReduceLROnPlateau(optimizer, "max", patience=0))
    assert grow(tmp_path / "patient", 3, 6, patient, strategy=strategy, validation=0.2) == [4, 5, 6]

    annealed = replace(TASK, optimizer=sgd, scheduler=lambda optimizer, steps: CosineAnnealingLR(optimizer, steps))
    train(tmp_path / "annealed", 3, annealed, strategy=strategy)
    assert_is_refused(tmp_path / "annealed", "the task's scheduler", annealed, strategy=strategy)


@dataclass(frozen=True, kw_only=True)
class Fading(FedAvg):
    """Clients shrink their reply by something that they read from their node."""

    by: str = "round"

    async def client(self, node: mh.Node, received: Any) -> Any:
        shares = {
            "round": lambda: node.round_number / 10 + node.lr / 10,
            "total": lambda: 1 / node.plan.total,
            "steps": lambda: 1 / node.plan.steps,
            "progress": lambda: node.progress,
        }
        return tuple(vector * (1 - shares[self.by]()) for vector in await super().client(node, received))


@pytest.mark.slow
def test_your_own_strategy_grows_unless_it_reads_the_length(tmp_path: Path) -> None:
    assert grow(tmp_path, 3, 6, strategy=Fading()) == [4, 5, 6]


@pytest.mark.slow
@pytest.mark.parametrize("by", ["total", "steps", "progress"])
def test_your_own_strategy_that_reads_the_length_is_refused(by: str, tmp_path: Path) -> None:
    train(tmp_path, 3, strategy=Fading(by=by))
    assert_is_refused(tmp_path, "fading reads the length", strategy=Fading(by=by))


@dataclass(frozen=True, kw_only=True)
class Shifted(LocalSGD):
    def ends_period(self, node: mh.Node, batch: Any, start: int = 0) -> bool:
        return super().ends_period(node, batch, start=1)


@dataclass(frozen=True, kw_only=True)
class OwnServer(ParameterServer):
    pass


@dataclass(frozen=True, kw_only=True)
class Delegating(mh.Strategy):
    joint_steps = False
    to: str = "local-sgd:period=4"

    async def worker(self, node: mh.Node) -> None:
        await STRATEGIES.parse(self.to).worker(node)


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [
        Shifted(period=3),
        OwnServer(),
        Delegating(),
        Delegating(to="eager-diloco:period=3"),
        Delegating(to="streaming-sgd:period=2,reduce=slices"),
        Delegating(to="streaming-diloco:period=4"),
    ],
    ids=str,
)
def test_built_in_code_in_your_strategy_repeats_what_met_the_end(strategy: Any, tmp_path: Path) -> None:
    assert grow(tmp_path, 3, 6, strategy=strategy) == [3, 4, 5, 6]


@pytest.mark.slow
def test_built_in_code_that_reads_the_length_for_your_strategy_is_refused(tmp_path: Path) -> None:
    train(tmp_path, 3, strategy=Delegating(to="post-local-sgd"))
    assert_is_refused(tmp_path, "delegating reads the length", strategy=Delegating(to="post-local-sgd"))


@pytest.mark.slow
def test_the_steps_of_a_lightning_module_decide(tmp_path: Path) -> None:
    import lightning

    class Plain(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = model()

        def forward(self, inputs: torch.Tensor) -> torch.Tensor:
            return self.layer(inputs)

        def training_step(self, batch: Any) -> torch.Tensor:
            return nn.functional.cross_entropy(self(batch[0]), batch[1])

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return sgd(self)

    class Annealed(Plain):
        def training_step(self, batch: Any) -> torch.Tensor:
            return super().training_step(batch) * (1 + self.current_epoch / self.trainer.max_epochs)

    plain, annealed = (
        mh.Task(model=kind, train=(INPUTS, TARGETS), test=(INPUTS, TARGETS)) for kind in (Plain, Annealed)
    )
    assert grow(tmp_path, 3, 6, plain, strategy="all-reduce") == [4, 5, 6]
    train(tmp_path / "annealed", 3, annealed, strategy="all-reduce")
    assert_is_refused(tmp_path / "annealed", "the steps of its LightningModule", annealed, strategy="all-reduce")


@pytest.mark.slow
def test_an_interrupted_growth_shows_no_old_results_and_loses_none(tmp_path: Path) -> None:
    run, options = tmp_path / "run", {"strategy": "alone"}
    train(tmp_path / "whole", 6, **options)
    train(run, 3, **options)
    for name in ("report.html", "model.pth", "notes.txt"):
        (run / name).write_text(name)
    train(run / "inner", 1)
    (run / "inner/config.json").touch()
    shorter = results(run)
    with pytest.raises(KeyboardInterrupt):
        train(run, 6, observer=stop_after(3), **options)

    left = {"run.json", "partition.json", "history.jsonl", "clients.jsonl", "checkpoints", "shorter", "notes.txt"}
    assert {path.name for path in run.iterdir()} == {*left, "inner"}
    assert (run / "inner/config.json").exists()
    kept = run / "shorter/3-rounds"
    assert results(kept) == shorter
    assert all((kept / name).exists() for name in ("report.html", "model.pth", "clients/index.json"))
    assert train(kept, 4, **options) == [4]
    mh.resume(run, task=TASK, quiet=True)
    assert results(run) == results(tmp_path / "whole")


@pytest.mark.slow
def test_a_crash_at_any_write_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options, changing = {"strategy": "local-sgd:period=4", "warm_up": 3}, RunFolder._changing
    train(tmp_path / "whole", 6, **options)
    train(tmp_path / "shorter", 3, **options)

    def crashing(folder: RunFolder) -> Any:
        if next(left, None) is None:
            raise SystemExit
        return changing(folder)

    for writes in range(12):
        run, left = shutil.copytree(tmp_path / "shorter", tmp_path / str(writes)), iter(range(writes))
        with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
            patch.setattr(RunFolder, "_changing", crashing)
            train(run, 6, **options)
        train(run, 6, **options)
        assert results(run) == results(tmp_path / "whole"), writes
        assert results(run / "shorter/3-epochs") == results(tmp_path / "shorter"), writes


@pytest.mark.slow
def test_the_command_says_that_it_goes_on(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = str(tmp_path / "run")
    command = ["train", "--task", "mnist-mini/logistic", "--workers", "2", "--samples", "64", "--out", run]
    assert main([*command, "--epochs", "1"]) == 0
    capsys.readouterr()
    assert main(["train", "--resume", run, "--epochs", "2"]) != 0
    assert f"--from {run}. To make this run longer, also add --out {run}" in capsys.readouterr().err
    assert main(["train", "--from", run, "--epochs", "2", "--out", run]) == 0
    said = "".join(capsys.readouterr())
    assert "continues from epoch 1 to 2 epochs; its results after 1 epoch are in" in said
    assert "finished already" not in said


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["dd-ppo", "all-reduce"])
def test_episodes_go_on_in_the_longer_run(strategy: str, tmp_path: Path) -> None:
    def act(out: str, epochs: int) -> Path:
        specification = mh.Specification(task="cartpole/mlp:steps=256", strategy=strategy, workers=2, epochs=epochs)
        return mh.train(specification, out=tmp_path / out, quiet=True)

    act("run", 1)
    assert results(act("run", 2)) == results(act("whole", 2))


@pytest.mark.slow
@pytest.mark.needs("gymnasium")
def test_environments_that_cannot_be_saved_are_refused(tmp_path: Path) -> None:
    specification = mh.Specification(task="gym:CartPole-v1/mlp:steps=256", strategy="single", epochs=1)
    mh.train(specification, out=tmp_path, quiet=True)
    with pytest.raises(mh.UserError, match="because its environments cannot save their state"):
        mh.train(replace(specification, epochs=2), out=tmp_path, quiet=True)


@dataclass(frozen=True, kw_only=True)
class Exploding(FedAvg):
    async def client(self, node: mh.Node, received: Any) -> Any:
        factor = torch.nan if node.round_number == 2 else 1
        return tuple(vector * factor for vector in await super().client(node, received))


@pytest.mark.slow
def test_a_run_that_diverges_while_it_grows_points_to_its_shorter_results(tmp_path: Path) -> None:
    run = tmp_path / "run"
    train(run, 2, strategy=Exploding())
    with pytest.raises(mh.RunError, match="diverged"):
        train(run, 4, strategy=Exploding())
    with pytest.raises(mh.UserError, match=r"its results after 2 rounds are in \S*shorter.2-rounds$"):
        train(run, 2, strategy=Exploding())
    with pytest.raises(mh.UserError, match=r"and has diverged: choose another --out$"):
        train(run, 3, strategy=Exploding())
    with pytest.raises(mh.UserError, match=r"has diverged; train it again .* model in \S*shorter.2-rounds$"):
        train(tmp_path / "next", 1, pretrained=run)
    assert train(tmp_path / "next", 1, pretrained=run / "shorter/2-rounds")[-1] == 1
