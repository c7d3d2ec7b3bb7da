"""Arrays of NumPy that are mapped from a file."""

from mmap import mmap
from pathlib import Path
from typing import Any

import numpy as np


def mapping_of(array: np.memmap[Any, Any]) -> tuple[Any, ...] | None:
    """Where in a file an array is, for `remapped`; None if it is a copy, or may differ from the file."""
    whole: Any = array
    while isinstance(whole.base, np.memmap):
        whole = whole.base
    if not isinstance(whole.base, mmap) or whole.mode == "c" or not whole.filename or not Path(whole.filename).exists():
        return None
    start = whole.offset + array.ctypes.data - whole.ctypes.data
    return str(whole.filename), array.shape, array.dtype, start, array.strides


def remapped(file: str, shape: tuple[int, ...], dtype: np.dtype[Any], start: int, strides: tuple[int, ...]) -> Any:
    return np.ndarray(shape, dtype, np.memmap(file, mode="c"), start, strides)
