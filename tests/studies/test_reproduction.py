"""Published numbers: the rule of the verdicts, and what can be repeated in seconds."""

import pytest

from manyhands.runs.statistics import Estimate
from manyhands.studies.reproduction import Verdict, last_results, reproductions, verdict

KNOWN = reproductions()


@pytest.mark.parametrize(
    ("published", "mean", "half", "expected"),
    [
        (1.88, 1.884, None, "reproduced"),  # the same after rounding
        (1.88, 1.891, None, "close"),
        (1.88, 1.891, 0.01, "reproduced"),
        (-80, -87, 6, "close"),
        (-80, -87, 7, "reproduced"),
        (-80, -89, 60, "missed"),  # the interval is too wide to show anything
        (87, 58, None, "missed"),
    ],
)
def test_the_verdict_follows_the_rule(published: float, mean: float, half: float | None, expected: Verdict) -> None:
    assert verdict(published, Estimate(mean, half, 3)) == expected


@pytest.mark.parametrize(("published", "means"), [(68.2, (66.3, 66.1)), (98.9, (98.5, 98.3))])
def test_an_accuracy_is_only_close_within_few_points(published: float, means: tuple[float, float]) -> None:
    assert [verdict(published, Estimate(mean, None, 1), "%") for mean in means] == ["close", "missed"]


@pytest.mark.parametrize("name", KNOWN)
def test_a_file_says_how_to_run_it(name: str) -> None:
    assert f"manyhands reproduce {name}\n" in (KNOWN[name].module.__doc__ or "")


def test_the_last_results_are_those_of_published_numbers() -> None:
    for name, last in last_results().items():
        assert last.numbers
        assert last.numbers.keys() <= KNOWN[name].published.numbers.keys()
        assert last.command.startswith(f"manyhands reproduce {name}")


@pytest.mark.fast_cases("powersgd-bytes")
@pytest.mark.parametrize("name", [name for name, one in KNOWN.items() if not one.study])
def test_what_needs_no_training_still_gives_the_last_result(name: str) -> None:
    saved = {label: value.mean for label, value in last_results()[name].numbers.items()}
    assert {label: value.mean for label, value in KNOWN[name].measure().items()} == pytest.approx(saved)
