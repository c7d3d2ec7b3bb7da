"""Names of classes and tasks are text, whatever they look like: in CSV, in the terminal and in ``evaluation.json``."""

import csv
import json
from pathlib import Path

import pytest
from sklearn.metrics import precision_recall_fscore_support

from manyhands.cli.main import main
from manyhands.studies.bench.results import ResultColumn, ResultTable
from manyhands.utils.files.csv_text import csv_text

pytestmark = pytest.mark.slow

CLASSES = ("macro", "weighted", "macro (class)", "=1+1", "+2+3", "-2+3", "@SUM(1)", "[unk]", "[/b]", ":smile:\x1b[2J")
TASK = f"""
import torch
from manyhands import Task

generator = torch.Generator().manual_seed(0)
labels = torch.arange(55).mul(2).add(0.25).sqrt().sub(0.5).long()  # class i has i + 1 samples
data = torch.eye(10)[labels] + 0.3 * torch.randn(55, 10, generator=generator), labels
named = Task(model=lambda: torch.nn.Linear(10, 10), train=data, test=data, classes={CLASSES!r}, name="=2+2")
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("names")
    (folder / "odd_names.py").write_text(TASK)
    words = ["--task", f"{folder / 'odd_names.py'}:named", "--workers", "2", "--epochs", "3", "--lr", "3"]
    assert main(["train", *words, "--quiet", "--out", str(folder / "run")]) == 0
    assert main(["report", str(folder / "run"), "--all-tables", "--quiet"]) == 0
    return folder / "run"


def rows_of(file: Path) -> list[list[str]]:
    return list(csv.reader(file.read_text(encoding="utf-8-sig").splitlines()))


def test_no_cell_of_any_table_is_a_formula(run: Path) -> None:
    cells = {cell for file in (run / "tables").glob("*.csv") for row in rows_of(file) for cell in row}
    assert {"'=1+1", "'+2+3", "'-2+3", "'@SUM(1)"} <= cells
    assert [cell for cell in cells if cell.startswith(("=", "+", "-", "@"))] == []


def test_negative_numbers_stay_numbers() -> None:
    assert csv_text([[-1, -2.5e-7, "-3", "-1.5e-3", "+.5", "a-b", None]]) == "-1,-2.5e-07,-3,-1.5e-3,+.5,a-b,\n"
    assert csv_text([["-1.234,5", "-$3", "-5%"]]) == '"-1.234,5",-$3,-5%\n'
    assert csv_text([["-1 234 €", "+49 30 1234"]]) == "-1 234 €,'+49 30 1234\n"
    assert csv_text([["-", "-1-1", "\t=1", "-inf"]]) == "'-,'-1-1,'\t=1,'-inf\n"


def test_the_tables_of_benchmarks_have_no_formulas() -> None:
    columns = [ResultColumn("task", "Task"), ResultColumn("error", "Error")]
    table = ResultTable(key="t", title="", columns=columns, rows=[{"task": "=2+2", "error": -0.1}])
    assert table.to_csv() == "task,error\n'=2+2,-0.1\n"


def test_classes_that_are_called_like_means_keep_their_numbers(run: Path) -> None:
    evaluation = json.loads((run / "evaluation.json").read_text())
    counts = evaluation["confusion"]
    pairs = [(true, said) for true, row in enumerate(counts) for said, count in enumerate(row) for _ in range(count)]
    report, (true, said) = evaluation["report"], zip(*pairs, strict=True)
    assert list(report)[:3] == ["macro (class) (class)", "weighted (class)", "macro (class)"]
    assert [row["support"] for row in report.values()] == [*range(1, 11), 55, 55]
    for mean in ("macro", "weighted"):
        expected = precision_recall_fscore_support(true, said, average=mean, zero_division=0)[2]
        assert report[mean]["f1"] == pytest.approx(expected)
    (table,) = (run / "tables").glob("*_per_class_accuracy.csv")
    assert [(row[0], row[-1]) for row in rows_of(table)[1:3]] == [("macro", "1"), ("weighted", "2")]


def test_the_terminal_shows_names_as_they_are(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["evaluate", str(run), "--trust"]) == 0
    rows = [line.strip() for line in capsys.readouterr().out.splitlines()[1:] if line.strip()][2:]
    names = [*CLASSES[:-1], ":smile:?[2J", "macro mean", "weighted mean"]
    assert [row.split("  ")[0] for row in rows] == names
    assert [int(row.split()[-1]) for row in rows] == [*range(1, 11), 55, 55]
