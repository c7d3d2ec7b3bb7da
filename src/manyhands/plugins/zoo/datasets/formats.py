"""The file formats of the datasets of images: IDX, and the binary version of CIFAR."""

import gzip
import math
import struct
import zlib
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from manyhands.utils.errors import UserError

Bytes = NDArray[np.uint8]
CIFAR_PIXELS = 3 * 32 * 32


def read_idx_pair(paths: Sequence[Path]) -> tuple[Bytes, Bytes]:
    """Images [n, 1, H, W] and labels [n] of MNIST or a descendant, from a file of each."""
    images, labels = paths
    return read_idx(images, 3)[:, None], read_idx(labels, 1)


_UNSIGNED_BYTE = 0x0800


def read_idx(path: Path, dimensions: int) -> Bytes:
    """The array in a gzipped IDX file; raises UserError if the file is damaged or has other `dimensions`.

    IDX (http://yann.lecun.com/exdb/mnist/) is big-endian: two zero bytes, a byte for the element type (8: unsigned
    byte), a byte for the number of dimensions, the length of each dimension in 32 bits, then the elements, with the
    last index changing fastest.
    """
    try:
        with gzip.open(path) as file:
            data = file.read()
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise UserError(f"{path} is not a complete gzip file ({error})") from None
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}") from None
    header = 4 + 4 * dimensions
    if len(data) < header:
        raise UserError(f"{path} has {len(data)} bytes, but an IDX header needs {header}")
    magic, *shape = struct.unpack_from(f">{1 + dimensions}I", data)
    if magic != _UNSIGNED_BYTE + dimensions:
        raise UserError(
            f"{path} has the magic number {magic}, but IDX bytes in {dimensions} dimensions have "
            f"{_UNSIGNED_BYTE + dimensions}"
        )
    if len(data) - header != math.prod(shape):
        lengths = " x ".join(map(str, shape))
        raise UserError(f"{path} has {len(data) - header:,} bytes of data, but its header says {lengths}")
    return np.frombuffer(data, np.uint8, offset=header).reshape(shape).copy()  # the copy is writeable


def write_idx(path: Path, array: Bytes, level: int = 9) -> None:
    """Write a file for `read_idx`. The same array always gives the same bytes: the gzip header has no time."""
    with path.open("wb") as raw, gzip.GzipFile("", "wb", compresslevel=level, fileobj=raw, mtime=0) as file:
        file.write(struct.pack(f">{1 + array.ndim}I", _UNSIGNED_BYTE + array.ndim, *array.shape))
        file.write(array.tobytes())


def join_records(batches: Sequence[Bytes]) -> tuple[Bytes, Bytes]:
    """Images [n, 3, 32, 32] and labels [n] from batches of CIFAR. Each row is a record, whose last label counts."""
    images = np.concatenate([batch[:, -CIFAR_PIXELS:] for batch in batches])
    return images.reshape(-1, 3, 32, 32), np.concatenate([batch[:, -CIFAR_PIXELS - 1] for batch in batches])


def read_records(path: Path, label_bytes: int) -> Bytes:
    """The records in a file of CIFAR, one in each row.

    Raises UserError unless the file is a whole number of records: label bytes, then the pixels of an image.
    """
    record = label_bytes + CIFAR_PIXELS
    try:
        data = np.fromfile(path, np.uint8)
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}") from None
    if len(data) == 0 or len(data) % record:
        raise UserError(f"{path} has {len(data):,} bytes, which is not a whole number of records of {record:,} bytes")
    return data.reshape(-1, record)
