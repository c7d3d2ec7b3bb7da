"""The first screen: who was first, who competes, and how sure the order is."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest
from scipy.stats import ttest_rel

from manyhands.report import numbers
from manyhands.report.findings.answers import comparison_tables, find_answers
from manyhands.report.findings.first_table import first_table
from manyhands.report.results.columns import first_columns
from manyhands.report.results.rows import Row, summary_rows
from manyhands.report.results.tidy import of_series
from manyhands.runs.reading import RunView
from manyhands.runs.targets import seconds_to_target

RowsOf = Callable[[Path], list[Row]]


@pytest.fixture
def rows(study: Path, rows_of: Callable[..., list[Row]]) -> list[Row]:
    return rows_of(study, 0.95)


def labels(rows: tuple[Row, ...]) -> list[str]:
    return [row.series.label for row in rows]


@pytest.mark.parametrize(("gap", "word"), [(0.05, "yes"), (0.0001, "no")])
def test_a_difference_is_significant_if_its_interval_excludes_zero(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, gap: float, word: str
) -> None:
    for seed in range(3):
        fake.reaches(fake.write_run(tmp_path / f"a{seed}", "gossip", seed=seed), 0.9 + gap - seed * 0.01, 4)
        fake.reaches(fake.write_run(tmp_path / f"b{seed}", "local-sgd", seed=seed), 0.9 - seed * 0.0101, 4)
    (table,) = comparison_tables(find_answers(rows_of(tmp_path)))
    assert table.rows[0][table.header.index("Final test accuracy") + 1] == word
    (found,) = find_answers(rows_of(tmp_path))
    assert {one["method"] for one in found.to_json()["compared_with_the_first"]} == {"paired by seed"}


def test_other_seeds_are_compared_after_welch(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for seed in range(2):
        fake.write_run(tmp_path / f"a{seed}", "gossip", seed=seed)
        fake.write_run(tmp_path / f"b{seed}", "local-sgd", seed=10 + seed)
    (found,) = find_answers(rows_of(tmp_path))
    assert {one["method"] for one in found.to_json()["compared_with_the_first"]} == {"Welch"}


def test_equal_results_have_no_sign(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name, seed in (("gossip", 0), ("gossip", 1), ("local-sgd", 0), ("local-sgd", 1)):
        fake.reaches(fake.write_run(tmp_path / f"{name}{seed}", name, seed=seed), 0.9, 4)
    (table,) = comparison_tables(find_answers(rows_of(tmp_path)))
    assert table.rows[0][table.header.index("Final test accuracy")] == "0.00\u00a0%"


def test_one_seed_is_said_once(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name in ("gossip", "local-sgd"):
        fake.write_run(tmp_path / name, name)
    found = find_answers(rows_of(tmp_path))
    assert found[0].notes.count("One seed: other seeds may change the numbers and the order.") == 1
    assert comparison_tables(found) == []


@pytest.mark.parametrize("untrained", [True, False])
def test_a_target_within_the_first_epoch_gives_an_interval_and_no_speedup(
    untrained: bool, fake: ModuleType, tmp_path: Path
) -> None:
    """As in runs of releases that evaluated once per epoch. With a large test set, they skip the untrained model."""
    runs = [RunView.read(fake.write_run(tmp_path / name, name)) for name in ("gossip", "single")]
    runs = [run if untrained else replace(run, history=run.history[1:]) for run in runs]
    (found,) = find_answers(summary_rows(runs, 0.3))
    cells = [
        [column.text(row).replace("\u00a0", " ") for column in first_columns(found.shown)[:3]] for row in found.shown
    ]
    assert cells == [["≤ 650 ms", "–", "≤ 11.6 MB"], ["≤ 4.00 s", "–", "0 B"]]
    assert "The evaluations of gossip and single are too far apart" in found.notes[-1]
    single = found.shown[-1]
    assert of_series(single)["seconds_to_target"] is None
    assert of_series(single)["seconds_to_target_between"] == {"low": 0.0, "high": 4.0}


def test_real_seconds_stand_below_a_heading_of_their_own(rows: list[Row]) -> None:
    (found,) = find_answers(rows)
    real = [row for row in found.shown if row.series.clock == "real"]
    marks = first_table(found, with_workers=False).marks
    assert {row.key for row in marks if row.group.endswith("measured time")} == {row.series.label for row in real}
    (note,) = [note for note in found.notes if "Measured time" in note]
    assert all(f"{row.series.strategy} {numbers.duration(row.seconds_to_target.mean)}" in note for row in real)


def test_paired_differences_of_two_seeds_are_both_printed_and_judged_as_by_scipy(rows: list[Row]) -> None:
    (found,) = find_answers(rows)
    first, second = ([seconds_to_target(run, 0.95) for run in row.series.runs] for row in found.rows[:2])
    low, _ = ttest_rel(second, first).confidence_interval()
    less, more = sorted(slower - faster for slower, faster in zip(second, first, strict=True))
    assert low > 0
    _, difference, is_significant, *_ = found.differences.rows[0]
    assert difference.endswith(f"({less:.2f} and\u00a0{more:.2f})")
    assert is_significant == "yes"


def test_seeds_that_do_not_settle_the_order_say_so(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for seed, epochs in enumerate((3, 5, 3)):
        fake.reaches(fake.write_run(tmp_path / f"a{seed}", "gossip", seed=seed), 0.9, epochs)
        fake.reaches(fake.write_run(tmp_path / f"b{seed}", "local-sgd", seed=seed), 0.9, 4)
        fake.reaches(fake.write_run(tmp_path / f"c{seed}", "fedavg", seed=seed), 0.9, 9)
    (found,) = find_answers(rows_of(tmp_path, 0.8))
    note = found.notes[-1]
    assert note == "gossip may be as fast as local-sgd: with these seeds, the difference could be due to chance."


def test_what_cannot_be_compared_is_apart(rows: list[Row]) -> None:
    """The fake study has skewed data, except for all-reduce, which ran on two real processes."""
    (found,) = find_answers(rows)
    assert labels(found.rows) == ["local-sgd", "parameter-server", "gossip", "fedavg"]
    said = found.circumstances.replace("\u00a0", " ")
    assert said == "8 workers, skewed data (dirichlet:0.3), simulated time, 1 Gbit/s, 2 seeds"
    assert {reason.replace("\u00a0", " "): labels(group) for reason, group in found.apart} == {
        "one worker, real processes": ["single · real"],
        "one worker": ["single · simulated"],
        "2 workers, real processes, iid data": ["all-reduce"],
    }


def test_different_networks_are_not_named_as_one(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name in ("1Gbit/s", "10Gbit/s"):
        fake.write_run(tmp_path / name[:2], "gossip", cluster={"name": "simulated", "bandwidth": name})
    (found,) = find_answers(rows_of(tmp_path))
    assert found.circumstances.endswith("simulated time")


def test_unfinished_runs_and_runs_without_history_do_not_compete(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf
) -> None:
    fake.write_run(tmp_path / "a", "gossip", status="running")
    (fake.write_run(tmp_path / "b", "fedavg") / "history.jsonl").write_text("")
    (found,) = find_answers(rows_of(tmp_path))
    assert found.rows == ()
    assert found.sentence == "gossip is running. No method has results with all its seeds, so there is no ranking."
    assert [reason for reason, _ in found.apart] == ["not finished", "not measured"]


def test_tasks_are_answered_apart(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip", task="mnist/mlp")
    fake.write_run(tmp_path / "b", "fedavg", task="cifar10/cnn")
    found = find_answers(rows_of(tmp_path))
    assert {one.task: labels(one.rows) for one in found} == {"mnist/mlp": ["gossip"], "cifar10/cnn": ["fedavg"]}


@pytest.mark.slow
def test_under_several_conditions_the_undisturbed_one_is_ranked(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf
) -> None:
    (found,) = find_answers(rows_of(fake.conditions(tmp_path)))
    assert found.circumstances.endswith("iid data, simulated time, 1\u00a0Gbit/s, 2\u00a0seeds")
    assert [reason for reason, _ in found.apart] == [
        "one worker",
        "slow 0:4",
        "skewed data (dirichlet:0.1)",
        "skewed data (dirichlet:0.1), slow 0:4",
    ]
    assert all(len(group) == len(found.rows) for reason, group in found.apart if reason != "one worker")


@pytest.mark.slow
def test_programs_get_the_same(rows: list[Row]) -> None:
    (found,) = find_answers(rows)
    content = found.to_json()
    assert content["ranking"] == labels(found.rows)
    assert content["sentence"].startswith("At 1 Gbit/s, 8 workers with local-sgd reach 95 % accuracy ")
    first, last = content["compared_with_the_first"][0], content["compared_with_the_first"][-1]
    assert (first["strategy"], first["quantity"]) == ("parameter-server", "Time to 95 %")
    assert first["difference"]["mean"] > 0
    assert (last["strategy"], last["quantity"]) == ("fedavg", "Final test accuracy")
