"""The report that a student hands in: placed results, what it remembers, scores by class, and grids."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
from pypdf import PdfReader
from rich.console import Console

from manyhands.cli.main import main
from manyhands.report.contents import Contents
from manyhands.report.cover import Cover
from manyhands.report.document import Priority
from manyhands.report.placing import placeable
from manyhands.report.renderers.terminal_tables import whole_table
from manyhands.report.results.grid import GridPlace, grid
from manyhands.report.views import write_report
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow
TEXT = """# Lab 2
## Results
See [](table:ranking), [the curve](figure:accuracy_by_epoch) and [](my ring (1).svg), with $S = T_1 / T_n$.

![Ring](my ring (1).svg){width=50%}
![Learning](figure:accuracy_by_epoch)

Between them.

![Times](table:ranking)
## Discussion
It works.
"""
SVG = '<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9"><script>alert("ring")</script></svg>'


@pytest.fixture
def runs(fake, tmp_path):
    for strategy in ("single", "all-reduce"):
        fake.write_run(tmp_path / "project" / "runs" / strategy, strategy, workers=2, epochs=3)
    return tmp_path / "project" / "runs"


def page_of(folder: Path) -> str:
    return (folder / "report.html").read_text(encoding="utf-8")


def test_placed_results_stand_once_in_the_text_of_the_pdf_and_the_page(runs, capsys):
    (notes := runs.parent / "notes.md").write_text(TEXT)
    (runs.parent / "my ring (1).svg").write_text(SVG)
    figures = ["--figures", "accuracy_by_epoch", "time_shares", "--format", "svg"]
    assert main(["report", str(runs), "--text", str(notes), *figures]) == 0
    page, pdf = page_of(runs), (runs / "report.pdf").read_bytes()
    printed = " ".join(" ".join(one.extract_text() for one in PdfReader(runs / "report.pdf").pages).split())
    shown = " ".join(re.sub("<[^>]*>", "", page[page.index("<main>") : page.index("</main>")]).split())
    order = ["Lab 2", "See Table 1, the curve (Figure 2) and Figure 1", "Figure 1. Ring", "Figure 2. Learning"]
    order += ["Between them.", "Table 1. Times", "For comparison", "It works.", "Further results", "Macro mean"]
    for text in (printed, shown):
        assert sorted(order, key=text.index) == order
        assert text.count("For comparison") == 1
    assert printed.count("Test accuracy by epoch") == page.count("<h3>Test accuracy by epoch</h3>") == 1
    assert "Figure R1. Where" in printed
    assert 'alt="S = T_1 / T_n" src="data:image/svg+xml' in page
    assert 'alert("ring")' not in page
    assert 'href="./report.pdf"' in page

    notes.write_text(TEXT.replace("table:ranking", "table:rank"))
    assert main(["report", str(runs), "--pdf"]) == 2
    assert "line 10: there is no table:rank. Choose from ranking, " in " ".join(capsys.readouterr().err.split())
    assert (page_of(runs), (runs / "report.pdf").read_bytes()) == (page, pdf)


def test_each_listed_name_can_be_placed(runs, capsys):
    assert main(["report", str(runs), "--names", "--json"]) == 0
    names = json.loads(capsys.readouterr().out)
    assert {"table:class_scores", "figure:training_curves", "figure:single_confusion_matrix"} <= names.keys()
    (notes := runs / "notes.md").write_text(
        "\n\n".join(f"![]({name})" for name in [*names, "figure:train_loss_by_bytes"])
    )
    page = write_report(runs, runs / "report.html", text=notes).read_text(encoding="utf-8")
    assert page.count('class="exhibit"') == len(names) + 1
    plots = re.findall('class="plot" id="([^"]*)"', page)
    assert len(set(plots)) == len(plots)


def test_a_report_remembers_until_it_is_told_to_forget(runs, capsys):
    (notes := runs.parent / "notes.md").write_text("First draft")
    write_report(runs, runs / "report.html", title="Lab 2", author="Team 7", text=notes)
    notes.write_text("Second draft")
    assert main(["report", str(runs), "--author", "Team 8"]) == 0
    assert all(words in page_of(runs) for words in ("<h1>Lab 2", "Team 8", "Second draft"))
    notes.unlink()
    assert main(["report", str(runs)]) == 2
    assert "--forget" in capsys.readouterr().err
    assert main(["report", str(runs), "--forget"]) == 0
    assert "Team 8" not in page_of(runs)
    assert Cover().completed(runs / "report.pdf") == Cover()


def test_the_cover_of_a_stranger_puts_no_file_into_the_report(runs, tmp_path, capsys):
    (private := tmp_path / "solution.md").write_text("Private")
    Cover(text=private).remember(tmp_path / "another report.html")
    for text in (str(private.resolve()), "../../solution.md", "\0"):
        (runs / "report.cover.json").write_text(json.dumps({"title": "Lab 2", "text": text}))
        assert main(["report", str(runs)]) == 2
        assert "which you have not chosen" in " ".join(capsys.readouterr().err.split())
    assert not (runs / "report.html").exists()
    assert Cover(text=private).completed(runs / "report.html") == Cover(title="Lab 2", text=private)


def test_a_study_that_is_continued_keeps_its_title_and_text(tmp_path):
    command = ["compare", "--task", "mnist-mini/logistic", "--samples", "64", "--test-samples", "20", "--workers", "2"]
    command += ["--strategy", "all-reduce", "--epochs", "1", "--out", str(tmp_path / "study")]
    assert main(command) == 0
    (notes := tmp_path / "notes.md").write_text("My text")
    write_report(tmp_path / "study", tmp_path / "study/report.html", title="Lab 2", text=notes)
    assert main([*command, "--seed", "0", "1"]) == 0
    assert all(words in page_of(tmp_path / "study") for words in ("<h1>Lab 2", "My text"))


@pytest.mark.parametrize("content", ["[1]", '{"text": 3}', "{"])
def test_a_damaged_cover_gets_one_line(content, tmp_path):
    (tmp_path / "report.cover.json").write_text(content)
    with pytest.raises(UserError, match=r"is damaged: .*--forget"):
        Cover().completed(tmp_path / "report.html")


def test_scores_by_class_are_those_of_scikit_learn(fake, tmp_path):
    from sklearn.metrics import confusion_matrix, precision_recall_fscore_support

    random, classes = np.random.default_rng(0), range(10)
    true, predicted = random.integers(0, 9, 300), random.integers(1, 10, 300)
    predicted[:150] = np.maximum(true[:150], 1)
    file = fake.write_run(tmp_path / "run") / "evaluation.json"
    matrix = confusion_matrix(true, predicted, labels=classes).tolist()
    fake.write_json(file, fake.read_json(file) | {"confusion": matrix})
    table = placeable(Contents.read([tmp_path]))["table:class_scores"]
    expected = [
        np.array(precision_recall_fscore_support(true, predicted, average=average, zero_division=0)[:3]).T
        for average in (None, "macro", "weighted")
    ]
    shown = [[float(cell.split()[0]) for cell in row[1:4]] for row in table.rows]
    assert np.array(shown) == pytest.approx(100 * np.vstack(expected), abs=0.051)
    assert [row[4] for row in table.rows] == [*map(str, np.bincount(true, minlength=10)), "300", "300"]


def test_a_sweep_over_workers_and_batch_sizes_is_a_grid(fake, tmp_path):
    for batch in (128, 32):
        for strategy, workers in (("single", 1), ("all-reduce", 2), ("all-reduce", 4)):
            fake.write_run(tmp_path / f"{batch}-{workers}", strategy, workers=workers, batch_size=batch, epochs=2)
    contents = Contents.read([tmp_path])
    table = contents.sweeps[0].table
    assert table.header == ["Batch per worker", "Quantity", "1\u00a0worker", "2\u00a0workers", "4\u00a0workers"]
    assert [row[0] for row in table.rows if row[0]] == ["32", "128"]
    assert {"Time per epoch", "Speedup", "Compute", "Communication", "Bandwidth"} <= {row[1] for row in table.rows}
    speedups = next(row[2:] for row in table.rows if row[1] == "Speedup")
    own = sorted(contents.rows, key=lambda row: (row.series.runs[0].specification["batch_size"], row.series.workers))
    assert speedups == [f"{row.estimate('speedup_per_epoch').mean:.2f}×" for row in own[:3]]


def test_a_wide_grid_keeps_its_numbers_in_a_terminal(capsys):
    cells = {GridPlace("ring", 32, 2**power): [f"{power}23.4MB/s"] for power in range(1, 10)}
    table = grid(cells, ["Effective bandwidth"], corner="Batch", key="", title="", words="", priority=Priority.SCREEN)
    Console(width=80).print(whole_table(table))
    assert re.findall(r"\S+/s", capsys.readouterr().out) == [text for (text,) in cells.values()]


def test_the_means_of_a_shortened_table_are_those_of_all_classes(fake, tmp_path):
    """Class c has c + 1 samples. The first 30 classes are all taken for class 0, and the last 10 are all found."""
    matrix = np.zeros((40, 40), int)
    matrix[range(40), [0] * 30 + [*range(30, 40)]] = range(1, 41)
    file = fake.write_run(tmp_path / "run", epochs=2, classes=tuple(map(str, range(40)))) / "evaluation.json"
    fake.write_json(file, fake.read_json(file) | {"confusion": matrix.tolist()})
    *shown, macro, weighted = placeable(Contents.read([tmp_path]))["table:class_scores"].rows
    assert [row[0] for row in shown] == [*map(str, range(30))]
    scores = [[float(cell.split()[0]) / 100 for cell in row[1:4]] for row in (macro, weighted)]
    first_class = np.array([1 / 465, 1, 2 / 466])
    assert scores == pytest.approx(np.array([(first_class + 10) / 40, (first_class + 355) / 820]), abs=6e-4)
    assert macro[4] == weighted[4] == "820"
