"""``manyhands report``: where pages and figures go."""

import json
import shutil
from pathlib import Path

import pytest

from manyhands.cli.main import main
from manyhands.report.charts.coursework import COURSEWORK
from manyhands.report.contents import Contents


def test_the_page_lies_where_it_is_told_to(finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    page = tmp_path / "new" / "page.html"
    assert main(["report", str(finished), "--out", str(page)]) == 0
    assert capsys.readouterr().out == f"{page}\n"
    assert page.read_text().startswith("<!doctype html>")


@pytest.mark.slow
def test_the_figures_for_coursework_and_all_tables_are_next_to_the_page(
    finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    argv = [
        "report",
        str(finished),
        "--out",
        str(tmp_path / "page.html"),
        "--figures",
        "--all-tables",
        "--pdf",
        "--json",
    ]
    assert main(argv) == 0
    told = json.loads(capsys.readouterr().out)
    assert told["report"] == str(tmp_path / "page.html")
    assert told["pdf"] == [str(tmp_path / "page.pdf")]
    assert (tmp_path / "page.pdf").read_bytes().startswith(b"%PDF")
    figures = {file.name for file in (tmp_path / "figures").iterdir()}
    assert figures == {f"{name}.{kind}" for name in COURSEWORK for kind in ("pdf", "png")} | {"captions.txt"}
    assert {Path(file).name for file in told["figures"]} == figures
    tables = {file.name for file in (tmp_path / "tables").iterdir()}
    assert {"performance_comparison.csv", "accuracy_by_epoch.tex", "test_summary.json"} <= tables
    assert {Path(file).name for file in told["tables"]} == tables


@pytest.mark.slow
@pytest.mark.parametrize("options", [["--figures", "time_shares"], ["--format", "svg"], ["--width", "8cm"]])
def test_any_option_of_figures_writes_them(finished: Path, tmp_path: Path, options: list[str]) -> None:
    assert main(["report", str(finished), "--out", str(tmp_path / "page.html"), *options]) == 0
    assert list((tmp_path / "figures").iterdir())


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (
            ["--figures", "speed"],
            "unknown figure 'speed': choose from all, usual, baseline_vs_distributed_comparison, ",
        ),
        (
            ["--figures", "speedup"],
            "there are no numbers for the figure 'speedup': choose from all, ",
        ),
        (["--figures", "drift_by_step"], "or QUANTITY_by_round, _step, _epoch, _time or _bytes for "),
        (["--width", "wide"], "a figure cannot be 'wide' wide: write 1in to 40in, as in 3.3in, 8cm or 240pt"),
        (["--format", "eps"], "--format must be pdf or svg or png, not 'eps'"),
    ],
)
def test_a_mistake_ends_in_one_line_before_anything_is_written(
    finished: Path, tmp_path: Path, options: list[str], error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", str(finished), "--out", str(tmp_path / "page.html"), *options]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert error in line
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_one_folder_keeps_its_page_and_several_have_theirs_here(
    finished: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["report", str(finished.parent)]) == 0
    assert capsys.readouterr().out == f"{finished.parent / 'report.html'}\n"
    assert main(["report", str(finished), str(finished.parent)]) == 0
    assert capsys.readouterr().out == "report.html\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "predict --task mnist-mini/logistic --strategy all-reduce --workers 2",
        "plan --model gpt2 --hosts 1 --per-host 1",
        "advise --model gpt2 --gpu a100 --hosts 1 --steps 100",
    ],
    ids=lambda command: command.split()[0],
)
def test_a_folder_is_reported_with_the_predictions_below_it(command: str, finished: Path, tmp_path: Path) -> None:
    shutil.copytree(finished, tmp_path / "run")
    assert main([*command.split(), "--out", str(tmp_path / "predicted")]) == 0
    contents = Contents.read([tmp_path])
    assert (len(contents.runs), len(contents.sheets), contents.problems) == (1, 1, ())


def test_tables_say_where_the_others_are(finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", str(finished), "--out", str(tmp_path / "page.html"), "--tables"]) == 0
    assert capsys.readouterr().err == "--all-tables also writes a file for each table and figure\n"


@pytest.mark.parametrize(
    ("key", "value"),
    [("seconds", -1.5), ("seconds", float("nan")), ("completed", "1"), ("test_accuracy", 7), ("figures", [1])],
)
def test_an_impossible_value_in_the_history_gives_a_line(
    key: str, value: object, finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = shutil.copytree(finished, tmp_path / "run")
    first, last = map(json.loads, (run / "history.jsonl").read_text().splitlines())
    (run / "history.jsonl").write_text(f"{json.dumps(first)}\n{json.dumps(last | {key: value})}\n")
    assert main(["report", str(run)]) == 0
    said = f"{run}: history.jsonl: {key} cannot be {value!r} in line 2; this value is ignored"
    assert capsys.readouterr().err == f"manyhands: warning: {said}\n"
