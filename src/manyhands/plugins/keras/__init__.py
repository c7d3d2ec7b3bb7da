"""Trains the models of Keras 3, with its torch backend. Keras itself computes the layers, losses and steps.

Of the plug-ins, it may import `zoo` and `tabular`.
"""

import os

os.environ.setdefault("KERAS_BACKEND", "torch")  # a pool's processes may have started before your program chose it
