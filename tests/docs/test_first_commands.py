"""A reader can begin with any how-to."""

from dataclasses import replace
from pathlib import Path

import pytest
from page_checks import RUN, name
from pages import HOW_TOS, blocks, run, runnable


@pytest.mark.parametrize("page", HOW_TOS, ids=name)
def test_a_how_to_begins_with_a_command_and_its_output(page: Path) -> None:
    command, output, *_ = (block for block in blocks(page) if not block.file)
    assert command.commands
    assert output.language in ("output", "text")


@pytest.mark.slow
@pytest.mark.usefixtures("as_a_reader")
@pytest.mark.parametrize("page", [page for page in HOW_TOS if page in RUN], ids=name)
def test_the_first_command_of_a_how_to_succeeds(page: Path, tmp_path: Path) -> None:
    first = next(block for block in runnable(page) if block.commands)
    if "--cluster sites" not in first.content:  # a server needs the commands of its sites
        first = replace(first, content=first.commands[0])
    files = [block for block in runnable(page) if block.file and block.start < first.start]
    list(run(page, [*files, first], tmp_path))
