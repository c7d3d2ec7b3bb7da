"""What the rule of ``"auto"`` needs to know about a script's optimizer."""

from contextlib import ExitStack
from math import hypot, isclose

import torch
from torch.optim import SGD, Optimizer

from manyhands.scripts.distribute.start.checks import parameters_of
from manyhands.scripts.distribute.steps.weights import values_of
from manyhands.scripts.distribute.torch_private import norms

COMPARED = 3
"""steps whose gradients show whether the script clips them"""
ROUNDING = 1e-3
"""the share by which the norms of two clipped gradients may differ, unless their type is coarser"""


def is_adaptive(optimizer: Optimizer) -> bool:
    """Whether it scales its steps by the size of the gradients."""
    return not isinstance(optimizer, SGD)


class OptimizerKind:
    """Watches the first steps of SGD, which acts like an adaptive optimizer if the script clips each gradient.

    A worker's gradient is noisier than the mean, and therefore longer, so that clipping shortens its step more.
    ``hooks``: closes when the run finishes.
    """

    def __init__(self, optimizer: Optimizer, hooks: ExitStack) -> None:
        self._optimizer, self._rounding = optimizer, ROUNDING
        self._norms: list[float] = []
        if not is_adaptive(optimizer):
            hooks.enter_context(optimizer.register_step_post_hook(torch.compiler.disable(self._note_norm)))  # type: ignore[no-untyped-call]

    def _note_norm(self, *_: object) -> None:
        if len(self._norms) == COMPARED:
            return
        if gradients := [values_of(one.grad) for one in parameters_of(self._optimizer) if one.grad is not None]:
            self._norms.append(hypot(*map(float, norms(gradients))))
            self._rounding = max(ROUNDING, 2 * torch.finfo(gradients[0].dtype).eps)

    @property
    def is_adaptive(self) -> bool:
        seen = self._norms
        is_clipped = len(seen) == COMPARED and min(seen) > 0 and isclose(min(seen), max(seen), rel_tol=self._rounding)
        return is_clipped or is_adaptive(self._optimizer)

    @property
    def is_plain(self) -> bool:
        """Whether it is SGD without momentum."""
        optimizer = self._optimizer
        return isinstance(optimizer, SGD) and not any(group["momentum"] for group in optimizer.param_groups)
