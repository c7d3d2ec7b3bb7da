"""What the README says works."""

import re
import subprocess
from itertools import accumulate
from pathlib import Path

import pytest

import forked
from manyhands import RunView
from manyhands.studies.reproduction import last_results, reproductions
from manyhands.studies.reproduction_tables import summary

README = Path(__file__).parents[2] / "README.md"


def blocks(language: str = "") -> list[str]:
    found = re.findall(r"^```(\w*)\n(.*?)^```", README.read_text(), flags=re.MULTILINE | re.DOTALL)
    return [content for name, content in found if name == language]


def test_the_first_plain_block_has_the_two_commands_that_continuous_integration_runs() -> None:
    first = blocks()[0]
    assert first.splitlines() == [
        "pip install -c constraints.txt . ; manyhands compare",
        'pip install -c constraints.txt ".[test]" ; pytest -n 2',
    ]


@pytest.mark.slow
def test_the_first_command_compares_three_strategies_with_one_worker(tmp_path: Path) -> None:
    """With one of its three seeds, to save time. ``.ci/run`` runs the command as it stands."""
    command = [*forked.python(), "-m", "manyhands", "compare", "--seed", "0"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, encoding="utf-8")
    assert done.returncode == 0, done.stderr
    assert (tmp_path / done.stdout.splitlines()[-1]).read_text(encoding="utf-8").startswith("<!doctype html>")

    runs = [RunView.read(file.parent) for file in tmp_path.rglob("run.json")]
    assert len(runs) == 4
    assert min(run.history[-1]["test_accuracy"] for run in runs) > 0.85
    for run in runs:  # no curve falls back far
        accuracies = [row["validation_accuracy"] for row in run.evaluations]
        assert all(now > best - 0.15 for now, best in zip(accuracies, accumulate(accuracies, max), strict=True))
    for strategy in ("single", "all-reduce", "local-sgd", "fedavg"):
        assert strategy in done.stdout


def test_the_count_of_published_numbers_is_that_of_the_stored_results() -> None:
    counted = summary(reproductions(), last_results()).partition(". ")[0]
    without_links = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", README.read_text(encoding="utf-8"))
    assert counted in " ".join(without_links.split())


def test_the_workflow_runs_them_on_other_systems() -> None:
    workflow = (README.parent / ".github" / "workflows" / "tests.yml").read_text()
    assert re.findall("- run: (.*)", workflow) == re.split(" ; |\n", blocks()[0].strip())


def test_commands_suit_powershell_and_zsh() -> None:
    """The PowerShell that comes with Windows has no && and no backslash for long lines; zsh expands bare brackets."""
    shown = [*blocks(), *blocks("shell"), *blocks("bash")]
    assert len(shown) >= 2
    for block in shown:
        assert not re.search(r"&&|[\\#'\[*]", re.sub('".*?"', "", block))
