"""What happens if a faster way to compute fails its check against eager PyTorch, or raises an error."""

from dataclasses import dataclass

import torch

from manyhands.utils.config.own_code import in_one_line
from manyhands.utils.system import terminal


class Unsupported(RuntimeError):
    """A faster way cannot compute a step as eager PyTorch does. The message says why, in a clause."""


@dataclass
class Fallbacks:
    """Why a run has given up the kernels and the executor that were chosen for it; empty as long as it has not."""

    kernels: str = ""
    executor: str = ""


def fall_back(instead: str, error: RuntimeError) -> str:
    """Say in one line what is done ``instead``, and why; returns that line.

    A lack of memory is raised again: it has other remedies.
    """
    if isinstance(error, torch.OutOfMemoryError):
        raise error
    line = f"{instead}, which is slower: {error if isinstance(error, Unsupported) else in_one_line(error)}"
    terminal.warn([line])
    return line
