"""Counts the steps of a launched script, whichever optimizers it has."""

import threading
from collections.abc import Callable

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook


class StepCounter:
    """If several optimizers take turns, as in a GAN, one step of each counts as one step."""

    def __init__(self) -> None:
        self.count = 0
        self.thread: int | None = None
        """the identity of the thread that has taken the first step"""
        self._waiting: list[Callable[[torch.optim.Optimizer], None]] = []
        self._optimizers: set[int] = set()
        """the identities of those that have taken part in the last step"""
        register_optimizer_step_post_hook(self._after_step)

    def after_next(self, function: Callable[[torch.optim.Optimizer], None]) -> None:
        """Call a function once, at the end of the next step."""
        if function not in self._waiting:
            self._waiting.append(function)

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling():  # a count would break the graph, or compile it again in each step
            return
        if not self.count:
            self.count, self.thread = 1, threading.get_ident()
        elif id(optimizer) in self._optimizers:
            self.count += 1
            self._optimizers.clear()
        self._optimizers.add(id(optimizer))
        due, self._waiting = self._waiting, []
        for function in due:
            function(optimizer)
