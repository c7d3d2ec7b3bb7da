"""How accurate predictions are: numbers, compared with scipy and examples; tables, sentences and the document."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy import stats

from manyhands.advice.predict.accuracy import (
    BEGIN,
    END,
    PLACEHOLDER,
    Accuracy,
    leave_one_out,
    mape_interval,
    report,
    write_document,
)
from manyhands.advice.predict.calibrate import write_profile
from manyhands.advice.predict.validate import Case, CaseOutcome, MeasuredRun, StepPrediction
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.studies.bench.results import Result
from manyhands.utils.errors import UserError

SECONDS = st.integers(1, 9).map(float)


@pytest.mark.slow
@given(st.lists(st.tuples(SECONDS, SECONDS), min_size=1, max_size=15))
def test_tau_is_that_of_scipy_or_0_if_it_is_undefined(pairs: list[tuple[float, float]]) -> None:
    predicted, measured = zip(*pairs, strict=True)
    found = Accuracy.of(predicted, [[seconds, seconds] for seconds in measured]).tau
    expected = stats.kendalltau(predicted, measured).statistic if len(pairs) > 1 else np.nan
    assert found == pytest.approx(0.0 if np.isnan(expected) else expected)


def test_the_noise_is_what_the_other_repeats_get_wrong() -> None:
    assert leave_one_out([1.0, 2.0]) == pytest.approx((1.0 + 0.5) / 2)
    assert leave_one_out([3.0, 3.0, 3.0]) == 0


@pytest.mark.slow
def test_a_summary() -> None:
    measured = [[0.9, 1.1], [2.0, 2.0], [3.9, 4.1]]
    summary = Accuracy.of([1.1, 2.0, 3.6], measured)
    assert (summary.configurations, summary.repeats) == (3, 2)
    assert summary.bias == pytest.approx(0.0)
    assert summary.mape == pytest.approx(0.2 / 3)
    assert summary.worst == pytest.approx(0.1)
    assert summary.p90 == pytest.approx(0.1)
    assert summary.tau == 1.0
    low, high = mape_interval([1.1, 2.0, 3.6], measured)
    assert low < summary.mape < high
    assert mape_interval([1.1, 2.0, 3.6], measured) == (low, high)  # the same random numbers each time


def test_exact_predictions_of_steady_runs_have_no_error() -> None:
    measured = [[1.0, 1.0], [2.0, 2.0]]
    summary = Accuracy.of([1.0, 2.0], measured)
    assert (summary.mape, summary.noise, summary.tau) == (0.0, 0.0, 1.0)
    assert mape_interval([1.0, 2.0], measured) == (0.0, 0.0)


def outcome(strategy: str, predicted: float, seconds: list[float], workers: int = 2) -> CaseOutcome:
    case = Case(task="mnist-mini/lenet5", strategy=strategy, workers=workers, network="1Gbit/s", batch_size=16, steps=4)
    measurements = [
        MeasuredRun(seconds=one, drift=1.1, bytes=1e6, wire_bytes=1.05e6, kernel_bytes=1.04e6) for one in seconds
    ]
    return CaseOutcome(
        case=case, prediction=StepPrediction(seconds=predicted, slope=0.5, bytes=1e6), measurements=measurements
    )


OUTCOMES = [
    outcome("all-reduce", 1.1, [1.0, 1.0]),
    outcome("all-reduce", 1.9, [2.0, 2.0], workers=3),
    outcome("gossip", 3.0, [2.9, 3.1]),
    outcome("single", 0.5, [0.4, 0.4], workers=1),
]


def made() -> Result:
    result = Result(kind="validate", title="a test", conditions={"hosts": "none"})
    whole = report(result, OUTCOMES)
    assert whole.configurations == 3  # the control is not among them
    assert whole.mape == pytest.approx((0.1 + 0.05 + 0.0) / 3)
    assert whole.tau == 1.0
    return result


@pytest.mark.slow
def test_tables_go_by_factor_and_controls_stand_apart() -> None:
    groups, configurations, controls = made().tables
    by_group = {row["group"]: row for row in groups.rows}
    assert by_group["all"]["n"] == 3
    assert by_group["all-reduce"]["bias"] == pytest.approx(0.025)
    assert by_group["3 workers"]["mape"] == pytest.approx(0.05)
    assert [row["error"] for row in configurations.rows] == pytest.approx([0.1, -0.05, 0.0])
    assert [row["error"] for row in controls.rows] == pytest.approx([0.25])
    assert [row["error_then"] for row in controls.rows] == pytest.approx([0.55 / 0.4 - 1])


def test_sentences_state_what_was_measured() -> None:
    time, sent, drift, alone = made().sentences
    assert "MAPE 5.0%" in time
    assert "worst 10.0%" in time
    assert "ledger differ by at most 0.0%" in sent
    assert sent.endswith("counters differ by at most 1.0%.")
    assert "1.10 to 1.10 times as long" in drift
    assert "+25.0%" in alone


@pytest.mark.slow
def test_a_machine_that_was_not_quiet_is_named() -> None:
    first, *others = OUTCOMES
    disturbed = replace(first, measurements=[replace(first.measurements[0], disturbance=0.8), first.measurements[1]])
    result = Result(kind="validate", title="a test", conditions={})
    report(result, [disturbed, *others])
    assert result.sentences[-1].startswith("The machine was not quiet: in 1 of 8 runs")


@pytest.mark.slow
def test_what_was_written_by_hand_stays(tmp_path: Path) -> None:
    profile, page = tmp_path / "profile.json", tmp_path / "validity.md"
    write_profile(DeviceProfile.load("nominal"), profile)
    write_document(page, made(), {"mnist-mini/lenet5": profile})
    text = page.read_text()
    assert PLACEHOLDER in text
    assert "| Group | Configurations | Bias |" in text
    assert DeviceProfile.load("nominal").digest in text
    page.write_text(text.replace(PLACEHOLDER, "Caches.\n\nAnd threads."))
    write_document(page, made(), {"mnist-mini/lenet5": profile})
    assert f"{BEGIN}\nCaches.\n\nAnd threads.\n{END}" in page.read_text()
    with pytest.raises(UserError, match="cannot write"):
        write_document(tmp_path, made(), {"mnist-mini/lenet5": profile})
