"""Observes whether a model scales inputs of type uint8 itself, so that the run does not do it a second time."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from math import isclose
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands.learner.counting import uncompiled
from manyhands.learner.state import device_of
from manyhands.tasks.keras_models import AdaptedModel
from manyhands.tasks.profile import FEW, Traits
from manyhands.tasks.samples.batches import is_flat, on_device, tensors_in
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import evaluation_mode

SCALED = "the run scales inputs of type uint8 to 0 to 1"
_SCALED_FOR_STEP = (
    "with augmentation=, the step gets inputs of type uint8 from 0 to 1; if it scales them itself, give the task "
    "scale_inputs=False, and otherwise scale_inputs=True"
)
SLOPES = 1e-4, 1 / 8
"""a model scales its inputs if it multiplies them by about so much. With less, their scale has no effect on it."""
_ARITHMETIC = ("add", "sub", "rsub", "mul", "div", "true")


def with_scaling(task: Task, module: nn.Module) -> Task:
    """The task with the traits ``scales_bytes`` and ``takes_bytes``, and with a note if they are not obvious."""
    batch, wanted = task.train.example(FEW), task.scale_inputs
    if not (is_flat(batch) and batch[0].dtype == torch.uint8):
        if wanted:
            raise UserError(f"scale_inputs=True needs items (input, target) whose input is uint8, unlike {task.name}")
        return task
    if task.step and task.prepares_inputs and wanted is None and not task.mean:  # only for its augmentation
        if isinstance(module, AdaptedModel):  # like fit, and so that the saved model takes the same inputs
            return replace(task, traits=Traits(scales_bytes=True))
        task = replace(task, notes=(*task.notes, _SCALED_FOR_STEP))
    if wanted or task.step or task.mean:
        return replace(task, traits=Traits(scales_bytes=wanted is False))
    generator = torch.Generator().manual_seed(0)
    low = torch.randint(128, batch[0].shape, generator=generator, dtype=torch.uint8, device="cpu")
    for kind in (torch.uint8, torch.float32):
        left_alone = replace(task, traits=Traits(scales_bytes=True, takes_bytes=kind == torch.uint8))
        with suppress(Exception):  # the model does not take this type, or not all its values
            zero, one, two = (_observe(module, (factor * low).to(kind), batch[1:-1]) for factor in range(3))
            if wanted is False or one.scales(zero, two, int(low.max())):
                return left_alone
            note = f"{SCALED}; if the model wants them as they are, give the task scale_inputs=False"
            return replace(task, notes=(*task.notes, note)) if kind == torch.uint8 else task
        with suppress(Exception):  # if it takes only the values of its data, they are tokens or categories
            _observe(module, batch[0].to(kind), batch[1:-1])
            return left_alone
    return task if wanted is None else replace(task, traits=Traits(scales_bytes=True))


def _observe(module: nn.Module, inputs: Tensor, extra: Any) -> "_Inputs":
    inputs, *extra = on_device((inputs, *extra), device_of(module))
    with torch.no_grad(), seeds.seeded(0), evaluation_mode(module), uncompiled(), _Inputs(inputs) as seen:
        module(inputs, *extra)
    return seen  # type: ignore[no-any-return]


class _Inputs(TorchFunctionMode):
    """Follows the inputs of a model to its first layer with weights."""

    def __init__(self, inputs: Tensor) -> None:
        super().__init__()
        self._derived = {inputs}
        self.arrived: Tensor | None = None
        """what that layer gets"""
        self._factor = 1.0
        """the product of its multiplications and divisions of the inputs by 255"""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        name, tensors = getattr(function, "__name__", "").strip("_"), tensors_in([arguments, options])
        derived = [tensor for tensor in tensors if tensor in self._derived] if self.arrived is None else []
        if derived and not name.startswith(_ARITHMETIC) and any(isinstance(one, nn.Parameter) for one in tensors):
            self.arrived = derived[0].clone()
        number = arguments[-1] if derived and arguments and isinstance(arguments[-1], int | float) else 1
        if name.startswith(("mul", "div", "true")) and any(
            isclose(number, one, rel_tol=1e-4) for one in (255, 1 / 255)
        ):
            self._factor *= number if name.startswith("mul") else 1 / number
        result = function(*arguments, **(options or {}))
        self._derived.update(tensors_in(result) if derived else ())
        return result

    def scales(self, zero: "_Inputs", double: "_Inputs", largest: int) -> bool:
        """Whether the model wants the whole range of a byte, from its response to none and to twice these inputs."""
        if (divides := self._factor < 0.01) or self.arrived is None or zero.arrived is None or double.arrived is None:
            return divides
        if self.arrived.is_meta or not self.arrived.is_floating_point():
            return not self.arrived.is_meta
        first, second = (b.float() - a.float() for a, b in pairwise((zero.arrived, self.arrived, double.arrived)))
        rise = float(second.abs().max())  # a curve such as sqrt also rises little, but not evenly and not in steps
        is_even = float((second - first).abs().max()) <= 0.05 * rise or double.arrived.equal(double.arrived.round())
        return is_even and SLOPES[0] < rise / largest <= SLOPES[1]
