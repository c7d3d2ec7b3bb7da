"""The site is built without a warning, can be searched, and needs nothing from other hosts. Built once: one test."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from pages import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.needs("sphinx")]
NOTES = "fields mnist-mini nvflare published-runs results search speed step studies"
PUBLISHED = ["changelog", "contributing", *(f"notes/{name}" for name in NOTES.split())]
"""addresses of earlier releases that have no file in ``docs/``"""


def test_the_site(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "sphinx", "-W", "--keep-going", "-q"]
    done = subprocess.run([*command, str(ROOT / "docs"), str(tmp_path)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    pages = list(tmp_path.rglob("*.html"))
    assert len(pages) > 25
    for page in pages:
        assert_sources_are_here(page)
    for style in tmp_path.rglob("*.css"):
        assert not re.findall(r"(?:url\(|@import)\s*['\"]?(?:https?:)?//", style.read_text()), style
    index = (tmp_path / "searchindex.js").read_text()
    assert "tutorials/first-comparison" in index
    assert "gossip" in index
    assert {file.suffix for file in tmp_path.glob("_downloads/*/*")} == {".ipynb"}
    assert 'href="../source/examples/ddp_digits.py.html"' in (tmp_path / "how-to/two-machines.html").read_text()
    assert "DistributedDataParallel" in (tmp_path / "source/examples/ddp_digits.py.html").read_text()
    assert [name for name in PUBLISHED if not (tmp_path / f"{name}.html").exists()] == []
    assert 'href="../notes/speed.html#time-of-coding"' in (tmp_path / "evidence/speed.html").read_text()
    assert re.search(r'class="[^"]*messages', (tmp_path / "how-to/room.html").read_text())
    assert not re.search(r'class="[^"]*messages', (tmp_path / "reference/strategies/diloco.html").read_text())
    menu = re.findall(r'<li class="toctree-l(\d).*?href="(.*?)"', (tmp_path / "index.html").read_text())
    assert 20 < [level for level, _ in menu].count("1") <= 31
    assert ("2", "how-to/elastic.html") in menu
    assert not [link for _, link in menu if link.startswith(("notes/", "source/"))]
    assert "anchor‖" in (tmp_path / "reference/api.html").read_text(encoding="utf-8")


def assert_sources_are_here(page: Path) -> None:
    tags = re.findall(r"<(?:script|img|iframe|source|link)\b[^>]*>", page.read_text())
    sources = [source for tag in tags for source in re.findall(r'(?:src|href)="([^"]*)"', tag)]
    assert sources
    assert not [source for source in sources if re.match(r"(https?:)?//", source)], page
