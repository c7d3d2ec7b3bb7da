"""No view leaves out that a run has not finished, and such a run has no result and wins nothing."""

import csv
import json
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest
from pypdf import PdfReader

import manyhands as mh
from manyhands.cli import report
from manyhands.report.cells import Label
from manyhands.report.contents import Contents
from manyhands.report.live.index import Index
from manyhands.report.live.views import Views
from manyhands.report.results.status import about_unfinished
from manyhands.report.views import screen

AllViews = Callable[..., dict[str, str]]
STRATEGIES = ("single", "all-reduce", "local-sgd", "gossip")
WINNER = "local-sgd"
"""of the times, if all runs finish"""
OF_RUNS = ("frame", "runs.csv", "evaluations.csv", "nodes.csv")
"""the views that have a row for each run, and not for each series"""

pytestmark = pytest.mark.slow


def study_with(fake: ModuleType, folder: Path, outcome: str, runs: list[str], evaluations: int = 9) -> Path:
    fake.planned_study(folder, STRATEGIES)
    for name in runs:
        fake.end_as(folder / name, outcome, evaluations)
    return folder


def assert_told(texts: dict[str, str], strategy: str, status: str) -> None:
    """Check the main views, and each file that has the strategy or a rival at the start of a row."""
    for name, text in texts.items():
        is_table = name.endswith((".md", ".tex", ".csv"))
        compares = re.search(rf"^(\| )?({'|'.join(STRATEGIES)})\b", text, re.MULTILINE)
        if name not in OF_RUNS and (compares or not is_table):
            assert status in " ".join(text.split()), name
        for line in text.splitlines() if name not in OF_RUNS and is_table else ():
            assert status in line or not re.match(rf"(\| )?{strategy}[ ,]", line), (name, line)
    assert re.search(rf"{strategy}[^.;]* {status}", texts["summary"].split(". ")[0])


@pytest.mark.parametrize(
    ("outcome", "strategy", "seeds", "target"),
    [
        ("diverged", WINNER, (1,), 0.9),
        ("diverged", "single", (0, 1, 2), None),
        ("failed", WINNER, (0, 2), None),
        ("stopped", WINNER, (0, 1, 2), 0.9),
        ("stopped", "single", (0,), 0.9),
        ("running", WINNER, (1,), 0.9),
        ("not begun", WINNER, (1,), 0.9),
        ("not begun", "single", (0, 1, 2), None),
        ("damaged", WINNER, (1,), 0.9),
    ],
)
def test_every_view_tells_every_status(
    fake: ModuleType,
    views: AllViews,
    tmp_path: Path,
    outcome: str,
    strategy: str,
    seeds: tuple[int, ...],
    target: float | None,
) -> None:
    names = [f"{strategy}-{seed}" for seed in seeds]
    texts = views(study_with(fake, tmp_path, outcome, names), target)
    status = f"{outcome} with {len(seeds)} of 3 seeds"
    assert_told(texts, strategy, status)

    (answers,) = json.loads(texts["test_summary.json"])["comparison"]
    assert answers["unfinished"] == {strategy: status}
    assert not any(strategy in label for label in (*answers["order"], *answers["ranking"]))
    assert strategy not in texts["summary"].splitlines()[0].split(". ", 1)[1]
    for view, mark in (("Markdown", "**"), ("LaTeX", "textbf"), ("by partition", "**")):
        (row,) = [line for line in texts[view].splitlines() if re.match(rf"(\| )?{strategy}", line)]
        assert status in row
        assert mark not in row
    assert re.search(rf"^{strategy}.*\s+\({status}\)$", texts["terminal"], re.MULTILINE)

    runs = {row["run"]: row for row in csv.DictReader(texts["runs.csv"].splitlines())}
    assert len(runs) == 12
    for name in names:
        assert runs[name]["outcome"] == outcome
        assert runs[name]["accuracy"] == runs[name]["loss"] == runs[name]["seconds"] == ""
    for run in json.loads(texts["test_summary.json"])["runs"]:
        has_no_numbers = run["name"] in names and outcome not in ("stopped", "running")
        assert (run["accuracy"] is None) == (run["loss"] is None) == has_no_numbers
        assert (run["status"] != "finished") == (run["name"] in names)


@pytest.mark.parametrize(
    ("outcome", "evaluations"),
    [("diverged", 0), ("diverged", 1), ("diverged", 9), ("stopped", 1), ("running", 0), ("running", 9)],
)
def test_no_run_finishes(fake: ModuleType, views: AllViews, tmp_path: Path, outcome: str, evaluations: int) -> None:
    every = [f"{strategy}-{seed}" for strategy in STRATEGIES for seed in range(3)]
    texts = views(study_with(fake, tmp_path, outcome, every, evaluations), 0.9)
    assert_told(texts, WINNER, f"{outcome} with 3 of 3 seeds")
    assert "No run" in texts["summary"]
    assert "%" not in texts["Markdown"].partition("---")[2]


@pytest.mark.parametrize(
    ("outcome", "looks"),
    [("diverged", [(False, "3.3in"), (True, "7in")]), ("not begun", [(False, "7in"), (True, "3.3in")])],
)
def test_the_pdf_and_the_legends_tell_it(
    fake: ModuleType, tmp_path: Path, outcome: str, looks: list[tuple[bool, str]]
) -> None:
    folder = study_with(fake, tmp_path / "study", outcome, [f"{WINNER}-0", f"{WINNER}-2"])
    status = f"{outcome} with 2 of 3 seeds"
    first_page = PdfReader(mh.write_report(folder, tmp_path / "report.pdf")).pages[0].extract_text()
    assert " ".join(first_page.split()).count(status) >= 2  # the headline and the row
    for has_long_name, width in looks:
        labels = {WINNER: "a method with a name that is far too long for a legend"} if has_long_name else {}
        assert f"({status})<" in mh.Study.read(folder).figure("accuracy_by_epoch", width=width, labels=labels).svg


def test_lucky_seeds_give_no_result_but_those_that_are_ready_do(fake: ModuleType, tmp_path: Path) -> None:
    folder = study_with(fake, tmp_path, "diverged", [f"{WINNER}-1"])
    fake.end_as(folder / "gossip-1", "stopped")
    study = mh.Study.read(folder)
    frame = study.table(["accuracy", "lr"]).to_frame()
    assert frame["status"].tolist() == [
        "finished",
        "finished",
        "diverged with 1 of 3 seeds",
        "stopped with 1 of 3 seeds",
    ]
    assert frame["accuracy"].isna().tolist() == [False, False, True, False]
    assert frame["lr"].tolist() == pytest.approx([0.05] * 4)
    ready = [run.history[-1]["test_accuracy"] for run in study.runs if run.name in ("gossip-0", "gossip-2")]
    assert frame["accuracy"].iloc[-1] == pytest.approx(sum(ready) / 2)
    assert set(study.frame(history=True)["status"].dropna()) == {"failed", "stopped"}


def test_a_new_name_keeps_the_status(fake: ModuleType, tmp_path: Path) -> None:
    study = mh.Study.read(study_with(fake, tmp_path, "diverged", [f"{WINNER}-1"]))
    table = study.table(rows=[WINNER], labels={WINNER: "Ours"})
    assert "| Ours (diverged with 1 of 3 seeds) | – |" in table.to_markdown()
    series = next(row.series for row in study.contents.rows if row.series.status)
    assert replace(series, label=Label("other")).label == "other (diverged with 1 of 3 seeds)"


def test_a_sweep_names_the_rate_that_diverged(fake: ModuleType, tmp_path: Path) -> None:
    for rate in (0.01, 0.1, 10):
        fake.write_run(tmp_path / str(rate), lr=rate)
    fake.end_as(tmp_path / "10", "diverged", evaluations=1)
    (sweep,) = Contents.read([tmp_path]).sweeps
    assert list(sweep.table.rows[-1][:2]) == ["all-reduce · lr 10 (diverged)", "–"]
    assert all("Not shown: all-reduce (lr 10; diverged)." in figure.caption for figure in sweep.figures)


def test_each_condition_has_its_own_status(fake: ModuleType, views: AllViews, tmp_path: Path) -> None:
    folder = fake.conditions(tmp_path, strategies=("single", "all-reduce", "gossip"))
    fake.end_as(folder / "gossip-dir-1-0", "diverged")
    texts = views(folder, 0.85)
    assert texts["summary"].startswith("gossip (dirichlet:0.1, slow 0:4) diverged with 1 of 2 seeds.")
    (row,) = [line for line in texts["tables.tex"].split("Time to 85")[-1].splitlines() if line.startswith("gossip")]
    assert row.count("diverged with 1 of 2 seeds") == 1


def test_the_answer_by_network_tells_it_once(fake: ModuleType, views: AllViews, tmp_path: Path) -> None:
    folder = study_with(fake, tmp_path, "diverged", [f"{WINNER}-1"])
    for file in folder.glob("*/run.json"):
        times = [row["seconds"] for row in mh.RunView.read(file.parent).history]
        slow = {"name": "100M", "bandwidth": "100Mbit/s", "latency": "50us", "seconds": [2 * time for time in times]}
        fast = {"name": "1G", "bandwidth": "1Gbit/s", "latency": "50us", "seconds": times}
        fake.write_json(file, fake.read_json(file) | {"networks": [slow, fast]})
    texts = views(folder)
    assert_told(texts, WINNER, "diverged with 1 of 3 seeds")
    assert texts["summary"].count("diverged with") == 1
    assert f"{WINNER} (diverged with 1 of 3 seeds)" in texts["fastest_by_network.tex"]


def test_a_small_terminal_keeps_it(fake: ModuleType, tmp_path: Path) -> None:
    lines = screen(Contents.read([study_with(fake, tmp_path, "diverged", ["gossip-1"])]), 3)
    assert " ".join(lines).replace("\u00a0", " ").startswith("gossip diverged with 1 of 3 seeds.")


def test_the_live_page_counts_the_runs_that_have_not_begun(fake: ModuleType, tmp_path: Path) -> None:
    folder = study_with(fake, tmp_path / "study", "not begun", ["gossip-1"])
    fake.end_as(folder / "gossip-0", "diverged")
    index = Index(tmp_path)
    index.refresh()
    answer = Views(index).compare(["study"], "")
    status = "diverged with 1 and not begun with 1 of 3 seeds"
    (table,) = [item for item in answer["document"] if item["kind"] == "table"]
    assert [row["status"] for row in table["rows"]] == ["", "", "", status]
    assert index.runs["study/gossip-0"]["score"] == (None, "–")


def test_an_earlier_study_names_the_folders_that_it_lacks(fake: ModuleType, views: AllViews, tmp_path: Path) -> None:
    runs = [fake.write_run(tmp_path / name, name) for name in ("single", "gossip")]
    texts = views(fake.write_study(tmp_path, [*runs, tmp_path / "fedavg-x8-seed0"]))
    assert texts["summary"].startswith("fedavg-x8-seed0 has not begun.")
    assert "fedavg-x8-seed0 (not begun)" in texts["performance_comparison.tex"]


def test_the_sentence_begins_with_the_worst() -> None:
    labels = [
        Label("a", status="stopped"),
        Label("b"),
        Label("c", "ring", status="diverged"),
        Label("d", status="stopped"),
    ]
    assert about_unfinished(labels) == "c (ring) diverged; a and d were stopped."


def test_report_names_the_runs_that_it_skips(
    fake: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = fake.planned_study(tmp_path / "study", ("single", "gossip"), seeds=1)
    others = [fake.write_run(folder / name) for name in ("deep/two", "one")]
    fake.write_run(folder / "tuning" / "trial")
    assert report.run([str(folder), "--json"]) == 0
    printed = capsys.readouterr()
    assert json.loads(printed.out)["skipped"] == list(map(str, others))
    page = (folder / "report.html").read_text(encoding="utf-8")
    assert all(str(run) in "".join(printed.err.split()) and str(run) in page for run in others)

    assert report.run([str(folder), *map(str, others), "--json", "--out", str(tmp_path / "all.html")]) == 0
    assert "skipped" not in json.loads(capsys.readouterr().out)
