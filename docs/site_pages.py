"""Writes the pages from which Sphinx builds the site.

The manual is plain Markdown, which reads well in the repository. The site adds a menu, and a page for each file outside
``docs/`` that the manual links to.
"""

import os
import re
from collections import defaultdict
from pathlib import Path

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
HOME, CONTENTS = ROOT / "README.md", DOCS / "index.md"
EXAMPLES = ROOT / "examples"
"""its Markdown files are texts for a report, whose source the site shows"""
STRATEGIES = DOCS / "reference/strategies/index.md"
ADDRESSES = {
    "README.md": "index",
    "docs/index.md": "contents",
    "CHANGELOG.md": "changelog",
    "CONTRIBUTING.md": "contributing",
    "benchmarks/published_runs.md": "notes/published-runs",
    "benchmarks/results.md": "notes/results",
    "benchmarks/speed.md": "notes/speed",
    "benchmarks/worth_search.md": "notes/search",
    "src/manyhands/scripts/distribute/README.md": "notes/step",
    "src/manyhands/nvflare/README.md": "notes/nvflare",
    "src/manyhands/plugins/zoo/datasets/mnist-mini/CARD.md": "notes/mnist-mini",
    "src/manyhands/runs/fields.md": "notes/fields",
    "studies/README.md": "notes/studies",
}
"""the addresses that do not follow from a file's path. People may have linked to them, so do not change them"""
LANGUAGES = {
    ".cff": "yaml",
    ".cpp": "cpp",
    ".json": "json",
    ".md": "text",
    ".py": "python",
    ".toml": "toml",
    ".yaml": "yaml",
}
"""by the suffix of a source file that the site shows. Other files, such as notebooks, are downloads"""
LINKED_FILE = re.compile(r"(?<=\]\()[^():#\s]+(?=[#)])")
MENU_ENTRY = re.compile(r"^( *)- \[.*?\]\((.*?\.md)\)", flags=re.MULTILINE)
PRINTED_BLOCK = re.compile(r"^```(?:text|output)\n(.*?)^```", flags=re.MULTILINE | re.DOTALL)
COLUMNS = re.compile(r"\S  +\S")


def address(file: Path) -> str:
    """Return the path of a file's page in the site, without a suffix."""
    path = file.relative_to(ROOT).as_posix()
    if path in ADDRESSES:
        return ADDRESSES[path]
    if file.is_relative_to(DOCS) and file.suffix == ".md":
        return file.relative_to(DOCS).with_suffix("").as_posix()
    return f"source/{path}"


def toctree(pages: list[Path], caption: str = "") -> str:
    """Return a part of the menu. Sphinx labels each page with its title."""
    options = [":hidden:"]
    if caption:
        options.append(f":caption: {caption}")
    return "\n".join(["", "```{toctree}", *options, "", *(f"/{address(page)}" for page in pages), "```", ""])


def menus() -> dict[Path, str]:
    """Return the parts of the menu, by the page that holds them. An indented entry folds below the one before."""
    home = toctree([CONTENTS])
    children = defaultdict(list)
    for section in CONTENTS.read_text(encoding="utf-8").split("\n## ")[1:]:
        parents: list[Path] = []
        for indent, link in MENU_ENTRY.findall(section):
            page = (DOCS / link).resolve()
            if indent:
                children[parents[-1]].append(page)
            else:
                parents.append(page)
        if parents:  # a reader's path is a numbered list, whose pages have their place in the menu further down
            home += toctree(parents, caption=section.splitlines()[0])
    children[STRATEGIES] = sorted(set(STRATEGIES.parent.glob("*.md")) - {STRATEGIES})
    return {HOME: home} | {parent: toctree(pages) for parent, pages in children.items()}


def source_page(file: Path) -> str:
    """Return a page that shows a source file. The search skips it."""
    code = file.read_text(encoding="utf-8")
    title = file.relative_to(ROOT).as_posix()
    return f"---\norphan: true\nnosearch: true\n---\n# `{title}`\n\n``````{LANGUAGES[file.suffix]}\n{code}``````\n"


def with_wrapping(block: re.Match[str]) -> str:
    """Return a block of messages with a class that wraps its lines. Tables and pseudocode keep theirs, and scroll."""
    if COLUMNS.search(block[1]):
        return block[0]
    return f"{{.messages}}\n{block[0]}"


class Site:
    """The files of the site, by their path. Adding a page also adds all that it links to."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self._menus = menus()
        for page in [*DOCS.rglob("*.md"), *(ROOT / path for path in ADDRESSES)]:
            self._add(page)

    def write(self, folder: Path) -> None:
        """Make the folder hold these files. Unchanged ones keep their dates, so that Sphinx skips them."""
        for file in list(folder.rglob("*")):
            if file.is_file() and file.relative_to(folder).as_posix() not in self.files:
                file.unlink()
        for path, content in self.files.items():
            file = folder / path
            if not file.exists() or file.read_bytes() != content:
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(content)

    def _add(self, file: Path) -> str:
        """Add a file unless the site has it, and return its path."""
        is_page = file.suffix in LANGUAGES
        path = f"{address(file)}.md" if is_page else address(file)
        if path in self.files:
            return path
        self.files[path] = b""  # pages link to each other
        if file.suffix == ".md" and not file.is_relative_to(EXAMPLES):
            self.files[path] = self._page(file).encode()
        elif is_page:
            self.files[path] = source_page(file).encode()
        else:
            self.files[path] = file.read_bytes()
        return path

    def _page(self, file: Path) -> str:
        def relinked(link: re.Match[str]) -> str:
            target = (file.parent / link[0]).resolve()
            if not target.is_file():  # code, such as layers[0](x)
                return link[0]
            return Path(os.path.relpath(self._add(target), Path(address(file)).parent)).as_posix()

        text = file.read_text(encoding="utf-8")
        text = PRINTED_BLOCK.sub(with_wrapping, text)
        text = LINKED_FILE.sub(relinked, text) + self._menus.get(file, "")
        if address(file).startswith(("notes/", "source/")):  # not in the menu
            return f"---\norphan: true\n---\n{text}"
        return text
