"""Tensors in files behave as those in memory, and give their place back when nobody has them any more."""

import errno
import gc
import os
import sys
from math import inf
from pathlib import Path

import pytest
import torch

from manyhands.utils.errors import RunError
from manyhands.utils.machine.machine_memory import free_memory_of_rank, job_memory
from manyhands.utils.pytorch import spill
from manyhands.utils.pytorch.spill import LEAST, Spill

NUMBERS = LEAST // 4


def test_tensors_stay_in_memory_while_there_is_room(tmp_path: Path) -> None:
    place = Spill(tmp_path, room=2 * LEAST)
    given = [torch.randn(NUMBERS) for _ in range(3)]
    held = [place.hold(tensor) for tensor in given]
    assert [one is other for one, other in zip(held, given, strict=True)] == [True, True, False]
    assert held[2].equal(given[2])
    assert place.hold(held[2]) is held[2]
    assert (place.in_memory, place.in_files) == (2 * LEAST, LEAST)
    del given[0], held[0]
    assert place.hold(given[1]) is given[1]


def test_tensors_go_to_a_disk_with_space_although_there_is_room(tmp_path: Path) -> None:
    place = Spill(tmp_path, room=3 * LEAST, preferred=LEAST, spare_disk=2 * LEAST)
    given = [torch.zeros(NUMBERS) for _ in range(6)]
    held = [place.hold(tensor) for tensor in given]
    assert [one is other for one, other in zip(held, given, strict=True)] == [True, False, False, True, True, False]
    assert Spill(tmp_path, spare_disk=LEAST).hold(given[0], rarely_used=True) is not given[0]
    assert Spill(tmp_path).hold(given[0], rarely_used=True) is given[0]


def test_tensors_go_to_files_when_the_process_is_too_large(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spill, "FEW", 0)
    tensor = torch.zeros(NUMBERS)
    assert Spill(tmp_path, ceiling=10**15).hold(tensor) is tensor
    assert Spill(tmp_path, ceiling=10**6).hold(tensor) is not tensor


def test_a_place_is_used_again_only_after_the_last_view_has_gone(tmp_path: Path) -> None:
    place = Spill(tmp_path, room=0)
    first = place.hold(torch.ones(NUMBERS))
    address, view, array = first.data_ptr(), first[:5], first.numpy()[5:10]
    del first
    others = [place.hold(torch.zeros(NUMBERS)) for _ in range(3)]
    assert view.sum() == 5
    del view
    others += [place.hold(torch.zeros(NUMBERS)) for _ in range(3)]
    assert array.sum() == 5
    del array
    assert place.hold(torch.zeros(NUMBERS)).data_ptr() == address
    assert place.most_in_files == 7 * LEAST


def test_what_bytes_do_not_describe_stays_as_it_is(tmp_path: Path) -> None:
    place, matrix = Spill(tmp_path, room=0), torch.ones(2, NUMBERS)
    for tensor in (matrix.T, matrix.to("meta"), matrix.to_sparse(), matrix.clone().requires_grad_(), torch.ones(9)):
        assert place.hold(tensor) is tensor
    state = {"both": matrix, "first": matrix[0]}
    place.hold_in(state, state)
    state["both"].zero_()
    assert not state["first"].any()
    held = place.hold(matrix.bfloat16())
    assert (held.dtype, held.shape, place.most_in_files) == (torch.bfloat16, matrix.shape, LEAST)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems take the pages when they need them")
def test_resting_frees_the_memory_and_keeps_the_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spill, "_after_release", 0)
    monkeypatch.setattr(spill, "BUSY", 0)
    held = Spill(tmp_path, room=0).hold(torch.zeros(2**22))
    held += 3
    before = spill._mapped_bytes()
    spill.release_pages()
    assert before - spill._mapped_bytes() > held.nbytes // 2
    assert held.min() == 3


@pytest.mark.skipif(sys.platform != "linux", reason="counts descriptors in /proc")
def test_many_tensors_take_few_descriptors_and_leave_nothing(tmp_path: Path) -> None:
    def descriptors() -> int:
        return sum(str(tmp_path) in str(one.resolve()) for one in Path("/proc/self/fd").iterdir())

    place = Spill(tmp_path, room=0)
    held = [place.hold(torch.full((NUMBERS + number,), number)) for number in range(200)]
    assert all((tensor == number).all() for number, tensor in enumerate(held))
    assert 0 < descriptors() < 40
    assert not list(tmp_path.iterdir())
    del place, held
    gc.collect()
    assert descriptors() == 0


@pytest.mark.skipif(sys.platform == "win32", reason="it finds out when the file is made")
def test_a_full_disk_is_one_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", full)
    with pytest.raises(RunError, match=r"^cannot keep the state .* \(No space left on device\): free some space"):
        Spill(tmp_path, room=0).hold(torch.zeros(NUMBERS))


@pytest.mark.parametrize(
    ("listed", "file"), [("0::/job/step", "job/memory.max"), ("4:memory:/job/step", "memory/job/memory.limit_in_bytes")]
)
def test_the_limit_of_a_container_or_job_is_found(listed: str, file: str, tmp_path: Path) -> None:
    assert job_memory(tmp_path / "cgroup", tmp_path) == inf
    (tmp_path / "cgroup").write_text(f"3:cpu:/other\n{listed}\n")
    (limit := tmp_path / file).parent.joinpath("step").mkdir(parents=True)
    (limit.parent / "step" / limit.name).write_text("max\n")
    limit.write_text("2000000000\n")
    assert job_memory(tmp_path / "cgroup", tmp_path) == 2e9


@pytest.mark.parametrize(("limit", "expected"), [(inf, 25), (60, 10)])
def test_ranks_share_the_free_memory_and_the_limit_of_their_job(limit, expected, monkeypatch):
    for name, size in {"free_memory": 100, "job_memory": limit, "used_memory": 5}.items():
        monkeypatch.setattr(f"manyhands.utils.machine.machine_memory.{name}", lambda size=size: size)
    assert free_memory_of_rank(4) == expected
