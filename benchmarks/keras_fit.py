"""One worker beside Keras' own fit, with the same model and batch size, and an evaluation after each epoch.

    python benchmarks/keras_fit.py [--data mnist] [--epochs 2] [--repeats 3]

Both times are those of the whole call. For manyhands, that includes the trial steps, the checkpoints and model.keras.
"""

import argparse
import os
import runpy
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

os.environ |= {"KERAS_BACKEND": "torch", "KERAS_TORCH_DEVICE": "cpu"}

import keras
from keras import layers

import manyhands as mh
from manyhands.utils.terminal.terminal import silenced
from side_by_side import compare

EXAMPLE = runpy.run_path(str(Path(__file__).parents[1] / "examples" / "keras_mnist.py"))
BATCH = 32
"""the default of fit"""


def perceptron() -> keras.Model:
    hidden = [layers.Flatten(), layers.Rescaling(1 / 255), layers.Dense(128, "relu"), layers.BatchNormalization()]
    model = keras.Sequential([keras.Input((28, 28, 1)), *hidden, layers.Dense(10, "softmax")])
    model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def with_manyhands(build: Callable[[], keras.Model], train: tuple, test: tuple, epochs: int) -> None:
    specification = mh.Specification(
        strategy="single", batch_size=BATCH, epochs=epochs, evaluate_early=False, device="cpu"
    )
    with TemporaryDirectory() as folder, silenced():
        mh.train(specification, task=mh.Task(model=build(), train=train, test=test), out=folder)


def with_fit(build: Callable[[], keras.Model], train: tuple, test: tuple, epochs: int) -> None:
    build().fit(*train, batch_size=BATCH, epochs=epochs, validation_data=test, verbose=0)


def seconds(function: Callable[..., None], *arguments: object) -> float:
    start = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - start


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", default="mnist-mini")
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    train, test = EXAMPLE["digits"](options.data)
    ways, few = (with_manyhands, with_fit), tuple(array[:BATCH] for array in train)
    for way in ways:  # the first call imports modules
        way(perceptron, few, few, 1)
    models = {"cnn": EXAMPLE["network"], "perceptron": perceptron}
    for name, build in models.items():
        compare(
            name, *(partial(seconds, way, build, train, test, options.epochs) for way in ways), options.repeats, "s"
        )
