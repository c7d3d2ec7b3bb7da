"""A report appears whatever the size of the scores, and even if a chart fails."""

import json
import re
from collections.abc import Callable
from math import inf, nan
from pathlib import Path
from types import ModuleType

import pytest
from pypdf import PdfReader

import manyhands as mh
from manyhands.report.charts.failures import NOTE
from manyhands.utils.errors import UserError

AllViews = Callable[..., dict[str, str]]
Change = Callable[[float, float], float]
STRATEGIES = ("single", "all-reduce", "gossip")
ODD: dict[str, Change] = {
    "always zero": lambda loss, epoch: 0.0,
    "zero at the end": lambda loss, epoch: loss * (epoch < 8),
    "constant": lambda loss, epoch: 3.0,
    "negative": lambda loss, epoch: loss - 5,
    "tiny and negative": lambda loss, epoch: 1e-9 * (loss - 1),
    "NaN": lambda loss, epoch: nan,
    "NaN at the end": lambda loss, epoch: loss if epoch < 8 else nan,
    "infinite at the end": lambda loss, epoch: loss if epoch < 8 else inf,
    "exploding": lambda loss, epoch: loss * 1e20**epoch,
    "vanishing": lambda loss, epoch: loss * 1e-20**epoch,
}

pytestmark = pytest.mark.slow


def regression(fake: ModuleType, folder: Path, change: Change, seeds: int = 3) -> Path:
    fake.planned_study(folder, STRATEGIES, seeds=seeds)
    for run in folder.glob("*/run.json"):
        fake.as_regression(run.parent, change)
    return folder


def draw_all(folder: Path) -> str:
    """Draw the PDF and the notebook's figure, and return the text of the PDF's first page."""
    study = mh.Study.read(folder)
    assert "<img" in study._repr_html_() or "not measured" in study.summary
    first = PdfReader(mh.write_report(folder, folder / "report.pdf")).pages[0]
    return " ".join(first.extract_text().split())


@pytest.mark.parametrize(("factor", "target"), [(1e-9, 0.5), (1e9, None)])
def test_scaled_scores_keep_their_digits_and_their_order(
    fake: ModuleType, views: AllViews, tmp_path: Path, factor: float, target: float | None
) -> None:
    usual = views(regression(fake, tmp_path / "usual", lambda loss, _: loss), target)
    folder = regression(fake, tmp_path / "scaled", lambda loss, _: factor * loss)
    scaled = views(folder, target and factor * target)
    assert scaled.keys() == usual.keys()
    for key in ("order", "ranking"):
        first, second = (json.loads(texts["test_summary.json"])["comparison"][0][key] for texts in (usual, scaled))
        assert first == second

    pdf, runs = draw_all(folder), mh.Study.read(folder).runs
    for row in scaled["Markdown"].splitlines()[4 : 4 + len(STRATEGIES)]:
        strategy, cell = (text.strip(" *") for text in row.split("|")[1:3])
        losses = [run.history[-1]["test_loss"] for run in runs if run.strategy == strategy]
        mean = cell.split()[0]
        assert float(mean.replace(",", "")) == pytest.approx(sum(losses) / 3, rel=0.005, abs=0)
        assert mean in pdf
        for view in ("page", "terminal", "notebook", "live page", "LaTeX", "performance_comparison.tex"):
            assert mean in scaled[view], view
    assert [line.count("**") for line in scaled["Markdown"].splitlines()] == [
        line.count("**") for line in usual["Markdown"].splitlines()
    ]


@pytest.mark.parametrize("change", ODD.values(), ids=ODD)
def test_odd_scores_give_every_view(fake: ModuleType, views: AllViews, tmp_path: Path, change: Change) -> None:
    texts = views(regression(fake, tmp_path, change, seeds=2)) | {"PDF": draw_all(tmp_path)}
    for name in ("summary", "terminal", "Markdown", "tables.md", "captions"):
        assert not re.search(r"\d[\d,]{20}", texts[name]), name
    assert not re.search(r"\b(nan|inf)\b", texts["Markdown"] + texts["tables.md"])
    assert "all-reduce" in texts["PDF"]


@pytest.mark.parametrize(
    "broken",
    ["manyhands.report.charts.figure.reach", "manyhands.report.charts.figure.layer", "vl_convert.vegalite_to_svg"],
)
def test_a_chart_that_fails_becomes_a_note(
    fake: ModuleType, views: AllViews, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, broken: str
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise ValueError("<no logarithm>")

    folder = fake.planned_study(tmp_path, STRATEGIES, seeds=1)
    whole = views(folder, 0.9)
    monkeypatch.setattr("manyhands.report.charts.failures.FAULTS", (Exception,))
    monkeypatch.setattr(broken, fail)
    texts = views(folder, 0.9)
    assert (texts["summary"], texts["tables.md"]) == (whole["summary"], whole["tables.md"])
    assert f"{NOTE} (ValueError: <no logarithm>)." in draw_all(folder)
    if broken.startswith("manyhands"):
        assert f"{NOTE} (ValueError: &lt;no logarithm&gt;)." in texts["page"]
        with pytest.raises(UserError, match=NOTE):
            mh.Study.read(folder).figure("accuracy_by_epoch")
