"""Paged code gives the same bits, with little of them in memory."""

import errno
import os
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from manyhands.utils import seeds
from manyhands.utils.errors import RunError
from manyhands.utils.system import paging, spill
from manyhands.utils.system.device import CPU
from manyhands.utils.system.machine_memory import used_memory
from manyhands.utils.system.paging import WINDOW, Scratch, paged, resident_copy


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
    before = used_memory()
    with paged():
        tensors = [torch.ones(2**9, 2**10) for _ in range(100)]
        assert sum(float(tensor.sum()) for tensor in tensors) == 100 * 2**19
    assert used_memory() - before < sum(tensor.nbytes for tensor in tensors) / 2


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
