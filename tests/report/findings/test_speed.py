"""The table of batch sizes and learning rates."""

from pathlib import Path
from types import ModuleType

import pytest

from manyhands import Specification, train
from manyhands.report.findings.speed import speed_table
from manyhands.report.folders import read_run
from manyhands.report.results.series import collect_series
from manyhands.report.results.settings import learning_rate, settings
from manyhands.strategies import parse_strategy


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "rate", "told"), [("all-reduce", "0.3", "scaled to 0.3"), ("local-sgd:period=2", "0.1", "period 2")]
)
def test_it_has_the_rate_that_was_used(strategy: str, rate: str, told: str, tmp_path: Path) -> None:
    specification = Specification(
        task="mnist-mini/logistic",
        strategy=parse_strategy(strategy),
        workers=3,
        batch_size=8,
        lr=0.1,
        lr_scaling="linear",
        epochs=2,
        samples=96,
        test_samples=20,
    )
    run = read_run(train(specification, out=tmp_path / "run"))
    series = collect_series([run])
    table = speed_table(series)
    assert table.rows[0][1:7] == ["3", "8", "sgd", rate, "2", "simulated"]
    assert settings(series[0]) == ["lr 0.1", told]


def test_a_rate_that_was_not_recorded_is_not_guessed(fake: ModuleType, tmp_path: Path) -> None:
    assert learning_rate(read_run(fake.write_run(tmp_path / "run", lr_scaling="linear"))) == "0.05 before scaling"
