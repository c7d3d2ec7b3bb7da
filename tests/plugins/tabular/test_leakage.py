"""Test rows that are also training rows are counted as a set of tuples counts them. Clean tables get no warning."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

from manyhands import RunView, Task, load_task
from manyhands.cli.main import main
from manyhands.report.builders.run import run_sentence
from manyhands.report.contents import Contents

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("d").mkdir()


def table(rows=600, columns=6, values=50):
    random = np.random.default_rng(0)
    numbers = pd.DataFrame(random.integers(values, size=(rows, columns)) / 2).add_prefix("x")
    return numbers.assign(ward=random.choice([*"abc"], rows), label=random.integers(2, size=rows))


def task_of(files):
    for name, rows in files.items():
        rows.to_csv(f"d/{name}.csv", index=False)
    return load_task("d/logistic")


def tuples(samples):
    return list(zip(map(tuple, samples.inputs.tolist()), samples.targets.tolist(), strict=True))


ROWS, FEW = table(), table(columns=2, values=3)


@pytest.mark.parametrize(
    ("files", "cause"),
    [
        ({"all": ROWS, "a": ROWS[:300], "b": ROWS[300:590]}, "all.csv has all rows of the other"),
        ({"all": FEW, "a": FEW[:300], "b": FEW[300:]}, "all.csv has all rows of the other"),
        ({"all": ROWS, "a": ROWS[:300], "a_test": ROWS[300:]}, "all.csv has all rows of the other"),
        ({"train": ROWS, "test": ROWS.iloc[:50, ::-1]}, "train.csv has all rows of"),
        ({"train": ROWS[:500], "test": ROWS}, "test.csv has all training rows"),
        ({"train": ROWS[:410], "test": ROWS[400:]}, "train.csv has rows of"),
        ({"a": ROWS[:400], "b": ROWS[200:]}, "remove them from"),
        ({"train": pd.concat([ROWS, ROWS]).assign(id=range(1200))}, "repeats rows, apart from 'id'. If"),
        ({"train": pd.concat([ROWS, *[ROWS[:30]] * 15])}, "train.csv repeats rows"),
        ({"train": pd.concat([table(columns=20, values=2)] * 2)}, "train.csv repeats rows"),
    ],
)
def test_copied_rows_are_counted_and_explained(files, cause):
    task = task_of(files)
    trained = set(tuples(task.train))
    (warning,) = task.notes
    assert f" {sum(row in trained for row in tuples(task.test))} of {len(task.test)} test rows" in warning
    assert cause in warning


def test_a_whole_table_is_named_although_the_test_is_apart():
    ROWS[500:].to_csv("test.csv", index=False)
    task_of({"all": ROWS[:500], "a": ROWS[:200], "b": ROWS[200:500]})
    (warning,) = load_task("d/logistic:test=test.csv").notes
    assert "all.csv has all rows" in warning
    assert "score" not in warning


@pytest.mark.parametrize(
    "rows",
    [
        ROWS,
        FEW,
        table(3000, 12, 2),
        table(30_000, 4, 20),
        table(2000, 1, 5000),
        table(3000, 2).eval("y0 = x0 ** 2\ny1 = 9 - x1\nlabel = x0 > x1"),
        table(3000, 5, 5).eval("total = x0 + x1 + x2 + x3 + x4\nlabel = total > 5"),
        pd.concat([ROWS, ROWS[:300].assign(**dict.fromkeys(ROWS.columns[:6], 0))]),
    ],
)
def test_rows_that_are_equal_by_chance_get_no_warning(rows):
    assert not task_of({"a": rows[40:], "b": rows[:40]}).notes
    assert not task_of({"train": rows}).notes


def test_the_report_repeats_the_warning_beside_the_score(capsys):
    task_of({"train": ROWS, "test": ROWS[:50]})
    main(["train", "--task", "d/logistic", "--strategy", "single", "--epochs", "1", "--out", "run"])
    (answers,) = Contents.read([Path("run")]).answers
    for text in (capsys.readouterr().err, answers.sentence, run_sentence(RunView.read("run"))):
        assert "50 of 50 test rows" in text


@pytest.mark.parametrize("others", [{}, {"b": ROWS[300:]}])
def test_a_copy_of_a_client_is_named_although_it_is_split_alike(others):
    (warning,) = task_of({"a": ROWS[:300], "a - Copy": ROWS[:300], **others}).notes
    assert warning.startswith(f"the run trains on the same rows twice. {Path('d/a.csv')} ")


@pytest.mark.parametrize("rows", [ROWS, ROWS.drop(columns="ward"), ROWS.drop(columns="ward").astype(int)])
def test_dataframes_are_checked_too(rows):
    task = Task(model=lambda: torch.nn.LazyLinear(2), train={"a": rows[:200], "b": rows[200:520]}, test=rows[500:])
    (warning,) = replace(task, name="copy").notes
    assert " 20 of 100 test rows" in warning
    assert not replace(task, test=rows[520:]).notes


def test_a_comparison_counts_the_clients_and_repeats_the_warning(capsys):
    task_of({"all": ROWS, "a": ROWS[:300], "b": ROWS[300:]})
    main(["compare", "--task", "d/logistic", "--strategy", "fedavg", "--epochs", "1", "--jobs", "1", "--out", "study"])
    assert "fedavg ×3: the test score may be too good" in capsys.readouterr().err
    assert any(Path("study").glob("fedavg-x3-*"))


@pytest.mark.parametrize("copies", [30, 400])
def test_copies_of_a_rare_class_count_however_few_its_rows_are(copies):
    rows = table(5000, values=1000).assign(label=0)
    rows.loc[:3, "label"] = 1
    (warning,) = task_of({"train": pd.concat([rows, *[rows[:4]] * (copies + 1)]).sample(frac=1, random_state=1)}).notes
    assert "train.csv repeats rows" in warning
