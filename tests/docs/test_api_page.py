"""The page of the API has every public name, as plain Markdown."""

import re
import sys

import pytest
from pages import ROOT

import manyhands

sys.path.insert(0, str(ROOT / "docs"))

from docstrings import entry


def test_every_public_name_has_a_section() -> None:
    headings = re.findall(r"^### .*", (ROOT / "docs/reference/api.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert not set(manyhands.__all__) - set(re.findall(r"`(\w+)`", " ".join(headings)))


@pytest.mark.slow
def test_a_section_shows_calls_and_defaults() -> None:
    assert "load_model(folder, *, client=None," in entry("manyhands.load_model")
    assert "- `await gradient(batch" in entry("manyhands.Node", "gradient")
    assert "- `partition='iid'`: " in entry("manyhands.Specification", "partition")
    assert "- `on_evaluation(row)`: " in entry("manyhands.Callback", "*")
    assert "- `rounds()`" in entry("manyhands.Node", "rounds")


def test_a_section_has_the_whole_docstring() -> None:
    assert "anchor‖" in entry("manyhands.Node", "train")
    assert "Raises UserError" in entry("manyhands.train")


def test_a_member_without_a_description_is_refused() -> None:
    with pytest.raises(AssertionError, match="Node has no documented member nothing"):
        entry("manyhands.Node", "rank nothing")
