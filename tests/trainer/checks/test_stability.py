"""Warnings before a run: the limits of theory, and the settings that exceed them."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from manyhands import Callback, lab
from manyhands.optim.optimizers import SGD, AdamW, largest_step
from manyhands.runs.folder import RunFolder
from manyhands.strategies import STRATEGIES, parse_strategy
from manyhands.strategies.asynchronous import PolynomialDiscount
from manyhands.strategies.fedbuff import FedBuff
from manyhands.studies.grid import default_strategies
from manyhands.trainer.checks.stability import warnings
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.runtime import Runtime

ASYNC = "parameter-server:consistency=async"


def warned(strategy: str, task: str = "mnist-mini/mlp", **options: Any) -> list[str]:
    specification = Specification(**{"task": task, "workers": 8, "strategy": parse_strategy(strategy)} | options)
    return warnings(Runtime(lab.prepare(specification)))


@pytest.mark.parametrize("momentum", [0, 0.5, 0.9])
@pytest.mark.parametrize("delay", [0, 1, 2, 7, 30])
def test_old_gradients_diverge_above_the_largest_step(delay: int, momentum: float) -> None:
    """On the loss x²/2: the largest eigenvalue of one step, as a matrix that acts on the weights so far."""

    def growth(step: float) -> float:
        matrix = np.diag(np.ones(delay + 1), -1)  # x(t+1) = (1 + ρ) x(t) − ρ x(t−1) − ηλ x(t−delay)
        matrix[0, :2] += 1 + momentum, -momentum
        matrix[0, delay] -= step
        return float(np.abs(np.linalg.eigvals(matrix)).max())

    limit = largest_step(delay, momentum)
    assert growth(0.99 * limit) < 1 < growth(1.01 * limit)


@pytest.mark.slow
def test_default_settings_give_no_warning() -> None:
    strategies = {*map(str, default_strategies()), *STRATEGIES} - {"single"}
    tasks = {name: "cartpole/mlp" if parse_strategy(name).algorithm else "mnist-mini/lenet5" for name in strategies}
    assert {name: found for name, task in tasks.items() if (found := warned(name, task))} == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "options", "flag"),
    [
        (ASYNC, {"lr": 0.2}, "--lr"),
        (ASYNC, {"lr": 0.02, "optimizer": SGD(momentum=0.9)}, "--lr"),
        ("parameter-server:consistency=ssp:3", {"lr": 1.6}, "--lr"),
        ("all-reduce", {"lr": 0.2, "lr_scaling": "linear"}, "--lr"),
        ("fedbuff:buffer=1,server_lr=2", {}, "--strategy.server-lr"),
        ("gossip:compression=random-k:0.05,consensus_step=0.5", {}, "--strategy.consensus-step"),
    ],
)
def test_the_value_that_a_warning_names_gives_none(strategy: str, options: Mapping[str, Any], flag: str) -> None:
    [warning] = warned(strategy, **options)
    assert f"diverge: {flag} " in warning
    safe = warning.rpartition("use at most ")[2]
    if flag == "--lr":
        assert warned(strategy, **{**options, "lr": float(safe)}) == []
    else:
        name, _, old = strategy.rpartition("=")
        assert float(safe) < float(old)
        assert warned(f"{name}={safe}", **options) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        (ASYNC, {"lr": 0.2, "optimizer": SGD(clip_norm=1.0)}),
        (ASYNC, {"lr": 0.2, "optimizer": AdamW()}),
        (f"{ASYNC},staleness_aware=true", {"lr": 0.2}),
        ("all-reduce", {"lr": 0.2, "lr_scaling": "linear", "warm_up": 1}),
        ("gossip:compression=top-k:0.01,consensus_step=0.1", {}),
        ("gossip:consensus_step=1.0", {}),
    ],
)
def test_settings_that_learn_give_no_warning(strategy: str, options: Mapping[str, Any]) -> None:
    assert warned(strategy, **options) == []


@pytest.mark.slow
def test_warnings_are_recorded_and_told_before_the_first_row(tmp_path: Path) -> None:
    told: list[str] = []

    class Listening(Callback):
        def on_evaluation(self, row: object) -> None:
            told.append("row")

        def on_start(self, record: Mapping[str, Any], *, resumed: bool) -> None:
            told.extend(record["warnings"])

    strategy = parse_strategy("fedbuff:buffer=1,server_lr=4")
    specification = Specification(task="mnist-mini/logistic", strategy=strategy, workers=4, rounds=1, samples=100)
    folder = lab.train(specification, out=tmp_path / "run", observer=Listening())
    [warning] = RunFolder(folder).read_run()["warnings"]
    assert told[:2] == [warning, "row"]


def test_a_server_that_ignores_late_updates_has_no_limit() -> None:
    assert traits_of(FedBuff(staleness=PolynomialDiscount(1e30))).limits(8, ())["server_lr"] > 1e200
