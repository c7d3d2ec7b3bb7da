"""Paged code gives the same bits, with little of them in memory."""

import errno
import os
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from manyhands.utils import seeds
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine.machine_memory import used_memory
from manyhands.utils.pytorch import paging, spill
from manyhands.utils.pytorch.device import CPU
from manyhands.utils.pytorch.paging import WINDOW, Scratch, paged, resident_copy


@pytest.fixture(autouse=True)
def no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paging, "ROOM", 0)


def is_in_file(tensor: Tensor) -> bool:
    return not tensor.untyped_storage().resizable()


def trained() -> list[Tensor]:
    """Weights that depend on each other and on the order of random numbers, with their gradients."""
    with seeds.seeded(0):
        model = nn.Sequential(nn.Linear(200, 200), nn.ReLU(inplace=True), nn.Linear(200, 200), nn.Linear(200, 200))
        nn.init.orthogonal_(model[0].weight)
        model[2].weight = nn.Parameter(model[0].weight.detach().T * torch.randn(200))
        model[3].weight = model[0].weight
        model[0].weight.data[3].zero_()
        model(torch.randn(100, 200)).square().sum().backward()
    return [tensor for one in model.parameters() if one.dim() > 1 for tensor in (one.detach(), one.grad)]


def test_a_paged_model_has_the_same_weights_and_gradients() -> None:
    with paged():
        found = trained()
    for ours, plain in zip(found, trained(), strict=True):
        assert is_in_file(ours)
        assert ours.equal(plain)
        assert ours.stride() == plain.stride()


def test_long_vectors_are_right() -> None:
    parts = [torch.randn(size) for size in (3, WINDOW + 5, 0, 70)]
    with paged():
        joined = torch.cat(parts)
        copy, wide, resident = joined.clone(), joined.double(), resident_copy(joined, CPU)
        joined.zero_()
    assert copy.equal(torch.cat(parts))
    assert wide.equal(torch.cat(parts).double())
    assert [is_in_file(one) for one in (joined, copy, wide, resident)] == [True, True, True, False]


def test_zeros_are_zeros_where_another_tensor_was() -> None:
    scratch = Scratch()
    scratch.zeros([spill.LEAST], torch.float32).fill_(1)
    assert not scratch.zeros([spill.LEAST], torch.float32).any()


@pytest.mark.slow
@pytest.mark.linux
def test_used_tensors_leave_the_memory() -> None:
    """It needs a new process: in the gaps that other tests leave in the heap, freed tensors would stay in memory."""
    program = """
import torch
from manyhands.utils.machine.machine_memory import used_memory
from manyhands.utils.pytorch.paging import paged

before = used_memory()
with paged():
    tensors = [torch.ones(2**9, 2**10) for _ in range(100)]
    assert sum(float(tensor.sum()) for tensor in tensors) == 100 * 2**19
print((used_memory() - before) / sum(tensor.nbytes for tensor in tensors))
"""
    assert float(subprocess.check_output([sys.executable, "-c", program])) < 0.5


@pytest.mark.slow
@pytest.mark.linux
def test_a_mapped_checkpoint_leaves_the_memory_unless_it_was_changed(tmp_path: Path) -> None:
    save_file({str(number): torch.ones(2**10, 2**10) for number in range(16)}, tmp_path / "weights")
    mapped, before = load_file(tmp_path / "weights"), used_memory()
    mapped["3"][500, 0] = 7
    with paged():
        copies = {name: tensor.clone() for name, tensor in mapped.items()}
    assert used_memory() - before < 2**25
    assert mapped["3"][500, 0] == copies["3"][500, 0] == 7
    assert mapped["4"].equal(torch.ones(2**10, 2**10))


@pytest.mark.unix
def test_a_full_disk_is_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", full)
    with pytest.raises(RunError, match=r"No space left on device.*TMPDIR"), paged():
        nn.Linear(200, 200)


def mount(monkeypatch: pytest.MonkeyPatch, temporary: Path, systems: dict[Any, str]) -> None:
    """Make TMPDIR this folder, on a machine with these file systems."""
    mounts = [SimpleNamespace(mountpoint=str(folder), fstype=kind) for folder, kind in systems.items()]
    monkeypatch.setattr("psutil.disk_partitions", lambda all: mounts)
    monkeypatch.setenv("TMPDIR", str(temporary))
    monkeypatch.setattr("tempfile.tempdir", None)
    monkeypatch.setattr(paging, "_scratch_folder", paging._scratch_folder.__wrapped__)


@pytest.mark.linux
@pytest.mark.parametrize("kind", ["lustre", "nfs4", "tmpfs"])
def test_tmpdir_is_obeyed(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mount(monkeypatch, tmp_path, {"/": "xfs", tmp_path: kind})
    assert Scratch()._folder == tmp_path


@pytest.mark.linux
@pytest.mark.parametrize(("root", "folder"), [("xfs", "/var/tmp"), ("tmpfs", "/tmp")])
def test_the_default_avoids_memory_if_it_can(root: str, folder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mount(monkeypatch, Path("/tmp"), {"/": root, "/tmp": "tmpfs"})
    assert Scratch()._folder == Path(folder)


@pytest.mark.parametrize(
    ("kind", "free_gb", "job_gb", "error", "warning"),
    [
        ("xfs", 65, 8, "", ""),
        ("xfs", 60, 512, "needs 64 GB of temporary files on this host, but .* has room for 60 GB", ""),
        ("tmpfs", 256, 60, "is in memory, and has room for 60 GB: set TMPDIR", ""),
        ("tmpfs", 256, 128, "", "they count as memory of the job"),
    ],
)
def test_the_space_is_checked_without_building_the_model(
    kind: str, free_gb: int, job_gb: int, error: str, warning: str, tmp_path: Path, monkeypatch: Any, capsys: Any
) -> None:
    mount(monkeypatch, tmp_path, {tmp_path: kind})
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free_gb * 1e9, total=1e12))
    monkeypatch.setattr(paging, "job_memory", lambda: job_gb * 1e9)
    monkeypatch.setattr(paging, "free_memory", lambda: 1e12)
    two_billion = nn.Linear(40_000, 50_000, bias=False, device="meta")
    with pytest.raises(UserError, match=error) if error else nullcontext():
        paging.check_scratch_space(two_billion, processes=4)
    said = capsys.readouterr().err
    assert warning in said if warning else not said


def test_a_tmpdir_that_does_not_exist_is_not_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path / "scratch"))
    with pytest.raises(UserError, match="no folder in which you can write"):
        paging.check_scratch_space(nn.Linear(8, 8), processes=2)
