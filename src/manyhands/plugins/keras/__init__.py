"""Trains the models of Keras 3, with its torch backend. Keras itself computes the layers, losses and steps."""

import os

os.environ.setdefault("KERAS_BACKEND", "torch")  # a pool's processes may have started before your program chose it
