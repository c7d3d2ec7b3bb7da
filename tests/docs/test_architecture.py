"""The page on the architecture, the packages' first lines and the modules that strings name all match the tree."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "manyhands"
PAGE = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
FOLDERS = {folder.parent.name for folder in PACKAGE.glob("*/__init__.py")}


def test_the_picture_has_every_folder():
    picture = PAGE.split("```")[1]
    assert not {folder for folder in FOLDERS if f" {folder}/" not in picture}


def test_the_paths_on_the_page_exist():
    """A path may begin in the folder of the one before it."""
    paths = [file.as_posix() for top in (ROOT / "src", ROOT / "tests") for file in (top, *top.rglob("*"))]
    named = re.findall(r"`([\w/]+(?:\.py|\.cpp|/))`", PAGE)
    assert len(named) > 100
    assert not [name for name in named if not any(path.endswith(f"/{name.rstrip('/')}") for path in paths)]


def test_each_package_says_what_it_may_import():
    files = PACKAGE.glob("*/**/__init__.py")
    docstrings = {file: ast.get_docstring(ast.parse(file.read_bytes())) or "" for file in files}
    assert not [file for file, docstring in docstrings.items() if "import" not in docstring.rpartition("\n\n")[2]]


def exists(dotted):
    """Whether a module has this name, or the name is one in a module."""
    path = PACKAGE
    for part in dotted.split("."):
        if (module := path / f"{part}.py").exists():
            return True
        if not (path / part / "__init__.py").exists():
            return bool(re.search(rf"\b{part}\b", module.with_name("__init__.py").read_text(encoding="utf-8")))
        path /= part
    return True


def test_the_modules_that_strings_and_docstrings_name_exist():
    """A comparison with the name of a module that has moved would fail silently."""
    pattern = re.compile(r"[\"`]manyhands\.(\w+(?:\.\w+)+)")
    named = {name for file in PACKAGE.rglob("*.py") for name in pattern.findall(file.read_text(encoding="utf-8"))}
    assert len(named) > 100
    assert not {name for name in named if not exists(name)}
