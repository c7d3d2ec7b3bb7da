"""Counts the samples on which a strategy trains in plain PyTorch."""

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import unserializable_hook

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
        self.has_counted = False
        """whether a backward pass has taken a batch"""

    @property
    def sizes(self) -> list[int]:
        """The number of samples in each batch, the newest last."""
        if self._round_number != self._timeline.round_number:
            self._sizes, self._round_number = [], self._timeline.round_number
        return self._sizes

    def watch(self, module: nn.Module) -> None:
        """Notice the backward passes through a ``module``, and through deep copies of it or of its layers."""
        for layer in module.modules():
            if parameters := list(layer.parameters(recurse=False)):
                vars(layer)["_manyhands_hooks"] = _Hooks(parameters, self._note_pass)

    @unserializable_hook  # type: ignore[untyped-decorator]
    def _note_pass(self, gradient: Tensor) -> None:
        before, self._last_pass = self._last_pass, torch._C._current_graph_task_id()
        if self.sizes and self._last_pass != before:
            self.has_counted = True
            self._count(self.sizes.pop())


class _Hooks:
    """Gives a layer's parameters a ``hook``. Copies of parameters lose their hooks, so a copy of this sets new ones."""

    def __init__(self, parameters: list[nn.Parameter], hook: Callable[[Tensor], None]) -> None:
        self._parameters, self._hook = parameters, hook
        for parameter in parameters:
            if parameter.requires_grad and not nn.parameter.is_lazy(parameter):
                parameter.register_hook(hook)  # type: ignore[no-untyped-call]

    def __deepcopy__(self, copies: dict[int, Any]) -> "_Hooks":
        return _Hooks(deepcopy(self._parameters, copies), self._hook)

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()  # a saved module must not take the node with it
