import contextlib
import gzip
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import array_shapes, arrays

from manyhands.plugins.zoo.datasets.formats import (
    join_records,
    read_idx,
    read_records,
    write_idx,
)
from manyhands.utils.errors import UserError

ARRAYS = arrays(np.uint8, array_shapes(min_dims=1, max_dims=4, min_side=0, max_side=6))
IMAGES = np.random.default_rng(0).integers(0, 256, (3, 4, 5), np.uint8)


@pytest.fixture(scope="module")
def path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("idx") / "images.gz"


@pytest.mark.slow
@given(array=ARRAYS)
@settings(deadline=None)
def test_idx_round_trip(path: Path, array: np.ndarray) -> None:
    write_idx(path, array)
    back = read_idx(path, array.ndim)
    assert back.dtype == np.uint8
    assert back.flags.writeable
    assert back.shape == array.shape
    assert (back == array).all()


def test_the_same_array_gives_the_same_bytes(tmp_path: Path) -> None:
    for name in ("one.gz", "two.gz"):
        write_idx(tmp_path / name, IMAGES)
    assert (tmp_path / "one.gz").read_bytes() == (tmp_path / "two.gz").read_bytes()


@given(cut=st.floats(0, 1, exclude_max=True))
@settings(deadline=None)
def test_a_truncated_file_is_refused(path: Path, cut: float) -> None:
    write_idx(path, IMAGES)
    content = path.read_bytes()
    path.write_bytes(content[: int(cut * len(content))])
    with pytest.raises(UserError, match=r"images\.gz (is not a complete gzip file|has 0 bytes)"):
        read_idx(path, 3)


@given(position=st.floats(0, 1, exclude_max=True), flip=st.integers(1, 255))
@settings(deadline=None)
def test_a_changed_byte_is_refused_or_harmless(path: Path, position: float, flip: int) -> None:
    write_idx(path, IMAGES)
    content = bytearray(path.read_bytes())
    content[int(position * len(content))] ^= flip
    path.write_bytes(content)
    with contextlib.suppress(UserError):
        assert (read_idx(path, 3) == IMAGES).all()  # e.g. the time stamp in the gzip header


def test_labels_are_not_images(path: Path) -> None:
    write_idx(path, np.zeros(50, np.uint8))
    with pytest.raises(UserError, match=r"images\.gz has the magic number 2049, but .* have 2051"):
        read_idx(path, 3)


def test_a_file_shorter_than_its_header(path: Path) -> None:
    write_idx(path, np.zeros(0, np.uint8))
    with pytest.raises(UserError, match="has 8 bytes, but an IDX header needs 16"):
        read_idx(path, 3)


@pytest.mark.parametrize("size", [59, 61])
def test_a_wrong_length(path: Path, size: int) -> None:
    write_idx(path, IMAGES)
    content = gzip.decompress(path.read_bytes()) + b"x"
    path.write_bytes(gzip.compress(content[: 16 + size]))
    with pytest.raises(UserError, match=f"has {size} bytes of data, but its header says 3 x 4 x 5"):
        read_idx(path, 3)


def test_no_idx_file(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"cannot read .*none\.gz: No such file"):
        read_idx(tmp_path / "none.gz", 3)
    with pytest.raises(UserError, match="cannot read"):
        read_idx(tmp_path, 3)


@given(seed=st.integers(0, 999), size=st.integers(1, 4), label_bytes=st.integers(1, 2))
@settings(deadline=None, max_examples=25)
def test_cifar_round_trip(tmp_path_factory: pytest.TempPathFactory, seed: int, size: int, label_bytes: int) -> None:
    rng = np.random.default_rng(seed)
    images = rng.integers(0, 256, (size, 3, 32, 32), np.uint8)
    labels = rng.integers(0, 100, (size, label_bytes), np.uint8)
    path = tmp_path_factory.mktemp("cifar") / "batch.bin"
    path.write_bytes(b"".join(bytes(label) + image.tobytes() for label, image in zip(labels, images, strict=True)))
    read_images, read_labels = join_records([read_records(path, label_bytes)])
    assert read_images.dtype == read_labels.dtype == np.uint8
    assert (read_images == images).all()
    assert (read_labels == labels[:, -1]).all()


@pytest.mark.parametrize("size", [0, 1, 3072, 3074])
def test_part_of_a_record(tmp_path: Path, size: int) -> None:
    path = tmp_path / "batch.bin"
    path.write_bytes(bytes(size))
    with pytest.raises(UserError, match=r"batch\.bin has .* bytes, which is not a whole number of records of 3,073"):
        read_records(path, 1)


def test_no_cifar_file(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"cannot read .*: No such file"):
        read_records(tmp_path / "none.bin", 1)
