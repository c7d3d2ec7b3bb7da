"""The tensors of a script's node, whose weights are in the script's model."""

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from manyhands.nodes.storage import SHARED_WEIGHTS, Storage
from manyhands.scripts.distribute.steps.compensated import CompensatedVector
from manyhands.scripts.distribute.steps.flat import VectorWindow
from manyhands.scripts.distribute.steps.weights import SharedWeights
from manyhands.strategies.helpers.capabilities import Capabilities
from manyhands.updates.chunks import Sliced

ROUNDING_ERRORS = "rounding errors"
"""the name of those that `ScriptStorage.exact_parameters` keeps"""


@dataclass(eq=False, kw_only=True)
class ScriptStorage(Storage):
    """Reads and writes this rank's part of the weights where the ``model`` has them."""

    model: SharedWeights
    capabilities: Capabilities
    first_weights: Tensor | None = None
    """the values of `initial_weights`, for as long as the strategy needs them"""
    keeps_weights: bool = False

    @property
    def weights(self) -> Tensor:
        return self.model.part.whole()

    @weights.setter
    def weights(self, value: Tensor) -> None:
        self.model.part.whole().copy_(value)

    @property
    def works_in_chunks(self) -> bool:
        return self.capabilities.works_in_chunks

    @property
    def sliced_weights(self) -> Sliced:
        return self.model.part

    @property
    def sliced_parameters(self) -> Sliced:
        return VectorWindow(self.model.part, slice(0, self.layout.parameters))

    def exact_parameters(self) -> Sliced:
        if all(parameter.itemsize >= 4 for parameter in self.model.parameters):
            return self.sliced_parameters
        if ROUNDING_ERRORS not in self.kept:
            self.kept[ROUNDING_ERRORS] = self.zeros.new_zeros(self.layout.parameters, dtype=torch.int8)
        errors = self.kept[ROUNDING_ERRORS].to(self.zeros.device)  # a checkpoint gives them to the host
        self.kept[ROUNDING_ERRORS] = errors
        return CompensatedVector(self.sliced_parameters, errors)

    @property
    def shared_weights(self) -> Tensor | None:
        """Until the strategy has begun, they are the `first_weights`."""
        return self.kept.get(SHARED_WEIGHTS, self.first_weights) if self.capabilities.has_shared_weights else None

    @property
    def model_bytes(self) -> int:
        return self.zeros.itemsize * (len(self.model.part) + self.layout.frozen)

    def note_memory(self, optimizer: Mapping[str, Tensor] | None = None) -> None:
        self.meter.account.ledger.hold("gradients", self.zeros.nbytes)
