"""Calls the layers and the loss of an ordinary model without Keras' checks, which are much of a small step.

Before each layer, Keras converts the arguments, builds the layer, and looks for masks and scopes. The layers here need
none of that for float32 tensors. They use the same functions of torch, so the results have the same bits.
"""

from contextlib import suppress
from typing import Any, Self

import keras
import torch
from torch import Tensor
from torch.utils._python_dispatch import _get_current_dispatch_mode

from manyhands.plugins.keras import parts
from manyhands.plugins.keras.scope import computing_with
from manyhands.utils import seeds
from manyhands.utils.machine.plain import wants_plain
from manyhands.utils.pytorch.device import CPU

_FOR_EACH_RANK = ("Conv", "MaxPooling", "AveragePooling", "GlobalMaxPooling", "GlobalAveragePooling", "ZeroPadding")
_NAMES = [f"{stem}{rank}D" for stem in _FOR_EACH_RANK for rank in (1, 2, 3)]
_NAMES += ["Dense", "DepthwiseConv2D", "SeparableConv2D", "BatchNormalization", "LayerNormalization", "Dropout"]
_NAMES += ["Activation", "ReLU", "LeakyReLU", "Softmax", "Rescaling", "Flatten", "Reshape", "Add", "Concatenate"]
_PLAIN_LAYERS = {getattr(keras.layers, name) for name in _NAMES}
"""layers that return one tensor, and make no mask"""


class DirectCalls:
    """The layers and the loss of a sequential or functional model with one input and one output."""

    def __init__(self, graph: Any, example: Tensor) -> None:
        self._input, self._output = id(graph.inputs[0]), id(graph.outputs[0])
        self._nodes = parts.nodes_of(graph)
        self._sample_shape = example.shape[1:]
        self._loss: Any = None

    @classmethod
    def of(cls, model: Any, inputs: Any, targets: Any) -> Self | None:
        """Return None unless all layers are plain, and this batch gets the outputs that Keras computes."""
        if wants_plain() or not isinstance(inputs, Tensor):
            return None
        with suppress(Exception):  # the trial steps explain a fault of the model
            graph = parts.graph_of(model)
            if graph is None or not _is_plain(model, graph):
                return None
            direct = cls(graph, inputs)
            with torch.no_grad(), seeds.seeded(0), computing_with((), CPU):
                expected = parts.call(model, inputs, training=True)
            with torch.no_grad(), seeds.seeded(0), computing_with((), CPU):
                if direct.outputs(inputs, training=True).equal(expected):
                    direct._try_loss(model, inputs, targets, expected)
                    return direct
        return None

    def _try_loss(self, model: Any, inputs: Tensor, targets: Any, outputs: Tensor) -> None:
        """Take over the compiled loss too, if it is a plain mean and gives the same value for this batch."""
        with suppress(Exception):
            expected = parts.compiled_loss(model, inputs, targets, outputs, training=True)
            loss = parts.plain_mean_loss(model)
            if loss and _mean_of(loss, targets, outputs).equal(expected):
                self._loss = loss

    def takes(self, inputs: Any) -> bool:
        """Return whether a batch is like the checked one, and nothing watches or changes the calls of Keras."""
        if not isinstance(inputs, Tensor) or inputs.shape[1:] != self._sample_shape:
            return False
        if parts.mask_of(inputs) is not None or torch.is_autocast_enabled(inputs.device.type):
            return False
        is_profiled = _get_current_dispatch_mode() is not None
        return not is_profiled and not any(parts.has_hooks(node.operation) for node in self._nodes)

    def outputs(self, inputs: Tensor, *, training: bool) -> Tensor:
        tensors: dict[int, Tensor] = {self._input: keras.ops.convert_to_tensor(inputs, "float32")}
        for node in self._nodes:
            (argument,), _ = node.arguments.fill_in(tensors)
            tensors[id(node.outputs[0])] = _outputs_of(node.operation, argument, training=training)
        return tensors[self._output]

    def loss(self, targets: Any, outputs: Tensor) -> Tensor | None:
        """Return the compiled loss of some `outputs`, or None if Keras must compute it."""
        return _mean_of(self._loss, targets, outputs) if self._loss and isinstance(targets, Tensor) else None


def _mean_of(loss: Any, targets: Tensor, outputs: Tensor) -> Tensor:
    values = loss.call(targets.to(outputs), outputs)
    return torch.divide(values.sum(), values.new_full((), values.numel()))


def _outputs_of(layer: Any, inputs: Any, *, training: bool) -> Any:
    """The most common layers also skip ``keras.ops``, which works out a type for each product and sum."""
    if type(layer) is keras.layers.Dense:
        outputs = inputs @ _tensor(layer.kernel)
    elif type(layer) is keras.layers.Conv2D and layer.data_format == "channels_last":
        outputs = layer.convolution_op(inputs, layer.kernel)
    else:
        return layer.call(inputs, training=training) if parts.takes_training(layer) else layer.call(inputs)
    return layer.activation(outputs + layer.bias.value if layer.use_bias else outputs)


def _tensor(kernel: Any) -> Any:
    """With LoRA, a kernel is no variable."""
    return kernel if isinstance(kernel, Tensor) else kernel.value


def _is_plain(model: Any, graph: Any) -> bool:
    if len(graph.inputs) != 1 or len(graph.outputs) != 1 or graph.inputs[0].dtype != "float32":
        return False
    nodes = parts.nodes_of(graph)
    if not all(type(node.operation) in _PLAIN_LAYERS for node in nodes):
        return False
    if any(value is not None for node in nodes for value in node.arguments.kwargs.values()):
        return False
    layers = [node.operation for node in nodes]
    if any(len(parts.layers_of(layer)) > 1 for layer in layers):  # an activation can be a layer
        return False
    return all(layer.dtype_policy.name == "float32" and not layer.activity_regularizer for layer in (model, *layers))
