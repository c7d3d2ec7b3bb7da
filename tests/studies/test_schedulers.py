"""Job files for schedulers."""

import shlex
import subprocess
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from manyhands.cli.main import main

pytestmark = pytest.mark.slow

ARGUMENTS = ["compare", "--strategy", "gossip", "local-sgd:period=4", "--seed", "0", "1", "--epochs", "3"]


def printed(scheduler: str, capsys: pytest.CaptureFixture[str], *more: str) -> str:
    assert main([*ARGUMENTS, *more, "--print", scheduler]) == 0
    return capsys.readouterr().out


@pytest.mark.unix
def test_slurm_runs_the_same_command_in_each_task(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    text = printed("slurm", capsys, "--out", "my runs")
    subprocess.run(["bash", "-n"], input=text, text=True, check=True)
    assert "#SBATCH --array=1-6\n" in text, "two strategies and the baseline, with two seeds each"
    assert {"#SBATCH --time", "#SBATCH --mem"} <= {line.partition("=")[0] for line in text.splitlines()}
    assert shlex.split(text.splitlines()[-1]) == [
        "srun",
        "--cpus-per-task=2",
        "manyhands",
        *ARGUMENTS,
        "--out",
        "my runs",
    ]


def test_the_kubernetes_job_fits_the_published_schema(capsys: pytest.CaptureFixture[str]) -> None:
    job: dict[str, Any] = yaml.safe_load(printed("kubernetes", capsys))
    kubernetes_validate.validate(job, "1.33", strict=True)
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["command"] == ["manyhands", *ARGUMENTS, "--out", "/runs/compare"]
    assert job["spec"]["completions"] == 6


@pytest.mark.parametrize(
    ("words", "gpus"),
    [
        ("", 0),
        ("--device cpu --precision fp16", 0),
        ("--device cuda", 1),
        ("--device cpu cuda", 1),
        ("--precision tf32", 1),
        ("--device cuda --cluster processes --workers 2 4", 4),
    ],
)
def test_a_job_asks_for_the_gpus_of_its_runs(words: str, gpus: int, capsys: pytest.CaptureFixture[str]) -> None:
    requests = [line for line in printed("slurm", capsys, *words.split()).splitlines() if "--gres" in line]
    assert requests == ([f"#SBATCH --gres=gpu:{gpus}"] if gpus else [])
    job = yaml.safe_load(printed("kubernetes", capsys, *words.split()))
    kubernetes_validate.validate(job, "1.33", strict=True)
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert int(container["resources"]["limits"].get("nvidia.com/gpu", 0)) == gpus


def test_nothing_is_trained(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    printed("slurm", capsys)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["😀", "é: #[x", "a\x7f\x85\u2028\ufeffb", '"\\'])
def test_yaml_gives_back_any_name(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    job = yaml.safe_load(printed("kubernetes", capsys, "--out", name))
    assert job["spec"]["template"]["spec"]["containers"][0]["command"][-1] == name
