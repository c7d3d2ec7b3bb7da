"""A time to a target is known to about a fifth, or it is an interval."""

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from manyhands.runs.reading import RunView, has_learned_nothing
from manyhands.runs.targets import Crossing, crossing


def run_of(rows: list[dict[str, Any]], early: list[dict[str, Any]] | None = None, **more: Any) -> RunView:
    record = {"status": "finished", "specification": {"until": more.pop("until", None)}} | more.pop("record", {})
    parts = {"clients": [], "worker_losses": [], "ledger": None, "partition": None, "evaluation": None} | more
    return RunView(folder=Path(), record=record, history=rows, early=early or [], problems=(), **parts)


def row(seconds: float, accuracy: float, **more: Any) -> dict[str, Any]:
    return {"seconds": seconds, "completed": seconds, "test_accuracy": accuracy, **more}


@pytest.mark.parametrize("growth", [1.1, 1.3, 1.5, 2])
def test_whatever_the_curve_a_time_is_within_a_fifth_of_the_truth(growth: float) -> None:
    """The worst curves jump just after or just before an evaluation, and hardly or far beyond the target."""
    times = [growth**power for power in range(5)]
    for before, after in pairwise(times):
        for truth in (before * 1.0001, after):
            for low, high in ((0.1, 0.5), (0.499, 0.9)):
                found = crossing(run_of([row(time, high if time >= truth else low) for time in times]), 0.5)
                assert found.low < truth <= found.high
                assert found.value == (None if growth == 2 else pytest.approx(truth, rel=0.2001))


def test_evaluations_within_the_first_epoch_count() -> None:
    history = [row(0, 0.146), row(200, 0.866)]
    assert crossing(run_of(history), 0.75) == Crossing(0, 200, None)
    assert crossing(run_of(history, [row(14, 0.7), row(16, 0.8)]), 0.75) == Crossing(14, 16, pytest.approx(15))


@pytest.mark.parametrize("unit", ["step", "round"])
def test_nothing_happens_between_consecutive_steps_or_rounds(unit: str) -> None:
    rows = [row(3.0 * count, accuracy, **{unit: count}) for count, accuracy in ((1, 0.3), (2, 0.6), (4, 0.9))]
    assert crossing(run_of(rows), 0.2) == Crossing(3, 3, 3)
    assert crossing(run_of(rows), 0.4) == Crossing(6, 6, 6)
    assert crossing(run_of(rows), 0.8) == Crossing(6, 12, None)


def test_an_asynchronous_server_learns_within_a_round() -> None:
    rows = [row(0, 0.1, round=0), row(3, 0.6, round=1)]
    assert crossing(run_of(rows, ledger={"nodes": [{"staleness": {"3": 8}}]}), 0.4) == Crossing(0, 3, None)


def test_a_run_that_stops_on_validation_data_is_judged_on_them() -> None:
    rows = [row(step, step / 4, step=step, validation_loss=1, validation_accuracy=step / 8) for step in range(5)]
    assert crossing(run_of(rows), 0.5).value == 2
    assert crossing(run_of(rows, until=0.5), 0.5).value == 4


@pytest.mark.parametrize(("accuracy", "nothing"), [(0.9, True), (0.95, True), (0.97, False)])
def test_to_beat_the_most_frequent_class_by_chance_is_to_learn_nothing(accuracy: float, nothing: bool) -> None:
    """The standard error of 90 % on 100 samples is 3 points."""
    run = run_of([row(0, 0.5), row(1, accuracy)], evaluation={"confusion": [[90, 0], [10, 0]]})
    assert has_learned_nothing(run) is nothing


@pytest.mark.parametrize(("loss", "nothing"), [(5.0, True), (3.99, True), (3.5, False)])
def test_without_classes_the_untrained_model_is_the_measure(loss: float, nothing: bool) -> None:
    metrics = [{"name": "loss", "higher_is_better": False, "share": False}]
    run = run_of([row(0, 0, test_loss=4.0), row(1, 0, test_loss=loss)], record={"metrics": metrics})
    assert has_learned_nothing(run) is nothing
