"""Counts the samples on which a strategy trains in plain PyTorch."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from manyhands.nodes.timeline import Timeline


class LoadedBatches:
    """The batches that `Node.load` has returned in this epoch or round, and whose samples have not counted yet.

    A strategy may load a batch only to look at it, or to send it. So a batch counts when a backward pass reaches one of
    the node's modules: each pass takes the newest batch that is left, and calls ``count`` with its size.
    """

    def __init__(self, timeline: Timeline, count: Callable[[int], None]) -> None:
        self._timeline, self._count = timeline, count
        self._sizes: list[int] = []
        self._round_number = self._last_pass = -1

    @property
    def sizes(self) -> list[int]:
        """The number of samples in each batch, the newest last."""
        if self._round_number != self._timeline.round_number:
            self._sizes, self._round_number = [], self._timeline.round_number
        return self._sizes

    def watch(self, module: nn.Module) -> None:
        """Notice the backward passes through a ``module``."""
        for parameter in module.parameters():
            if parameter.requires_grad and not nn.parameter.is_lazy(parameter):
                parameter.register_hook(self._note_pass)  # type: ignore[no-untyped-call]

    def _note_pass(self, gradient: Tensor) -> None:
        before, self._last_pass = self._last_pass, torch._C._current_graph_task_id()
        if self.sizes and self._last_pass != before:
            self._count(self.sizes.pop())
