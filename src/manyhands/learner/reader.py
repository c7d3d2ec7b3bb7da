"""Reads the next batches of a Dataset in other processes, while the model computes.

A thread could not do it: the Dataset and the model would share the global random generators.
"""

import io
import multiprocessing
import os
import pickle
import threading
import warnings
from concurrent.futures import Future
from concurrent.futures.process import BrokenProcessPool
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.tasks.samples.sources import Indices, Source
from manyhands.utils import seeds
from manyhands.utils.errors import RunError
from manyhands.utils.processes.processes import end_with_parent
from manyhands.utils.processes.signals import ignore_interrupts, terminate_only_by_parent
from manyhands.utils.pytorch.forks import pool_of_copies

_source: Source | None = None
"""in a process that reads"""


class BatchReader:
    """Gives the batches of `Source.read`, sooner if it was told to `expect` them; it holds ``most`` of them."""

    def __init__(self, source: Source, processes: int, most: int) -> None:
        self._source, self._most = source, most
        self._expected: dict[tuple[int, bytes], Future[bytes]] = {}
        self._lock = threading.Lock()
        self._pool = pool_of_copies(processes, _begin, source)
        own = multiprocessing.current_process()
        daemon, own.daemon = own.daemon, False  # a daemon may have no children, because they could outlive it
        try:
            with seeds.GLOBAL, warnings.catch_warnings():  # so no other thread holds a lock that the copies need
                warnings.simplefilter("ignore", DeprecationWarning)
                started = self._pool.submit(int)
        finally:
            own.daemon = daemon
        started.result()

    def expect(self, places: Indices, seed: int) -> None:
        """Start to read a batch."""
        with self._lock:
            if (key := (seed, places.tobytes())) not in self._expected:
                if len(self._expected) == self._most:
                    self._expected.pop(next(iter(self._expected))).cancel()
                try:
                    self._expected[key] = self._pool.submit(_read, places, seed)
                except BrokenProcessPool:
                    raise _ended() from None

    def read(self, places: Indices, seed: int) -> Any:
        with self._lock:
            expected = self._expected.pop((seed, places.tobytes()), None)
        try:
            content = expected.result() if expected else b""
        except BrokenProcessPool:
            raise _ended() from None
        return pickle.loads(content) if content else self._source.read(places, seed)

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)


def _ended() -> RunError:
    return RunError("a process that reads the Dataset has died, perhaps because memory ran out")


def _begin(source: Source) -> None:
    global _source
    _source = source
    seeds.GLOBAL = threading.RLock()  # the other process held it
    ignore_interrupts()
    terminate_only_by_parent()
    torch.set_num_threads(1)
    end_with_parent()


def _read(places: Indices, seed: int) -> bytes:
    """The batch, or nothing if it cannot be sent. Tensors go as arrays: torch would need a file for each."""
    assert _source is not None
    batch, buffer = _source.read(places, seed), io.BytesIO()
    pickler = pickle.Pickler(buffer, protocol=5)
    pickler.dispatch_table = {Tensor: _as_array}
    try:
        pickler.dump(batch)
    except Exception:
        return b""
    return buffer.getvalue()


def _as_array(tensor: Tensor) -> Any:
    try:
        return _from_array, (tensor.numpy(), tensor.stride())
    except TypeError, RuntimeError:  # such as bfloat16
        return tensor.__reduce_ex__(5)  # type: ignore[no-untyped-call]


def _from_array(array: np.ndarray, strides: tuple[int, ...]) -> Tensor:
    """With the layout and alignment that it has in the other process: the rounding of kernels depends on them."""
    tensor = torch.from_numpy(array)
    if not all(strides):
        return tensor
    return torch.empty_strided(tensor.shape, strides, dtype=tensor.dtype, device="cpu").copy_(tensor)


def holds_open_files(source: Source, *, when_sent: bool = False) -> bool:
    """Whether a dataset has something that a copy of this process must not use too, such as an open file.

    ``when_sent``: whether it still has that after ``__getstate__``, so that it cannot be sent to another process.
    """

    class Walker(pickle.Pickler):
        def persistent_id(self, value: Any) -> int | None:
            harmless = isinstance(value, Tensor | np.ndarray | type | FunctionType | ModuleType)
            return 0 if harmless or type(value).__module__.startswith(("pyarrow", "pandas")) else None

        def reducer_override(self, value: Any) -> Any:
            hides = isinstance(getattr(type(value), "__getstate__", None), FunctionType) and hasattr(value, "__dict__")
            return (object, (), vars(value)) if hides and not when_sent else NotImplemented

    try:
        with open(os.devnull, "wb") as nowhere:
            Walker(nowhere, protocol=5).dump(source)
    except Exception:
        return True
    return False
