"""The example of docs/how-to/write-a-strategy.md is whole: it runs as it stands."""

import re
import subprocess
from pathlib import Path

import pytest

import forked

PAGE = Path(__file__).parents[2] / "docs" / "how-to" / "write-a-strategy.md"
CODE = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(), flags=re.MULTILINE | re.DOTALL)[0]


@pytest.mark.slow
def test_the_example_learns_on_real_processes_too(tmp_path: Path) -> None:
    """``tests/docs`` runs it as it stands."""
    cluster = "Processes(threads=1)"
    code = CODE.replace("Simulated()", cluster).replace("RunView, Simulated,", "Processes, RunView, Simulated,")
    assert cluster in code
    (tmp_path / "random_pairs.py").write_text(code)
    command = [*forked.python("copied_workers"), "random_pairs.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert float(done.stdout) > 0.5
    assert len(list((tmp_path / "runs").glob("*-random-pairs/model.safetensors"))) == 1


def test_the_api_page_describes_all_that_the_page_uses_of_a_node() -> None:
    described = re.search(r"<!-- api manyhands.Node ([^-]*)", (PAGE.parents[1] / "reference" / "api.md").read_text())
    text = PAGE.read_text() + (PAGE.parents[1] / "reference" / "own-strategies.md").read_text()
    used = set(re.findall(r"(?<![\w.-])node\.(\w+)", text))
    assert len(used) > 20
    assert used <= set(described[1].split())
