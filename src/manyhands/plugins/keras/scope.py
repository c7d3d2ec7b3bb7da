"""Lets Keras compute with a worker's tensors instead of its own variables, which stay unchanged."""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import keras
import torch
from torch import Tensor

from manyhands.utils import seeds
from manyhands.utils.user_code.own_code import fails_to_convert_tensor

_WRAPPED_MESSAGE = re.compile(r"Exception encountered when calling (?P<layer>\w+).*\s+\x1b\[1m(?P<reason>[^\x1b]*)")
_FOREIGN_FUNCTION = "functions of TensorFlow and NumPy cannot train a tensor of torch: replace them with keras.ops"


@contextmanager
def computing_with(values: Iterable[tuple[Any, Tensor]], device: torch.device) -> Iterator[None]:
    """In this thread and ``with`` block, some variables of Keras have these values, and change them in place.

    Changes of other variables end with the block.
    """
    try:
        with keras.device(str(device)), _InPlaceScope(values):
            yield
    except Exception as error:
        match = _WRAPPED_MESSAGE.match(str(error))  # a run shows only the first line
        place, reason = (f"in {match['layer']}: ", match["reason"]) if match else ("", "")
        if fails_to_convert_tensor(error):  # torch advises to detach the tensor, which would stop the training there
            reason = _FOREIGN_FUNCTION
        if reason:
            error.args = (place + reason,)
        raise


@contextmanager
def deriving_anew(layers: Sequence[Any]) -> Iterator[None]:
    """In this block, some layers have derived their values from the weights that they see now."""
    with ExitStack() as undoing:
        for layer in layers:
            undoing.enter_context(seeds.GLOBAL)  # all threads share the layer
            undoing.callback(vars(layer).update, dict(vars(layer)))
            layer.finalize_state()
        yield


class _InPlaceScope(keras.StatelessScope):  # type: ignore[misc]
    def __init__(self, values: Iterable[tuple[Any, Tensor]]) -> None:
        super().__init__(collect_losses=True)
        self._tensors = {id(variable): tensor for variable, tensor in values}

    def get_current_value(self, variable: Any) -> Any:
        if (tensor := self._tensors.get(id(variable))) is not None:
            return tensor
        if variable.name == "seed_generator_state":  # the run seeds torch for each worker and batch
            return self._tensors.setdefault(id(variable), torch.randint(2**29, (2,), dtype=torch.int32, device="cpu"))
        return super().get_current_value(variable)

    def add_update(self, update: tuple[Any, Tensor]) -> None:
        variable, value = update
        if (tensor := self._tensors.get(id(variable))) is None:
            super().add_update(update)
            return
        with torch.no_grad():
            tensor.copy_(value)
