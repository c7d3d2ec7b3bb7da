"""The whole model in a process that trains only a part of it. It gives the initial weights, evaluates and saves."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map_only

from manyhands.learner.counting import uncompiled
from manyhands.learner.learner import Learner
from manyhands.utils.pytorch.device import CPU
from manyhands.utils.pytorch.spill import has_files, release_pages

_WITHOUT_VALUES = {"shape", "size", "dim", "ndim", "numel", "dtype", "is_floating_point", "requires_grad", "__set__"}


class PagedLearner(Learner):
    """Make it in a `paging.paged` block. Its weights stay where they are, and each is fetched for its operation."""

    def _home(self) -> torch.device:
        return CPU

    @contextmanager
    def _computing(self) -> Iterator[None]:
        with ExitStack() as stack:
            if self.home != self.device or has_files():
                stack.enter_context(uncompiled())
                stack.enter_context(_Fetching(self.module, self.device))
            yield

    def outputs(self, weights: Tensor, *inputs: Tensor) -> Tensor:
        with self._computing():
            return super().outputs(weights, *inputs)


class _Fetching(TorchFunctionMode):
    """Lets a module on the CPU compute as if it were on a device."""

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        super().__init__()
        self._device = device
        self._own = {id(tensor): tensor for tensor in (*module.parameters(), *module.buffers())}
        self._kept: dict[int, Tensor] = {}
        """the copies that are small, or that the module may change"""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        name, options = getattr(function, "__name__", ""), options or {}
        name = getattr(function.__self__, "__name__", "") if name == "__get__" else name  # type: ignore[attr-defined]
        if name == "device" and arguments and id(arguments[0]) in self._own:
            return self._device
        if name not in _WITHOUT_VALUES:
            arguments, options = tree_map_only(Tensor, self._fetch, (arguments, options))
        return function(*arguments, **options)

    def _fetch(self, tensor: Tensor) -> Tensor:
        if id(tensor) not in self._own:
            return tensor
        if isinstance(tensor, nn.Parameter) and tensor.dim() > 1:
            release_pages()
            return tensor.to(self._device)
        if id(tensor) not in self._kept:
            self._kept[id(tensor)] = tensor.to(self._device)
        return self._kept[id(tensor)]
