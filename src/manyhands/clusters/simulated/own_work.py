"""Puts on the simulated clock what a strategy of your own computes with PyTorch, such as distillation at a server.

As for a model, products of matrices, convolutions and attention count. The calls of a node book their own time, so what
they compute does not count again.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch

from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.learner.counting import ProductWatcher, counting_step, not_counting
from manyhands.learner.learner import Learner
from manyhands.learner.products import Products, StepProducts
from manyhands.learner.state import ModelState
from manyhands.nodes.guards.where import is_own_computation
from manyhands.nodes.node import Node
from manyhands.tasks.samples.batches import map_tensors
from manyhands.tasks.shapes import copy_of
from manyhands.utils import seeds
from manyhands.utils.user_code.own_code import in_one_line


@contextmanager
def counting_for(node: Node) -> Iterator[None]:
    """Book for a node what its strategy computes in this block."""
    with not_counting(), _Counting(node).watching():  # one node can resume another
        yield


class _Counting(ProductWatcher):
    def __init__(self, node: Node) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._node = node

    def count(self, flops: int, *, is_backward: bool) -> None:
        if not is_own_computation(sys._getframe()):
            return
        if is_backward and self._node.role == "worker":
            self._node.meter.backward.add(flops)
        else:
            self._node.count_flops(flops)


@dataclass(frozen=True)
class OwnStepTimes:
    """Turns the products of a worker's own code into time, so that a plain step takes as long as a built-in one.

    A profile gives a step a fixed overhead, and a backward pass a multiple of the forward pass's operations. So we
    compare with a plain step: the overhead grows with the number of kernels, and the rest with their operations.
    """

    profile: DeviceProfile
    plain: StepProducts
    """the products of the task's own step, on any batch"""
    backward_to_forward: float
    """how much longer the operations of that step's backward pass take on the clock"""

    def passes(self, step: StepProducts) -> float:
        """Return how many plain steps have as many kernels as this ``step``; at least one."""
        plain, share = self.plain, self.profile.backward_share
        if not (plain.forward.kernels and plain.backward.kernels):
            return 1.0
        forward, backward = step.forward.kernels / plain.forward.kernels, step.backward.kernels / plain.backward.kernels
        return max(1.0, (1 - share) * forward + share * backward)

    def step_ns(self, step: StepProducts) -> int:
        """Return the nominal duration of a local ``step``, without the optimizer."""
        return self._ns(self.passes(step), step.forward.flops, step.backward.flops)

    def backward_ns(self, backward: Products) -> int:
        """Return the nominal duration of ``backward`` passes in a loop of your own, with their steps' overhead."""
        return self._ns(backward.kernels / (self.plain.backward.kernels or backward.kernels), 0, backward.flops)

    def _ns(self, passes: float, forward_flops: float, backward_flops: float) -> int:
        if self.plain.backward.flops:
            backward_flops *= self.backward_to_forward * self.plain.forward.flops / self.plain.backward.flops
        seconds = (forward_flops + backward_flops) / self.profile.flops_per_second
        return round((passes * self.profile.overhead_seconds + seconds) * 1e9)


def plain_products(learner: Learner, warn: Callable[[str], None]) -> StepProducts:
    """Count the products of the task's step on a copy of its initial model. If that fails, ``warn`` and return none.

    The copy and the samples are always the same, so a resumed run gets the same times.
    """
    try:
        with seeds.seeded(0, learner.device), torch.inference_mode(False), torch.enable_grad():
            model = copy_of(learner.module)
            ModelState(model, learner.traits).bind(learner.initial_weights.clone())
            batch = map_tensors(lambda tensor: tensor.to(learner.device), learner.task.example(2))
            with counting_step() as products:
                learner.step(model, batch, look=False).loss.backward()  # type: ignore[no-untyped-call]
    except Exception as error:  # the task's code, which a strategy with a loss of its own does not need
        warn(
            "the simulated times of your own steps are not comparable with those of built-in methods, because the "
            f"task's step fails on two samples: {in_one_line(error)}"
        )
        return StepProducts()
    return products
