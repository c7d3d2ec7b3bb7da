"""The documentation site: ``sphinx-build -W docs site``.

The pages are plain Markdown, which reads well in the repository. `for_the_site` adds what only Sphinx understands.
"""

import os
import re
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent))

import docstrings

from manyhands import __version__

project = "manyhands"
release = __version__
copyright = "the manyhands authors"

extensions = ["myst_parser", "sphinx_copybutton"]
exclude_patterns = ["static"]

myst_heading_anchors = 4
smartquotes = False  # two hyphens are an option

html_theme = "furo"
pygments_dark_style = "github-dark"
html_title = "manyhands"
html_static_path = ["static"]
html_css_files = ["style.css"]
html_favicon = "static/mark.svg"
html_copy_source = False
html_theme_options = {"sidebar_hide_name": False, "light_logo": "mark.svg", "dark_logo": "mark.svg"}
html_show_sphinx = False
html_show_copyright = False
html_use_index = False
html_domain_indices = False
copybutton_exclude = ".linenos, .gp, .go"

DOCS = Path(__file__).resolve().parent
LINKED_FILE = re.compile(r"(?<=\]\()[^():#\s]+(?=[#)])")
ORIGINALS = {
    stub: (stub.parent / LINKED_FILE.findall(stub.read_text(encoding="utf-8"))[0]).resolve()
    for stub in (DOCS / "changelog.md", DOCS / "contributing.md", *DOCS.glob("notes/*.md"))
}
"""for each page that only links to a file outside this folder: that file, which the site shows in its place"""
STUBS = {original: stub for stub, original in ORIGINALS.items()} | {DOCS.parent / "README.md": DOCS / "index.md"}


def relinked(text: str, original: Path, page: Path) -> str:
    """The text of the file ``original``, with links that lead from ``page`` to the pages of the site."""

    def link(found: re.Match[str]) -> str:
        target = (original.parent / found[0]).resolve()
        if not target.exists():  # code, such as layers[0](x)
            return found[0]
        return Path(os.path.relpath(STUBS.get(target, target), page.parent)).as_posix()

    return LINKED_FILE.sub(link, text)


def directive(head: str, *lines: str) -> str:
    return "\n".join(["", f"```{head}", *lines, "```", ""])


def home(contents: str) -> str:
    """The README, with the lists of ``index.md`` as the menu."""
    readme = DOCS.parent / "README.md"
    text = readme.read_text(encoding="utf-8").replace("[The manual](docs/index.md)", "The menu")
    text = relinked(text, readme, DOCS / "index.md")
    for section in contents.split("\n## ")[1:]:
        pages = [f"{title} <{page}>" for title, page in re.findall(r"\[(.*?)\]\((.*?)\.md\)", section)]
        text += directive("{toctree}", f":caption: {section.splitlines()[0]}", ":hidden:", "", *pages)
    return text + directive("{toctree}", ":caption: Notes", ":hidden:", ":glob:", "", "notes/*")


def for_the_site(app: Any, page: str, source: list[str]) -> None:
    """Add the menus, and include the files that a page only links to."""
    file = DOCS / f"{page}.md"
    original = ORIGINALS.get(file, file)
    app.env.note_dependency(original)
    source[0] = relinked(original.read_text(encoding="utf-8"), original, file)
    if page == "index":
        app.env.note_dependency(DOCS.parent / "README.md")
        source[0] = home(source[0])
    elif page == "reference/api":
        source[0] = docstrings.with_entries(source[0], is_complete=True)
    elif page == "reference/strategies/index":
        source[0] += directive("{toctree}", ":hidden:", ":glob:", "", "*")


def setup(app: Any) -> None:
    app.connect("source-read", for_the_site)
