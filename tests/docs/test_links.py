"""Every link and picture of a page leads to a file, and to a heading that is there."""

import re
from pathlib import Path

import pytest
from pages import ROOT

FOLDERS = (".", "benchmarks", "studies", "src/manyhands/**", "docs/**")
PAGES = [page for folder in FOLDERS for page in sorted(ROOT.glob(f"{folder}/*.md"))]
LINK = re.compile(r"!?\[[^\]]*\]\(([^)\s]+)\)")
PICTURES = sorted((ROOT / "docs").glob("**/pictures/*"))
CODE = re.compile(r"^(`{3,}).*?^\1|`[^`\n]*`", flags=re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """The names of a page's headings, as links write them."""
    headings = re.findall(r"^#+ (.*)", CODE.sub(lambda found: found[0].strip("`"), page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_links_lead_somewhere(page: Path) -> None:
    for target in LINK.findall(CODE.sub("", page.read_text())):
        if re.match(r"[a-z]+:", target):
            continue
        path, _, heading = target.partition("#")
        file = (page.parent / path).resolve() if path else page
        assert file.exists(), f"{target}: no such file"
        assert file.is_relative_to(ROOT), f"{target} leads out of the project"
        assert not heading or heading in anchors(file), f"{target}: no such heading"


def linked(page: Path) -> set[Path]:
    targets = LINK.findall(CODE.sub("", page.read_text()))
    return {(page.parent / target.partition("#")[0]).resolve() for target in targets}


def test_the_contents_list_every_page() -> None:
    contents = ROOT / "docs/index.md"
    pages = set(ROOT.glob("docs/**/*.md"))
    assert pages - linked(contents) - linked(ROOT / "docs/reference/strategies/index.md") == {contents}


def test_the_contents_call_each_page_by_its_title() -> None:
    contents = (ROOT / "docs/index.md").read_text(encoding="utf-8")
    labels = {link: label for label, link in re.findall(r"^ *- \[(.*?)\]\((.*?)\)", contents, re.MULTILINE)}
    titles = {link: (ROOT / "docs" / link).read_text(encoding="utf-8").splitlines()[0] for link in labels}
    assert len(labels) > 40
    assert labels == {link: title.removeprefix("# ") for link, title in titles.items()}


def test_the_contents_begin_with_a_short_path_for_each_of_four_readers() -> None:
    sections = (ROOT / "docs/index.md").read_text(encoding="utf-8").split("\n## ")[1:]
    for reader, section in zip(("student", "teach", "federated", "engineer"), sections[:4], strict=True):
        assert reader in section.splitlines()[0]
        pages = {target.partition("#")[0] for target in LINK.findall(section)}
        assert 1 <= len(pages) <= 5


@pytest.mark.slow
def test_every_picture_is_shown_and_small() -> None:
    assert PICTURES
    assert not set(PICTURES).difference(*map(linked, PAGES))
    assert not [picture.name for picture in PICTURES if picture.stat().st_size > 120_000]


def test_no_page_needs_sphinx_to_be_read() -> None:
    assert not [page.name for page in PAGES if re.search(r"^(```|:::)\{", page.read_text(), re.MULTILINE)]


def test_a_broken_link_would_be_seen(tmp_path: Path) -> None:
    assert LINK.findall("[a](b.md#c) ![d](e.png)") == ["b.md#c", "e.png"]
    (tmp_path / "page.md").write_text("# How a `strategy` gets in?\n")
    assert anchors(tmp_path / "page.md") == {"how-a-strategy-gets-in"}
