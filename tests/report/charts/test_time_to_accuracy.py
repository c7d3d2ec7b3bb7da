"""When each strategy reached an accuracy, under each condition."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.report.results.rows import Row, by_condition
from manyhands.report.results.series import Series, conditions
from manyhands.report.results.target import common_target
from manyhands.report.results.time_to_accuracy import (
    ALL,
    Times,
    rounds_tables,
    times_tables,
)
from manyhands.report.views import write_report
from manyhands.runs.reading import OWN_MODELS

RowsOf = Callable[..., list[Row]]
CONDITIONS = ("iid", "iid, slow 0:4", "dirichlet:0.1", "dirichlet:0.1, slow 0:4")


@pytest.fixture(scope="module")
def crossed(fake: ModuleType, tmp_path_factory: pytest.TempPathFactory, rows_of: RowsOf) -> list[Row]:
    return rows_of(fake.conditions(tmp_path_factory.mktemp("conditions")))


def of(rows: list[Row]) -> list[Series]:
    return [row.series for row in rows]


def cells(table: Times, strategy: str) -> list[str]:
    (line,) = [line for line in table.lines if line.series.strategy == strategy]
    return ["" if cell is None else cell.text.replace("\u00a0", " ") for cell in line.cells]


@pytest.mark.slow
def test_conditions_are_those_that_a_strategy_was_put_under(crossed: list[Row], rows: list[Row]) -> None:
    assert conditions(of(crossed)) == CONDITIONS
    assert conditions(of(rows)) == ()  # skewed or not, each strategy was put under one
    groups = by_condition(crossed)
    assert tuple(groups) == CONDITIONS
    for group in groups.values():
        assert [row.series.label for row in group] == [row.series.strategy for row in group]
        assert len(group) == 6
    assert by_condition(rows) == {"": rows}


@pytest.mark.slow
def test_times_are_by_strategy_and_condition(crossed: list[Row]) -> None:
    (table,) = times_tables([replace(row, target=0.9) for row in crossed])
    assert (table.clock, table.conditions, table.reference) == ("simulated", CONDITIONS, "iid")
    assert [line.series.subject for line in table.lines] == [
        "all-reduce",
        "parameter-server",
        "gossip",
        "local-sgd",
        "fedavg",
    ]
    texts = cells(table, "parameter-server")
    assert texts[0].endswith(" s (4.80–6.40)")
    assert [text.partition(" (")[0] for text in texts] == [
        "5.50 s",
        "6.59 s",
        "13.1 s",
        "15.8 s",
    ]
    assert cells(table, "fedavg")[2:] == ["not reached", "not reached"]
    usual, slow, *_ = next(line.cells for line in table.lines if line.series.strategy == "parameter-server")
    assert usual is not None
    assert usual.factor is None
    assert slow is not None
    assert slow.factor is not None
    assert slow.seconds is not None
    assert slow.factor.mean == pytest.approx(1.2)
    assert slow.factor.n == slow.seconds.n == 2


def test_factors_are_taken_seed_by_seed(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    """The seeds differ widely, but each is four times as slow with a straggler: the factor has no spread."""
    for seed, epochs in enumerate((3, 8)):
        for slow in ((), ("0:4",)):
            folder = fake.write_run(tmp_path / f"{seed}{len(slow)}", "all-reduce", seed=seed, slow=slow)
            fake.reaches(folder, 0.5, epochs)
    (table,) = times_tables(rows_of(tmp_path, 0.5))
    cell = table.lines[0].cells[1]
    assert cell is not None
    assert cell.factor is not None
    assert cell.seconds is not None
    assert cell.factor.mean == pytest.approx(4)
    assert cell.factor.half == pytest.approx(0, abs=1e-9)
    assert cell.seconds.half is not None
    assert cell.seconds.half > 1


def test_what_was_not_reached_says_why(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.reaches(fake.write_run(tmp_path / "some-0", "gossip", seed=0), 0.8, 3)
    fake.reaches(fake.write_run(tmp_path / "some-1", "gossip", seed=1), 0.1, 3)
    fake.write_run(tmp_path / "failed", "local-sgd", status="failed")
    fake.without_accuracy(fake.write_run(tmp_path / "blind", "fedavg"))
    (table,) = times_tables(rows_of(tmp_path, 0.5))
    assert table.conditions == (ALL,)
    assert {line.series.strategy: line.cells[0] and line.cells[0].text for line in table.lines} == {
        "gossip": "1 of 2 seeds",
        "local-sgd": "failed",
        "fedavg": "not measured",
    }
    assert table.to_json()["times"][0]["seconds"] is None


@pytest.mark.slow
def test_the_common_target_is_reached_by_half(rows: list[Row], crossed: list[Row]) -> None:
    simulated = [row for row in rows if row.series.clock == "simulated"]
    assert common_target(of(simulated)) == 0.95
    assert common_target(of(simulated[:1])) is None
    chosen = common_target(of(crossed))
    (table,) = times_tables(crossed)
    assert table.target == chosen == 0.85
    for name in CONDITIONS:
        reached = [row for row in crossed if row.series.condition == name and not row.series.is_baseline]
        done = [row for row in reached if all(max_accuracy(row) >= chosen for _ in row.series.runs)]
        assert len(done) >= 3
    assert "half of the strategies reached" in table.words


def max_accuracy(row: Row) -> float:
    """Of the seed that came least far."""
    return float(min(max(line["test_accuracy"] for line in run.history) for run in row.series.runs))


def test_the_common_target_is_where_all_runs_were_to_stop(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name in ("gossip", "local-sgd"):
        fake.write_run(tmp_path / name, name, until=0.62)
    assert common_target(of(rows_of(tmp_path))) == 0.62
    fake.write_run(tmp_path / "fedavg", "fedavg", until=0.5)
    assert common_target(of(rows_of(tmp_path))) == 0.9


def test_what_the_untrained_model_reached_is_no_target(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name in ("gossip", "local-sgd"):
        fake.reaches(fake.write_run(tmp_path / name, name), 0.5, 0)
    assert common_target(of(rows_of(tmp_path))) is None
    assert times_tables(rows_of(tmp_path)) == []


def test_what_chance_gives_is_no_target(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    """With ten equally frequent classes, a model that always gives the same answer is right in 10 % of cases."""
    for name in ("gossip", "local-sgd"):
        fake.reaches(fake.write_run(tmp_path / name, name), 0.11, 1)
    assert common_target(of(rows_of(tmp_path))) is None


def test_one_strategy_under_conditions_is_enough(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    (table,) = times_tables(rows_of(fake.conditions(tmp_path, seeds=1, strategies=("local-sgd",))))
    assert table.target == 0.85
    assert table.baseline is None


def test_without_an_undisturbed_condition_the_first_is_the_reference(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf
) -> None:
    for alpha in (1, 0.1):
        fake.write_run(tmp_path / str(alpha), "local-sgd", partition=f"dirichlet:{alpha}")
    (table,) = times_tables(rows_of(tmp_path, 0.8))
    assert table.reference == "dirichlet:0.1"  # the folders' order
    for slow in ("0:4", "0:8"):
        fake.write_run(tmp_path / "slow" / slow.replace(":", "-"), "local-sgd", slow=(slow,))
    (table,) = times_tables(rows_of(tmp_path / "slow", 0.8))
    assert table.reference is None


def test_tasks_and_clocks_have_tables_of_their_own(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip", task="mnist/mlp")
    fake.write_run(tmp_path / "b", "gossip", task="cifar10/cnn")
    fake.write_run(tmp_path / "c", "gossip", task="cifar10/cnn", clock="real")
    tables = times_tables(rows_of(tmp_path, 0.5))
    assert [(table.task, table.clock) for table in tables] == [
        ("mnist/mlp", "simulated"),
        ("cifar10/cnn", "simulated"),
        ("cifar10/cnn", "real"),
    ]


@pytest.mark.slow
def test_the_page_has_the_table(fake: ModuleType, tmp_path: Path) -> None:
    page = write_report([fake.conditions(tmp_path)], tmp_path / "report.html", 0.9).read_text(encoding="utf-8")
    text = page.replace("\u00a0", " ")
    assert "Time to 90 %, simulated" in text
    assert all(f'<th scope="col">{name}</th>' in text for name in CONDITIONS)
    assert "<td>1.20×</td>" in text
    assert "<td>not reached</td>" in text
    assert 'id="time_to_accuracy"' in text


def federated(fake: ModuleType, folder: Path, reached: int | None, **options: object) -> Path:
    """A run of ten rounds, 0.8 accurate from one of them on; a round is an epoch of the fake."""
    run: Path = fake.write_run(folder, "fedavg", rounds=10, epochs=10, **options)
    fake.reaches(run, 0.8, 99 if reached is None else reached)
    rows = [json.loads(line) for line in (run / "history.jsonl").read_text().splitlines()]
    text = "".join(json.dumps(row | dict.fromkeys(("completed", "round"), int(row["epoch"]))) + "\n" for row in rows)
    (run / "history.jsonl").write_text(text)
    return run


def test_rounds_time_and_bytes_are_those_of_the_first_evaluation_that_reached_it(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf
) -> None:
    for seed, reached in enumerate((3, 5)):
        federated(fake, tmp_path / str(seed), reached, seed=seed)
    (table,) = rounds_tables(rows_of(tmp_path, 0.8))
    (series,) = table.to_json()["series"]
    assert series["rounds"] == pytest.approx({"mean": 4, "half": 12.706, "n": 2}, rel=1e-3)  # t(0.975; 1) · √2 / √2
    assert series["seconds"]["mean"] == pytest.approx(4 * 0.58)
    assert series["bytes"]["mean"] == pytest.approx(4 * 2.5e5 * 8)
    texts = [text.replace("\u00a0", " ") for text in table.as_table().rows[0]]
    assert texts == ["fedavg", "4 (3 and 5)", "2.32 s (1.74 and 2.90)", "8.00 MB (6.00 and 10.00)"]


def test_rounds_that_were_not_reached_say_why(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    federated(fake, tmp_path / "0", 3, seed=0)
    federated(fake, tmp_path / "1", None, seed=1)
    federated(fake, tmp_path / "2", 2, seed=0, batch_size=8, status="failed")
    (table,) = rounds_tables(rows_of(tmp_path, 0.8))
    assert {row[1] for row in table.as_table().rows} == {"1 of 2 seeds", "failed"}
    assert all(row[2:] == ["–", "–"] for row in table.as_table().rows)
    (table,) = rounds_tables(rows_of(tmp_path, 0.9))
    assert {row[1] for row in table.as_table().rows} == {"not reached", "failed"}
    assert table.to_json()["series"][0]["rounds"] is None


def test_only_runs_that_count_rounds_and_only_with_a_target(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    federated(fake, tmp_path / "federated", 3)
    fake.write_run(tmp_path / "gossip", "gossip")
    fake.write_run(tmp_path / "epochs", "fedavg")
    (table,) = rounds_tables(rows_of(tmp_path, 0.5))
    assert [line.series.runs[0].folder.name for line in table.lines] == ["federated"]
    assert rounds_tables(rows_of(tmp_path / "federated")) == []


@pytest.mark.slow
def test_the_table_stands_on_the_page(fake: ModuleType, tmp_path: Path) -> None:
    for batch in (10, 600):
        federated(fake, tmp_path / str(batch), 3, batch_size=batch)
    page = write_report([tmp_path], tmp_path / "page.html", 0.8).read_text()
    assert "Rounds to 80\u00a0%, mnist-mini/lenet5, simulated time" in page


@pytest.mark.slow
def test_a_study_brings_its_target(fake: ModuleType, tmp_path: Path) -> None:
    runs = [federated(fake, tmp_path / "study" / str(seed), 3, seed=seed) for seed in (0, 1)]
    folder = fake.write_study(tmp_path / "study", runs)
    assert "Rounds to accuracy" not in write_report([folder], tmp_path / "without.html").read_text()
    record = fake.read_json(folder / "study.json")
    fake.write_json(folder / "study.json", record | {"target": 0.8})
    assert "Rounds to 80\u00a0%" in write_report([folder], tmp_path / "with.html").read_text()
    assert "Rounds to 70\u00a0%" in write_report([folder], tmp_path / "asked.html", 0.7).read_text()


def test_the_target_is_chosen_on_the_data_that_judge_it(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name in ("gossip", "local-sgd"):
        file = fake.write_run(tmp_path / name, name) / "history.jsonl"
        rows = [json.loads(line) for line in file.read_text().splitlines()]
        validated = [row | {"validation_loss": 1.0, "validation_accuracy": row["epoch"] / 10} for row in rows]
        file.write_text("".join(json.dumps(row) + "\n" for row in validated))
    assert [(row.target, bool(row.time)) for row in rows_of(tmp_path)] == [(0.9, True)] * 2


@pytest.mark.slow
def test_own_models_do_not_set_the_target_of_the_others(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name in ("all-reduce", "parameter-server"):
        file = fake.write_run(tmp_path / name, name) / "run.json"
        fake.write_json(file, fake.read_json(file) | {"facts": {"tested": OWN_MODELS}})
    assert common_target(of(rows_of(tmp_path))) == 0.95
    for name in ("gossip", "local-sgd"):
        fake.write_run(tmp_path / name, name)
    assert common_target(of(rows_of(tmp_path))) == 0.9
