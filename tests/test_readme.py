"""What the README says works."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

README = Path(__file__).parents[1] / "README.md"


def blocks(language: str = "") -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", README.read_text(), flags=re.MULTILINE | re.DOTALL)


def test_the_first_block_has_the_two_commands_that_continuous_integration_runs() -> None:
    first = blocks()[0]
    assert first.splitlines() == [
        "pip install -c constraints.txt . ; manyhands compare",
        'pip install -c constraints.txt ".[test]" ; pytest -n 2',
    ]


def test_published_numbers_are_counted_as_on_their_page() -> None:
    page = (README.parent / "docs" / "reproductions.md").read_text()
    (sentence,) = re.findall(r"<!-- verdicts -->\n([^<]*)", page)
    assert " ".join(sentence.split()) in " ".join(README.read_text().split())


@pytest.mark.parametrize("code", [block for block in blocks("python") if "import" in block])
def test_python_examples_run(code: str, tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert list((tmp_path / "runs").glob("*/model.safetensors"))


def test_the_workflow_runs_them_on_other_systems() -> None:
    workflow = (README.parent / ".github" / "workflows" / "tests.yml").read_text()
    assert re.findall("- run: (.*)", workflow) == re.split(" ; |\n", blocks()[0].strip())


def test_commands_suit_powershell_and_zsh() -> None:
    """The PowerShell that comes with Windows has no && and no backslash for long lines; zsh expands bare brackets."""
    shown = re.findall(r"^```(?:shell|bash)?\n((?:pip|manyhands|python) .*?)^```", README.read_text(), re.M | re.S)
    assert len(shown) >= 2
    for block in shown:
        assert not re.search(r"&&|[\\#'\[*]", re.sub('".*?"', "", block))
