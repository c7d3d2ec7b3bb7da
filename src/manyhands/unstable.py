"""What a cluster of your own needs, besides `manyhands.Cluster`, `manyhands.Backend` and `manyhands.Node`.

These classes are the trainer's own, so any release may change them. ``examples/own_cluster.py`` shows their use.
"""

from manyhands.learner.loss import Contrast, Objective
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.writer import Run, RunWriter

__all__ = ["Contrast", "Experiment", "Objective", "Run", "RunWriter", "Runtime"]
