"""A study on a Ray cluster of two nodes, which are both on this machine."""

import json
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import forked
from manyhands.cli.main import main

ray = pytest.importorskip("ray")
pytestmark = pytest.mark.slow

STUDY = """
from manyhands.trainer.options.specification import Specification

NAME = "mine"

def specifications():
    return [Specification(task="mnist-mini/logistic", workers=2, epochs=1, samples=200)]
"""


@pytest.fixture
def quick_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """The machines start their commands without the import of torch."""
    (python,) = forked.python()

    def run(argv: list[str], folder: str) -> str:
        from manyhands.studies.ray_machines import _run

        with patch.object(sys, "executable", python):
            return _run._function(argv, folder)

    monkeypatch.setattr("manyhands.studies.ray_machines._run", ray.remote(max_retries=0)(run))


@pytest.mark.usefixtures("quick_commands")
def test_the_machines_share_the_runs(
    ray_cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    words = "compare --task mnist-mini/logistic --strategy gossip fedavg --epochs 1 --samples 300 --seed 0 1 --ray"
    assert main([*words.split(), "--out", "study"]) == 0
    said = capsys.readouterr()
    assert "6 of 6 runs are already in study" in said.err  # nothing was left to do here
    assert len(json.loads((tmp_path / "study" / "study.json").read_text())["runs"]) == 6


def test_a_study_file_can_be_shared_and_failures_of_machines_are_shown(
    ray_cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from manyhands.studies import ray_machines

    run_everywhere = ray_machines.run_everywhere
    monkeypatch.setattr(ray_machines, "run_everywhere", lambda argv: run_everywhere(["unknown"]))
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(STUDY, encoding="utf-8")
    assert main(["compare", "--from", "mine.py", "--ray"]) == 0
    failures = [line for line in capsys.readouterr().err.splitlines() if "the command has failed on" in line]
    assert len(failures) == 2
    assert all("unknown command 'unknown'" in line for line in failures)


def test_a_machine_gives_its_gpus_to_the_study(ray_cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from manyhands.studies import ray_machines

    monkeypatch.setattr(ray_machines, "_run", ray.remote(lambda argv, folder: f"{len(ray.get_gpu_ids())} GPUs"))
    with_gpus = ray_cluster.add_node(num_cpus=1, num_gpus=2, object_store_memory=100_000_000)
    try:
        said = [line.rpartition(": ")[2] for line in ray_machines.run_everywhere([])]
    finally:
        ray_cluster.remove_node(with_gpus)
    assert sorted(said) == ["0 GPUs", "0 GPUs", "2 GPUs"]
