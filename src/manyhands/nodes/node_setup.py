"""What the options of a run mean for one node."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.learner.mesh import Axis, Ranks
from manyhands.learner.parallel.synced_gradient import SyncedGradient
from manyhands.nodes.faults import Fault
from manyhands.nodes.guards.duties import Duties
from manyhands.utils.errors import RunError


@dataclass(eq=False, kw_only=True)
class NodeSetup:
    """The facts about a run that a node needs for computing. The trainer fills them in."""

    samples_per_worker: Sequence[int]
    groups: Mapping[Axis, Ranks] = field(default_factory=dict)
    """the workers along each axis of the mesh, the node included; empty if the node has the whole model"""
    accumulated: int = 1
    """the number of batches whose gradients are accumulated for one step"""
    decay_mask: Tensor | None = None
    """the parameters that weight decay applies to; None if the optimizer does not ask"""
    uses_all: bool = True
    """whether every step gives all parameters a gradient; otherwise the optimizer skips those without one"""
    may_leave_unused: bool = False
    """whether the strategy compresses gradients, in which no worker may have used some parameter"""
    own_update: Literal["", "task", "strategy"] = ""
    """whose code takes the steps of `Node.learn` and `Node.train`, if any"""
    synced: SyncedGradient | None = None
    """what computes the gradients if the model has SyncBatchNorm"""
    tester: Learner | None = None
    """the learner for `Node.loss` and `Node.model`; None unless the node has the whole model of a task"""
    faults: tuple[Fault, ...] = ()
    """what the node does wrong on purpose"""
    has_secret_noise: bool = False
    """whether the cohorts and the noise of differential privacy must not follow from the seed"""
    has_own_code: bool = False
    """whether the strategy is not built in"""
    duties: Duties | None = None
    """what such a strategy must do at the node because of the run's options, if anything"""

    @property
    def everybody(self) -> int:
        """The world size without servers: the number of workers, including those that have crashed."""
        return len(self.samples_per_worker)

    def tester_for(self, call: str) -> Learner:
        """Return the `tester`. If there is none, raise RunError for the node's method ``call``."""
        if self.tester is None:
            raise RunError(
                f"node.{call} needs the whole model of a task, so it works neither in scripts nor with --mesh"
            )
        return self.tester
