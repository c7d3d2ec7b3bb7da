"""The context in which this package calls a model, so that it is the same function in training and in evaluation.

Without gradients, PyTorch has a fused path for ``nn.TransformerEncoder``, its layers and ``nn.MultiheadAttention``. It
misreads masks of real numbers (https://github.com/pytorch/pytorch/issues/118628), skips the methods of subclasses, and
returns zeros for padding. So that path is always off here.
"""

import os
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch

from manyhands.utils.pytorch.redirection import Redirection, redirected


class _UnfusedAttention:
    """All threads share PyTorch's switch. The last one that leaves a ``with`` block restores the user's setting."""

    def __init__(self) -> None:
        self._lock, self._open_blocks, self._was_enabled = threading.Lock(), 0, True
        if hasattr(os, "register_at_fork"):  # a copy of the process must not begin with another thread's lock
            lock = self._lock
            os.register_at_fork(before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release)

    def __enter__(self) -> None:
        with self._lock:
            if not self._open_blocks:
                self._was_enabled = torch.backends.mha.get_fastpath_enabled()
            self._open_blocks += 1
            torch.backends.mha.set_fastpath_enabled(False)

    def __exit__(self, *error: object) -> None:
        with self._lock:
            self._open_blocks -= 1
            if not self._open_blocks:
                torch.backends.mha.set_fastpath_enabled(self._was_enabled)


UNFUSED_ATTENTION = _UnfusedAttention()


@contextmanager
def model_context(device: torch.device, named: Collection[torch.device] | None = None) -> Iterator[Redirection | None]:
    """The context for a model on a device: without the fused path, and `redirected` from the GPUs that it has named."""
    with UNFUSED_ATTENTION, redirected(device, named) as redirection:
        yield redirection
