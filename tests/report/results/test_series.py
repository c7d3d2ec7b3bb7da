from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.report.charts.figure import ACTIVITIES, DASHES
from manyhands.report.charts.time import PURPOSES
from manyhands.report.colours import COLOURS, INK
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series, collect_series, strategy_colours
from manyhands.runs.folder import RunFolder
from manyhands.runs.reading import RunView
from manyhands.strategies import STRATEGIES

RowsOf = Callable[[Path], list[Row]]


def labels(rows: list[Row]) -> list[str]:
    return [row.series.label for row in rows]


def test_seeds_join_and_clocks_do_not(series: list[Series]) -> None:
    assert [one.label for one in series] == [
        "single · real",
        "single · simulated",
        "all-reduce",
        "parameter-server",
        "gossip",
        "local-sgd",
        "fedavg",
    ]
    assert all([run.seed for run in one.runs] == [0, 1] for one in series)
    assert [one.name for one in series][:2] == ["single", "single"]
    for one in series:
        assert [baseline.seed for baseline in one.baselines if baseline] == [0, 1]
        assert {baseline.clock for baseline in one.baselines if baseline} == {one.clock}


def test_a_label_names_what_tells_series_of_one_strategy_apart(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf
) -> None:
    fake.write_run(tmp_path / "a", "gossip", workers=8)
    fake.write_run(tmp_path / "b", "gossip", workers=2)
    fake.write_run(tmp_path / "c", "gossip", options={"topology": "complete"}, lr=0.1)
    fake.write_run(tmp_path / "d", "fedavg", momentum=0.9, **{"{0.__class__}": "braces"})
    rows = rows_of(tmp_path)
    assert labels(rows) == [
        "gossip · ring · 2 workers",
        "gossip · ring · 8 workers",
        "gossip · complete · 8 workers",
        "fedavg",
    ]
    assert rows[0].series.name == "gossip · ring"
    assert rows[0].series.family == rows[1].series.family == "gossip · ring"
    assert "momentum 0.9" in rows[3].series.details


def test_labels_distinguish_conditions(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    rows = rows_of(fake.conditions(tmp_path, seeds=1, strategies=("single", "gossip")))
    assert labels(rows) == [
        "single",
        "gossip · iid",
        "gossip · iid · slow 0:4",
        "gossip · dirichlet:0.1",
        "gossip · dirichlet:0.1 · slow 0:4",
    ]
    assert [row.series.subject for row in rows] == ["single", *["gossip"] * 4]
    assert [row.series.condition for row in rows][3:] == ["dirichlet:0.1", "dirichlet:0.1, slow 0:4"]


def test_stragglers_that_are_no_factor_are_a_detail(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "single")
    fake.write_run(tmp_path / "b", "gossip", slow=("0:4", "3:2"))
    assert [row.series.details for row in rows_of(tmp_path)] == [("iid",), ("dirichlet:0.3", "slow 0:4+3:2")]


def test_one_is_no_plural(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for workers in (1, 2):
        fake.write_run(tmp_path / str(workers), "gossip", workers=workers, epochs=workers, partition="iid")
    labels = [row.series.label for row in rows_of(tmp_path)]
    assert labels == ["gossip · 1 worker · 1 epoch", "gossip · 2 workers · 2 epochs"]


@pytest.mark.parametrize(
    ("optimizer", "expected"),
    [("muon", {"diloco · adamw", "diloco · muon"}), ("adamw", {"diloco · outer_lr 0.7", "diloco · outer_lr 1.0"})],
)
def test_rates_are_in_a_label_only_if_nothing_else_differs(
    optimizer: str, expected: set[str], fake: ModuleType, tmp_path: Path, rows_of: RowsOf
) -> None:
    for name, rate in (("adamw", 0.7), (optimizer, 1.0)):
        folder = RunFolder(fake.write_run(tmp_path / str(rate), "diloco", optimizer={"name": name}, partition="iid"))
        strategy = {"name": "diloco", "outer_lr": rate}
        folder.update_run(specification=folder.read_run()["specification"] | {"strategy": strategy})
    assert set(labels(rows_of(tmp_path))) == expected


def test_options_of_optimisers_are_compared_within_one_kind(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    sgd, adamw = {"name": "sgd", "momentum": 0.0}, {"name": "adamw", "beta1": 0.9}
    for name, optimizer in {"gossip": sgd, "local-sgd": sgd, "diloco": adamw}.items():
        fake.write_run(tmp_path / name, name, optimizer=optimizer, partition="iid")
    details = {row.series.strategy: row.series.details for row in rows_of(tmp_path)}
    assert details == {"gossip": ("sgd",), "local-sgd": ("sgd",), "diloco": ("adamw",)}


def test_labels_are_unique_even_where_values_are_written_the_same(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf
) -> None:
    for number, value in enumerate([1, "1", None]):
        fake.write_run(tmp_path / str(number), "gossip", clip=value)
    assert len(set(labels(rows_of(tmp_path)))) == 3


def test_long_options_are_cut_in_labels(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    edges = ",".join(f"{rank}-{rank + 1}" for rank in range(5000))  # a chart with all of them takes minutes
    for number, topology in enumerate([f"edges:{edges}", f"edges:{edges},0-9", "ring"]):
        fake.write_run(tmp_path / str(number), "gossip", options={"topology": topology})
    found = labels(rows_of(tmp_path))
    assert found[0] == "gossip · edges:0-1,1-2,2-3,3-4,4-5,5-6,6-7,7-8,8-9,9-10,…"
    assert found[1:] == [f"{found[0]} (2)", "gossip · ring"]


def test_labels_distinguish_clusters_of_one_clock(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for number, speed in enumerate(["1Gbit/s", "10Gbit/s"]):
        cluster = {"name": "simulated", "bandwidth": speed}
        fake.write_run(tmp_path / str(number), "gossip", cluster=cluster)
    fake.write_run(tmp_path / "real", "gossip", clock="real")
    assert labels(rows_of(tmp_path)) == [
        "gossip · bandwidth 1Gbit/s · simulated",
        "gossip · bandwidth 10Gbit/s · simulated",
        "gossip · real",
    ]


def test_the_same_seed_again_is_no_new_sample(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name in "abc":
        fake.write_run(tmp_path / name, "gossip", seed=3)
    (row,) = rows_of(tmp_path)
    assert len(row.series.runs) == 1
    assert row.score is not None
    assert row.score.half is None


def test_unfinished_runs_are_in_no_mean(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip", seed=0)
    fake.write_run(tmp_path / "b", "gossip", seed=1, status="running")
    (row,) = rows_of(tmp_path)
    assert [run.seed for run in row.series.runs] == [0]
    assert row.series.label == "gossip (running with 1 of 2 seeds)"


@pytest.mark.slow
def test_a_strategy_keeps_its_colour(series: list[Series]) -> None:
    everything = {one.strategy: one.colour for one in series}
    assert everything["single"] == INK
    assert len(set(everything.values())) == len(everything) == 6
    for one in series:
        assert strategy_colours([one.strategy]) == {one.strategy: everything[one.strategy]}


@pytest.mark.slow
def test_kindred_strategies_share_a_colour_and_differ_in_the_dash(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf
) -> None:
    for name in STRATEGIES:
        fake.write_run(tmp_path / name, name)
    series = [row.series for row in rows_of(tmp_path)]
    colour_of = {one.strategy: one.colour for one in series}
    assert set(colour_of) == set(STRATEGIES)
    assert set(colour_of.values()) == {INK, *COLOURS}
    assert len({(one.colour, one.dash) for one in series}) == len(STRATEGIES)
    assert max(one.dash for one in series) < len(DASHES)


@pytest.mark.parametrize("ground", ["#ffffff", "#14171c"])
def test_colours_stand_out_from_the_page(ground: str) -> None:
    """Graphics need a contrast of 3:1 (WCAG 2.2, 1.4.11)."""
    assert ground in style()
    for colour in COLOURS:
        bright, dark = sorted((luminance(colour), luminance(ground)), reverse=True)
        assert (bright + 0.05) / (dark + 0.05) >= 3


def test_no_strategy_has_the_colour_of_an_activity_or_of_memory() -> None:
    colours = [*COLOURS, *set(ACTIVITIES.values()), *PURPOSES.values()]
    assert len(set(colours)) == len(colours)


def style() -> str:
    import manyhands.report

    (folder,) = manyhands.report.__path__
    return (Path(folder) / "renderers" / "templates" / "style.css").read_text(encoding="utf-8")


def luminance(colour: str) -> float:
    parts = [int(colour[start : start + 2], 16) / 255 for start in (1, 3, 5)]
    linear = [part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


def test_how_often_runs_are_evaluated_is_no_detail(fake: ModuleType, tmp_path: Path) -> None:
    folders = [fake.write_run(tmp_path / "a", "gossip", evaluate_every=0.05), fake.write_run(tmp_path / "b", "fedavg")]
    assert [one.details for one in collect_series(list(map(RunView.read, folders)))] == [(), ()]
