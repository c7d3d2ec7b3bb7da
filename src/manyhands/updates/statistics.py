"""Statistics in messages: the buffers that a model changes itself, such as the variances of batch norm and counters.

They are the end of every vector that has them. They are measurements on scales of their own, not steps of an optimizer:
an error that is small for a gradient can make a variance negative. So they are only ever averaged.

Torch is imported inside functions, so that the program can read a configuration without it.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor


def split(vector: "Tensor", statistics: int) -> "tuple[Tensor, Tensor]":
    """The part for the parameters, and so many statistics after it: views."""
    start = len(vector) - statistics
    return vector[:start], vector[start:]


def join(parameters: "Tensor", statistics: "Tensor") -> "Tensor":
    """One vector of the parameters and the statistics after them; the inverse of `split`."""
    import torch

    return torch.cat([parameters, statistics]) if len(statistics) else parameters


def attach(payload: "Tensor", statistics: "Tensor") -> "Tensor":
    """A compressed message of any type, followed by the bytes of statistics, float32 [s]."""
    import torch

    if not len(statistics):
        return payload
    if statistics.nbytes % payload.element_size():
        statistics = torch.cat([statistics, statistics.new_zeros(1)])
    parts = [part.contiguous().view(torch.uint8) for part in (payload, statistics) if len(part)]
    return torch.cat(parts).view(payload.dtype)


def detach(message: "Tensor", statistics: int) -> "tuple[Tensor, Tensor]":
    """Split a message that `attach` has made into its payload and its statistics. There must be at least one."""
    import torch

    payload, end = split(message, -(-4 * statistics // message.element_size()))
    return payload, end.view(torch.uint8).clone().view(torch.float32)[:statistics]  # the copy is aligned
