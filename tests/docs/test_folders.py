"""A reader can follow the README and all pages in one directory, in any order.

No two pages name the same folder, and `check_page` fails if a page writes a run folder that it does not name.
"""

from collections import defaultdict
from pathlib import Path

import pytest
from folders import SHARED, unnamed_run_folders, used_by
from page_checks import PAGES, name
from pages import ROOT
from terminals import Terminals


def test_no_two_pages_use_the_same_folder() -> None:
    users = defaultdict(list)
    for page in [ROOT / "README.md", *PAGES]:
        for path in used_by(page):
            users[path].append(name(page))
    assert users["runs/my-model"] == ["README"]
    assert users.pop("runs/project2") == ["how-to/reports", "tutorials/projects"], "the one reports on the other's runs"
    assert {path: pages for path, pages in users.items() if len(pages) > 1} == {}


def test_each_way_to_name_a_folder_would_be_seen(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    commands = "manyhands report runs/read/one\nmanyhands calibrate --out machine.json\nmanyhands invite north"
    page.write_text(f'```shell\n{commands}\n```\n\n```python\n# mine.py\ntrain(out="runs/python")\n```\n')
    assert used_by(page) == {"runs/read", "machine.json", "north.invite", "server-keys", "mine.py", "runs/python"}

    for folder in ("read", "compare", "20200101-120000-gossip", "own-loop"):
        (tmp_path / "runs" / folder).mkdir(parents=True)
    assert unnamed_run_folders(page, tmp_path) == {"runs/own-loop"}


@pytest.mark.slow
def test_a_study_in_the_shared_folder_shows_nothing_of_the_one_before(tmp_path: Path) -> None:
    with Terminals(tmp_path) as terminals:
        for strategy in ("gossip", "local-sgd"):
            terminals.run(
                f"manyhands compare --task mnist-mini/logistic --samples 256 --epochs 1 --strategy {strategy}"
            )
        terminals.run(f"manyhands report {SHARED} --tables")
    tables = "".join(file.read_text(encoding="utf-8") for file in (tmp_path / SHARED).rglob("*.csv"))
    assert "local-sgd" in tables
    assert "gossip" not in tables
