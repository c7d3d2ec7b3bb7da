"""What happens if a faster way to compute on a GPU fails its check against eager PyTorch, or raises an error."""

import torch

from manyhands.config.own_code import in_one_line
from manyhands.system import terminal


class Mismatch(RuntimeError):
    """A faster way to compute gives other results than eager PyTorch."""


def fall_back(instead: str, error: RuntimeError) -> None:
    """Say in one line what is done ``instead``, and why. A lack of memory is raised again: it has other remedies."""
    if isinstance(error, torch.OutOfMemoryError):
        raise error
    terminal.warn([f"{instead}, which is slower: {error if isinstance(error, Mismatch) else in_one_line(error)}"])
