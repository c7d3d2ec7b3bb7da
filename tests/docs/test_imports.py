"""The manual, the notebooks and the examples use only public names, because users copy what they show."""

import re
from collections.abc import Iterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import pytest

from public_surface import INTEGRATIONS, PACKAGES, find

ROOT = Path(__file__).parents[2]
PATTERNS = (
    "README.md",
    "docs/**/*.md",
    "examples/**/*.py",
    "notebooks/*.py",
    "notebooks/*/*.ipynb",
    "benchmarks/*.ipynb",
)
IMPORT = re.compile(r"from (manyhands[\w.]*) import (\([^)]*\)|[\w, ]+)")
DOTTED = re.compile(r"(?<![\w/.-])(?:manyhands|mh)((?:\.\w+)+)")
NO_NAMES = {"manyhands.cli.runner", "manyhands.json", "manyhands.zip"}
"""a module that launchers run, and two files"""


@cache
def public_names() -> set[str]:
    names = {
        f"{package}.{name}" for package in (*PACKAGES, "manyhands.unstable") for name in find(f"{package}:__all__")
    }
    for module in INTEGRATIONS:  # their libraries are large, and may be missing
        listed = re.search(
            r"__all__ = \[(.*?)\]", Path(find_spec(module).origin).read_text(encoding="utf-8"), re.DOTALL
        )
        names |= {f"{module}.{name}" for name in re.findall(r"\w+", listed[1])}
    return names | {"manyhands.__version__"}


def used_paths(text: str) -> Iterator[str]:
    for module, names in IMPORT.findall(text):
        yield from (f"{module}.{name}" for name in re.findall(r"\w+", re.sub(r" as \w+", "", names)))
    yield from (f"manyhands{path}" for path in DOTTED.findall(text))


def inner_paths(text: str) -> set[str]:
    """Return the paths in a text that are neither a public module, nor a public name or one of its members."""
    paths = set(used_paths(text)) - {*PACKAGES, *INTEGRATIONS, "manyhands.unstable", *NO_NAMES}
    return {path for path in paths if not any(f"{path}.".startswith(f"{name}.") for name in public_names())}


def test_pages_notebooks_and_examples_use_only_public_names() -> None:
    files = [file for pattern in PATTERNS for file in ROOT.glob(pattern)]
    assert {file.suffix for file in files} == {".md", ".py", ".ipynb"}
    inner = {str(file.relative_to(ROOT)): inner_paths(file.read_text(encoding="utf-8")) for file in files}
    assert {file: paths for file, paths in inner.items() if paths} == {}


@pytest.mark.parametrize(
    ("text", "inner"),
    [
        ("from manyhands import Tuning as Search, train", set()),
        ("mh.Study.read(folder)", set()),
        ("from manyhands import (\n    lab,\n    train,\n)", {"manyhands.lab"}),
        ("import manyhands.utils.seeds", {"manyhands.utils.seeds"}),
        ("from manyhands.strategies import formula", {"manyhands.strategies.formula"}),
        ("Call `manyhands.lab.dry_run`.", {"manyhands.lab.dry_run"}),
    ],
)
def test_each_form_of_an_inner_name_is_found(text: str, inner: set[str]) -> None:
    assert inner_paths(text) == inner
