"""A script continues from the checkpoint of an earlier release. The expected weights are that release's."""

import subprocess
import tarfile
from pathlib import Path

import pytest
import torch

import forked
from hosts import LIBRARIES
from manyhands import RunView
from ports import free_port
from stored.scripts import ARCHIVES, RANKS, SAVED_AT, SCRIPTS, STEPS, train

pytestmark = [pytest.mark.slow, pytest.mark.unix, pytest.mark.needs("accelerate", "lightning", "peft")]


@pytest.mark.parametrize("archive", sorted(ARCHIVES.glob("*.tar.xz")), ids=lambda file: file.name)
def test_scripts_end_as_they_would_have(archive: Path, tmp_path: Path) -> None:
    stored, resumed = tmp_path / "stored", tmp_path / "resumed"
    with tarfile.open(archive) as tar:
        tar.extractall(stored, filter="data")
        tar.extractall(resumed, filter="data")
    scripts = [script for script in SCRIPTS if (stored / script).exists()]
    assert scripts
    train(resumed, scripts, free_port(), forked.python(*LIBRARIES))
    for script in scripts:
        run = RunView.read(resumed / "runs" / script)
        assert (run.status, [warning for warning in run.warnings if '"auto"' not in warning]) == ("finished", [])
        for rank in range(RANKS):
            result, expected = (torch.load(folder / f"{script}-{rank}.pt") for folder in (resumed, stored))
            assert result["batches"] == STEPS - SAVED_AT, "it has not begun again"
            torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=2e-5)


@pytest.mark.parametrize("module", ["own_loop.drop_in", "own_loop.drop_in.wrapper"], ids=["0.4.0", "0.6.0"])
def test_a_wrapper_that_was_saved_whole_finds_its_class(module) -> None:
    """Also in a program that has not imported manyhands."""
    saved = f"cmanyhands.{module}\nDistributedDataParallel\n.".encode()
    program = f"import pickle; assert pickle.loads({saved}) is __import__('manyhands').DistributedDataParallel"
    subprocess.run([*forked.python_without_manyhands(), "-c", program], check=True)
