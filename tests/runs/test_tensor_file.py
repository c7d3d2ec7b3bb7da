"""Files of tensors are those of the safetensors library, and checkpoints store identical tensors once."""

import tracemalloc
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save
from torch import Tensor

from manyhands.runs.folder import RunFolder
from manyhands.runs.tensor_file import TYPES, WORTH_COMPARING, TensorFile, pieces, repeated
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.tensors import bytes_of

LARGE = WORTH_COMPARING // 4


def of_all_kinds() -> dict[str, Tensor]:
    """Of the types that the installed library knows."""
    found = {"größe": torch.tensor(2.5), "none": torch.empty(0, 3), "turned": torch.arange(6.0).view(2, 3).T}
    found |= {"every other": torch.arange(6.0)[::2], "one of a column": torch.arange(6.0).view(2, 3)[:1, 1]}
    for name, dtype in TYPES.items():
        tensor = (torch.arange(48, dtype=torch.uint8) % 2).view(dtype).view(2, -1)
        try:
            save({name: tensor})
        except KeyError:
            continue
        found[name] = tensor
    return found


@pytest.mark.parametrize("metadata", [None, {"format": "pt"}])
def test_the_pieces_are_the_file_of_the_library(metadata: dict[str, str] | None) -> None:
    for tensors in (of_all_kinds(), {"only": torch.ones(1)}):
        dense = {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in tensors.items()}
        assert b"".join(pieces(tensors, metadata)) == save(dense, metadata)


def test_a_file_of_the_library_is_read(tmp_path: Path) -> None:
    tensors = {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in of_all_kinds().items()}
    (path := tmp_path / "file").write_bytes(save(tensors, {"format": "pt"}))
    file = TensorFile(path)
    assert file.keys() == tensors.keys()
    for name, tensor in tensors.items():
        assert (file[name].dtype, file[name].shape) == (tensor.dtype, tensor.shape)
        assert bytes_of(file[name]).equal(bytes_of(tensor))
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(RunError, match="has changed while it was read"):
        file["BOOL"]


def test_a_type_that_files_lack_is_one_line() -> None:
    with pytest.raises(RunError, match=r"^'wide' is torch\.complex128, which cannot be saved"):
        next(pieces({"wide": torch.zeros(1, dtype=torch.complex128)}))


def test_only_the_same_bits_type_and_shape_are_identical(monkeypatch: pytest.MonkeyPatch) -> None:
    zeros, nan = torch.zeros(LARGE), torch.full((LARGE,), torch.nan)
    tensors = {"zeros": zeros, "negative": -zeros, "whole": zeros.int(), "matrix": zeros.view(2, -1), "nan": nan}
    tensors |= {"again": zeros.clone(), "nan again": nan.clone()}
    assert repeated(tensors) == {"again": "zeros", "nan again": "nan"}
    monkeypatch.setattr("zlib.crc32", lambda _: 0)
    assert repeated(tensors) == {"again": "zeros"}, "a checksum alone proves nothing"


def checkpoint_of(tensors: dict[str, Tensor]) -> Checkpoint:
    return Checkpoint(completed=1, rows=0, cluster={"now": 0}, nodes={}, tensors=tensors)


def test_identical_state_is_stored_once_and_comes_back_apart(tmp_path: Path) -> None:
    weights, folder = torch.randn(LARGE), RunFolder(tmp_path)
    tensors = {f"{rank}/weights": weights.clone() for rank in range(3)} | {"1/state/own": weights + 1}
    checkpoint_of(tensors).save(folder)
    assert load_file(folder.read_last_checkpoint()[1]).keys() == {"0/weights", "1/state/own"}
    loaded = Checkpoint.load(folder)
    loaded.tensors_of(0)["weights"].zero_()
    assert all(loaded.tensors[name].equal(tensor) for name, tensor in tensors.items())
    assert loaded.tensors_of(1).keys() == {"weights", "state/own"}
    loaded.save(folder)  # in the place of the file that it reads
    assert all(Checkpoint.load(folder).tensors[name].equal(tensor) for name, tensor in tensors.items())


@pytest.mark.slow
def test_a_checkpoint_is_never_in_memory_as_bytes(tmp_path: Path) -> None:
    checkpoint = checkpoint_of({f"{rank}/weights": torch.full((2**20,), float(rank)) for rank in range(3)})
    tracemalloc.start()
    try:
        checkpoint.save(RunFolder(tmp_path))
        assert Checkpoint.load(RunFolder(tmp_path)).tensors_of(2)["weights"][-1] == 2
        assert tracemalloc.get_traced_memory()[1] < 4 * 2**20, "less than one of its tensors"
    finally:
        tracemalloc.stop()
