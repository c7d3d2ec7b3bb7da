"""A Keras model as an ordinary module. All its copies share the Keras model, and each has its own weights."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Self

import keras
import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from manyhands.plugins.keras import archive, parts
from manyhands.plugins.keras.direct import DirectCalls
from manyhands.plugins.keras.scope import computing_with, deriving_anew
from manyhands.tasks.keras_models import AdaptedModel
from manyhands.tasks.samples.batches import tensors_in
from manyhands.tasks.samples.sources import digest_of
from manyhands.utils import seeds
from manyhands.utils.pytorch.tensors import ACTS_AS
from manyhands.utils.terminal import terminal

_TOLERANCE = 0.01  # above the rounding errors of bfloat16
_OTHER_OUTPUTS = (
    f"{archive.MODEL} gives other outputs than the run's model, because a layer keeps values outside its weights and "
    "its config: compute them in call, or in a method finalize_state"
)
_STATISTICS = {"moving_mean": "running_mean", "moving_variance": "running_var"}
_COUNTERPARTS = {
    keras.layers.Dense: nn.Linear,
    keras.layers.BatchNormalization: nn.BatchNorm1d,
    keras.layers.GroupNormalization: nn.GroupNorm,
    keras.layers.LayerNormalization: nn.LayerNorm,
    keras.layers.RMSNormalization: nn.RMSNorm,
}


class _Uncopied:
    """Hides an object of Keras from ``deepcopy`` and from the ``state_dict``."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self


class LayerWeights(nn.Module):
    """Copies of some weights of a Keras layer. Hooks go to that layer, because it does the computing."""

    def __init__(self, layer: Any, weights: list[Any], trained: set[int]) -> None:
        super().__init__()
        variables = {}
        for place, weight in enumerate(weights):
            name, value = _STATISTICS.get(weight.name, weight.name), weight.value.detach().to("cpu", copy=True)
            if name.startswith("variable") or not name.isidentifier() or hasattr(self, name):
                name = f"weight_{place}"  # Keras numbers unnamed variables anew in each model
            if weight.name in _STATISTICS and id(weight) not in trained:
                self.register_buffer(name, value)
            else:
                self.register_parameter(name, nn.Parameter(value, requires_grad=id(weight) in trained))
            variables[name] = weight
        self._layer, self._variables = _Uncopied(layer), _Uncopied(variables)
        for kind, counterpart in _COUNTERPARTS.items():
            if isinstance(layer, kind):
                setattr(self, ACTS_AS, counterpart)

    def pairs(self) -> list[tuple[Any, Tensor]]:
        """Each variable of Keras with its tensor."""
        return [(variable, getattr(self, name)) for name, variable in self._variables.value.items()]

    def register_forward_pre_hook(self, *arguments: Any, **options: Any) -> RemovableHandle:
        return nn.Module.register_forward_pre_hook(self._layer.value, *arguments, **options)

    def register_forward_hook(self, *arguments: Any, **options: Any) -> RemovableHandle:
        return nn.Module.register_forward_hook(self._layer.value, *arguments, **options)

    def extra_repr(self) -> str:
        return ", ".join(f"{name}={list(variable.shape)}" for name, variable in self._variables.value.items())


class KerasModule(AdaptedModel):
    """Its tensors have names such as ``dense_0.kernel``, which are the same each time that the model is built.

    ``inputs`` and ``targets``: a batch for the model, or None.
    ``is_given``: whether the weights are the user's, and do not follow from the run's seed.
    """

    def __init__(self, model: Any, inputs: Any, targets: Any, *, is_given: bool) -> None:
        super().__init__()
        self._model, self._is_given = _Uncopied(model), is_given
        self._deriving, self._inputs = _Uncopied(parts.deriving_layers(model)), _Uncopied(inputs)
        self._direct = _Uncopied(DirectCalls.of(model, inputs, targets))
        trained, taken, counts = set(map(id, model.trainable_weights)), set[int](), Counter[str]()
        places = {id(weight): place for place, weight in enumerate(model.weights)}
        layers = filter(parts.own_weights, parts.layers_of(model))
        for layer in sorted(layers, key=lambda layer: places[id(parts.own_weights(layer)[0])]):
            weights = [weight for weight in parts.own_weights(layer) if id(weight) not in taken]  # some are tied
            kind = type(layer).__name__.lower()
            self.add_module(f"{kind}_{counts[kind]}", LayerWeights(layer, weights, trained))
            taken.update(map(id, weights))
            counts[kind] += 1

    @property
    def model(self) -> Any:
        """The Keras model. It has this module's weights only inside `computing`."""
        return self._model.value

    def pairs(self) -> list[tuple[Any, Tensor]]:
        """Each weight of the Keras model with its tensor."""
        return [pair for layer in self.children() if isinstance(layer, LayerWeights) for pair in layer.pairs()]

    @contextmanager
    def computing(self) -> Iterator[None]:
        """The context in which the Keras model has this module's weights."""
        pairs = self.pairs()
        with computing_with(pairs, pairs[0][1].device), deriving_anew(self._deriving.value):
            yield

    def forward(self, batch: Any, *more: Any, training: bool | None = None) -> Any:
        """The outputs for one or more inputs."""
        with self.computing():
            inputs = [batch, *more] if more else batch
            return parts.call(self.model, inputs, training=self.training if training is None else training)

    def outputs_and_loss(self, inputs: Any, targets: Any) -> tuple[Any, Tensor]:
        """What ``fit`` computes for a batch; in evaluation mode, what ``evaluate`` does."""
        direct, loss = self._direct.value, None
        with self.computing():
            if direct and direct.takes(inputs):
                outputs = direct.outputs(inputs, training=self.training)
                loss = direct.loss(targets, outputs)
            else:
                outputs = parts.call(self.model, inputs, training=self.training)
            if loss is None:
                loss = parts.compiled_loss(self.model, inputs, targets, outputs, training=self.training)
            return outputs, loss

    @property
    def has_constraints(self) -> bool:
        return any(weight.constraint for weight in self.model.trainable_weights)

    def own_code(self) -> list[Callable[..., Any]]:
        return list(dict.fromkeys(map(parts.code_of, parts.own_parts(self.model))))

    def settings(self) -> str:
        weights = digest_of([weight.value.detach() for weight in self.model.weights]) if self._is_given else ""
        return f"{parts.settings_of(self.model)} {weights}"

    def files(self) -> dict[str, bytes]:
        files = archive.files_of(self.model, self.pairs())
        may_hide_values = archive.MODEL in files and parts.own_parts(self.model)
        if may_hide_values and not self._agrees_with(archive.reloaded(files[archive.MODEL], self.model)):
            terminal.warn([_OTHER_OUTPUTS], always=True)
        return files

    @torch.no_grad()
    def _agrees_with(self, other: Any) -> bool:
        """Whether another Keras model gives the same outputs, as far as one batch shows."""
        if (inputs := self._inputs.value) is None:
            return True
        with seeds.seeded(0):
            ours = tensors_in(self(inputs, training=False))
        with suppress(Exception), seeds.seeded(0), computing_with((), ours[0].device):
            theirs = tensors_in(parts.call(other, inputs, training=False))
            pairs = [(a.float().nan_to_num(), b.float().nan_to_num()) for a, b in zip(ours, theirs, strict=True)]
            return all((a - b).norm() <= _TOLERANCE * a.norm() for a, b in pairs)
        return False
