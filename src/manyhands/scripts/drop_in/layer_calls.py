"""Reports the layers that a script calls outside of its wrapper, as through ``.module``."""

from collections.abc import Callable, Set
from contextlib import ExitStack

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from manyhands.scripts.distribute.torch_private import count_compilations, current_pass


class LayerCalls:
    """Calls ``before`` and ``after`` around the outermost layer that has some of the ``parameters``.

    It uses PyTorch's hooks for all modules, so that a copy or a pickle of the model has none. They would make
    ``torch.compile`` compile again, so a script with that is not watched.
    """

    def __init__(
        self,
        model: nn.Module,
        parameters: Set[Tensor],
        before: Callable[[nn.Module], None],
        after: Callable[[nn.Module, object], None],
    ) -> None:
        self._layers = {id(layer) for layer in model.modules() if not parameters.isdisjoint(layer.parameters())}
        self._before, self._after = before, after
        self._outermost: nn.Module | None = None
        self._hooks = ExitStack()

    def start(self) -> None:
        self.stop()
        if not count_compilations():
            self._hooks.enter_context(register_module_forward_pre_hook(self._enter))
            self._hooks.enter_context(register_module_forward_hook(self._leave, always_call=True))

    def stop(self) -> None:
        self._hooks.close()
        self._outermost = None

    def _enter(self, layer: nn.Module, inputs: object) -> None:
        if torch.compiler.is_compiling() or self._outermost is not None or id(layer) not in self._layers:
            return
        if current_pass() < 0:  # otherwise an activation checkpoint repeats the call
            self._outermost = layer
            self._before(layer)

    def _leave(self, layer: nn.Module, inputs: object, outputs: object) -> None:
        if not torch.compiler.is_compiling() and layer is self._outermost:
            self._outermost = None
            self._after(layer, outputs)
