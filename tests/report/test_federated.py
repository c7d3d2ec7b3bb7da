"""A federated report answers a federated question: the quality by round, and what each client gains by joining."""

import json
import re

import numpy as np
import pytest
from safetensors.numpy import save_file

from manyhands import Study
from manyhands.report.contents import Contents
from manyhands.report.findings.first_table import first_table
from manyhands.report.paper import figures_of
from manyhands.report.pdf_figures import usual_figures
from manyhands.report.results.labels import labelled
from manyhands.report.views import render, screen
from manyhands.runs.guessing import AUC
from manyhands.runs.reading import OWN_MODELS
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY

HOSPITALS = ["alder", "birch", "cedar"]


@pytest.fixture
def run(fake, tmp_path):
    """Writes a run of ten rounds whose clients end with these accuracies, each on so many test samples."""

    def write(strategy, accuracies=(0.8, 0.8, 0.8), *, tested=1000, partition="groups", rounds=10, **options):
        folder, clients = tmp_path / f"run-{len(list(tmp_path.iterdir()))}", len(accuracies)
        fake.write_run(
            folder, strategy, workers=clients, options={}, partition=partition, epochs=rounds, rounds=rounds, **options
        )
        fake.with_clients(folder, clients)
        *rows, last = (folder / "clients.jsonl").read_text().splitlines()
        last = json.dumps(json.loads(last) | {"accuracy": accuracies})
        (folder / "clients.jsonl").write_text("".join(f"{row}\n" for row in [*rows, last]))
        split = fake.read_json(folder / "partition.json") | {"test_samples": [tested] * clients, "clients": HOSPITALS}
        fake.write_json(folder / "partition.json", split)
        if strategy == "alone":
            fake.write_json(
                folder / "run.json", fake.read_json(folder / "run.json") | {"facts": {"tested": OWN_MODELS}}
            )
        return folder

    return write


def summary(folder):
    return Study.read(folder).summary


def gains(folder):
    (part,) = Contents.read([folder]).joinings
    return [[cell.replace("\u00a0", " ") for cell in row] for row in part.table.rows]


@pytest.mark.slow
@pytest.mark.parametrize("target", [None, 0.8])
def test_every_view_begins_with_the_accuracy_by_round(fake, run, tmp_path, target):
    run("fedavg")
    run("scaffold")
    fake.write_run(tmp_path / "single", "single")
    contents = Contents.read([tmp_path], target)
    on_page = re.search(r"<figure\b.*?<h\d[^>]*>(.*?)</h\d>", render(contents), re.DOTALL)[1]
    assert "Test accuracy by round" in on_page
    assert contents.first_figures[0].title == usual_figures(contents)[0].title == "Test accuracy by round"
    assert not [figure.key for figure in usual_figures(contents) if re.search("epoch|speedup|throughput", figure.key)]
    pooled = next(
        line for line in contents.first_figures[0].chart.spec["datasets"]["lines"] if line["series"] == "single"
    )
    assert pooled["y"] == pytest.approx([contents.rows[0].score.mean] * 2, abs=1e-4)


def test_one_run_tells_its_quality_at_each_hospital_and_no_speedup(run, tmp_path):
    run("fedavg", (0.7, 0.8, 0.9))
    said = summary(tmp_path)
    assert re.match(r"With 3 clients, fedavg ends with a test accuracy of [\d.]+ % after 10 rounds\.", said)
    assert "The accuracy of fedavg is 70.00 % at alder, 80.00 % at birch and 90.00 % at cedar." in said
    assert "speedup" not in said


@pytest.mark.slow
def test_each_hospital_has_its_gain_and_the_loser_is_named(run, tmp_path, draw):
    run("fedavg", (0.9, 0.75, 0.8))
    run("alone", (0.7, 0.8, 0.8))
    assert gains(tmp_path) == [
        ["birch", "100", "1,000", "80.00 %", "75.00 %", "−5.00 points"],
        ["cedar", "100", "1,000", "80.00 %", "80.00 %", "0.00 points"],
        ["alder", "100", "1,000", "70.00 %", "90.00 %", "+20.00 points"],
    ]
    said = summary(tmp_path)
    assert "improves the accuracy at 1 of 3 clients; the mean gain is +5.00 points. It is worse at birch (−5.00" in said
    assert "chance" not in said
    contents = Contents.read([tmp_path])
    assert [line.split()[0] for line in screen(contents, 23)[-3:]] == ["birch", "cedar", "alder"]
    assert ["birch", 100, 1000, "fedavg", "accuracy", 0.8, 0.75, -0.05] in contents.joinings[0].table.plain[1]
    (figure,) = figures_of(contents, ["gain_by_joining"])
    assert figure.key in [one.key for one in usual_figures(contents)]
    assert "birch" in draw(figure)


def test_few_test_samples_and_other_lengths_are_admitted(run, tmp_path):
    run("fedavg", (0.9, 0.75, 0.8), tested=20)
    run("alone", (0.7, 0.8, 0.8), tested=20, rounds=4)
    assert "With at most 20 test samples per client, any change could be chance." in summary(tmp_path)
    assert "their numbers of rounds differ: 10 with fedavg, and 4 alone." in summary(tmp_path)


@pytest.mark.parametrize(
    ("partition", "changes"),
    [("groups", ["0.00", "+15.00"]), ("dirichlet:0.5", ["−10.00", "+10.00", "+10.00", "+20.00"])],
)
def test_seeds_are_averaged_only_for_the_same_clients(run, tmp_path, partition, changes):
    for seed, accuracies in enumerate([(0.6, 0.4), (0.7, 0.6)]):
        run("fedavg", accuracies, seed=seed, partition=partition)
        run("alone", (0.5, 0.5), seed=seed, partition=partition)
    assert [row[-1].split()[0] for row in gains(tmp_path)] == changes


@pytest.mark.parametrize("other", [{"seed": 1}, {"tested": 999}, {"partition": "iid"}, {"samples": 50}])
def test_clients_with_other_test_samples_are_not_compared(run, tmp_path, other):
    run("fedavg")
    run("alone", **other)
    assert not Contents.read([tmp_path]).joinings


def test_many_clients_have_a_histogram_and_the_ends_of_the_table(run, tmp_path):
    run("fedavg", [0.3 + rank / 200 for rank in range(100)], partition="iid")
    run("alone", [0.5] * 100, partition="iid")
    (part,) = Contents.read([tmp_path]).joinings
    assert [row[0] for row in part.table.rows] == [f"client {rank}" for rank in (*range(10), *range(90, 100))]
    assert len(part.table.plain[1]) == 100
    bins = part.figures[0].chart.spec["datasets"]["bins"]
    assert sum(one["size"] for one in bins if one["start"] < 0) == 40
    assert sum(one["size"] for one in bins) == 100


# ---- a paper's table and figure


@pytest.fixture
def paper(fake, run, tmp_path):
    for partition in ("iid", "dirichlet:0.1"):
        for task in ("mnist/mlp", "cifar10/cnn"):
            for strategy in ("fedavg", "scaffold"):
                run(strategy, partition=partition, task=task)
    fake.write_run(tmp_path / "single", "single", task="mnist/mlp")
    return Study.read(tmp_path)


LABELS = {"fedavg": "FedAvg", "mnist/mlp": "MNIST", "dirichlet:0.1": "Dir(0.1)", "accuracy": "Top-1", "last_5": "End"}


@pytest.mark.slow
def test_a_table_by_task_and_partition(paper):
    table = paper.table(["accuracy"], by=["task", "partition"], labels={"mnist/mlp": "MNIST", "iid": "IID"})
    header, _, single, *_ = str(table).splitlines()[2:]
    assert header == "| Method | MNIST, IID | MNIST, dirichlet:0.1 | cifar10/cnn, IID | cifar10/cnn, dirichlet:0.1 |"
    assert re.fullmatch(r"\| single \| (.+) \| \1 \| – \| – \|", single)
    frame = table.to_frame()
    for run in paper.runs:
        cell = frame.loc[run.strategy, ("accuracy", run.specification["task"], run.partition_text)]
        assert cell == run.history[-1]["test_accuracy"]
    with pytest.raises(UserError, match="by takes a setting, not 'split'"):
        paper.table(by=["task", "split"])


def test_tables_and_figures_take_the_same_labels(paper):
    assert "MNIST, Dir(0.1): Top-1" in str(paper.table(["accuracy", "last_5"], by=["task", "partition"], labels=LABELS))
    series = [row.series for row in paper.contents.rows]
    assert "FedAvg · MNIST · Dir(0.1)" in [one.label for one in labelled(series, LABELS)]
    with pytest.raises(UserError, match="no series is called 'fedavgg'"):
        labelled(series, {"fedavgg": "FedAvg"})


# ---- what other reports must not repeat or hide


def test_received_bytes_have_a_column_only_if_they_differ(fake, run, tmp_path):
    def header():
        return first_table(Contents.read([tmp_path]).answers[0], with_workers=False).header

    folder = run("fedavg")
    assert "Received per worker" not in header()
    ledger = fake.read_json(folder / "ledger.json")
    ledger["nodes"] = [node | {"bytes_received": 2 * node["bytes_sent"]} for node in ledger["nodes"]]
    fake.write_json(folder / "ledger.json", ledger)
    assert "Received per worker" in header()


@pytest.mark.parametrize(("period", "name"), [(8, "local-sgd · period 8"), ("epoch", "local-sgd")])
def test_the_table_names_a_period_that_is_not_the_default(fake, tmp_path, period, name):
    fake.write_run(tmp_path / "run", "local-sgd", options={"period": period})
    assert first_table(Contents.read([tmp_path]).answers[0], with_workers=False).rows[0][0] == name


def test_runs_without_the_metric_of_each_client_have_gains_in_accuracy(fake, run, tmp_path):
    joined, alone = run("fedavg", (0.9, 0.8, 0.8)), run("alone")
    for folder in (joined, alone):
        record = fake.read_json(folder / "run.json") | {"metrics": [AUC.to_json(), ACCURACY.to_json()]}
        fake.write_json(folder / "run.json", record)
    evaluation = fake.read_json(joined / "evaluation.json") | {"by_client": {"AUC": [0.7, 0.7, 0.7]}}
    fake.write_json(joined / "evaluation.json", evaluation)
    assert gains(tmp_path)[-1][3:] == ["80.00 %", "90.00 %", "+10.00 points"]


def test_a_clear_change_at_one_client_does_not_vouch_for_the_others(run, tmp_path):
    run("fedavg", (0.95, 0.78, 0.8), tested=100)
    run("alone", (0.6, 0.8, 0.8), tested=100)
    assert "It is worse at birch (−2.00 points). The change at birch could be chance." in summary(tmp_path)


def test_real_sites_have_gains_in_the_metric_that_they_have_sent(fake, run, tmp_path):
    for strategy, values in [("fedavg", [0.9, 0.7, None]), ("alone", [0.6, 0.7, None])]:
        folder = run(strategy)
        record = fake.read_json(folder / "run.json") | {"metrics": [AUC.to_json(), ACCURACY.to_json()]}
        fake.write_json(folder / "run.json", record)
        counts = dict.fromkeys(["samples", "test_samples", "answered", "missed", "connections"], 1)
        sites = [
            {"rank": rank, "name": name, "state": "finished", "why": "", "since": "2026-01-01T00:00:00+00:00", **counts}
            | {"test": {"completed": 10, "loss": 0.5, "metrics": {"AUC": value}}}
            for rank, (name, value) in enumerate(zip(HOSPITALS, values, strict=True))
        ]
        fake.write_json(folder / "sites.json", {"run": "1", "sites": sites, "events": [], "model": None})
    assert [(row[0], row[-1]) for row in gains(tmp_path)][-1] == ("alder", "+0.300")


def crossing(run, strategy, accuracies):
    """A run with these accuracies in its first rounds, and the last of them from then on."""
    history = run(strategy) / "history.jsonl"
    rows = [json.loads(line) for line in history.read_text().splitlines()]
    for number, row in enumerate(rows):
        row["test_accuracy"] = accuracies[min(number, len(accuracies) - 1)]
    history.write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.mark.parametrize(("behind", "is_chance"), [(0.7999, True), (0.5, False)])
def test_to_cross_the_target_by_a_hair_is_no_win(run, tmp_path, behind, is_chance):
    crossing(run, "fedavg", [0.1, 0.4, 0.8001])
    crossing(run, "fedprox", [0.1, 0.4, behind, behind, 0.8001])
    assert ("that lead could be chance" in Contents.read([tmp_path], 0.8).answers[0].sentence) == is_chance


def test_methods_that_end_with_the_same_weights_differ_only_by_rounding(run, tmp_path):
    crossing(run, "fedavg", [0.1, 0.81])
    crossing(run, "fedprox", [0.1, 0.4, 0.81])
    for number, folder in enumerate(tmp_path.iterdir()):
        save_file({"weight": np.full(4, 1 + 1e-7 * number, np.float32)}, folder / "model.safetensors")
    assert "that is only rounding" in Contents.read([tmp_path], 0.8).answers[0].sentence
