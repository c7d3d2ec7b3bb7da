"""Dynamic loss scaling for float16, with the rule and the constants of ``torch.amp.GradScaler``.

The backward pass starts from a multiple of the loss, so that small gradients do not round to zero. If a gradient
overflows instead, its step is skipped (Micikevicius et al. 2018, https://arxiv.org/abs/1710.03740).
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.tensors import mark_unused, without_gradient

FIRST_SCALE, LEAST_SCALE = 2.0**16, 2.0**-24
GROWTH_INTERVAL = 2000
"""steps without an overflow after which the scale doubles"""


@dataclass(frozen=True, eq=False)
class LossScaler:
    """The scale of one worker."""

    state: Tensor
    """the scale and the steps since it changed, float64 [2]; checkpoints have it"""
    note_overflow: Callable[[], None]

    @staticmethod
    def initial_state() -> Tensor:
        return torch.tensor([FIRST_SCALE, 0], dtype=torch.float64, device="cpu")

    @property
    def scale(self) -> float:
        """A power of two, so that a division by it is exact."""
        return float(self.state[0])

    def accepts(self, total: Tensor) -> bool:
        """Whether to take a step, by the sum of its gradient. This adapts the scale, and waits for a GPU.

        Raises RunError if no scale helps.
        """
        scale, steps = self.state.tolist()
        if finite := total.is_meta or bool(total.isfinite()):
            scale, steps = (2 * scale, 0) if steps + 1 == GROWTH_INTERVAL else (scale, steps + 1)
        else:
            scale, steps = scale / 2, 0
            self.note_overflow()
        if scale < LEAST_SCALE:
            raise RunError("the gradient is not finite in fp16 with any loss scale: use --precision bf16 or fp32")
        self.state[0], self.state[1] = scale, steps
        return finite

    def checked(self, gradient: Tensor, total: Tensor | None = None) -> Tensor:
        """Return the ``gradient``, or a `skipped` one if its sum, or a ``total`` of such sums, is not finite."""
        return gradient if self.accepts(gradient.sum() if total is None else total) else skipped(gradient)


def skipped(gradient: Tensor) -> Tensor:
    """What replaces a gradient that has overflowed: zeros that `is_skipped` recognises, also in a mean of them."""
    return mark_unused(torch.empty_like(gradient))


def is_skipped(gradient: Tensor) -> bool:
    return not gradient.is_meta and without_gradient(gradient, [gradient.shape])[0]
