"""The state of each site in the report. What sites say is text, never markup."""

from pathlib import Path
from types import ModuleType

import pytest

from manyhands.report.contents import Contents
from manyhands.report.findings.sites import site_tables, untested
from manyhands.report.views import render
from manyhands.runs.reading import RunView

IMAGE = "<img src=x onerror=alert(3)>"


@pytest.fixture
def folder(fake: ModuleType, tmp_path: Path) -> Path:
    return fake.at_sites(fake.write_run(tmp_path / "real", "fedavg", workers=3, epochs=2), why=IMAGE)


def test_each_site_has_its_state_and_its_own_results(folder: Path) -> None:
    run = RunView.read(folder)
    states, events = site_tables(run)
    cells = [dict(zip(states.header, row, strict=True)) for row in states.rows]
    assert [(row["Site"], row["State"], row["Test accuracy"], row["Remark"]) for row in cells] == [
        ("north", "connected", "75.00\u00a0%", ""),
        ("south", "away", "50.00\u00a0%", ""),
        ("west", "refused", "–", IMAGE),
    ]
    assert states.words.startswith("As of 2026-01-02 02:00:00 UTC: 1 connected, 1 away, 1 refused.")
    assert events.rows == [("2026-01-02 02:00:00 UTC", f"west was refused: {IMAGE}")]
    assert untested(run) == "The last test of real has the data of only 1 of 3\u00a0sites."


@pytest.mark.slow
def test_the_page_shows_them_as_text_and_claims_nothing_about_their_machines(folder: Path) -> None:
    page = render(Contents.read([folder], None))
    assert "west was refused: &lt;img" in page
    assert IMAGE not in page
    assert "only 1 of 3\u00a0sites" in page
    assert "each worker on" not in page
    assert "iid data" not in page


def test_a_damaged_file_is_named_and_ignored(folder: Path) -> None:
    (folder / "sites.json").write_text('{"sites": 3}', encoding="utf-8")
    run = RunView.read(folder)
    assert site_tables(run) == []
    assert "sites.json is damaged and ignored" in run.problems
