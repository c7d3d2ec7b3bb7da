"""``manyhands bench``: four kinds, a folder each, one line for what cannot be."""

import csv
import json
import re
from itertools import product
from pathlib import Path

import pytest
from pypdf import PdfReader

from manyhands.cli import bench as command
from manyhands.cli.main import main
from manyhands.utils.errors import RunError
from shortcuts import bench_briefly, draw_no_charts

KINDS = ("communication", "batch-size", "scaling", "large-batch")
SMALL = ["--task", "mnist-mini/logistic", "--samples", "400"]
SCALING = ["bench", "scaling", *SMALL, "--cluster", "simulated", "--workers", "2", "4", "--batch-size", "40"]
SCALING += ["--accuracy-epochs", "1", "--seed", "0", "1"]
BATCHES = ["bench", "batch-size", *SMALL, "--batch-size", "100", "400", "--repeats", "2", "--threads", "1"]
LARGE = ["bench", "large-batch", *SMALL, "--total-batch-size", "32", "128", "--epochs", "1", "--seed", "0", "1"]
COMMUNICATION = ["bench", "communication", "--operations", "all-reduce", "send/receive", "--repeats", "2"]
COMMUNICATION += ["--largest", "64KiB", "--cluster.threads", "1"]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def short_measurements(monkeypatch: pytest.MonkeyPatch) -> None:
    bench_briefly(monkeypatch)


@pytest.fixture
def unseen_charts(monkeypatch: pytest.MonkeyPatch) -> None:
    draw_no_charts(monkeypatch)


def test_help_names_the_kinds(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "--help"]) == 0
    text = capsys.readouterr().out
    assert all(f"  {kind} " in text for kind in KINDS)
    assert max(map(len, text.splitlines())) <= 120


@pytest.mark.parametrize("kind", KINDS)
def test_help_of_each_states_what_it_measures(kind: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", kind, "--help"]) == 0
    text = capsys.readouterr().out
    assert f"usage: manyhands bench {kind}" in text
    assert "--out PATH" in text
    lines = text.splitlines()
    start = next(number for number, line in enumerate(lines) if line.strip("╭─ ╮").endswith(("options", "options:")))
    assert max(map(len, lines[start:])) <= 80


@pytest.mark.slow
@pytest.mark.parametrize(
    ("argv", "tables", "pictures"),
    [
        (SCALING, {"strong", "weak", "overlap", "load", "accuracy"}, {"strong_speedup", "weak_efficiency", "overlap"}),
        (BATCHES, {"batch_size"}, {"images_per_second", "seconds_per_epoch", "share_of_peak"}),
        (LARGE, {"large_batch"}, {"accuracy_by_batch", "loss_by_batch"}),
        (COMMUNICATION, {"summary", "communication"}, {"bus_bandwidth", "time_by_size"}),
    ],
    ids=["scaling", "batch-size", "large-batch", "communication"],
)
def test_each_leaves_tables_pictures_and_a_page(
    argv: list[str], tables: set[str], pictures: set[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*argv, "--out", "new"]) == 0
    captured = capsys.readouterr()
    *lines, last = captured.out.splitlines()
    assert last == "new/report.html"
    assert max(map(len, lines)) <= 80
    result = json.loads(Path("new/result.json").read_text())
    assert (result["status"], result["kind"]) == ("finished", argv[1])
    assert result["command"].startswith(f"manyhands bench {argv[1]} ")
    assert {table["key"] for table in result["tables"]} == tables
    assert {path.stem for path in Path("new/tables").glob("*.csv")} == tables
    for format_ in ("png", "pdf"):
        assert pictures <= {path.stem for path in Path("new/figures").glob(f"*.{format_}")}
    page = Path("new/report.html").read_text()
    for table in result["tables"]:
        assert table["title"] in page
        shown = {key for row in table["rows"] for key, cell in row.items() if cell is not None}
        for column in table["columns"]:
            if column["key"] in shown - {"base_batch"}:  # a grid has it in its corner
                assert column["heading"].replace("'", "&#39;") in page
    with Path(f"new/tables/{sorted(tables)[0]}.csv").open() as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == len(next(t for t in result["tables"] if t["key"] == sorted(tables)[0])["rows"])


@pytest.mark.slow
@pytest.mark.usefixtures("unseen_charts")
def test_runs_inside_are_ordinary_ones(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*LARGE, "--out", "new", "--quiet"]) == 0
    captured = capsys.readouterr()
    assert (captured.out, captured.err) == ("new/report.html\n", "")
    assert main(["report", "new/runs"]) == 0
    assert "large" not in capsys.readouterr().err
    page = Path("new/report.html")
    before = page.read_text()
    page.unlink()
    assert main(["report", "new"]) == 0  # the benchmark's own page, made anew
    assert page.read_text() == before


@pytest.mark.slow
@pytest.mark.usefixtures("unseen_charts")
def test_json_is_one_object(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*BATCHES, "--json"]) == 0
    captured = capsys.readouterr()
    assert captured.err == ""
    result = json.loads(captured.out)
    assert Path(result["report"]).is_file()
    assert Path(result["folder"]).name.endswith("-bench-batch-size")
    assert len(result["tables"][0]["rows"]) == 2


@pytest.mark.parametrize(
    ("argv", "complaint"),
    [
        ([], "no benchmark: choose from"),
        (["speed"], "unknown benchmark 'speed'"),
        (["communication", "--cluster", "simulated"], "between processes"),
        (["communication", "--workers", "1"], "--workers"),
        (["communication", "--largest", "64MB"], "'64MB' is not a size"),
        (["communication", "--operations", "reduce"], "--operations"),
        (["communication", "--repeats", "0"], "--repeats"),
        (["communication", "--workers", "2", "--hosts", "3"], "hosts"),
        (["batch-size", "--batch-size", "7000"], "--batch-size 7000"),
        (["batch-size", "--task", "mnist-mini/none"], "none"),
        (["batch-size", "--threads", "-1"], "threads"),
        (["scaling", "--workers", "1"], "--workers"),
        (["scaling", "--workers", "3"], "--batch-size 64"),
        (["scaling", "--strategy", "single"], "--strategy"),
        (["scaling", "--strategy", "allreduce"], "all-reduce"),
        (["scaling", "--parts", "accuracy", "--seed", "1"], "two seeds"),
        (["scaling", "--margin", "0"], "margin"),
        (["scaling", "--task", "cartpole/mlp"], "has no accuracy: use --parts strong weak overlap load"),
        (["scaling", "--parts", "large-batch"], "give several, as in --batch-size 64 512"),
        (["scaling", "--parts", "large-batch", "--batch-size", "64", "96"], "a multiple of the smallest, 64"),
        (["scaling", "--lr-scaling", "sqrt"], "add large-batch to --parts"),
        (["scaling", "--text", "absent.md"], "absent.md"),
        (["large-batch", "--total-batch-size", "33"], "--total-batch-size 33"),
        (["large-batch", "--samples", "100"], "--total-batch-size 128"),
        (["scaling", "--samples", "50"], "--batch-size 64"),
        (["large-batch", "--lr-scaling", "cubic"], "--lr-scaling"),
    ],
)
def test_bad_input_is_one_line_and_leaves_nothing(
    argv: list[str], complaint: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["bench", *argv]) == 2
    captured = capsys.readouterr()
    assert captured.err.startswith("manyhands: error: ")
    assert len(captured.err.splitlines()) == 1
    assert complaint in captured.err
    assert not list(Path().iterdir())


@pytest.mark.slow
@pytest.mark.usefixtures("unseen_charts")
def test_a_benchmark_that_fails_shows_what_it_had(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from manyhands.studies.bench import scaling

    def fail(*_: object) -> None:
        raise RunError("node 1 died")

    monkeypatch.setattr(scaling, "_overlap", fail)
    assert main([*SCALING, "--parts", "strong", "overlap", "--out", "new"]) == 2
    assert "node 1 died" in capsys.readouterr().err
    assert json.loads(Path("new/result.json").read_text())["status"] == "failed"
    page = Path("new/report.html").read_text()
    assert "This benchmark is failed: node 1 died" in page
    assert "Strong scaling" in page


def test_kinds_are_those_of_the_help() -> None:
    assert tuple(command.KINDS) == KINDS


@pytest.mark.slow
@pytest.mark.usefixtures("unseen_charts")
def test_several_batch_sizes_share_one_table(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = "--task mnist-mini/logistic --cluster simulated --workers 2 --parts strong --samples 256"
    options += " --strategy all-reduce data-parallel --batch-size 32 128"
    assert main(["bench", "scaling", *options.split(), "--out", str(tmp_path)]) == 0
    printed = capsys.readouterr()
    assert sum("data-parallel" in line for line in printed.err.splitlines()) == 2  # a line for each finished run
    findings, shown = printed.out.split("\n\n")[:2]
    assert findings.startswith("Strong scaling with a total batch of 32")
    title, _, header, _, *lines, _ = shown.splitlines()
    assert title == "Strong scaling, simulated"
    assert header.split() == ["batch", "quantity", "1", "worker", "2", "workers"]
    names = [f"{batch} · {strategy}" for strategy in ("all-reduce", "data-parallel") for batch in (32, 128)]
    assert [line.partition("  ")[0] for line in lines if line[0] != " "] == names
    (table,) = json.loads((tmp_path / "result.json").read_text("utf-8"))["tables"]
    for batch, (single, ring, root) in ((32, table["rows"][:3]), (128, table["rows"][3:])):
        assert ring["bytes"] == 256 // batch * 4 * 7850  # each of two workers sends one gradient in a step
        for row in (ring, root):
            time = row["time"]["value"]
            assert (row["base_batch"], row["batch"]) == (batch, batch // 2)
            assert row["speedup"]["value"] == pytest.approx(single["time"]["value"] / time)
            assert row["compute"]["value"] + row["communication"]["value"] == pytest.approx(time, rel=0.02)


@pytest.mark.slow
@pytest.mark.usefixtures("unseen_charts")
def test_weak_scaling_shows_that_its_epochs_differ_in_size(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*SCALING, "--parts", "weak", "--strategy", "parameter-server", "--out", "new"]) == 0
    printed = capsys.readouterr().out
    assert max(map(len, printed.splitlines())) <= 80
    assert re.search(r"^40 +Samples per epoch +100 +200 +400$", printed, re.MULTILINE)
    for quantity in ("Time per epoch", "Scaled speedup", "Compute", "Communication", "Effective bandwidth"):
        assert quantity in printed
    assert "trains on 4 times the samples of one worker" in " ".join(printed.split())


@pytest.mark.slow
@pytest.mark.usefixtures("unseen_charts")
def test_one_command_has_speed_and_the_accuracy_of_large_batches_in_a_pdf(capsys: pytest.CaptureFixture[str]) -> None:
    notes = "lab.py.md"  # a stored command that names a .py file is never shown
    Path(notes).write_text("## Abstract\n\nLarge batches are quick.\n")
    options = f"--parts strong large-batch --batch-size 40 160 --lr-scaling none sqrt --text {notes} --title Lab5"
    assert main([*SCALING, *options.split(), "--out", "new"]) == 0
    assert capsys.readouterr().out.splitlines()[-2:] == [str(Path("new/report.pdf")), str(Path("new/report.html"))]
    strong, large = json.loads(Path("new/result.json").read_text("utf-8"))["tables"]
    assert [(row["base_batch"], row["workers"]) for row in strong["rows"]] == list(product((40, 160), (1, 2, 4)))
    assert [(row["rule"], row["total"], row["lr"]) for row in large["rows"]] == [
        ("none", 40, 0.05),
        ("none", 160, 0.05),
        ("sqrt", 40, 0.05),
        ("sqrt", 160, 0.1),
    ]
    text = " ".join(word for page in PdfReader("new/report.pdf").pages for word in page.extract_text().split())
    for words in ("Lab5", "Large batches are quick.", "Strong scaling", "Accuracy by total batch size"):
        assert words in text
    assert "manyhands bench scaling --task" in text
    assert "Lab5" in Path("new/report.html").read_text("utf-8")
