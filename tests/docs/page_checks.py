"""Checks that a page's commands run, and print what it says. ``test_pages_*.py`` divide the pages among themselves."""

import importlib.util
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest
from folders import unnamed_run_folders
from pages import GUIDES, ROOT, Block, agree, blocks, run, runnable

PAGES = sorted((ROOT / "docs").rglob("*.md"))
WITH_OUTPUT = [page for page in PAGES if any(block.language == "output" for block in blocks(page))]
RUN = [page for page in sorted({*GUIDES, *WITH_OUTPUT}) if any(not block.file for block in runnable(page))]
OPTIONAL = {"mlflow": "mlflow", "wandb": "wandb", "LunarLander": "Box2D"}
"""by a word in a block: the module that it needs, and that the extra ``dev`` does not install"""


def name(page: Path) -> str:
    return page.relative_to(ROOT).with_suffix("").as_posix().removeprefix("docs/")


def missing_modules(block: Block) -> set[str]:
    needed = {module for word, module in OPTIONAL.items() if word in block.content}
    return {module for module in needed if not importlib.util.find_spec(module)}


def cases(names: list[str]) -> Iterator[object]:
    """Each page with its blocks.

    Fine-tuning downloads real pretrained models. It has a case for each section, because all together could time out.
    """
    by_name = {name(page): page for page in RUN}
    for page in map(by_name.__getitem__, names):
        if page.stem != "fine-tune":
            yield pytest.param(page, runnable(page), id=name(page))
            continue
        sections = defaultdict(list)
        for block in runnable(page):
            sections[page.read_text().count("\n## ", 0, block.start)].append(block)
        for number, section in sections.items():
            yield pytest.param(page, section, id=f"{name(page)}-{number}", marks=pytest.mark.real_data)


def check_page(page: Path, chosen: list[Block], folder: Path) -> None:
    possible = [block for block in chosen if not missing_modules(block)]
    for one in run(page, possible, folder):
        said = f"{page} says below\n{one.command}\n{one.block.content}\nbut printed was\n{one.text}"
        assert agree(one.block.content, one.text), said
    assert not unnamed_run_folders(page, folder), (
        "give these commands an --out, so that no other page uses their folder"
    )
    if missing := {module for block in chosen for module in missing_modules(block)}:
        pytest.skip(f"all blocks have run, except those that need {', '.join(sorted(missing))}")
