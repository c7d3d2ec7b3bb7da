"""Measures the memory of a worker process, and keeps it close to what its tensors need."""

import torch
from torch import Tensor

from manyhands.nodes.accounts.ledger import Ledger
from manyhands.nodes.layout import Layout
from manyhands.utils.machine.machine_memory import forget_peak, freeing_at_once, peak_memory, return_freed_memory

LARGE_MODEL = 2**22
"""weights from which a process gives freed memory back between training and evaluating"""
LARGE_VECTOR = 2**20
"""bytes from which vectors are reused"""
KEPT_BETWEEN_MEANS = 2**25
"""bytes. New pages for every mean would double its time for a small model."""


class ReusedVectors:
    """Gives out the same memory again for the large vectors of each step, as torch does by itself on a GPU.

    The C library would either leave holes of their size in the heap, or take the time to get new pages.
    """

    def __init__(self) -> None:
        self._storages: list[torch.UntypedStorage] = []

    def empty(self, size: int, like: Tensor) -> Tensor:
        """An uninitialized vector, as from ``like.new_empty(size)``. A large one on the CPU reuses free memory."""
        if not like.is_cpu or (needed := size * like.itemsize) < LARGE_VECTOR:
            return like.new_empty(size)
        free = sorted((one for one in self._storages if torch._C._storage_Use_Count(one._cdata) == 1), key=len)
        if (storage := next((one for one in free if len(one) >= needed), None)) is None:
            if free:
                self._storages.remove(free.pop())
            with freeing_at_once():  # so that it goes back to the system when a larger one replaces it
                self._storages.append(storage := like.new_empty(size).untyped_storage())
        return like.new_empty(0).set_(storage, 0, (size,), (1,))

    def trim(self) -> None:
        """Keep at most `KEPT_BETWEEN_MEANS`."""
        while sum(storage.nbytes() for storage in self._storages) > KEPT_BETWEEN_MEANS:
            self._storages.pop()

    def clear(self) -> None:
        self._storages.clear()


def trim_heap(layout: Layout) -> None:
    """Between training and evaluating, which need blocks of other sizes."""
    if layout.parameters + layout.frozen >= LARGE_MODEL:
        return_freed_memory()


def forget_peaks() -> None:
    """Measure from now on, and without the memory that is free."""
    return_freed_memory()
    forget_peak()
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.reset_peak_memory_stats()


def note_peaks(ledger: Ledger) -> None:
    """Bring `Ledger.peak_memory` up to date. A resumed run keeps a higher peak from before."""
    now = {"process": peak_memory()}
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        now["gpu"] = torch.cuda.max_memory_allocated()
    ledger.peak_memory |= {where: size for where, size in now.items() if size > ledger.peak_memory.get(where, 0)}
