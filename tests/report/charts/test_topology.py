"""Who talked to whom."""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.report.charts.topology import MOST_CELLS, places, topology_figures
from manyhands.report.document import Figure
from manyhands.report.results.rows import Row
from manyhands.runs.reading import RunView

RowsOf = Callable[[Path], list[Row]]
Drawn = Callable[[list[Row]], list[Figure]]


@pytest.fixture
def drawn(draw: Callable[[Figure], str]) -> Drawn:
    """The figures of some rows, which can be drawn."""

    def figures(rows: list[Row]) -> list[Figure]:
        found = topology_figures([row.series for row in rows])
        assert all(draw(figure) for figure in found)
        return found

    return figures


@pytest.mark.slow
def test_both_ways_are_one_line_and_servers_stand_in_the_middle(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, drawn: Drawn
) -> None:
    fake.with_traffic(fake.write_run(tmp_path / "a", "gossip", workers=5), fake.ring(5))
    fake.with_traffic(fake.write_run(tmp_path / "b", "parameter-server", workers=4), fake.star(4, 10))
    ring, star = drawn(rows_of(tmp_path))
    assert (ring.title, star.title) == ("gossip", "parameter-server")
    assert len(ring.chart.spec["datasets"]["lines"]) == 5
    assert ring.chart.spec["datasets"]["arrows"] == []
    assert len(ring.chart.rows) == 10
    assert "10 of 20 directed pairs" in ring.chart.alt
    dots = {dot["node"]: dot for dot in star.chart.spec["datasets"]["dots"]}
    assert (dots["4"]["x"], dots["4"]["y"], dots["4"]["shape"]) == (0, 0, "square")
    assert all(line["text"].endswith(": 20.0\u00a0B") for line in star.chart.spec["datasets"]["lines"])
    assert "Squares: servers." in star.caption


def test_ten_times_the_bytes_look_like_more(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.with_traffic(fake.write_run(tmp_path / "a", "all-reduce"), fake.ring(8, 1000))
    fake.with_traffic(fake.write_run(tmp_path / "b", "local-sgd"), fake.ring(8, 100))
    series = [row.series for row in rows_of(tmp_path)]
    heavy, light = (figure.chart.spec for figure in topology_figures(series))
    assert heavy["datasets"]["lines"][0]["width"] > 5 * light["datasets"]["lines"][0]["width"]
    assert [spec["layer"][0]["mark"]["color"] for spec in (heavy, light)] == [one.colour for one in series]


def test_one_way_edges_have_an_arrow_towards_the_receiver(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, drawn: Drawn
) -> None:
    fake.with_traffic(fake.write_run(tmp_path / "a", "push-sum", workers=2), {0: {1: 100}, 1: {0: 10}})
    (figure,) = drawn(rows_of(tmp_path))
    (head,), (line,) = (figure.chart.spec["datasets"][name] for name in ("arrows", "lines"))
    assert head["angle"] == 180  # from the top to the bottom
    assert line["text"].endswith(": 110\u00a0B")
    assert "Arrows" in figure.caption


@pytest.mark.slow
def test_many_nodes_are_a_map(fake: ModuleType, tmp_path: Path, rows_of: RowsOf, drawn: Drawn) -> None:
    fake.with_traffic(fake.write_run(tmp_path / "a", "gossip", workers=1000), fake.ring(1000, 7))
    (figure,) = drawn(rows_of(tmp_path))
    cells = figure.chart.spec["datasets"]["cells"]
    assert len(cells) <= 3 * MOST_CELLS
    assert max(cell["solid"] for cell in cells) == 1
    assert "among 1,000\u00a0nodes" in figure.chart.alt


@pytest.mark.parametrize("sent", [{0: {}, 1: {}}, {0: {1: 0}}, {0: {0: 5}}])
def test_where_nothing_was_sent_nothing_is_drawn(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, drawn: Drawn, sent: dict[int, dict[int, int]]
) -> None:
    fake.with_traffic(fake.write_run(tmp_path / "a", "gossip", workers=2), sent)
    fake.write_run(tmp_path / "b", "fedavg")  # of earlier versions
    assert drawn(rows_of(tmp_path)) == []


@pytest.mark.slow
def test_strategies_are_drawn_once_whatever_they_were_put_under(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, drawn: Drawn
) -> None:
    for skew in ("iid", "dirichlet:0.1"):
        fake.with_traffic(fake.write_run(tmp_path / skew[:3], "gossip", partition=skew), fake.ring(8))
    fake.with_traffic(fake.write_run(tmp_path / "b", "gossip", workers=4, partition="iid"), fake.ring(4))
    assert len(drawn(rows_of(tmp_path))) == 2


def test_damaged_traffic_is_named(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.with_traffic(fake.write_run(tmp_path / "a", "gossip"), {0: {1: "many"}})
    assert "ledger.json is damaged and ignored" in RunView.read(folder).problems


def test_workers_stand_on_a_circle_from_the_top() -> None:
    at = places([(0, "worker"), (1, "worker"), (2, "worker"), (3, "worker"), (4, "server"), (5, "server")])
    assert (at[0], at[1]) == ((0, 1), (1, 0))
    assert len(set(at.values())) == 6
