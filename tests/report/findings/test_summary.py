import json
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.report.findings.summary import about_conditions, sentences
from manyhands.report.results.rows import Row

RowsOf = Callable[..., list[Row]]


def said(rows: list[Row]) -> str:
    return "\n".join([*about_conditions(rows), *sentences(rows)]).replace("\u00a0", " ")


def test_the_summary_states_the_privacy_guarantee(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    assert "rivate" not in said(rows_of(fake.write_run(tmp_path / "public", "fedavg")))
    for name, epsilon in (("fedavg", 3.14159), ("scaffold", 12.0)):
        file = fake.write_run(tmp_path / "private" / name, name) / "run.json"
        record = json.loads(file.read_text()) | {"facts": {"epsilon": epsilon, "delta": 1e-5}}
        file.write_text(json.dumps(record))
    sentence = (
        "Differential privacy of the clients: fedavg with ε = 3.142 at δ = 1e-05, scaffold with ε = 12 at δ = 1e-05."
    )
    assert sentence in said(rows_of(tmp_path / "private"))


@pytest.mark.slow
def test_the_summary_names_the_strategies_that_conditions_slow_down(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf
) -> None:
    rows = rows_of(fake.conditions(tmp_path), 0.85)
    text = said(rows)
    assert "Under iid, slow 0:4, parameter-server slowed down least: it took 1.20× as long" in text
    assert "as long to reach 85 % accuracy as under iid." in text
    assert "fedavg slowed down most (4.00×)." in text
    assert "Under dirichlet:0.1, local-sgd slowed down least" in text
    assert "The evaluations of all-reduce are too far apart to tell." in text
    assert "fedavg did not reach it." in text


@pytest.mark.slow
def test_the_same_slowdown_for_all_has_no_least_and_no_most(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    text = said(rows_of(fake.conditions(tmp_path, strategies=("single", "all-reduce", "local-sgd")), 0.9))
    assert "Under iid, slow 0:4, all strategies took 4.00× as long as under iid." in text


def test_without_accuracy_the_summary_does_not_mention_it(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.without_accuracy(fake.write_run(tmp_path / "a", "gossip"))
    fake.without_accuracy(fake.write_run(tmp_path / "b", "fedavg"))
    assert "accura" not in said(rows_of(tmp_path))


def test_the_summary_says_where_compression_saved_no_bytes(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    assert "Compression" not in said(rows_of(fake.write_run(tmp_path / "plain", "all-reduce")))
    file = fake.write_run(tmp_path / "large", "all-reduce") / "history.jsonl"
    rows = [json.loads(line) | {"figures": {"uncompressed": 5}} for line in file.read_text().splitlines()]
    file.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    sentence = "Compression saved no bytes, so workers sent decompressed updates: all-reduce"
    assert sentence in said(rows_of(tmp_path / "large"))
