"""Lets a model wait as it would for a device. That device is no GPU: it has no kernels, memory or bus."""

import time
from functools import partial

from torch import Tensor, nn


class SleepingDevice:
    """Stretches the two passes to so many seconds, two thirds of them backward, equally over the layers with products.

    What the processor does during a pass counts towards that time. What it does between the passes comes on top.
    """

    def __init__(self, model: nn.Module, seconds: float) -> None:
        layers = [layer for layer in model.modules() if isinstance(layer, nn.Linear | nn.Conv2d)]
        self._seconds = seconds / 3 / len(layers)
        self._busy_until: dict[str, float] = {}
        """by the direction of the pass"""
        model.register_forward_pre_hook(self._begin_step)
        for layer in layers:
            layer.register_forward_hook(self._after_layer)

    def _begin_step(self, *_: object) -> None:
        self._busy_until = {"forward": time.perf_counter()}

    def _after_layer(self, layer: nn.Module, inputs: object, outputs: Tensor) -> None:
        if layer.training:
            self._compute("forward", self._seconds)
            outputs.register_hook(partial(self._compute, "backward", 2 * self._seconds))

    def _compute(self, direction: str, seconds: float, *_: object) -> None:
        now = time.perf_counter()
        self._busy_until[direction] = self._busy_until.get(direction, now) + seconds
        time.sleep(max(0, self._busy_until[direction] - now))
