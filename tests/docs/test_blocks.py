"""No block of the documentation escapes the tests, and those that do not run are still read."""

import ast
import importlib
import re
import shlex
import shutil
from pathlib import Path
from typing import Any

import pytest
from pages import GUIDES, ROOT, blocks, runnable
from shortening import SHORTER, shortened
from torch.distributed.run import get_args_parser

from manyhands.cli.parser import flags
from manyhands.utils.errors import UserError

PAGES = sorted((ROOT / "docs").rglob("*.md"))
COMMAND = re.compile(r"^(\$ |\w+=\S+ )*(manyhands|torchrun|python|pip) ", flags=re.MULTILINE)


def is_python(text: str) -> bool:
    try:
        ast.parse(text)
    except SyntaxError:
        return False
    return True


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.stem)
def test_a_block_runs_or_says_why_not_or_has_no_code(page: Path) -> None:
    assert len(re.findall("```|~~~", page.read_text())) == 2 * len(blocks(page))
    for block in set(blocks(page)) - set(runnable(page)):
        if block.mark == "fragment":
            assert block.language == "python", block.content
            assert is_python(block.content), block.content
        elif block.mark.startswith("run by: "):
            assert (ROOT / block.mark.removeprefix("run by: ")).is_file()
        elif block.language == "text":
            assert not COMMAND.search(block.content), block.content
            assert not is_python(block.content), block.content
        else:
            assert block.mark or block.language in ("diff", "json", "yaml"), block.content


@pytest.mark.parametrize("page", GUIDES[1:], ids=lambda page: page.stem)
def test_a_guide_says_how_to_get_an_example_before_it_uses_one(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    uses = [text.index("examples/", block.start) for block in blocks(page) if "examples/" in " ".join(block.commands)]
    assert not uses or "manyhands examples" in text[: uses[0]]


class Parsed(Exception):
    """Ends a command as soon as it has read its options."""


def parse_and_stop(*arguments: Any, **options: Any) -> None:
    flags.parse(*arguments, **options)
    raise Parsed


def parse(command: str) -> None:
    """Read the options of torchrun and manyhands, wherever they stand in a line. The shell's variables are all 2."""
    command = re.sub(r"\$\w+", "2", command).partition(" > ")[0]
    words = shlex.split(command, comments=True)
    if "bash" in words:
        words = shlex.split(words[-1])
    if "torchrun" in words:
        get_args_parser().parse_args(words[words.index("torchrun") + 1 :])
    if "manyhands" in words[:-1]:
        name, *options = words[words.index("manyhands") + 1 :]
        module = importlib.import_module(f"manyhands.cli.{name}")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(module, "parse", parse_and_stop)
            with pytest.raises(SystemExit if "--help" in command else Parsed):
                module.run(options)


@pytest.mark.parametrize("page", [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *PAGES], ids=lambda page: page.stem)
def test_commands_can_be_parsed(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    if page.stem == "sharding":  # its reader works in this folder
        shutil.copytree(ROOT / "examples/exercises", tmp_path, dirs_exist_ok=True)
    for block in blocks(page):
        if block.file:
            Path(block.file).write_text(block.content)
        for command in block.commands:
            needs_earlier_commands = re.search(r"train --from|examples/\w+\.py:", command)
            if not (needs_earlier_commands and block in runnable(page)):
                parse(command)


def test_a_wrong_option_would_be_seen() -> None:
    for command in (
        "srun torchrun --nnodes $N -m manyhands train --nodez 2",
        "bash -c 'exec manyhands plan --nodez 2'",
    ):
        with pytest.raises(UserError, match="nodez"):
            parse(command)


def test_shortening_leaves_the_model_and_its_batches_alone() -> None:
    lengths = {"samples", "test-samples", "epochs", "strategy.fraction", "rounds", "seed", "repeats", "budget"}
    assert set(re.findall(r"--(\S+)", " ".join(SHORTER.values()))) <= lengths
    assert shortened("manyhands compare --seed 0 1 2 --task a/b --rounds 9") == (
        "manyhands compare --task a/b --samples 256 --test-samples 64 --rounds 1 --seed 0"
    )


FOR_LINUX = {"multi-node", "two-machines", "room", "method", "results", "speed"}
"""pages about clusters and about measurements, whose long commands may have several lines"""


def test_commands_suit_powershell_and_zsh() -> None:
    """The PowerShell of Windows has no && and no backslash for long lines; zsh has no comments."""
    unfit = [
        (page.name, line)
        for page in [ROOT / "CONTRIBUTING.md", *PAGES]
        for block in blocks(page)
        if block.language in ("bash", "shell") and page.stem not in FOR_LINUX
        for line in block.content.splitlines()
        if re.search(r"""&&|\\$|[#\[*?{(<$]|^\w+=""", re.sub("'.*?'|\".*?\"", "", line))
    ]
    assert not unfit
