"""Ordinary Keras models skip the checks of Keras' own calls, and keep their bits."""

import importlib

import numpy as np
import pytest
import torch

from manyhands import Task, train
from manyhands.tasks.keras_models import AdaptedModel
from own_loop import specify

pytestmark = pytest.mark.slow

RANDOM = np.random.default_rng(0)
IMAGES, CLASSES = RANDOM.integers(256, size=(13, 8, 8, 2), dtype=np.uint8), RANDOM.integers(3, size=13)
SPARSE = "sparse_categorical_crossentropy"


def network(keras, middle=lambda x: x, loss=SPARSE, **options):
    layers, images = keras.layers, keras.Input((8, 8, 2))
    x = layers.Conv2D(4, 3, activation="relu")(layers.Rescaling(1 / 255)(images))
    x = layers.Add()([x, layers.BatchNormalization()(layers.Conv2D(4, 3, padding="same", use_bias=False)(x))])
    x = layers.Dropout(0.3)(layers.Flatten()(layers.MaxPooling2D()(x)))
    model = keras.Model(images, layers.Dense(3, "softmax")(middle(x)))
    model.compile("adam", loss, metrics=["accuracy"], **options)
    return model


def variants(keras):
    """By name: the options of a network, and whether its layers and its loss are called directly."""
    layers, losses = keras.layers, keras.losses
    return {
        "plain": ({}, True, True),
        "regulariser": ({"middle": layers.Dense(5, kernel_regularizer="l2")}, True, False),
        "sum": ({"loss": losses.SparseCategoricalCrossentropy(reduction="sum")}, True, False),
        "ignored class": ({"loss": losses.SparseCategoricalCrossentropy(ignore_class=7)}, True, False),
        "loss weight": ({"loss_weights": 2.0}, True, False),
        "activity": ({"middle": layers.Dense(5, activity_regularizer="l2")}, False, False),
        "always drops": ({"middle": lambda x: layers.Dropout(0.5)(x, training=True)}, False, False),
        "mixed": ({"middle": layers.Dense(5, dtype="mixed_bfloat16")}, False, False),
        "layer as activation": ({"middle": layers.Dense(5, layers.PReLU())}, False, False),
        "operation": ({"middle": lambda x: 2 * x}, False, False),
    }


def module_of(model) -> AdaptedModel:
    adapt = importlib.import_module("manyhands.plugins.keras.task").adapt
    return adapt(Task(model=model, train=(IMAGES, CLASSES), test=(IMAGES, CLASSES)), model)[1]


def step_of(module, training):
    torch.manual_seed(0)
    outputs, loss = module.train(training).outputs_and_loss(torch.from_numpy(IMAGES), torch.from_numpy(CLASSES))
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    return outputs, loss, torch.autograd.grad(loss, trained), list(module.buffers())


def test_only_what_needs_no_checks_skips_them_and_all_keep_their_bits(keras, monkeypatch):
    parts, calls = importlib.import_module("manyhands.plugins.keras.parts"), []

    def noting(name, function):
        return lambda *arguments, **options: calls.append(name) or function(*arguments, **options)

    for name in ("call", "compiled_loss"):
        monkeypatch.setattr(parts, name, noting(name, getattr(parts, name)))
    for name, (options, has_direct_layers, has_direct_loss) in variants(keras).items():
        model = network(keras, **options)
        module = module_of(model)
        with monkeypatch.context() as patch:
            patch.setenv("MANYHANDS_PLAIN", "1")
            plain = module_of(model)
        for training in (True, False):
            calls.clear()
            step = step_of(module, training)
            assert ("call" not in calls, "compiled_loss" not in calls) == (has_direct_layers, has_direct_loss), name
            torch.testing.assert_close(step, step_of(plain, training), rtol=0, atol=0)


def test_hooks_and_autocast_get_the_calls_of_keras(keras):
    model = network(keras)
    module, seen = module_of(model), []
    with module.dense_0.register_forward_hook(lambda layer, inputs, outputs: seen.append(outputs)):
        assert step_of(module, training=False)[0] is seen[0]
    with torch.autocast("cpu", torch.bfloat16):
        assert step_of(module, training=False)[0].equal(model(IMAGES))


def test_a_run_has_the_weights_and_the_simulated_time_of_the_plain_path(keras, monkeypatch, tmp_path):
    task = Task(model=network(keras), train=(IMAGES, CLASSES), test=(IMAGES, CLASSES))
    direct = train(specify(), task=task, out=tmp_path / "direct")
    monkeypatch.setenv("MANYHANDS_PLAIN", "1")
    plain = train(specify(), task=task, out=tmp_path / "plain")
    assert direct.history[-1]["seconds"] == plain.history[-1]["seconds"]
    weights = [keras.saving.load_model(run / "model.keras").get_weights() for run in (direct, plain)]
    torch.testing.assert_close(*weights, rtol=0, atol=0)
