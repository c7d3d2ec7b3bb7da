"""The report as one PDF: what its pages say."""

import json
from pathlib import Path
from types import ModuleType

import pytest
from pypdf import PdfReader

from manyhands.cli.main import main
from manyhands.report.contents import Contents
from manyhands.report.paper import choose
from manyhands.report.pdf_figures import usual_figures
from manyhands.report.views import write_pdf
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow


def words(file: Path) -> str:
    """The text of all pages, with single spaces."""
    return " ".join(" ".join(page.extract_text() for page in PdfReader(file).pages).split())


def test_it_has_the_answer_the_table_the_figures_and_how_it_was_run(study: Path, tmp_path: Path) -> None:
    contents = Contents.read([study])
    file = write_pdf(contents, tmp_path / "new" / "report.pdf")
    text, (answer,) = words(file), contents.answers
    assert contents.title in text
    assert " ".join(answer.sentence.split()) in text
    for row in contents.rows:
        assert row.series.variant in text
    assert "Figure 1. Training loss by epoch" in text
    assert "± is half of their 95 % interval" in text
    for part in ("Settings", "Accuracy of each class", "Confusion matrix: single"):
        assert part in text
    assert "seeds 0, 1" in text
    assert "torch 2." in text


def test_the_figures_can_be_chosen(fake: ModuleType, tmp_path: Path) -> None:
    contents = Contents.read([fake.write_run(tmp_path / "run", "gossip", samples=2000)])
    text = words(write_pdf(contents, tmp_path / "report.pdf", choose(contents.files, ["time_shares"])))
    assert "Figure 1. Where the workers’ time goes" in text
    assert "Figure 2" not in text
    assert "manyhands train --from" in text
    assert "training samples 2,000" in text


def test_a_setting_of_all_distributed_rows_is_written_once(fake, tmp_path):
    fake.write_run(tmp_path / "single", "single", epochs=2)
    for workers in (2, 4):
        fake.write_run(tmp_path / str(workers), "fedavg", workers=workers, epochs=2, options={"local_epochs": 2})
    contents = Contents.read([tmp_path])
    text = words(write_pdf(contents, tmp_path / "report.pdf", choose(contents.files, ["time_shares"])))
    assert "All rows but single: local epochs 2." in text
    assert "(local epochs 2)" not in text


def test_names_are_texts_and_not_markup(fake: ModuleType, tmp_path: Path) -> None:
    name = "#panic() $x$ *a* @b \\ 名前 \ud800"
    contents = Contents.read([fake.write_run(tmp_path / "run", "gossip", name=name)])
    assert "#panic() $x$ *a* @b" in words(write_pdf(contents, tmp_path / "report.pdf"))


def test_a_file_that_cannot_be_written_is_an_error(fake: ModuleType, tmp_path: Path) -> None:
    contents = Contents.read([fake.write_run(tmp_path / "run", "gossip")])
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match="cannot write"):
        write_pdf(contents, tmp_path / "file" / "report.pdf")


def test_figures_say_for_which_data_they_are(fake: ModuleType, tmp_path: Path) -> None:
    runs = [
        fake.write_run(tmp_path / f"{strategy}-{partition}", strategy, partition=partition)
        for strategy in ("gossip", "local-sgd")
        for partition in ("iid", "dirichlet:0.1")
    ]
    text = words(write_pdf(Contents.read(runs), tmp_path / "report.pdf"))
    assert "by epoch: iid" in text
    assert "by epoch: dirichlet:0.1" in text


def test_it_has_the_notes_of_a_study_and_the_command_that_was_just_run(fake: ModuleType, tmp_path: Path) -> None:
    runs = [fake.write_run(tmp_path / strategy, strategy) for strategy in ("gossip", "local-sgd")]
    folder = fake.write_study(tmp_path, runs)
    record = fake.read_json(folder / "study.json")
    fake.write_json(folder / "study.json", record | {"about": "All had the same learning rate."})
    command = ["manyhands", "compare", "--task", "mine.py:task"]
    text = words(write_pdf(Contents.read([folder]), tmp_path / "report.pdf", command=command))
    assert "manyhands compare --task mine.py:task" in text
    assert ". All had the same learning rate." in text


def test_curves_show_the_data_on_which_runs_reach_the_target(fake: ModuleType, tmp_path: Path) -> None:
    for name in ("gossip", "local-sgd"):
        file = fake.write_run(tmp_path / name, name, until=0.5) / "history.jsonl"
        rows = [json.loads(line) for line in file.read_text().splitlines()]
        validated = [row | {"validation_loss": 1.0, "validation_accuracy": row["epoch"] / 10} for row in rows]
        file.write_text("".join(json.dumps(row) + "\n" for row in validated))
    titles = [figure.title for figure in usual_figures(Contents.read([tmp_path]))]
    assert titles[0].startswith("Validation accuracy by time")
    assert not any(title.startswith("Test accuracy by") for title in titles)


def test_the_abstract_comes_first_and_the_commands_last(fake, tmp_path):
    for name in ("single", "all-reduce"):
        fake.write_run(tmp_path / name, name, workers=2, epochs=3)
    (notes := tmp_path / "notes.md").write_text("# Lab 2\n## Abstract\nWe train.\n## Discussion\nIt works.")
    names = ["--figures", "usual", "accuracy_by_epoch", "loss_by_epoch", "--format", "svg"]
    assert main(["report", str(tmp_path), "--text", str(notes), *names]) == 0
    text = words(tmp_path / "report.pdf")
    assert text.startswith("Lab 2 Abstract We train. Results")
    order = ["Speedup and scaling efficiency", "Figure 1.", "Test loss by epoch", "It works.", "Appendix", "manyhands "]
    assert sorted(order, key=text.index) == order
    assert text.count("Test accuracy by epoch") == 1
