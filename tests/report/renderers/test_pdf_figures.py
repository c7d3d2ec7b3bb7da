"""The figures of a PDF answer the question of its runs, each once."""

import pytest

from manyhands.report.contents import Contents
from manyhands.report.pdf_figures import each_once, usual_figures

pytestmark = pytest.mark.slow


def by_key(folder):
    return {figure.key: figure for figure in usual_figures(Contents.read([folder]))}


def names(figure):
    return [line["series"] for line in figure.chart.spec["datasets"]["lines"]]


def test_one_worker_against_two(fake, tmp_path):
    for name in ("single", "all-reduce"):
        fake.write_run(tmp_path / name, name, workers=2, epochs=2)
    figures = by_key(tmp_path)
    assert list(figures) == [
        *("loss_by_epoch", "accuracy_by_epoch", "simulated_training_time", "throughput"),
        *("per_class_accuracy", "single_confusion_matrix", "all_reduce_confusion_matrix"),
    ]
    assert names(figures["accuracy_by_epoch"]) == ["single", "all-reduce"]  # and no target
    assert "for the same number of samples; ideal" in figures["throughput"].caption
    ends = {bar["name"]: bar["end"] for bar in figures["simulated_training_time"].chart.spec["datasets"]["bars"]}
    assert ends == pytest.approx({"single": 2 * 4.0, "all-reduce": 2 * 0.72 * 4**0.9}, rel=1e-3)
    speedup = figures["throughput"]
    assert (speedup.title, speedup.chart.rows[0][-1]) == ("Speedup", f"{ends['single'] / ends['all-reduce']:.2f}×")


def test_each_of_two_options_has_its_training_losses(fake, tmp_path):
    for workers in (2, 4):
        for samples in (1000, 3000):
            fake.write_run(tmp_path / f"{workers}-{samples}", "fedavg", workers=workers, samples=samples, epochs=2)
    by_workers, by_samples, *_ = by_key(tmp_path).values()
    assert by_workers.title == "Training loss by workers: fedavg (samples 3000)"
    assert names(by_workers) == ["2 workers", "4 workers"]
    assert by_samples.title == "Training loss by training samples: fedavg (4 workers)"
    assert names(by_samples) == ["samples 1000", "samples 3000"]


def test_federated_runs_show_each_client(fake, tmp_path):
    for name in ("fedavg", "fedprox"):
        fake.with_clients(fake.write_run(tmp_path / name, name, epochs=2), clients=4)
    figures = by_key(tmp_path)
    for figure in (figures["clients_loss"], figures["clients_accuracy"]):
        assert [one.chart.spec["title"] for one in (figure, *figure.more)] == [["fedavg"], ["fedprox"]]
        assert names(figure) == ["client 0", "client 1", "client 2", "client 3", "mean"]


def test_charts_side_by_side_have_the_same_scale(fake, tmp_path):
    for name, clients in (("fedavg", 4), ("fedprox", 8)):
        fake.with_clients(fake.write_run(tmp_path / name, name, epochs=2), clients=clients)
    figure = by_key(tmp_path)["clients_accuracy"]
    specs = [one.chart.spec for one in (figure, *figure.more)]
    values = [value for spec in specs for line in spec["datasets"]["lines"] for value in line["y"]]
    assert [spec["encoding"]["y"]["scale"]["domain"] for spec in specs] == [[min(values), max(values)]] * 2


def test_a_chart_under_two_names_is_shown_once(fake, tmp_path):
    contents = Contents.read([fake.write_run(tmp_path / "run", epochs=2)])
    figures = {figure.key: figure for figure in contents.files[0]}
    asked = [figures[key] for key in ("training_curves", "accuracy_by_epoch", "time_shares")]
    assert [figure.key for figure in each_once(asked)] == ["training_curves", "time_shares"]


def test_runs_that_learn_the_same_share_a_chart_and_say_so(fake, tmp_path):
    first = fake.with_clients(fake.write_run(tmp_path / "fedavg", "fedavg", epochs=2))
    second = fake.with_clients(fake.write_run(tmp_path / "fedprox", "fedprox", epochs=2))
    for name in ("history.jsonl", "clients.jsonl"):
        (second / name).write_bytes((first / name).read_bytes())
    figures = by_key(tmp_path)
    assert "The lines of fedavg and fedprox coincide." in figures["accuracy_by_round"].caption
    assert figures["clients_accuracy"].title == "Test accuracy of each client: fedavg, fedprox"


def test_with_two_tasks_each_figure_names_its_task_and_its_lines_do_not(fake, tmp_path):
    for model in ("mlp", "cnn"):
        for name in ("single", "all-reduce"):
            fake.write_run(tmp_path / f"{model}-{name}", name, task=f"mnist/{model}", epochs=3)
    figures = by_key(tmp_path)
    assert all(figure.title.endswith(("mnist/mlp", "mnist/cnn")) for figure in figures.values())
    assert names(figures["mnist_mlp_accuracy_by_epoch"]) == ["single", "all-reduce"]
