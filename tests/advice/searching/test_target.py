"""Targets from learning curves, and budgets from text."""

from math import sqrt

import numpy as np
import pytest
import torch

from manyhands import Metric, Task
from manyhands.advice.searching.budget import Budget, as_option
from manyhands.advice.searching.target import Curve

STEPS = np.array([0, *np.unique(np.geomspace(1, 1000, 50).round())])


def curve(scores: np.ndarray, **options: float) -> Curve:
    return Curve(scores=list(zip(STEPS, scores, strict=True)), **options)


@pytest.mark.parametrize("seed", range(10))
def test_the_target_is_clear_of_a_noisy_plateau(seed: int) -> None:
    noise = np.random.default_rng(seed).normal(0, 0.01, len(STEPS))
    found = curve(0.9 - 0.8 * np.exp(-STEPS / 40) + noise, counted=1000, guessed=0.1)
    assert found.has_learned
    assert not found.still_improves
    assert 0.85 <= found.target() <= 0.89


def test_a_falling_loss_gets_a_round_target_from_the_first_half() -> None:
    found = curve(-(4 - 0.3 * np.log1p(STEPS)))  # 2.14 after half of the steps
    assert found.still_improves
    assert found.target() in (-2.2, -2.19, -2.18)


def test_a_loss_that_begins_very_high_gets_no_easy_target() -> None:
    assert -1.1 < curve(-(1 + 1000 * np.exp(-STEPS / 20))).target() < -1


@pytest.mark.parametrize("seed", range(10))
def test_noise_and_the_most_frequent_class_are_not_learning(seed: int) -> None:
    chance = np.random.default_rng(seed).binomial(200, 0.5, len(STEPS)) / 200
    assert not curve(chance, counted=200, guessed=0.52).has_learned
    assert not curve(np.where(seed < STEPS, 0.9, 0.3), counted=200, guessed=0.9).has_learned


@pytest.mark.parametrize("as_dataset", [False, True])
@pytest.mark.parametrize("rmse", [False, True])
def test_the_mean_of_a_regression_is_not_learning(rmse: bool, as_dataset: bool) -> None:
    pair = torch.zeros(50, 2), 5 + 2 * torch.randn(50, 1, generator=torch.Generator().manual_seed(0))
    data = list(zip(*pair, strict=True)) if as_dataset else pair
    metrics = (Metric(name="RMSE", of=lambda a, b: (a - b).square().sum(1), finish=sqrt),) * rmse
    parts = dict.fromkeys(("train", "validation", "test"), data)
    task = Task(model=lambda: torch.nn.Linear(2, 1), loss=torch.nn.MSELoss(), metrics=metrics, **parts)
    spread = float(np.std(pair[1].numpy()) if rmse else np.var(pair[1].numpy()))
    found = Curve.of(list(zip(STEPS, -(spread + 25 * np.exp(-STEPS / 20)), strict=True)), task)
    assert found.guessed == pytest.approx(-spread)
    assert not found.has_learned


@pytest.mark.parametrize("seconds", [1, 45, 91, 601, 7201, 1e6])
def test_a_suggested_budget_can_be_read_and_is_enough(seconds: float) -> None:
    assert seconds <= Budget(as_option(seconds)).seconds <= 1.5 * seconds + 10
