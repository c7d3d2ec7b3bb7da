"""The built-in models for tables, with their loss and metrics."""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import sqrt

import torch
from torch import Tensor, nn

from manyhands.plugins.tabular.rare_classes import CLASS_OPTIONS, for_rare_classes
from manyhands.tasks.plugins import zoo
from manyhands.tasks.samples.schema import Encoding, Schema
from manyhands.tasks.task import Metric, Task
from manyhands.utils.errors import UserError
from manyhands.utils.measures import LOSS
from manyhands.utils.pytorch.defaults import built_in_layers


class Standardise(nn.Module):
    """(x − mean) / std for x [b, columns], or its inverse. As a layer it is saved, so the model takes plain rows."""

    mean: Tensor
    std: Tensor

    def __init__(self, mean: Sequence[float], std: Sequence[float], inverse: bool = False) -> None:
        super().__init__()
        self.inverse, device = inverse, torch.get_default_device()  # as in torch's layers
        self.register_buffer("mean", torch.tensor(mean, dtype=torch.float32, device=device))
        self.register_buffer("std", torch.tensor(std, dtype=torch.float32, device=device))

    def forward(self, x: Tensor) -> Tensor:
        return x * self.std + self.mean if self.inverse else (x - self.mean) / self.std


@dataclass(frozen=True, eq=False)
class TableModel:
    """Makes the built-in model with this name, between the scalings of a schema."""

    name: str
    schema: Schema

    @built_in_layers()
    def __call__(self) -> nn.Sequential:
        schema, target = self.schema, self.schema.target
        layers = {
            "inputs": Standardise(*schema.scaling) if schema.normalise else None,
            "layers": zoo().build(self.name, (schema.width,), target.width),
            "targets": None if schema.classes else Standardise([target.mean], [target.std], inverse=True),
        }
        return nn.Sequential(OrderedDict((key, layer) for key, layer in layers.items() if layer is not None))

    def task(self, name: str, options: Mapping[str, str] | None = None) -> Task:
        """The task of this model, without data. Raises UserError if the ``options`` do not suit the target."""
        schema, options = self.schema, options or {}
        if schema.classes:
            task = Task(name=name, model=self, schema=schema, encoding=Encoding(), classes=schema.classes)
            return for_rare_classes(task, schema.target, options)
        if named := [option for option in CLASS_OPTIONS if option in options]:
            raise UserError(f"'{schema.target.name}' is an amount, but {named[0]}= is for classes: remove that option")
        error = Metric(name="RMSE", of=_squared_error, finish=sqrt, higher_is_better=False)
        loss = partial(_squared_error, unit=schema.target.std)
        return Task(name=name, model=self, schema=schema, encoding=Encoding(), loss=loss, metrics=(error, LOSS))


def _squared_error(outputs: Tensor, targets: Tensor, unit: float = 1.0) -> Tensor:
    return ((outputs - targets) / unit).square().sum(1)
