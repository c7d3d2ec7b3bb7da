"""``manyhands doctor``: what is here and what is missing."""

import json
from pathlib import Path

import pytest
import torch

from manyhands.cli import doctor
from manyhands.cli.main import main
from manyhands.learner.inspection import profiling
from manyhands.utils.processes import shell


@pytest.fixture(autouse=True)
def quick_probe(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "MODELS", ("mnist-mini/lenet5",))
    monkeypatch.setattr("manyhands.trainer.choices.precision_choice.PROBE_SECONDS", 0.05)


@pytest.mark.slow
def test_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--json", "--data-dir", str(tmp_path)]) == 0
    findings = json.loads(capsys.readouterr().out)
    assert findings["hardware"]["cores"] >= 1
    assert findings["versions"]["torch"]
    assert findings["versions"]["rich"]
    assert set(findings["backends"]) == {"cuda", "mps", "gloo", "nccl", "mpi", "kernels"}
    assert findings["precision"]["mnist-mini/lenet5"]["chosen"] in ("fp32", "bf16")
    assert findings["precision"]["mnist-mini/lenet5"]["why"]
    assert findings["kernels"]["mnist-mini/lenet5"]["chosen"] in ("native", "cuda-graph", "torch")
    for cluster in ("simulations", "processes"):
        assert findings[cluster]["mnist-mini/lenet5"]["chosen"] in ("cpu", "cuda")
        assert findings[cluster]["mnist-mini/lenet5"]["why"]
    assert findings["data"] == {name: name in ("mnist-mini", "addition") for name in findings["data"]}
    assert f"mnist: run manyhands data fetch mnist --data-dir {shell.join([str(tmp_path)])}" in findings["missing"]


@pytest.mark.slow
def test_text(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--data-dir", str(tmp_path)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert max(len(line) for line in lines if "--data-dir" not in line) <= 80
    titles = [line for line in lines if not line.startswith(" ")]
    assert titles == [
        *("hardware", "versions", "backends", "device of simulations", "device of processes"),
        *("precision", "kernels", "self-checks", "data"),
        "missing",
    ]
    assert any(line.startswith("  mnist-mini/lenet5  auto is ") for line in lines)


@pytest.mark.slow
def test_every_call_tries_the_kernels_on_the_same_images(monkeypatch: pytest.MonkeyPatch) -> None:
    images, profile_task = [], profiling.profile_task

    def remember(task):
        images.append(task.train.inputs)
        return profile_task(task)

    monkeypatch.setattr(profiling, "profile_task", remember)
    for _ in range(2):
        assert main(["doctor", "--json"]) == 0
    assert torch.equal(images[0], images[-1])


def test_what_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.access", lambda *_: False)
    findings = {
        "hardware": {},
        "versions": {"rich": None, "numpy": "2.0"},
        "backends": {"cuda": True, "mps": False, "gloo": False, "nccl": False, "mpi": False, "kernels": False},
        "data": {"mnist": False, "cifar10": True},
    }
    missing = list(doctor._missing(findings))
    assert [line.partition(":")[0].split(",")[0] for line in missing[:4]] == [
        "the package rich",
        "mnist",
        "gloo",
        "nccl",
    ]
    assert missing[4].startswith("the kernels that train faster on the CPU: run this")
    assert "pip install --no-deps" in missing[4]
    assert missing[5].startswith("permission to write to")
    assert len(missing) == 6
