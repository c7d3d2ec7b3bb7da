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
        "pip install -c constraints.txt . && manyhands compare",
        "pip install -c constraints.txt '.[test]' && pytest -n 2",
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
