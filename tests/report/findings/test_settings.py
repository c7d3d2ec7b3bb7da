"""The first screen says how to repeat a row, and that is true."""

from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

from manyhands import Simulated, Specification, train
from manyhands.cli.main import main
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.learner.loss import CrossEntropy
from manyhands.optim.optimizers import SGD, AdamW
from manyhands.report.folders import read_run
from manyhands.report.results.series import collect_series
from manyhands.report.results.settings import DEVICES, command, settings
from manyhands.strategies import parse_strategy
from manyhands.tasks.partition import Dirichlet
from this_system import words_of

SMALL = Specification(task="mnist-mini/logistic", workers=2, epochs=1, samples=96, test_samples=20)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "told"),
    [
        (
            {
                "strategy": parse_strategy("local-sgd:period=2,compression=top-k:0.1"),
                "cluster": Simulated(bandwidth="10Mbit/s", slow=("0:4", "1:2")),
                "optimizer": SGD(momentum=0.9, nesterov=True, decay_norms_and_biases=False),
                "loss": CrossEntropy(label_smoothing=0.1),
                "lr": 0.2,
                "until": 0.95,
                "validation": 0.25,
                "seed": 3,
                "evaluate_early": False,
            },
            ["lr 0.2", "period 2"],
        ),
        (
            {
                "strategy": parse_strategy("fedavg:local_steps=3"),
                "partition": Dirichlet(0.5),
                "optimizer": AdamW(),
                "epochs": None,
                "rounds": 2,
            },
            ["lr 0.001", "local steps 3"],
        ),
    ],
)
def test_the_command_repeats_the_run(changes: dict[str, object], told: list[str], tmp_path: Path) -> None:
    run = read_run(train(replace(SMALL, **changes), out=tmp_path / "first"))
    assert settings(collect_series([run])[0]) == told
    _, *words = words_of(command(run))
    assert "--from" not in words
    assert main([*words, "--out", str(tmp_path / "again"), "--quiet"]) == 0
    again = read_run(tmp_path / "again")
    assert (again.specification, again.evaluations) == (run.specification, run.evaluations)


@pytest.mark.parametrize(
    "options",
    [{"task": "evil.py:task"}, {"pretrained": "--trust"}, {"cluster": {"name": "simulated", "profile": "a.py"}}],
)
def test_a_command_never_runs_the_code_of_a_stranger(
    options: dict[str, object], fake: ModuleType, tmp_path: Path
) -> None:
    run = read_run(fake.write_run(tmp_path / "run", **options))
    assert command(run) == f"manyhands train --from {run.folder}"


def test_the_devices_are_those_of_the_package() -> None:
    assert all(DeviceProfile.load(name).name == name for name in DEVICES)
    assert f"{DeviceProfile.load('nominal').flops_per_second / 1e9:g}\u00a0GFLOP/s" in DEVICES["nominal"]
