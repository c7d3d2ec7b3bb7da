"""Tables as files, and the summary for programs."""

import csv
import errno
import json
import os
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.report.contents import Contents
from manyhands.report.document import Table
from manyhands.report.export import texts_of
from manyhands.report.files import write_file, write_texts
from manyhands.report.renderers.text_tables import to_csv, to_latex, to_markdown
from manyhands.utils.errors import UserError

EVIL = 'a|b & 50 % <i>_x_</i> \\end{tabular} "q"\nc'


def table(*rows: tuple[str, ...]) -> Table:
    return Table(key="key", title="Title", words="Words.", header=("Name", "Value"), rows=rows)


def test_cells_are_text_in_every_format() -> None:
    one = table((EVIL, "1 ±\u00a02 %"))
    assert list(csv.reader(to_csv(one).splitlines()))[1] == [EVIL.replace("\n", " "), "1 ± 2 %"]
    markdown = to_markdown(one).splitlines()
    assert markdown[2:4] == ["| Name | Value |", "| --- | ---: |"]
    assert "<i>" not in to_markdown(one)
    assert markdown[4].count(" | ") == 1
    assert "\n{[}0-10) & 1 \\\\\n{*}a & 2" in to_latex(table(("[0-10)", "1"), ("*a", "2")))
    latex = to_latex(one)
    assert latex.count("\\end{tabular}") == 1
    assert "50 \\% \\textless{}i\\textgreater{}\\_x\\_" in latex
    assert "1 $\\pm$~2 \\%" in latex


def test_only_csv_that_needs_a_byte_order_mark_gets_one(tmp_path: Path) -> None:
    files = write_texts({"plain.csv": "size\n1\n", "other.csv": "größe\n1\n", "other.md": "größe\n"}, tmp_path)
    assert [file.read_bytes().decode() for file in files] == ["size\n1\n", "\ufeffgröße\n1\n", "größe\n"]


@pytest.mark.slow
def test_a_few_files_have_a_row_for_each_run_evaluation_and_node(fake: ModuleType, study: Path) -> None:
    texts = texts_of(Contents.read([study]))
    assert texts.keys() == {
        *(f"performance_comparison.{ending}" for ending in ("csv", "md", "tex")),
        *("runs.csv", "evaluations.csv", "nodes.csv", "tables.md", "tables.tex", "test_summary.json"),
    }

    def of_gossip(name: str) -> list[dict[str, str]]:
        rows = csv.DictReader(texts[name].splitlines())
        return [row for row in rows if (row["strategy"], row["seed"]) == ("gossip", "1")]

    history = [json.loads(line) for line in (study / "gossip-1" / "history.jsonl").read_text().splitlines()]
    accuracies = [row["test_accuracy"] for row in history]
    assert [float(row["test_accuracy"]) for row in of_gossip("evaluations.csv")] == accuracies
    assert [float(row["accuracy"]) for row in of_gossip("runs.csv")] == accuracies[-1:]
    computed = [node["seconds"]["compute"] for node in fake.read_json(study / "gossip-1" / "ledger.json")["nodes"]]
    assert [float(row["compute_seconds"]) for row in of_gossip("nodes.csv")] == computed
    assert "Compared with local-sgd" in texts["tables.md"]


@pytest.mark.slow
def test_every_table_of_the_page_can_be_written_three_times(fake: ModuleType, study: Path, tmp_path: Path) -> None:
    files = write_texts(texts_of(Contents.read([study]), every=True), tmp_path / "tables")
    names = {file.name for file in files}
    assert {f"{key}.{end}" for key in ("performance_comparison", "comparison") for end in ("csv", "md", "tex")} <= names
    assert {"accuracy_by_epoch.csv", "all_reduce_seed_1_confusion_matrix.md", "gossip_seed_0_times.tex"} <= names
    assert len(names) == len(files)
    assert all(file.stat().st_size for file in files)
    rows = list(csv.DictReader((tmp_path / "tables" / "performance_comparison.csv").open(encoding="utf-8")))
    (gossip,) = [row for row in rows if row["strategy"] == "gossip"]
    assert float(gossip["accuracy"]) == pytest.approx(0.94, abs=0.01)
    assert int(gossip["accuracy_n"]) == 2
    assert float(gossip["accuracy_half"]) > 0
    assert gossip["workers"] == "8"


@pytest.mark.slow
def test_the_summary_has_each_final_evaluation_and_the_winners(fake: ModuleType, study: Path, tmp_path: Path) -> None:
    write_texts(texts_of(Contents.read([study])), tmp_path)
    summary = json.loads((tmp_path / "test_summary.json").read_text(encoding="utf-8"))
    assert len(summary["runs"]) == 14
    run = summary["runs"][0]
    assert run["samples"] == 1000
    assert run["per_class_accuracy"].keys() == set("0123456789")
    assert all(0.9 < run[key] <= 1 for key in ("accuracy", "macro_precision", "macro_recall", "macro_f1"))
    assert summary["comparison"][0]["ranking"][0] == "local-sgd"


def test_what_is_not_known_of_a_run_is_null(fake: ModuleType, tmp_path: Path) -> None:
    run = fake.write_run(tmp_path / "run", "gossip")
    for name in ("evaluation.json", "ledger.json", "history.jsonl"):
        (run / name).unlink()
    write_texts(texts_of(Contents.read([run])), tmp_path / "tables")
    (told,) = json.loads((tmp_path / "tables" / "test_summary.json").read_text(encoding="utf-8"))["runs"]
    assert told["accuracy"] is told["samples"] is told["macro_f1"] is told["seconds"] is None
    assert len(told["problems"]) == 3


def test_a_folder_for_tables_that_cannot_be_written_is_an_error(fake: ModuleType, tmp_path: Path) -> None:
    (tmp_path / "tables").write_text("a file")
    with pytest.raises(UserError, match="cannot write"):
        write_texts(texts_of(Contents.read([fake.write_run(tmp_path / "run", "single")])), tmp_path / "tables")


def test_a_full_disk_keeps_the_previous_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = write_file(tmp_path / "figure.pdf", b"before")

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "replace", full)
    with pytest.raises(UserError, match=r"figure.pdf \(No space left on device\): free some space"):
        write_file(file, b"after")
    assert [one.read_bytes() for one in tmp_path.iterdir()] == [b"before"]


@pytest.mark.unix
def test_a_pipe_or_a_link_is_written_to_and_not_replaced(tmp_path: Path) -> None:
    pipe, link = tmp_path / "pipe", tmp_path / "link"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    try:
        write_file(pipe, b"page")
        assert os.read(reader, 10) == b"page"
    finally:
        os.close(reader)
    assert pipe.is_fifo()
    link.symlink_to("page.html")
    write_file(link, b"page")
    assert link.is_symlink()
    assert (tmp_path / "page.html").read_bytes() == b"page"


@pytest.mark.slow
def test_files_of_an_earlier_export_get_the_new_numbers(study: Path, tmp_path: Path) -> None:
    contents = Contents.read([study])
    for name in ("accuracy_by_epoch.csv", "mine.csv"):
        (tmp_path / name).write_text("old")
    texts = texts_of(contents, folder=tmp_path)
    assert texts.keys() - texts_of(contents).keys() == {"accuracy_by_epoch.csv"}
    assert texts["accuracy_by_epoch.csv"] == texts_of(contents, every=True)["accuracy_by_epoch.csv"]
