"""A reader can begin with any how-to. ``test_pages_*.py`` run each in an empty folder."""

from pathlib import Path

import pytest
from page_checks import name
from pages import HOW_TOS, blocks


@pytest.mark.parametrize("page", HOW_TOS, ids=name)
def test_a_how_to_begins_with_a_command_and_its_output(page: Path) -> None:
    command, output, *_ = (block for block in blocks(page) if not block.file)
    assert command.commands
    assert output.language in ("output", "text")
