"""What a run saves of a Keras model computes what the run has reported, for each layer of Keras that has a state."""

import inspect
from contextlib import suppress

import numpy as np
import pytest
import torch

from manyhands import Task, load_model, train
from manyhands.tasks.keras_models import adapt
from manyhands.utils import seeds
from own_loop import specify

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::UserWarning"),
]

SHAPES = [(4, 4, 3), (16, 3), (48,), (2, 2, 4, 3), (2, 2, 2, 2, 3), (48, 1)]
"""of one sample, which has 48 numbers"""
WITHOUT_STATE = {
    *("InputLayer", "Layer", "Wrapper", "Lambda", "Cropping3D", "MaxNumBoundingBoxes", "Dot", "Permute", "Reshape"),
    *("CategoryEncoding", "Hashing", "HashedCrossing", "MelSpectrogram"),
}
"""layers that need other arguments or inputs than the test gives them"""
NEED_OTHER_LIBRARIES = {"TFSMLayer", "FlaxLayer", "JaxLayer", "IntegerLookup", "StringLookup", "TextVectorization"}
REFUSED = {"TorchModuleWrapper"}


def arguments_of(kind, layers):
    """Small values for the arguments that a class needs, by their names."""
    sizes = ["units", "filters", "num_heads", "key_dim", "head_dim", "output_dim", "height", "width", "n", "pool_size"]
    values = dict.fromkeys([*sizes, "num_query_heads", "num_key_value_heads", "kernel_size", "output_size"], 2)
    values |= dict.fromkeys(["rate", "stddev", "factor", "height_factor", "width_factor", "scale"], 0.5)
    values |= {"input_dim": 4, "activation": "tanh", "equation": "ab,bc->ac", "output_shape": 2}
    values |= {"layer": layers.Dense(2), "cell": layers.GRUCell(2), "layers": [layers.RandomFlip()]}
    special = {
        "Attention": {"use_scale": True},
        "Bidirectional": {"layer": layers.LSTM(2)},
        "Discretization": {"num_bins": 3},
        "GroupNormalization": {"groups": 1},
        "RandomCrop": {"height": 4, "width": 4},  # in evaluations, it does not crop
        "RandomPosterization": {"factor": 4},
        "StackedRNNCells": {"cells": [layers.GRUCell(2), layers.LSTMCell(2)]},
        "STFTSpectrogram": {"frame_length": 8, "frame_step": 8},
    }
    parameters = inspect.signature(kind.__init__).parameters.values()
    needed = [one.name for one in parameters if one.default is one.empty and one.name in values]
    return {name: values[name] for name in needed} | special.get(kind.__name__, {})


def applied(kind, keras, rows, data):
    """A layer of this kind and its outputs for the first form of inputs that it takes; None if it takes none."""
    for shape in SHAPES:
        for form in (lambda x: (x,), lambda x: (x, x), lambda x: ([x, x],)):
            with suppress(Exception):
                layer = kind(**arguments_of(kind, keras.layers))
                if hasattr(layer, "state_size") and not isinstance(layer, keras.layers.RNN):
                    layer = keras.layers.RNN(layer)
                samples = torch.tensor(data).view(-1, *shape)
                if hasattr(layer, "update_state"):  # its adapt needs TensorFlow
                    layer.update_state(data)
                    layer.finalize_state()
                elif hasattr(layer, "adapt"):
                    layer.adapt(samples.numpy())
                layer(*form(samples[:2]))
                return layer, layer(*form(keras.layers.Reshape(shape)(rows)))
    return None


def with_all_layers(keras, data):
    """A model with one output for each layer that has a state, by its name."""
    rows, outputs, untried = keras.Input((48,)), {}, []
    kinds = {kind for kind in vars(keras.layers).values() if isinstance(kind, type) and issubclass(kind, keras.Layer)}
    for kind in sorted(kinds, key=lambda kind: kind.__name__):
        if kind.__name__ in WITHOUT_STATE | NEED_OTHER_LIBRARIES | REFUSED:
            continue
        with seeds.seeded(0):
            found = applied(kind, keras, rows, data)
        if not found:
            untried.append(kind.__name__)
            continue
        layer, output = found
        if layer.variables or hasattr(layer, "adapt"):
            outputs[kind.__name__] = keras.layers.Flatten()(keras.ops.cast(output, "float32"))
    assert not untried, "give these layers their arguments, or say above why they need no test"
    model = keras.Model(rows, keras.layers.Concatenate()(list(outputs.values())))
    return model, {name: output.shape[1] for name, output in outputs.items()}


def test_each_layer_computes_with_the_weights_that_a_run_loads_and_saves(keras, tmp_path):
    """Training a model with so many layers would take minutes, so the test changes the weights itself."""
    rows = np.random.default_rng(0).uniform(0, 3, (4, 48)).astype("float32")
    model, widths = with_all_layers(keras, rows)
    assert {"Normalization", "Discretization", "SpectralNormalization", "LSTMCell", "RandomFlip"} <= widths.keys()
    before, (_, module) = model(rows, training=False), adapt(Task(model=model), model)
    others = {name: (1.5 * weight + 0.25).to(weight.dtype) for name, weight in module.state_dict().items()}
    module.load_state_dict(others)
    (file := tmp_path / "model.keras").write_bytes(module.files()[file.name])

    def differing(*outputs):
        by_layer = (output.split(list(widths.values()), dim=1) for output in outputs)
        return [name for name, one, other in zip(widths, *by_layer, strict=True) if not one.allclose(other)]

    assert not differing(module.eval()(rows), keras.saving.load_model(file)(rows, training=False))
    assert not differing(model(rows, training=False), before)


def test_pretrained_and_load_model_replace_the_statistics_of_a_normalization(keras, tmp_path):
    def task_around(mean):
        rows = np.random.default_rng(0).normal(mean, 1, (16, 2)).astype("float32")
        model = keras.Sequential([keras.Input((2,)), scaling := keras.layers.Normalization(), keras.layers.Dense(1)])
        scaling.adapt(rows)
        model.compile("sgd", "mse")
        return Task(model=model, train=(rows, rows[:, :1]), test=(rows, rows[:, :1]))

    first, task = train(specify(), task=task_around(0), out=tmp_path / "first"), task_around(2)
    run = train(specify(pretrained=first), task=task, out=tmp_path / "second")
    saved, (inputs, targets) = keras.saving.load_model(run / "model.keras"), task.test.example(16)
    assert run.history[-1]["test_loss"] == pytest.approx(saved.evaluate(inputs, targets, verbose=0), rel=1e-5)
    torch.testing.assert_close(load_model(run, task=task_around(5)).module(inputs), saved(inputs))


def test_a_layer_of_the_user_that_hides_a_derived_value_gets_a_warning(keras, tmp_path, capsys):
    class Cached(keras.Layer):
        def build(self, shape):
            self.shift = self.add_weight(shape=(), initializer="zeros", trainable=False)
            self.doubled = torch.zeros(())

        def load_own_variables(self, store):
            super().load_own_variables(store)
            self.doubled = 2 * self.shift.value

        def call(self, x):
            return x + self.doubled

    class Derived(Cached):
        def finalize_state(self):
            self.doubled = 2 * self.shift.value

    for kind, is_warned in {Cached: True, Derived: False}.items():
        model = keras.Sequential([keras.Input((2,)), layer := kind(), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
        layer.shift.assign(1.0)
        data = torch.ones(8, 2), torch.ones(8, 1)
        train(specify(epochs=1), task=Task(model=model, train=data, test=data), out=tmp_path / kind.__name__)
        assert ("gives other outputs" in capsys.readouterr().err) == is_warned
