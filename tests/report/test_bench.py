"""The page, the pictures and the terminal's tables of a benchmark, of its result.json alone."""

import io
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from documents import facts, texts
from manyhands.report.builders.bench import BenchView, bench_sheet
from manyhands.report.charts.bench import bench_figures
from manyhands.report.contents import Contents
from manyhands.report.document import Figure, Priority, Table
from manyhands.report.export import texts_of
from manyhands.report.numbers import cell_text
from manyhands.report.renderers.terminal_tables import whole_table
from manyhands.report.views import write_sheet
from manyhands.utils.errors import UserError

SPREAD = {"value": 0.0123, "low": 0.0119, "high": 0.0127, "n": 5}


def record(**changes: Any) -> dict[str, Any]:
    columns = [
        {"key": "batch", "heading": "Batch <size>", "short": "batch", "unit": "", "meaning": ""},
        {"key": "step", "heading": "Step", "short": "step", "unit": "s", "meaning": "t & more", "spread": True},
        {"key": "epoch", "heading": "Epoch", "short": "", "unit": "s", "meaning": ""},
        {"key": "rate", "heading": "Rate", "short": "rate", "unit": "1/s", "meaning": "b / t"},
        {"key": "share", "heading": "Share", "short": "share", "unit": "share", "meaning": ""},
    ]
    rows = [
        {"batch": batch, "step": SPREAD, "epoch": SPREAD, "rate": {**SPREAD, "value": 10.0 * batch}, "share": None}
        for batch in (8, 32)
    ]
    table = {"key": "batch_size", "title": "Batches", "words": "Words.", "columns": columns, "rows": rows}
    whole = {
        "format": 1, "status": "finished", "error": None, "kind": "batch-size", "title": "A bench",
        "conditions": {"task": "toy"}, "sentences": ["Fast <b>."], "notes": [], "tables": [table],
        "command": "manyhands bench batch-size", "hardware": {"cpu": "Abacus", "cores": 2}, "versions": {"torch": "2"},
        "revision": None, "created": "today",
    }  # fmt: skip
    return whole | changes


def write(folder: Path, content: Any) -> Path:
    folder.mkdir(exist_ok=True)
    (folder / "result.json").write_text(content if isinstance(content, str) else json.dumps(content))
    return folder


def write_bench(folder: Path, page: Path | None = None) -> tuple[list[Figure], dict[str, str]]:
    """Write its page; returns its figures and its tables."""
    return write_sheet(bench_sheet(folder), page or folder / "report.html"), texts_of(Contents.read([folder]))


@pytest.mark.slow
def test_page_and_pictures(tmp_path: Path) -> None:
    folder = write(tmp_path / "bench", record())
    figures, tables = write_bench(folder)
    text = (folder / "report.html").read_text()
    assert "Batch &lt;size&gt;" in text
    assert "Fast &lt;b&gt;." in text
    assert "12.3 ± 0.4\u00a0ms" in text or "12.3 ±\u00a00.4\u00a0ms" in text
    assert "Abacus, 2 cores" in text
    assert "Share" not in text.partition("<script")[0]  # a column without any value
    assert [figure.key for figure in figures] == ["images_per_second", "seconds_per_epoch"]
    assert {Path(name).suffix for name in tables} == {".md", ".tex"}


def test_an_unfinished_one_says_so(tmp_path: Path) -> None:
    folder = write(tmp_path / "bench", record(status="failed", error="no room"))
    write_bench(folder)
    assert "This benchmark is failed: no room" in (folder / "report.html").read_text()


def test_one_without_any_table_has_a_page(tmp_path: Path) -> None:
    folder = write(tmp_path / "bench", record(tables=[]))
    assert write_bench(folder) == ([], {})
    assert (folder / "report.html").exists()


@pytest.mark.parametrize(
    "content",
    [
        "",
        "[]",
        "{}",
        record(format=99),
        record(tables=[{}]),
        record(tables=[{**record()["tables"][0], "rows": [{"unknown": 1}]}]),
        record(tables=[{**record()["tables"][0], "columns": [{"key": "batch"}]}]),
        record(sentences=[1]),
        {key: value for key, value in record().items() if key != "title"},
    ],
)
def test_a_damaged_result_is_one_line(content: Any, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"result\.json"):
        BenchView.read(write(tmp_path / "bench", content))


def test_a_folder_without_a_result(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="is missing"):
        BenchView.read(tmp_path)


def test_the_terminal_shows_what_has_room(tmp_path: Path) -> None:
    (table,) = bench_sheet(write(tmp_path / "bench", record())).down_to(Priority.SCREEN).find(Table)
    output = io.StringIO()
    Console(file=output, width=80).print(whole_table(table))
    lines = [line.split() for line in output.getvalue().splitlines()]
    assert ["batch", "step", "rate"] in lines
    assert ["8", "12.3", "±", "0.4", "ms", "80.0/s"] in lines


@pytest.mark.parametrize(
    ("cell", "unit", "text"),
    [
        (None, "s", "–"),
        (None, "B/s", "–"),
        ("yes", "", "yes"),
        (2048, "", "2,048"),
        (16_777_216, "", "16,777,216"),
        (0.0666, "", "0.0666"),
        (0.5, "share", "50.0\u00a0%"),
        (1.5, "×", "1.50×"),
        (1.25e9, "B/s", "1.25\u00a0GB/s"),
        (3.2e9, "FLOP/s", "3.20\u00a0GFLOP/s"),
        (1234.0, "1/s", "1,234/s"),
        ({"value": 2.0, "low": 1.5, "high": 2.5, "n": 1}, "s", "2.00\u00a0s"),
    ],
)
def test_cells(cell: Any, unit: str, text: str) -> None:
    assert cell_text(cell, unit) == text


def test_figures_without_numbers_are_left_out() -> None:
    table = {**record()["tables"][0], "rows": [{"batch": 8, "step": None}]}
    assert bench_figures([table]) == {}
    for key in ("large_batch", "communication", "strong", "weak", "overlap", "load", "accuracy", "configurations"):
        assert bench_figures([{**table, "key": key, "rows": [], "columns": []}]) == {}


def test_single_is_the_first_point_of_every_line(tmp_path: Path) -> None:
    columns = [
        {"key": key, "heading": key, "unit": unit}
        for key, unit in (("strategy", ""), ("workers", ""), ("speedup", "×"), ("efficiency", "share"))
    ]
    rows = [
        {"strategy": name, "workers": count, "speedup": 1.0 * count, "efficiency": 1.0}
        for name, count in (("single", 1), ("all-reduce", 2), ("gossip", 2))
    ]
    strong = {"key": "strong", "title": "Strong", "words": "", "columns": columns, "rows": rows}
    view = BenchView.read(write(tmp_path / "bench", record(tables=[strong])))
    speedup = next(one for one in bench_figures(view.tables)["strong"] if one.key == "strong_speedup")
    assert [row[:2] for row in speedup.chart.rows] == [
        ["all-reduce", "1"],
        ["all-reduce", "2"],
        ["gossip", "1"],
        ["gossip", "2"],
    ]


def validation(folder: Path, **first: Any) -> Path:
    """A benchmark's folder as ``manyhands validate`` leaves it."""
    units = {"configuration": "", "predicted": "s", "measured": "s", "error": "share"}
    columns = [{"key": key, "heading": key.capitalize(), "unit": unit, "meaning": ""} for key, unit in units.items()]
    rows: list[dict[str, Any]] = [
        {
            "configuration": f"gossip ×{workers}",
            "predicted": 0.01 * workers,
            "measured": {"value": 0.011 * workers, "low": 0.0105 * workers, "high": 0.012 * workers, "n": 5},
            "error": -0.09,
        }
        for workers in (2, 4)
    ]
    rows[0] |= first
    table = {"key": "configurations", "title": "Each", "words": "", "columns": columns, "rows": rows}
    record = {
        "format": 1, "status": "finished", "kind": "validate", "title": "Validity", "conditions": {}, "sentences": [],
        "notes": [], "tables": [table],
    }  # fmt: skip
    folder.mkdir()
    (folder / "result.json").write_text(json.dumps(record))
    return folder


@pytest.mark.slow
def test_each_prediction_is_drawn_against_its_measurement_and_with_its_error(
    tmp_path: Path, draw: Callable[[Figure], str]
) -> None:
    figures = bench_figures(BenchView.read(validation(tmp_path / "v")).tables)["configurations"]
    both, error = figures
    assert (both.key, error.key) == ("predicted_against_measured", "prediction_error")
    assert [cell.replace("\u00a0", " ") for cell in both.chart.rows[0]] == ["gossip ×2", "20.0 ms", "22.0 ± 1.5 ms"]
    assert error.chart.rows[0] == ["gossip ×2", "-9.0%"]
    for figure in figures:
        assert draw(figure)


def test_what_was_not_measured_is_left_out(tmp_path: Path) -> None:
    folder = validation(tmp_path / "v", measured=None, error=None)
    both, error = bench_figures(BenchView.read(folder).tables)["configurations"]
    assert len(both.chart.rows) == len(error.chart.rows) == 1


def test_the_page_can_lie_elsewhere(tmp_path: Path) -> None:
    folder, page = validation(tmp_path / "v"), tmp_path / "new" / "page.html"
    _, tables = write_bench(folder, page)
    assert "Predicted against measured" in page.read_text(encoding="utf-8")
    assert set(tables) == {"configurations.md", "configurations.tex"}
    assert list(folder.iterdir()) == [folder / "result.json"]


def test_a_simulated_one_says_that_its_core_is_nominal(tmp_path: Path) -> None:
    content = record(conditions={"cluster": "simulated", "profile": "nominal (1a2b)"}, hardware={"cores": 1})
    sheet = bench_sheet(write(tmp_path, content))
    assert "each worker is a nominal CPU core" in texts(sheet, "note")[0]
    assert facts(sheet)["machine"] == "1 core"
