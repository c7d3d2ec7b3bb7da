"""A run's ledger as tables."""

import json
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from documents import texts
from manyhands.report.charts.time import time_figures
from manyhands.report.findings.ledger import MOST_NODES, MOST_TRIPLES, ledger_tables
from manyhands.report.findings.run_section import methods, run_section
from manyhands.report.results.rows import Row
from manyhands.report.views import write_report
from manyhands.runs.reading import RunView, time_shares

SECONDS = {
    "compute": 5.0,
    "exposed_communication": 1.0,
    "hidden_communication": 3.0,
    "waiting": 0.5,
    "compression": 0.25,
    "evaluation": 2.0,
}


def account(rank: int, role: str = "worker", measured: dict[str, int] | None = None, why: str = "") -> dict[str, Any]:
    traffic: dict[str, Any] = {
        "algorithmic": {"sent": 4_000_000, "received": 2_000_000},
        "wire": {"sent": 4_200_000, "received": 2_120_000},
        "measured": measured,
    }
    return {
        "rank": rank,
        "role": role,
        "seconds": SECONDS,
        "bytes_sent": 4_000_000,
        "bytes_received": 2_000_000,
        "messages_sent": 12,
        "bytes": traffic | ({"measured_why": why} if measured is None else {}),
    }


def write(fake: ModuleType, folder: Path, nodes: list[dict[str, Any]]) -> RunView:
    fake.write_run(folder, workers=2)
    content = {"clock": "real", "seconds": 6.75, "wall_seconds": 8.75, "nodes": nodes}
    fake.write_json(folder / "ledger.json", content)
    return RunView.read(folder)


def plain(rows: list[list[str]]) -> list[list[str]]:
    return [[cell.replace("\u00a0", " ") for cell in row] for row in rows]


def test_times_and_overlap(fake: ModuleType, tmp_path: Path) -> None:
    time, _ = ledger_tables(write(fake, tmp_path / "run", [account(0), account(1)]), "run")
    assert plain(time.rows)[0] == [
        "0", "worker", "3,000", "5.00 s", "1.00 s", "0.500 s", "0.250 s", "2.00 s", "3.00 s", "75 %", "12", "1.00 MB/s"
    ]  # fmt: skip
    assert len(time.header) == len(time.rows[0])
    assert "Overlap = 1 − exposed / (exposed + hidden)" in time.words
    assert "algbw = S / t" in time.words


def test_bytes_have_three_lines_a_node(fake: ModuleType, tmp_path: Path) -> None:
    measured = {"sent": 4_100_000, "received": 2_100_000}
    nodes = [account(0, measured=measured), account(1, "server", why="the counters are not readable")]
    _, traffic = ledger_tables(write(fake, tmp_path / "run", nodes), "run")
    assert plain(traffic.rows) == [
        ["worker 0, algorithmic", "4.00 MB", "2.00 MB", "1.000", "1.000"],
        ["worker 0, predicted on the wire", "4.20 MB", "2.12 MB", "1.050", "1.060"],
        ["worker 0, measured by the kernel", "4.10 MB", "2.10 MB", "1.025", "1.050"],
        ["server 1, algorithmic", "4.00 MB", "2.00 MB", "1.000", "1.000"],
        ["server 1, predicted on the wire", "4.20 MB", "2.12 MB", "1.050", "1.060"],
        ["server 1, measured by the kernel", "–", "–", "–", "–"],
    ]
    assert all(len(row) == len(traffic.header) for row in traffic.rows)
    assert "Not measured: the counters are not readable." in traffic.words
    assert "1,448" in traffic.words


def test_tables_of_many_nodes_are_cut(fake: ModuleType, tmp_path: Path) -> None:
    time, traffic = ledger_tables(write(fake, tmp_path / "run", [account(rank) for rank in range(50)]), "run")
    assert len(time.rows) == MOST_NODES
    assert len(traffic.rows) == 3 * MOST_TRIPLES
    assert f"the first {MOST_NODES} of 50 nodes." in time.words
    assert f"the first {MOST_TRIPLES} of 50 nodes." in traffic.words


def test_ledgers_of_earlier_versions_are_read(fake: ModuleType, tmp_path: Path) -> None:
    run = RunView.read(fake.write_run(tmp_path / "run", workers=2))
    assert run.problems == ()
    time, traffic = ledger_tables(run, "run")
    assert [row[6:8] for row in time.rows] == [["–", "–"]] * 2
    assert [row[0] for row in traffic.rows] == ["worker 0, algorithmic", "worker 1, algorithmic"]
    shares = time_shares(run)
    assert shares is not None
    assert shares.compression == 0


def test_the_section_shows_the_warnings(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.write_run(tmp_path / "run", workers=2)
    record = json.loads((folder / "run.json").read_text())
    fake.write_json(folder / "run.json", record | {"warnings": ["--lr 9 is too large"]})
    assert texts(run_section(RunView.read(folder), "", [], []), "problem") == ["--lr 9 is too large"]


def test_damaged_bytes_are_named(fake: ModuleType, tmp_path: Path) -> None:
    damaged = account(0)
    del damaged["bytes"]["wire"]["sent"]
    run = write(fake, tmp_path / "run", [damaged])
    assert run.ledger is None
    assert run.problems == ("ledger.json is damaged and ignored",)
    assert ledger_tables(run, "run") == []


def test_compression_takes_its_share_of_the_time(fake: ModuleType, tmp_path: Path) -> None:
    shares = time_shares(write(fake, tmp_path / "run", [account(0)]))
    assert shares is not None
    assert (shares.compression, shares.in_communication) == (0.25 / 6.75, 1.5 / 6.75)


def test_compression_is_in_the_chart_of_shares_where_there_is_some(
    fake: ModuleType, tmp_path: Path, rows_of: Callable[[Path], list[Row]]
) -> None:
    write(fake, tmp_path / "run", [account(0), account(1)])
    (figure,) = time_figures([row.series for row in rows_of(tmp_path)])
    assert figure.chart.header == ("Series", "Compute", "Compression", "Exposed communication", "Waiting")
    assert plain(list(figure.chart.rows)) == [["all-reduce", "74.1 %", "3.7 %", "14.8 %", "7.4 %"]]
    assert "compression" in figure.caption


def test_acting_is_an_account_of_its_own_where_there_is_some(
    fake: ModuleType, tmp_path: Path, rows_of: Callable[[Path], list[Row]]
) -> None:
    acts = account(0) | {"seconds": {"acting": 3.25} | SECONDS}
    run = write(fake, tmp_path / "run", [acts, account(1, "server")])
    time, _ = ledger_tables(run, "run")
    assert time.header[3:5] == ("Compute", "Acting")
    assert [row[4] for row in plain(time.rows)] == ["3.25 s", "–"]
    assert "Acting" in time.words
    shares = time_shares(run)
    assert shares is not None
    assert (shares.acting, shares.in_communication) == pytest.approx((0.325, 0.15))
    (figure,) = time_figures([row.series for row in rows_of(tmp_path)])
    assert figure.chart.header[1:4] == ("Compute", "Acting", "Compression")
    without = write(fake, tmp_path / "other", [account(0)])
    assert "Acting" not in str(ledger_tables(without, "run"))


def test_the_page_has_both_tables(fake: ModuleType, tmp_path: Path) -> None:
    write(fake, tmp_path / "run", [account(0), account(1)])
    html = write_report([tmp_path / "run"], tmp_path / "report.html").read_text(encoding="utf-8")
    assert "Ledger: time" in html
    assert "Ledger: bytes" in html
    assert "worker 1, predicted on the wire" in html
    assert "compression" in html


@pytest.mark.slow
def test_each_strategy_is_described_once_with_a_link_to_its_paper(fake: ModuleType, tmp_path: Path) -> None:
    for seed in range(2):
        fake.with_method(fake.write_run(tmp_path / f"a{seed}", "all-reduce", seed=seed))
    fake.write_run(tmp_path / "b", "gossip")
    html = write_report([tmp_path], tmp_path / "report.html").read_text(encoding="utf-8")
    section = html[html.index('id="strategies"') : html.index('id="runs"')]
    assert section.count("<h4>") == 1
    assert (
        '<a href="https://arxiv.org/abs/2006.15704" rel="noreferrer">Li et al. 2020, PyTorch Distributed</a>' in section
    )
    assert "2 (n − 1) / n · P · 4 B a step" in section


@pytest.mark.parametrize("url", ["javascript:alert(1)", "data:text/html,x", " JAVASCRIPT:x", '"onclick="x', ""])
def test_only_addresses_of_the_web_are_linked(fake: ModuleType, tmp_path: Path, url: str) -> None:
    run = fake.with_method(fake.write_run(tmp_path / "a", "all-reduce"), url=url, about="<script>x</script>")
    (method,) = methods([RunView.read(run)])
    assert method.url == ""
    html = write_report([run], tmp_path / "report.html").read_text(encoding="utf-8")
    assert '<a href="http' not in html[html.index('id="strategies"') : html.index('id="runs"')]
    assert "<script>x" not in html


@pytest.mark.parametrize("told", [{}, {"about": None}])
def test_runs_of_earlier_versions_have_no_description(fake: ModuleType, tmp_path: Path, told: object) -> None:
    run = fake.write_run(tmp_path / "a", "all-reduce")
    fake.write_json(run / "run.json", fake.read_json(run / "run.json") | {"method": told})
    assert methods([RunView.read(run)]) == []


@pytest.mark.slow
def test_local_steps_are_shown_only_if_they_count(fake: ModuleType, tmp_path: Path) -> None:
    for steps in (0, 5):
        run = fake.write_run(tmp_path / str(steps), "fedavg", options={"local_steps": steps})
        page = write_report([run], run / "report.html").read_text(encoding="utf-8")
        assert ("<dt>strategy local steps</dt>" in page) == bool(steps)
