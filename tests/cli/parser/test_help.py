"""The short help of every command fits on a screen, and its examples are valid."""

import re
import shlex
import sys
from typing import Any

import pytest

from manyhands.cli.bench import KINDS
from manyhands.cli.main import COMMANDS, main
from manyhands.cli.parser.flags import parse

ALL = [*(name for name in COMMANDS if name != "bench"), *(f"bench {kind}" for kind in KINDS)]


def flags_in(text: str) -> set[str]:
    return set(re.findall(r"^  (--\S+)", text, re.MULTILINE))


@pytest.mark.parametrize("command", ALL)
def test_the_help_is_one_screen_with_valid_examples(command: str, capsys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert main([*command.split(), "--help"]) == 0
    text = capsys.readouterr().out
    assert len(text.splitlines()) <= 42
    assert max(map(len, text.splitlines())) <= 80
    assert len(flags_in(text)) <= 14

    def only_parse(*arguments: Any, **options: Any) -> None:
        parse(*arguments, **options)
        raise SystemExit(0)

    monkeypatch.setattr(sys.modules[f"manyhands.cli.{command.split()[0]}"], "parse", only_parse)
    examples = re.findall(r"^  manyhands (.*)", text.partition("examples:")[2], re.MULTILINE)
    assert examples
    for example in examples:
        assert main(shlex.split(example)) == 0, capsys.readouterr().err


@pytest.mark.slow
def test_other_options_show_with_help_all_or_with_their_owner(capsys: pytest.CaptureFixture[str]) -> None:
    def shown(words: str) -> set[str]:
        assert main(words.split()) == 0
        return flags_in(capsys.readouterr().out)

    usual = shown("train --help")
    assert usual | {"--precision", "--optimizer.momentum"} <= shown("train --help-all")
    added = shown("train --strategy gossip -h") - usual
    assert "--strategy.topology" in added
    assert all(flag.startswith("--strategy.") for flag in added)
