"""Fake runs for every test of the report."""

import importlib.util
import json
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.report.builders.comparison import comparison
from manyhands.report.charts.figure import THEME
from manyhands.report.contents import Contents
from manyhands.report.document import Figure, Priority
from manyhands.report.export import texts_of
from manyhands.report.paper import captions, figures_of
from manyhands.report.renderers.live import render_live
from manyhands.report.renderers.notebook import render_notebook
from manyhands.report.renderers.page import renderer
from manyhands.report.results.rows import Row, summary_rows
from manyhands.report.results.series import Series
from manyhands.report.views import render, screen
from manyhands.runs.reading import RunView, find_runs
from manyhands.studies.comparison import Study


@pytest.fixture(scope="session")
def fake() -> ModuleType:
    """The functions of fake.py: tests are not a package that could be imported from."""
    spec = importlib.util.spec_from_file_location("fake", Path(__file__).with_name("fake.py"))
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="session")
def draw() -> Callable[[Figure], str]:
    """Draws a figure as SVG; fails if its specification is not valid Vega-Lite, or if a number is missing.

    All have layers. Not to say so would have altair try every other kind of chart first, for most of the tests' time.
    """
    import altair
    import vl_convert

    def drawn(figure: Figure) -> str:
        spec = figure.chart.spec | {"config": THEME}
        altair.LayerChart.validate(spec)
        svg = str(vl_convert.vegalite_to_svg(spec | ({"width": 400} if figure.chart.wide else {})))
        assert svg.startswith("<svg")
        assert "NaN" not in svg
        return svg

    return drawn


@pytest.fixture(scope="session")
def study(fake: ModuleType, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Six strategies, two seeds, both clocks; only to be read."""
    folder: Path = fake.six_strategies(tmp_path_factory.mktemp("study") / "six")
    return folder


@pytest.fixture(scope="session")
def rows_of() -> Callable[..., list[Row]]:
    def read(path: Path, target: float | None = None) -> list[Row]:
        return summary_rows([RunView.read(folder) for folder in find_runs(path)], target)

    return read


@pytest.fixture
def rows(study: Path, rows_of: Callable[[Path], list[Row]]) -> list[Row]:
    return rows_of(study)


@pytest.fixture
def series(rows: list[Row]) -> list[Series]:
    return [row.series for row in rows]


@pytest.fixture(scope="session")
def views() -> Callable[..., dict[str, str]]:
    """Writes every view of a folder that needs no drawing, as text with ordinary spaces."""

    def write(folder: Path, target: float | None = None) -> dict[str, str]:
        contents = Contents.read([folder], target)
        study = Study(folder=folder, report=folder / "report.html", contents=contents)
        table, overview = study.table(bold=True), comparison(contents, Priority.OVERVIEW)
        texts = {
            "summary": study.summary,
            "page": render(contents).replace(renderer(), ""),
            "terminal": "\n".join(screen(contents, 22)),
            "notebook": render_notebook(overview),
            "live page": json.dumps(render_live(overview), ensure_ascii=False, allow_nan=False),
            "Markdown": table.to_markdown(),
            "LaTeX": table.to_latex(),
            "table in a notebook": table._repr_html_(),
            "to_frame": table.to_frame().to_csv(),
            "by partition": study.table(by="partition", bold=True).to_markdown(),
            "frame by partition": study.table(by="partition").to_frame().to_csv(),
            "frame": study.frame().to_csv(),
            "captions": captions(figures_of(contents, ["usual", "all"])),
            **texts_of(contents, every=True),
        }
        return {name: text.replace("\u00a0", " ") for name, text in texts.items()}

    return write


@pytest.fixture(autouse=True)
def _failing_charts_raise(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a report they become notes, which would hide a defect from the tests."""
    monkeypatch.setattr("manyhands.report.charts.failures.FAULTS", ())
