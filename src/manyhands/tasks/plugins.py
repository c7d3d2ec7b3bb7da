"""What the core asks of the plug-ins for data, apart from loading a task (see `manyhands.tasks.registry`).

The core knows each plug-in only through its interface here, and imports it when it first needs it. Finding a plug-in
does not import torch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import nn


class Zoo(ABC):
    """The built-in datasets and models. The attributes list their names."""

    image_datasets: Collection[str]
    text_datasets: Collection[str]
    image_models: Collection[str]
    text_models: Collection[str]
    table_models: Collection[str]
    """the image models that also take the rows of a table"""

    @abstractmethod
    def build(self, model: str, input_shape: tuple[int, ...], outputs: int) -> nn.Module:
        """A new model with random weights that maps inputs [b, *input_shape] to [b, outputs]."""

    @abstractmethod
    def has_images(self, folder: Path) -> bool:
        """Whether any folder below this one has an image."""


@cache
def zoo() -> Zoo:
    """The plug-in with the built-in datasets and models."""
    plugin: Zoo = resolve_name("manyhands.tasks.datasets.built_in:BuiltInZoo")()
    return plugin
