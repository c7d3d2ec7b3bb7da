"""All views draw one document. Federated methods are compared with each other."""

import json

import pytest
from pypdf import PdfReader

from documents import ranking
from manyhands import Study
from manyhands.report.builders.comparison import comparison
from manyhands.report.contents import Contents
from manyhands.report.document import Command, Document, Priority, RowMarks, Section, Sentence, Table
from manyhands.report.renderers.live import render_live
from manyhands.report.renderers.notebook import render_notebook
from manyhands.report.renderers.own_text import AuthorText
from manyhands.report.renderers.page import render_page
from manyhands.report.renderers.pdf import render_pdf
from manyhands.report.renderers.terminal import render_lines
from manyhands.report.views import screen
from manyhands.utils.errors import UserError

ACCURACIES = {
    ("fedavg", "iid"): 0.9,
    ("scaffold", "iid"): 0.8,
    ("fedavg", "dirichlet:0.1"): 0.6,
    ("scaffold", "dirichlet:0.1"): 0.7,
}


@pytest.mark.slow
def test_a_new_section_reaches_every_view_as_text(tmp_path):
    table = Table(key="", title="Costs", words="", header=["a", "b"], rows=[["<b>#x", "7"]], priority=Priority.SCREEN)
    blocks = [
        Sentence("Mine wins.", "headline", Priority.ESSENTIAL),
        table,
        Command("run it", priority=Priority.SCREEN),
    ]
    document = Document(title="T", blocks=[Section(blocks=[*blocks, Sentence("Trivia.", "note", Priority.DETAIL)])])
    (tmp_path / "a.pdf").write_bytes(render_pdf(document, AuthorText.of([])))
    plain = [
        " ".join(render_lines(document, 24)),
        json.dumps(render_live(document)),
        PdfReader(tmp_path / "a.pdf").pages[0].extract_text(),
    ]
    page, notebook = render_page(document), render_notebook(document)
    for view in (*plain, page, notebook):
        assert all(text in view for text in ("Mine wins.", "Costs", "run it"))
        assert ("<b>#x" in view, "Trivia." in view) == (view in plain, view is page)


def test_a_small_screen_keeps_the_conditions_and_the_named_rows():
    names = list("abcdef")
    table = Table(
        key="",
        title="",
        words="",
        header=["name"],
        rows=[[name] for name in names],
        marks=[RowMarks(key=name) for name in names],
        priority=Priority.SCREEN,
    )
    first = Sentence("The fifth wins.", "headline", Priority.ESSENTIAL, frozenset("e"))
    blocks = [
        first,
        Sentence("Word " * 200, priority=Priority.SCREEN),
        Sentence("By luck.", priority=Priority.ESSENTIAL),
    ]
    lines = render_lines(Document(blocks=[*blocks, table]), 6)
    assert lines == ["The fifth wins. By luck.", "", "name", "────", "e", "… and 5\u00a0more rows in the report"]


@pytest.fixture
def federated(fake, tmp_path):
    """FedAvg sends 1 MB and receives 9 MB; SCAFFOLD has 2 MB each way."""
    runs = [fake.write_run(tmp_path / "single", "single", epochs=4)]
    for (strategy, partition), accuracy in ACCURACIES.items():
        run = fake.write_run(tmp_path / str(len(runs)), strategy, options={}, partition=partition, epochs=4, rounds=4)
        history = map(json.loads, (run / "history.jsonl").read_text().splitlines())
        rows = [row | {"round": number, "test_accuracy": accuracy * number / 4} for number, row in enumerate(history)]
        (run / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        ledger = fake.read_json(run / "ledger.json")
        for node in ledger["nodes"]:
            node["bytes_sent"], node["bytes_received"] = (10**6, 9 * 10**6) if strategy == "fedavg" else [2 * 10**6] * 2
        fake.write_json(run / "ledger.json", ledger)
        runs.append(run)
    return Study.read(fake.write_study(tmp_path, runs))


def test_federated_methods_are_ranked_under_each_partition(federated):
    summary = federated.summary
    assert "iid data, fedavg ends with a test accuracy of 90.00 % after 4 rounds, against 80.00 %" in summary
    assert "(dirichlet:0.1), scaffold ends with a test accuracy of 70.00 %" in summary
    assert "9.00 MB of downloads per client; scaffold needs least" in summary
    assert "For reference, training on the pooled data" in summary
    assert "as one" not in summary
    assert ranking(federated.contents.answers[0])["Received per worker"][:2] == ["9.00 MB", "2.00 MB"]
    assert "Not ranked" not in "".join(screen(federated.contents, 23))


def test_a_paper_has_methods_as_rows_and_partitions_as_columns(federated):
    labels = {"dirichlet:0.1": r"$\alpha = 0.1$", "scaffold": "S_1 & $x_1$"}
    options = {"by": "partition", "rows": ["scaffold", "fedavg"], "bold": True, "labels": labels}
    lines = federated.table(**options, math=True).to_latex().splitlines()
    assert lines[5:9] == [
        r"Method & iid & $\alpha = 0.1$ \\",
        r"\midrule",
        r"S\_1 \& $x_1$ & 80.00~\% & \textbf{70.00~\%} \\",
        r"fedavg & \textbf{90.00~\%} & 60.00~\% \\",
    ]
    assert r"\$x\_1\$" in federated.table(**options).to_latex()
    with pytest.raises(UserError, match=r"differ in .*partition"):
        federated.table(by="skew")


@pytest.mark.slow
def test_each_table_and_figure_has_a_name_of_its_own(fake, tmp_path):
    for task in ("mnist/mlp", "cifar10/lenet5"):
        for strategy in ("gossip", "fedavg"):
            fake.write_run(tmp_path / task.replace("/", "-") / strategy, strategy, task=task)
    document = comparison(Contents.read([tmp_path]))
    tables, figures = [table.key for table in document.find(Table)], [figure.key for figure in document.figures]
    assert {"ranking", "ranking_2"} <= set(tables)
    for names in (tables, figures):
        assert all(names)
        assert len(set(names)) == len(names)
