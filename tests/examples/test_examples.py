"""The programs in examples/ run on real data, and their results are checked without manyhands."""

import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from manyhands import lab
from manyhands.runs.folder import RunFolder
from manyhands.scripts.distribute import run as own_run
from manyhands.trainer.options.specification import Specification

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "examples"
Example = Callable[..., tuple[dict[str, Any], RunFolder]]


@pytest.fixture
def example(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Example:
    """Runs an example as a program in an empty folder; returns its variables and its run."""

    def run(name: str, *arguments: str) -> tuple[dict[str, Any], RunFolder]:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(sys, "argv", [name, *arguments, "--out", "run"])
        return runpy.run_path(str(EXAMPLES / name), run_name="__main__"), RunFolder(tmp_path / "run")

    return run


def test_an_image_folder_with_random_transforms(example: Example) -> None:
    names, run = example("image_folder.py", "--epochs", "1")
    model, tests = names["model"].eval(), names["tests"]
    model.load_state_dict(load_file(run.path / "model.safetensors"))
    images, labels = torch.utils.data.default_collate([tests[place] for place in range(len(tests))])
    accuracy = float((model(images).argmax(1) == labels).float().mean())
    assert accuracy > 0.85
    assert run.read_last_row()["test_accuracy"] == pytest.approx(accuracy, abs=0.002)


@pytest.mark.real_data("fashion-mnist")
def test_fedcm_writes_the_table_and_the_figure_of_a_paper(example: Example) -> None:
    names, study = example("fedcm.py", "--rounds", "1", "--samples", "1500")
    rows = [line.split(" & ") for line in (study.path / "table.tex").read_text().splitlines() if " & " in line]
    assert [row[0] for row in rows] == ["Method", "FedAvg", "FedProx", "SCAFFOLD", "FedDyn", "FedCM"]
    runs = [run for run in names["study"].runs if (run.strategy, run.partition_text) == ("fedcm", "iid")]
    assert f"{100 * sum(run.history[-1]['test_accuracy'] for run in runs) / 3:.2f}" in rows[-1][1]
    assert (study.path / "accuracy.pdf").read_bytes().startswith(b"%PDF")


def test_keras_scores_its_files_as_the_report_does(
    example: Example, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    pytest.importorskip("keras")
    names, study = example("keras_mnist.py", "--epochs", "1", "--samples", "256")
    printed, runs = capsys.readouterr().out, names["study"].runs
    assert len(runs) == 4
    assert (study.path / "report.html").exists()
    for run in runs:
        assert f"{run.folder / 'model.keras'}: {run.history[-1]['test_accuracy']:.2%}" in printed


def test_pytorch_has_the_cnn_of_keras(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    pytest.importorskip("keras")
    in_torch, in_keras = (runpy.run_path(str(EXAMPLES / f"{name}_mnist.py")) for name in ("torch", "keras"))
    sizes = [parameter.numel() for parameter in in_torch["network"]().parameters()]
    assert sizes == [weight.size for weight in in_keras["network"]().get_weights()]
    specification = Specification(strategy="single", epochs=1, samples=2048, kernels="torch")
    run = RunFolder(lab.train(specification, task=in_torch["task"]("mnist-mini"), out=tmp_path / "run"))
    assert run.read_last_row()["test_accuracy"] > 0.7


def test_hospitals_with_a_file_each(example: Example) -> None:
    from sklearn.metrics import roc_auc_score

    names, run = example("hospitals.py", "--rounds", "5")
    model = torch.nn.Sequential(torch.nn.Linear(30, 16), torch.nn.ReLU(), torch.nn.Linear(16, 2))
    model.load_state_dict(load_file(run.path / "model.safetensors"))
    tests = [test for _, test in names["data"].values()]
    inputs, labels = (torch.cat([torch.tensor(test[part].to_numpy()) for test in tests]) for part in (0, 1))
    score = roc_auc_score(labels, model(inputs.float()).detach().softmax(1)[:, 1])
    assert score > 0.97
    assert run.read_last_row()["test_auc"] == pytest.approx(score)
    assert list(map(sum, run.read_json("partition.json")["counts"])) == [74, 225, 127]


def test_the_own_loop_continues_with_its_next_epoch_at_another_number_of_workers(
    example: Example, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(own_run, "watch_exit", lambda: None)
    with monkeypatch.context() as first:
        first.setenv("WORLD_SIZE", "8")  # only the sampler reads it without the other variables of torchrun
        example("own_loop.py", "--epochs", "1", "--checkpoint", "saved")
    _, run = example("own_loop.py", "--epochs", "2", "--checkpoint", "saved")
    assert [row["step"] for row in run.read_history()] == [30, 30 + 240]  # of 6,000 images, in batches of 25


def test_the_plain_loop_ends_with_the_weights_of_the_run(example: Example) -> None:
    names, _ = example("plain_loop.py")
    assert names["difference"] < 1e-6


def test_the_own_partition_gives_each_worker_neighbouring_digits(tmp_path: Path) -> None:
    partition = runpy.run_path(str(EXAMPLES / "own_partition.py"))["Circle"](reach=0.1)
    specification = Specification(task="mnist-mini/logistic", workers=5, epochs=1, samples=500, partition=partition)
    counts = RunFolder(lab.train(specification, out=tmp_path / "run")).read_json("partition.json")["counts"]
    digits = [{digit for digit, count in enumerate(row) if count} for row in counts]
    assert digits == [{0, 1, 2}, {2, 3, 4}, {4, 5, 6}, {6, 7, 8}, {8, 9, 0}]


@pytest.mark.real_data("shakespeare")
def test_federated_lora_on_shakespeare(example: Example, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the first two layers of the model, in a folder that has its name."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    name = "distilbert/distilgpt2"
    try:
        before = AutoModelForCausalLM.from_pretrained(name, n_layer=2)
    except OSError:
        pytest.skip(f"{name} cannot be downloaded")
    for part in (before, AutoTokenizer.from_pretrained(name)):
        part.save_pretrained(tmp_path / name)
    # Threads of the kernels would wait for each other while other tests have the cores.
    monkeypatch.setattr("manyhands.clusters.simulated.executors.executor.available_cores", lambda: 1)
    _, run = example("shakespeare_lora.py", "--speakers", "2", "--rounds", "1", "--context", "16")
    losses = [row["test_loss"] for row in run.read_history()]
    assert losses[-1] < losses[0] - 0.2
    adapters = 2 * 8 * ((768 + 2304) + (768 + 768) + 2 * (768 + 3072))
    assert [node["bytes_sent"] for node in run.read_json("ledger.json")["nodes"][:2]] == [4 * adapters] * 2

    after = AutoModelForCausalLM.from_pretrained(run.path)
    unseen = "Shall I compare thee to a summer's day?\nThou art more lovely and more temperate:\n"
    tokens = AutoTokenizer.from_pretrained(run.path)(unseen, return_tensors="pt").input_ids
    assert after(tokens, labels=tokens).loss < before(tokens, labels=tokens).loss - 0.1
