"""What users do first, from the command to its result. These tests need no extra, and run on every system."""

import json
import os
import subprocess

import pytest
import torch
from pypdf import PdfReader

import forked
from manyhands import RunView
from manyhands.cli.main import main
from manyhands.runs.folder import RunFolder

TRAIN = ["train", "--task", "mnist-mini/logistic", "--strategy", "local-sgd:period=3", "--workers", "2"]
TRAIN += ["--samples", "600", "--epochs", "4", "--device", "cpu", "--quiet"]
KILLED_IN_THE_MIDDLE = """
import sys, psutil
from manyhands.cli.main import main
from manyhands.runs.folder import RunFolder

write_checkpoint = RunFolder.write_checkpoint

def write_and_die(folder, *arguments, **options):
    write_checkpoint(folder, *arguments, **options)
    if len(folder.read_history()) > 1:
        psutil.Process().kill()

RunFolder.write_checkpoint = write_and_die
main(sys.argv[1:])
"""
DDP_SCRIPT = """
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
weights, inputs, targets = torch.load("given.pt")
model = torch.nn.Linear(4, 1)
model.load_state_dict(weights)
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
for x, y in zip(inputs[:, dist.get_rank()], targets[:, dist.get_rank()]):
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()
torch.save(model.module.state_dict(), f"rank{dist.get_rank()}.pt")
dist.destroy_process_group()
"""


@pytest.fixture(scope="module")
def simulated(tmp_path_factory):
    folder = tmp_path_factory.mktemp("simulated")
    assert main([*TRAIN, "--out", str(folder)]) == 0
    return folder


def test_two_real_processes_end_with_the_simulated_weights(simulated, tmp_path):
    assert main([*TRAIN, "--cluster", "processes", "--out", str(tmp_path)]) == 0
    real = RunView.read(tmp_path)
    assert real.clock == "real"
    assert real.history[-1]["test_accuracy"] > 0.7
    torch.testing.assert_close(RunFolder(tmp_path).read_model(), RunFolder(simulated).read_model())


def test_a_killed_run_resumes_to_the_same_bits(simulated, tmp_path):
    command = [*forked.python(), "-c", KILLED_IN_THE_MIDDLE, *TRAIN, "--out", str(tmp_path)]
    assert subprocess.run(command).returncode != 0
    saved, _ = next(RunFolder(tmp_path).read_checkpoints())
    assert 0 < saved["completed"] < 4
    assert main(["train", "--resume", str(tmp_path), "--quiet"]) == 0
    torch.testing.assert_close(RunFolder(tmp_path).read_model(), RunFolder(simulated).read_model(), rtol=0, atol=0)


def test_the_pdf_of_a_run_has_its_accuracy_and_figures(simulated, tmp_path):
    assert main(["report", str(simulated), "--out", str(tmp_path / "report.pdf"), "--quiet"]) == 0
    text = " ".join(page.extract_text() for page in PdfReader(tmp_path / "report.pdf").pages)
    accuracy = RunView.read(simulated).history[-1]["test_accuracy"]
    assert f"{100 * accuracy:.1f}" in text
    assert "Figure 1" in " ".join(text.split())


def test_an_unchanged_ddp_script_learns_as_one_process_with_the_whole_batch(tmp_path):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    inputs = torch.randn(10, 2, 8, 4)  # steps, ranks, samples, features
    targets = inputs.sum(-1, keepdim=True)
    torch.save((model.state_dict(), inputs, targets), tmp_path / "given.pt")
    (tmp_path / "train.py").write_text(DDP_SCRIPT)
    launch = "-m manyhands launch --hosts 1 --per-host 2 --strategy all-reduce --out run train.py"
    without_gpus = os.environ | {"CUDA_VISIBLE_DEVICES": "-1"}
    subprocess.run([*forked.python(), *launch.split()], cwd=tmp_path, env=without_gpus, check=True)

    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for x, y in zip(inputs, targets, strict=True):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
    for rank in range(2):
        torch.testing.assert_close(torch.load(tmp_path / f"rank{rank}.pt"), model.state_dict())
    assert json.loads((tmp_path / "run" / "run.json").read_text())["status"] == "finished"
