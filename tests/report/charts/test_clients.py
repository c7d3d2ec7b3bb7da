"""What a report says and shows of clients, and of how what they hold differs."""

import json
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest

from manyhands.report.charts import run_figures, study_figures
from manyhands.report.charts.clients import MOST_BARS, MOST_DOTS, client_figures, client_run_figures, reply_figures
from manyhands.report.charts.figure import RED
from manyhands.report.charts.per_worker import MOST_VALUES
from manyhands.report.document import Figure
from manyhands.report.findings.summary import sentences
from manyhands.report.results.clients import counted, fairness, in_words
from manyhands.report.results.rows import Row, summary_rows
from manyhands.report.views import write_report
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import worst_decile_by_chance

RowsOf = Callable[[Path], list[Row]]
Draw = Callable[[Figure], str]


def of_run(folder: Path) -> dict[str, Figure]:
    return {figure.key: figure for figure in client_run_figures(RunView.read(folder), "run")}


def of_study(rows: list[Row]) -> dict[str, Figure]:
    return {figure.key: figure for figures in study_figures(rows).values() for figure in figures}


@pytest.fixture
def federated(fake: ModuleType, tmp_path: Path) -> Path:
    """Two strategies with two seeds each; the second does better at the worst clients."""
    for seed in range(2):
        fake.with_clients(fake.write_run(tmp_path / f"a{seed}", "fedavg", seed=seed))
        fake.with_clients(fake.write_run(tmp_path / f"b{seed}", "fedprox", seed=seed), level=0.05, own=False)
    return tmp_path


# ---- one run


@pytest.mark.slow
@pytest.mark.parametrize("clients", [1, 8, 100, 101, 700])
def test_a_run_shows_its_clients(fake: ModuleType, tmp_path: Path, clients: int, draw: Draw) -> None:
    figures = of_run(fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"), clients))
    keys = ["run_clients_accuracy", "run_clients_loss", "run_fairness", *(["run_sizes"] if clients > 1 else [])]
    assert list(figures) == keys
    for figure in figures.values():
        draw(figure)
        assert figure.caption
        assert len(figure.chart.alt) > 40
        assert all(len(row) == len(figure.chart.header) for row in figure.chart.rows)


def test_few_clients_have_lines_and_the_worst_are_marked(fake: ModuleType, tmp_path: Path) -> None:
    figures = of_run(fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"), 20))
    for key in ("run_clients_accuracy", "run_clients_loss"):
        *lines, mean = figures[key].chart.spec["datasets"]["lines"]
        assert len(lines) == 20
        assert {line["series"] for line in lines if line["colour"] == RED} == {"client 0", "client 1"}
        assert all(len(line["x"]) == len(line["y"]) == 11 for line in lines)
    accuracy = figures["run_clients_accuracy"]
    *lines, mean = accuracy.chart.spec["datasets"]["lines"]
    assert mean["series"] == "mean"
    assert mean["y"][-1] == pytest.approx(np.mean([line["y"][-1] for line in lines]), abs=1e-4)  # four digits
    assert len(accuracy.chart.rows) == 20
    assert accuracy.chart.rows[3][:3] == ["3", "130", "13"]


@pytest.mark.slow
def test_many_clients_are_bands_of_quantiles(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"), 400)
    figure = of_run(folder)["run_clients_accuracy"]
    inner, outer = figure.chart.spec["datasets"]["lines"]
    values = RunView.read(folder).at_clients["accuracy"]
    theirs = np.quantile(values, [0.05, 0.25, 0.5, 0.75, 0.95])
    drawn = [outer["low"][-1], inner["low"][-1], inner["y"][-1], inner["high"][-1], outer["high"][-1]]
    assert drawn == pytest.approx(theirs, rel=1e-4)
    assert len(figure.chart.rows) == 11


@pytest.mark.slow
def test_long_runs_of_many_clients_stay_small(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.with_clients(fake.write_run(tmp_path / "a", "fedavg", epochs=300), 100)
    lines = of_run(folder)["run_clients_accuracy"].chart.spec["datasets"]["lines"]
    assert sum(len(line["y"]) for line in lines[:-1]) <= MOST_VALUES
    assert lines[0]["x"][-1] == 300
    dots = of_run(fake.with_clients(fake.write_run(tmp_path / "b", "fedavg"), 3_000))["run_sizes"]
    assert len(dots.chart.rows) <= MOST_DOTS
    assert f"{len(dots.chart.rows)} of 3,000 clients." in dots.caption


@pytest.mark.slow
def test_a_client_without_test_samples_is_left_out(fake: ModuleType, tmp_path: Path, draw: Draw) -> None:
    figures = of_run(fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"), 5, gap=2))
    for figure in figures.values():
        draw(figure)
    lines = figures["run_clients_loss"].chart.spec["datasets"]["lines"]
    assert {line["series"] for line in lines} == {"client 0", "client 1", "client 3", "client 4", "mean"}
    assert figures["run_clients_accuracy"].chart.rows[2] == ["2", "120", "0", "–", "–"]
    assert sum(one["size"] for one in figures["run_fairness"].chart.spec["datasets"]["bins"]) == 4


def test_the_histogram_has_the_measures_behind_it(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"), 20)
    figure = of_run(folder)["run_fairness"]
    accuracy = np.array(RunView.read(folder).at_clients["accuracy"])
    told = {row[0]: row[1].replace("\u00a0", " ") for row in figure.chart.rows}
    assert told["Mean over the clients"] == f"{100 * accuracy.mean():.2f} %"
    assert told["Worst 10 %"] == f"{100 * np.sort(accuracy)[:2].mean():.2f} %"
    assert told["Best 10 %"] == f"{100 * np.sort(accuracy)[-2:].mean():.2f} %"
    assert told["Spread"] == f"{100 * accuracy.std():.2f} %"
    assert told["Clients"] == "20"
    assert figure.chart.rows[-1][2] == "10"
    assert sum(one["size"] for one in figure.chart.spec["datasets"]["bins"]) == 20
    assert "√(Σ (aᵢ − ā)² / n)" in figure.caption


def test_the_worst_tenth_is_shown_with_what_chance_gives(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"), 20)
    accuracy, samples = np.array(RunView.read(folder).at_clients["accuracy"]), np.arange(10, 30)
    told = {row[0]: row[1] for row in of_run(folder)["run_fairness"].chart.rows}
    expected = worst_decile_by_chance(float(accuracy @ samples / samples.sum()), samples.tolist())
    assert told["Worst if all were alike"].replace("\u00a0", " ") == f"{100 * expected:.2f} %"


@pytest.mark.slow
def test_clients_with_few_test_samples_have_no_worst_tenth(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, draw: Draw
) -> None:
    """It would say more about chance than about the clients."""
    folder = fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"), 20)
    partition = fake.read_json(folder / "partition.json")
    partition["test_samples"] = [9] * 20
    fake.write_json(folder / "partition.json", partition)
    figure = of_run(folder)["run_fairness"]
    draw(figure)
    assert [row[0] for row in figure.chart.rows] == ["Mean over the clients", "Clients"]
    rows = rows_of(tmp_path)
    assert [figure.key for figure in study_figures(rows)["Clients"]] == ["personalisation_gain_by_round"]
    assert "tenth" not in " ".join(sentences(rows))


@pytest.mark.slow
def test_runs_without_clients_show_none(fake: ModuleType, tmp_path: Path, rows: list[Row]) -> None:
    assert of_run(fake.write_run(tmp_path / "a", "fedavg")) == {}
    assert not any(heading.startswith("Clients") for heading in study_figures(rows))
    assert "tenth" not in " ".join(sentences(rows))
    assert all(fairness(row.series) is None for row in rows)


def test_clients_of_equal_size_have_no_picture_of_size(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"))
    record = fake.read_json(folder / "run.json")
    for node in record["nodes"]:
        node["samples"] = 100
    fake.write_json(folder / "run.json", record)
    assert "run_sizes" not in of_run(folder)
    record["nodes"] = []
    fake.write_json(folder / "run.json", record)
    figures = of_run(folder)
    assert "run_sizes" not in figures
    assert figures["run_clients_loss"].chart.rows[0][1] == "–"


# ---- several series


@pytest.mark.slow
def test_series_are_compared_at_their_clients(federated: Path, rows_of: RowsOf, draw: Draw) -> None:
    rows = rows_of(federated)
    sections = study_figures(rows)
    assert [figure.key for figure in sections["Clients"]] == [
        "fairness",
        "worst_decile_by_round",
        "personalisation_gain_by_round",
    ]
    for figure in sections["Clients"]:
        draw(figure)
    datasets = sections["Clients"][0].chart.spec["datasets"]
    ranges = {row["name"]: row for row in datasets["bars"]}
    means = {row["name"]: row for row in datasets["marks"] if row["mark"] == "mean over the clients"}
    assert ranges["fedprox"]["start"] > ranges["fedavg"]["start"]
    assert all(row["start"] < means[name]["x"] < row["end"] for name, row in ranges.items())
    table = {row[0]: row[1:] for row in sections["Clients"][0].chart.rows}
    assert table["fedavg"][0] == "8"
    assert table["fedavg"][-1].replace("\u00a0", " ") == "5.00 %"
    assert table["fedprox"][-2:] == ["–", "–"]


@pytest.mark.slow
def test_curves_by_round_are_those_of_the_history(federated: Path, rows_of: RowsOf) -> None:
    series = [row.series for row in rows_of(federated)]
    _, worst, gain = client_figures(series)
    (line,) = [line for line in worst.chart.spec["datasets"]["lines"] if line["series"] == "fedavg"]
    assert line["x"] == list(range(11))
    mean = np.mean([run.history[-1]["worst_decile"] for run in series[0].runs])
    assert line["y"][-1] == pytest.approx(mean, rel=1e-4)
    assert {row[0] for row in gain.chart.rows} == {"fedavg"}


@pytest.mark.slow
def test_a_loss_by_local_steps_is_drawn_below_nothing(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, draw: Draw
) -> None:
    folder = fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"))
    history = folder / "history.jsonl"
    history.write_text(history.read_text().replace('gain": 0.05', 'gain": -0.2'))
    rows = rows_of(tmp_path)
    gain = of_study(rows)["personalisation_gain_by_round"]
    low, high = gain.chart.spec["encoding"]["y"]["scale"]["domain"]
    assert {"datum": 0} in [layer["encoding"].get("y") for layer in gain.chart.spec["layer"]]
    assert low < -0.2
    assert high == 0
    draw(gain)
    assert "are 20.00\u00a0percentage points less accurate on their own samples" in " ".join(sentences(rows))


@pytest.mark.slow
def test_the_summary_names_the_fairest_strategy(
    federated: Path, fake: ModuleType, tmp_path_factory: pytest.TempPathFactory, rows_of: RowsOf
) -> None:
    text = " ".join(sentences(rows_of(federated))).replace("\u00a0", " ")
    assert "For the worst one of the clients, fedprox is the most accurate" in text
    assert "fedavg is the least accurate" in text
    assert (
        "After local steps, the clients of fedavg are 5.00 percentage points more accurate on their own samples."
        in text
    )
    alone = fake.with_clients(fake.write_run(tmp_path_factory.mktemp("one") / "a", "fedavg"))
    text = " ".join(sentences(rows_of(alone))).replace("\u00a0", " ")
    assert "fedavg has a mean accuracy of" in text
    assert "over its 8 clients" in text
    assert "for the worst one of them" in text
    many = fake.with_clients(fake.write_run(tmp_path_factory.mktemp("many") / "a", "fedavg", workers=10), 10)
    assert "for the worst tenth of them" in " ".join(sentences(rows_of(many)))


def test_the_summary_does_not_compare_clients_with_iid_data(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.with_clients(fake.write_run(tmp_path / "a", "fedavg", partition="iid"))
    assert not sentences(rows_of(tmp_path))


def test_one_run_of_a_series_without_clients_leaves_the_series_out(
    federated: Path, fake: ModuleType, rows_of: RowsOf
) -> None:
    (federated / "b1" / "clients.jsonl").unlink()
    known = {row.series.label: fairness(row.series) for row in rows_of(federated)}
    assert known["fedprox"] is None
    assert known["fedavg"] is not None


@pytest.mark.slow
def test_the_page_has_a_section_of_the_clients(federated: Path, tmp_path: Path) -> None:
    html = write_report([federated], tmp_path / "report.html").read_text(encoding="utf-8")
    assert "<h3>Clients</h3>" in html
    assert "Personalisation gain by round" in html
    assert '_fairness"' in html


def test_damaged_rows_are_reported_and_the_others_drawn(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"))
    lines = (folder / "clients.jsonl").read_text().splitlines()
    (folder / "clients.jsonl").write_text("\n".join([*lines[:4], "{", *lines[5:], '{"comp']))
    figure = of_run(folder)["run_clients_accuracy"]
    assert figure.chart.spec["datasets"]["lines"][0]["x"] == [0, 1, 2, 3, *range(5, 11)]
    assert "clients.jsonl: line 5 is damaged and ignored" in RunView.read(folder).problems


# ---- who holds which samples


def test_sizes_are_drawn_where_they_differ(fake: ModuleType, tmp_path: Path, rows_of: RowsOf, draw: Draw) -> None:
    fake.write_run(tmp_path / "a", "gossip")
    figure = of_study(rows_of(tmp_path))["sizes"]
    draw(figure)
    partition = RunView.read(tmp_path / "a").partition
    assert partition is not None
    assert [int(row[1].replace(",", "")) for row in figure.chart.rows] == [sum(row) for row in partition["counts"]]
    even = {**partition, "counts": [[5, *[4] * 9]] * 4 + [[4] * 10] * 4}
    fake.write_json(tmp_path / "a" / "partition.json", even)
    assert "sizes" not in of_study(rows_of(tmp_path))


@pytest.mark.slow
def test_many_sizes_are_a_curve(fake: ModuleType, tmp_path: Path, rows_of: RowsOf, draw: Draw) -> None:
    fake.write_run(tmp_path / "a", "gossip", workers=500)
    figure = of_study(rows_of(tmp_path))["sizes"]
    draw(figure)
    (line,) = figure.chart.spec["datasets"]["lines"]
    drawn = line["y"]
    assert drawn == sorted(drawn, reverse=True)
    assert len(drawn) <= 200


def test_feature_skew_is_shown_by_a_sample_of_each_worker(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, draw: Draw
) -> None:
    fake.with_sample_images(fake.write_run(tmp_path / "a", "gossip", partition="noise:0.1"))
    figures = of_study(rows_of(tmp_path))
    svg = draw(figures["sample_images"])
    assert svg.count("<image") == 8
    assert ">7</text>" in svg
    assert figures["partition"].caption.startswith("Worker i has noise. Number of samples")


def test_equal_shares_that_look_different_are_two_partitions(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.with_sample_images(fake.write_run(tmp_path / "a", "gossip", partition="noise:0.1"))
    folder = fake.write_run(tmp_path / "b", "gossip", partition="iid")
    counts: Any = fake.read_json(tmp_path / "a" / "partition.json")["counts"]
    fake.write_json(folder / "partition.json", fake.read_json(folder / "partition.json") | {"counts": counts})
    assert {"noise_0_1_8_workers_partition", "iid_8_workers_partition", "noise_0_1_8_workers_sample_images"} <= set(
        of_study(rows_of(tmp_path))
    )


@pytest.mark.parametrize(
    "sample_images", [[{"worker": 0, "png": "<script>"}], [{"worker": 99, "png": "AAAA"}], [{"png": "AAAA"}], [3]]
)
def test_invalid_sample_images_are_reported_as_damage(fake: ModuleType, tmp_path: Path, sample_images: Any) -> None:
    folder = fake.write_run(tmp_path / "a", "gossip")
    fake.write_json(
        folder / "partition.json", fake.read_json(folder / "partition.json") | {"sample_images": sample_images}
    )
    run = RunView.read(folder)
    assert run.partition is None
    assert run.problems == ("partition.json is damaged and ignored",)


@pytest.mark.slow
def test_all_figures_of_a_federated_report_have_keys_of_their_own(federated: Path, rows_of: RowsOf) -> None:
    rows = rows_of(federated)
    keys = [figure.key for figures in study_figures(rows).values() for figure in figures]
    runs = [run for row in rows for run in row.series.runs]
    keys += [figure.key for number, run in enumerate(runs) for figure in run_figures(run, f"run-{number}")]
    assert len(keys) == len(set(keys))


def row(rounds: int, **figures: float) -> dict[str, Any]:
    return {"round": rounds, "figures": figures}


def told(folder: Path, counts: list[dict[str, Any]], every: int = 1) -> Path:
    """Make a run one whose server counted so much from one evaluation to the next, with so many rounds between."""
    first = json.loads((folder / "history.jsonl").read_text().splitlines()[0])
    total: dict[str, float] = {}
    rows = [first | {"round": 0, "completed": 0}]
    for number, each in enumerate(counts, start=1):
        total = {name: total.get(name, 0) + each.get(name, 0) for name in total | each}
        rows.append(first | {"round": number * every, "completed": number * every, "figures": total})
    (folder / "history.jsonl").write_text("".join(json.dumps(one) + "\n" for one in rows))
    return folder


@pytest.mark.parametrize(
    ("rows", "words"),
    [
        ([{"round": 3}], ""),
        ([row(3, replies=9, late=0, dropped=0)], ""),
        ([row(3, replies=8, late=1, dropped=0)], "8 replies in time, 1 late"),
        ([row(3, replies=1, dropped=5)], "1 reply in time, 5 dropped out"),
        (
            [row(3, replies=4, late=1, dropped=4, skipped=1)],
            "4 replies in time, 1 late, 4 dropped out; 1 of 3\u00a0rounds was",
        ),
        ([row(3, replies=2, skipped=2)], "2 replies in time; 2 of 3\u00a0rounds were skipped"),
        (
            [row(3, late=9, skipped=3)],
            "0 replies in time, 9 late; 3 of 3\u00a0rounds were skipped, so the model did",
        ),
        (
            [row(3, late=2000, replies=1), row(4, late=1, skipped=1)],
            "1 reply in time, 2,001 late; 1 of 7\u00a0rounds was",
        ),
        ([{"round": 3, "figures": {"late": "many", "skipped": float("nan")}}], ""),
        ([{"round": 3, "figures": ["late"]}], ""),
    ],
)
def test_words(rows: list[dict[str, Any]], words: str) -> None:
    assert in_words(rows).startswith(words)
    assert bool(in_words(rows)) == bool(words)


def test_a_run_shows_its_replies_round_by_round(
    fake: ModuleType, tmp_path: Path, draw: Callable[[Figure], str]
) -> None:
    folder = told(
        fake.write_run(tmp_path / "a", "fedavg"),
        [
            {"replies": 4, "late": 0, "dropped": 0},
            {"replies": 1, "late": 2, "dropped": 1, "skipped": 1},
            {"replies": 3, "late": 1, "dropped": 0},
        ],
    )
    [figure] = reply_figures(RunView.read(folder), "run")
    assert figure.key in [other.key for other in run_figures(RunView.read(folder), "run")]
    assert figure.chart.rows == [["1", "4", "0", "0", "0"], ["2", "1", "2", "1", "1"], ["3", "3", "1", "0", "0"]]
    assert "8 replies in time, 3 late, 1 dropped out; 1 of 3\u00a0rounds was skipped" in figure.caption
    bars = figure.chart.spec["datasets"]["bins"]
    assert [(bar["part"], bar["low"], bar["high"]) for bar in bars if bar["start"] == 1.5] == [
        ("in time", 0, 1),
        ("late", 1, 3),
        ("dropped out", 3, 4),
    ]
    assert {bar["start"] for bar in bars if bar["solid"] < 1} == {1.5}
    assert draw(figure)


def test_of_many_rounds_some_share_a_bar(fake: ModuleType, tmp_path: Path) -> None:
    """And evaluations that are rounds apart."""
    counts = [{"replies": 6, "late": 2, "skipped": place % 2} for place in range(2 * MOST_BARS - 1)]
    [figure] = reply_figures(RunView.read(told(fake.write_run(tmp_path / "a", "fedavg"), counts, every=2)), "run")
    assert len(figure.chart.rows) == MOST_BARS
    assert [rounds[0] for rounds in figure.chart.rows[:3]] == ["1–2", "3–6", "7–10"]
    assert figure.chart.rows[1][1:] == ["12", "4", "0", "1"]
    bars = [bar for bar in figure.chart.spec["datasets"]["bins"] if bar["start"] == 2.5]
    assert [(bar["end"], bar["high"], bar["size"]) for bar in bars] == [(6.5, 3, 3), (6.5, 4, 1)]
    assert _sum(figure, 1) == 6 * len(counts)
    assert _sum(figure, 4) == sum(place % 2 for place in range(len(counts)))


def _sum(figure: Figure, column: int) -> int:
    return sum(int(row[column]) for row in figure.chart.rows)


def test_where_all_counted_there_is_nothing_to_show(fake: ModuleType, tmp_path: Path) -> None:
    all_counted = told(fake.write_run(tmp_path / "a", "fedavg"), [{"replies": 4, "late": 0, "dropped": 0}] * 2)
    assert counted(RunView.read(all_counted).history[-1])["replies"] == 8
    for folder in (all_counted, fake.write_run(tmp_path / "b", "gossip")):
        assert not reply_figures(RunView.read(folder), "run")
    damaged = [{"round": at, "figures": {"late": 3}} for at in (None, 2, 2, 1)]
    for content in ("", *(json.dumps(each) + "\n" for each in damaged)):
        (all_counted / "history.jsonl").write_text(content)
        assert not reply_figures(RunView.read(all_counted), "run")
    (all_counted / "history.jsonl").write_text("".join(json.dumps(each) + "\n" for each in damaged))
    assert not reply_figures(RunView.read(all_counted), "run")


def test_the_summary_says_whose_clients_did_not_count(fake: ModuleType, tmp_path: Path) -> None:
    told(fake.write_run(tmp_path / "a", "fedavg"), [{"replies": 4, "late": 3, "dropped": 0, "skipped": 0}])
    told(fake.write_run(tmp_path / "b", "fedprox"), [{"replies": 4, "late": 0, "dropped": 0}])
    told(fake.write_run(tmp_path / "c", "fedavg", seed=1), [{"replies": 5, "late": 2, "dropped": 0, "skipped": 0}])
    rows = summary_rows([RunView.read(tmp_path / name) for name in "abc"])
    assert "Not all replies counted: fedavg got 9 replies in time, 5 late." in sentences(rows)
    assert not any("Not all replies" in sentence for sentence in sentences(rows[1:]))


@pytest.mark.parametrize(("clients", "tenths"), [(9, False), (10, True)])
def test_fewer_than_ten_clients_have_no_tenth(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, clients: int, tenths: bool
) -> None:
    folder = fake.with_clients(fake.write_run(tmp_path / "a", "fedavg"), clients)
    figures = of_study(rows_of(tmp_path))
    assert ["tenth" in figures[key].title for key in ("fairness", "worst_decile_by_round")] == [tenths] * 2
    assert ("Worst 10 %" in figures["fairness"].chart.header) == tenths
    assert ("Worst 10 %" in of_run(folder)["run_fairness"].chart.alt) == tenths


def test_local_steps_that_change_nothing_are_not_mentioned(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    folder = fake.with_clients(fake.write_run(tmp_path / "run", "fedavg"))
    history = folder / "history.jsonl"
    assert "After local steps" in " ".join(sentences(rows_of(folder)))
    history.write_text(history.read_text().replace('"personalisation_gain": 0.05', '"personalisation_gain": 0.0'))
    assert "After local steps" not in " ".join(sentences(rows_of(folder)))
