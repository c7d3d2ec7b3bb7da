"""Published numbers: the rule of the verdicts, and what can be repeated in seconds."""

from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.runs.statistics import Estimate
from manyhands.studies.reproduction import (
    Published,
    Reproduced,
    Reproduction,
    Verdict,
    last_results,
    reproductions,
    verdict,
)
from manyhands.studies.reproduction_tables import misses, rows, summary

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


def test_numbers_that_cannot_be_compared_are_shown_and_counted() -> None:
    plain = Published(source="", url="", takes="", numbers={"same": 10, "far": 20, "absent": 30})
    ours = {"same": Estimate(10, None, 1), "far": Estimate(40, None, 1)}
    result = Reproduced(numbers=ours, date="", command="", machine="")
    unknown, small = replace(plain, unknown_settings="No rates."), replace(plain, other_scale="Tiny.")
    assert [row[2:] for row in rows(unknown, result)[:2]] == [["10", "settings unknown"], ["40", "settings unknown"]]
    assert (unknown.remarks, small.remarks) == (["Settings unknown: No rates."], ["Other scale: Tiny."])
    assert misses(unknown, result) == [["far", "20", "40", "settings unknown"]]
    known = {}
    for name, published in {"plain": plain, "unknown": unknown, "small": small}.items():
        known[name] = Reproduction(Path(name), ModuleType(name))
        vars(known[name].module)["PUBLISHED"] = published
    assert summary(known, dict.fromkeys(known, result)) == (
        "Of 9 published numbers, manyhands reproduces 1, comes close to 0 and misses 1. Of the reproduced numbers, 0 "
        "needed training; the others are formulas or counts. We have no result for another 3 numbers. "
        "The rest cannot be compared fairly: 2 depend on unpublished settings, 2 need a larger scale, and 0 a longer "
        "training. Our results differ from 2 of the numbers in these three groups."
    )
    assert misses(replace(plain, not_comparable="Two rounds."), result) == [["far", "20", "40", "not comparable"]]
    vars(known["plain"].module)["specifications"] = []
    assert "Of the reproduced numbers, 1 needed training" in summary(known, dict.fromkeys(known, result))


def test_resident_memory_is_that_of_the_formulas_of_zero() -> None:
    """Two bytes for a weight, two for its gradient and twelve for the optimizer; stages 1 and 2 add a share."""
    whole, share = 7.5, 7.5 / 64
    expected = [16 * whole, 4 * whole + 14 * share, 2 * whole + 16 * share, 16 * share]
    assert [ours.mean for ours in last_results()["zero-memory"].numbers.values()] == pytest.approx(expected, rel=0.005)


@pytest.mark.parametrize("name", KNOWN)
def test_a_file_says_how_to_run_it(name: str) -> None:
    assert f"manyhands reproduce {name}\n" in (KNOWN[name].module.__doc__ or "")


def test_each_study_that_is_missed_or_not_run_gives_a_reason() -> None:
    results = last_results()
    failing = [name for name, study in KNOWN.items() if name not in results or misses(study.published, results[name])]
    assert failing == [name for name, study in KNOWN.items() if study.published.reason]


def test_the_last_results_are_those_of_published_numbers() -> None:
    for name, last in last_results().items():
        assert last.numbers
        assert last.numbers.keys() <= KNOWN[name].published.numbers.keys()
        assert last.command.startswith(f"manyhands reproduce {name}")


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, one in KNOWN.items() if not one.study])
def test_what_needs_no_training_still_gives_the_last_result(name: str) -> None:
    saved = {label: value.mean for label, value in last_results()[name].numbers.items()}
    assert {label: value.mean for label, value in KNOWN[name].measure().items()} == pytest.approx(saved)
