"""What a newcomer concludes from the first table and the first chart is true."""

import json

import pytest

from manyhands.cli.main import main
from manyhands.report.builders.comparison import comparison
from manyhands.report.charts.deciding import deciding_region
from manyhands.report.contents import Contents
from manyhands.report.findings.summary import sentences
from manyhands.report.live.index import Index
from manyhands.report.live.views import Views
from manyhands.report.pdf_figures import usual_figures
from manyhands.report.results.columns import first_columns
from manyhands.report.results.tidy import of_series
from manyhands.runs.pace import RunPace
from manyhands.utils.measures import ACCURACY, LOSS

CURVES = {  # seconds, validation and test accuracy. all-reduce reaches 95 % first, but ends last
    "fedavg": [(0, 0.1, 0.1), (2, 0.9, 0.9), (4, 0.95, 0.93)],
    "gossip": [(0, 0.1, 0.1), (6, 0.3, 0.29)],
    "all-reduce": [(0, 0.1, 0.1), (2, 0.9, 0.88), (3, 0.95, 0.92), (5, 0.96, 0.97)],
}


@pytest.fixture
def stopped(fake, tmp_path):
    for name, curve in CURVES.items():
        run = fake.with_method(fake.write_run(tmp_path / name, name, partition="iid", until=0.95), about=f"On {name}.")
        rows = [
            {"step": step, "epoch": step, "seconds": seconds, "validation_loss": 1}
            | {"validation_accuracy": validation, "test_accuracy": test}
            for step, (seconds, validation, test) in enumerate(curve)
        ]
        (run / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return Contents.read([tmp_path])


def cells(answers, heading):
    column = next(column for column in first_columns(answers.shown) if column.heading.startswith(heading))
    return [column.text(row).replace("\u00a0", " ") for row in answers.shown]


def test_no_test_accuracy_stands_beside_the_time_to_a_validation_target(stopped):
    (answers,) = stopped.answers
    assert cells(answers, "Time to") == ["3.00 s", "4.00 s", "not reached (30.00 % after 6.00 s)"]
    assert not any("accuracy" in column.heading for column in first_columns(answers.shown))
    second = answers.second_view
    first_row = dict(zip(second.header, second.rows[0], strict=True))
    assert first_row["Test accuracy at the target"] == "92.00\u00a0%"
    assert (first_row["Final test accuracy"], first_row["Training time"]) == ("97.00\u00a0%", "5.00\u00a0s")
    assert "measured on validation data" in second.words
    quantities = of_series(answers.rows[0])
    assert (quantities["accuracy"]["mean"], quantities["accuracy_at_target"]["mean"]) == (0.97, 0.92)
    assert list(answers.explanations.values()) == ["On all-reduce.", "On fedavg.", "On gossip."]


@pytest.mark.usefixtures("stopped")
def test_the_live_page_ranks_like_the_report(fake, tmp_path):
    study = fake.write_study(tmp_path, [tmp_path / name for name in CURVES])
    index = Index(study)
    (ranking,) = (item for item in Views(index).compare(["."], "")["document"] if item.get("is_ranking"))
    assert [row["cells"][0][0] for row in ranking["rows"]] == ["all-reduce", "fedavg", "gossip"]
    listed = index.runs["all-reduce"]
    assert (listed["at_target"]["seconds"][0], listed["at_target"]["score"][0], listed["seconds"][0]) == (3, 0.92, 5)
    assert index.runs["gossip"]["at_target"] is None


@pytest.mark.slow
def test_the_first_chart_shows_what_decides_and_names_what_it_hides(stopped, draw):
    figure = stopped.first_figures[0]
    low, high = figure.chart.spec["encoding"]["y"]["scale"]["domain"]
    assert 0.8 < low < 0.9 < 0.96 < high <= 1
    assert "gossip ends outside it, at 30.00" in figure.caption
    assert sorted(dot["x"] for dot in figure.chart.spec["datasets"]["arrivals"]) == [3, 4]
    assert usual_figures(stopped)[0].chart == figure.chart
    draw(figure)


def test_the_deciding_region_suits_any_curves():
    low, high = deciding_region([[4.0, 0.001], [4.0, 0.3]], 0.2, LOSS)
    assert 0 < low < 0.001 < 0.3 < high < 1
    assert deciding_region([[0.1, 0.992], [0.1, 0.991]], 0.99, ACCURACY)[0] == pytest.approx(0.97)
    assert deciding_region([[0.1, 0.2], [0.1, 0.3]], 0.99, ACCURACY) is None
    assert deciding_region([[0.5, 0.5], []], None, ACCURACY) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ({"task": "mnist/mlp"}, "a has mnist-mini/lenet5 and b has mnist/mlp"),
        ({}, "same settings and seed"),
        ({"clock": "real"}, "real processes"),
        ({"partition": "dirichlet:0.1"}, "skewed data"),
    ],
)
def test_report_says_why_it_does_not_compare_two_runs(other, reason, fake, tmp_path, capsys):
    fake.write_run(tmp_path / "a")
    fake.write_run(tmp_path / "b", **other)
    assert main(["report", str(tmp_path)]) == 0
    assert reason in " ".join(capsys.readouterr().err.split())
    assert reason in (tmp_path / "report.html").read_text(encoding="utf-8")


def test_a_finished_run_without_a_score_counts_as_finished(fake, tmp_path):
    assert sentences(Contents.read([fake.without_accuracy(fake.write_run(tmp_path / "run"))]).rows) == []


def test_the_first_sentence_skips_no_row_of_the_table(fake, tmp_path):
    for name, times in {"fedavg": (1, 2, 3), "fedprox": (1.1, 2.1, 3.1), "scaffold": (1, 9, 2)}.items():
        for seed, seconds in enumerate(times):
            row = {"step": 1, "epoch": 1, "seconds": seconds, "test_accuracy": 0.9}
            run = fake.write_run(tmp_path / f"{name}{seed}", name, seed=seed)
            (run / "history.jsonl").write_text(json.dumps(row) + "\n")
    assert "fedavg, fedprox and scaffold reach" in Contents.read([tmp_path], 0.9).answers[0].sentence


def test_a_baseline_of_other_hardware_is_explained(fake, tmp_path):
    fake.write_run(tmp_path / "a", clock="real")
    file = fake.write_run(tmp_path / "b", "single", clock="real") / "run.json"
    assert Contents.read([tmp_path]).uncompared == []
    file.write_text(file.read_text().replace("Xeon", "Atom"))
    assert "other hardware" in Contents.read([tmp_path]).uncompared[0]


def test_the_whole_cost_of_a_script_adds_up(fake, tmp_path):
    file = fake.write_run(tmp_path / "run", epochs=10) / "ledger.json"
    ledger = fake.read_json(file)
    for node in ledger["nodes"]:
        node.update(bytes_sent=100, overheads={"start": {"bytes": 25, "seconds": node["rank"]}})
    fake.write_json(file, ledger)
    (table,) = Contents.read([tmp_path]).scripts
    costs = [" ".join(row[1:]).replace("\u00a0", " ") for row in table.rows]
    assert costs == ["7.20 s 600 B", "7.00 s 200 B", "14.2 s 800 B"]


def test_a_script_shows_the_pace_of_its_hosts(fake, tmp_path, monkeypatch):
    hosts = [{"name": f"host {n}", "ranks": 1, "seconds": step, "share": 0.5} for n, step in enumerate([0.3, 0.1])]
    pace = RunPace({"unit": "host", "hosts": hosts, "seconds": 0.3, "batch": 60, "hides_waits": False})
    monkeypatch.setattr("manyhands.runs.reading.RunView.pace", pace)
    (answers,) = Contents.read([fake.write_run(tmp_path / "run", workers=2)]).answers
    assert cells(answers, "Speedup") + cells(answers, "Communication") == ["≈ 0.67×", "67 %"]
    assert "with about 0.67 times the throughput of the fastest of them alone" in answers.sentence
    assert "Host 0 takes 3.0 times as long" in answers.notes[-1]


def test_without_a_target_the_first_charts_are_the_whole_curves(fake, tmp_path):
    for name in ("single", "all-reduce"):
        fake.write_run(tmp_path / name, name, epochs=4)
    loss, accuracy = comparison(Contents.read([tmp_path])).figures[:2]
    assert (loss.title, accuracy.title) == ("Training loss by epoch", "Test accuracy by epoch")
    assert [line["x"] for line in accuracy.chart.spec["datasets"]["lines"]] == [[0, 1, 2, 3, 4]] * 2
    assert accuracy.chart.spec["encoding"]["y"]["scale"]["domain"][0] == 0


def test_a_close_up_needs_more_than_stubs(fake, tmp_path):
    for name in ("single", "all-reduce"):
        fake.write_run(tmp_path / name, name, epochs=2)
    (figure,) = Contents.read([tmp_path], 0.8).first_figures
    assert figure.title == "Test accuracy by time, simulated"
    assert figure.chart.spec["encoding"]["y"]["scale"]["domain"][0] == 0
