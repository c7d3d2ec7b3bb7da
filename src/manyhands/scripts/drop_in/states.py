"""The states of the run behind a `DistributedDataParallel`."""

from enum import Enum


class Phase(Enum):
    """How far the run has come. It never leaves `STREAMING`, not even when it ends."""

    WRAPPED = "the script has made no pass with gradients yet"
    WITHOUT_OPTIMIZER = "streaming SGD waits for an optimizer with the model's parameters, and PyTorch works alone"
    AVERAGING = "the model has one set of weights"
    STREAMING = "the model has a `WeightPair`"


class Gradient(Enum):
    """What the model's gradient means while the run streams."""

    OWN = "it belongs to the host's own weights, and the run has counted its step"
    OWN_IN_OPEN_STEP = "the same, but the step ends only after the optimizer's update, so that its message has that"
    APPLIED = "an optimizer has stepped with it"
    UNSYNCED = "it has come past the wrapper or in `no_sync`, so an update changes the weights that the script sees"
