"""What a process holds of the model, and how it gets the weights of the run for an evaluation."""

from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.exchanges import add_up
from manyhands.clusters.processes.node import ProcessNode
from manyhands.learner.parallel.empty_weights import absent
from manyhands.learner.parallel.plan import ParallelPlan
from manyhands.strategies.all_reduce import AllReduce
from manyhands.strategies.pipeline import Pipeline
from manyhands.strategies.single import Single
from manyhands.strategies.tensor_parallel import TensorParallel
from manyhands.strategies.zero import Zero
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.runtime import Runtime
from manyhands.utils.pytorch.paging import WINDOW, Scratch, windows
from manyhands.utils.pytorch.spill import release_pages

FORGETFUL = (AllReduce, Pipeline, Single, TensorParallel, Zero)
"""strategies that never read `Node.initial_weights`; their subclasses may"""


@dataclass(eq=False)
class Holding:
    """What a process holds of the model if its node has all weights.

    ``group``: the coordinators, if there are several.
    """

    runtime: Runtime
    node: ProcessNode
    group: dist.ProcessGroup | None

    def __post_init__(self) -> None:
        self._scratch = Scratch()

    def drop_initial_weights(self) -> None:
        """Before the training: free the copies of the model that it does not need."""
        node, learner = self.node, self.node.learner
        if type(self.runtime.experiment.specification.strategy) in FORGETFUL:
            learner.initial_weights = node.weights  # it needs some weights to weigh a batch
            learner.knows_initial_weights = False
            node.initial_weights = absent(node.weights)
            learner.bind(node.weights)

    def drop_gradient(self) -> None:
        """Make room for an evaluation."""
        self.node.reused.clear()
        self.node.reused_parts.clear()
        self.node.learner.state.stop_collecting()
        if self.node.ddp:
            self.node.ddp.gradient = None

    def assemble(self, *, wanted: bool = True) -> tuple[Tensor, float]:
        """The weights of the run, if they are ``wanted`` here, and the squared distance of this node's from them.

        All coordinators call this together.
        """
        shared = self.node.storage.shared_weights
        weights = self.runtime.contribution(self.node) if shared is None else shared.clone()
        if self.group and shared is None:
            add_up(weights, self.group)
        return weights, self.runtime.squared_distance(self.node, weights)

    def drop_assembled(self) -> None:
        """After an evaluation."""
        self.node.learner.bind(self.node.weights)

    def snapshot(self) -> Tensor:
        """What the node keeps of its weights to have them evaluated later."""
        if (shared := self.node.storage.shared_weights) is not None:
            return self._scratch.copy(shared)
        is_sharded = traits_of(self.runtime.experiment.specification.strategy).sharded
        return self._scratch.copy(self.runtime.contribution(self.node) if is_sharded else self.node.weights)

    def contribution(self, snapshot: Tensor) -> Tensor | None:
        """What it adds to the weights of the run at that time. All coordinators call this together."""
        if self.node.storage.shared_weights is not None:
            return snapshot if self.node.rank == self.node.coordinators[0] else None
        if not traits_of(self.runtime.experiment.specification.strategy).sharded:
            for (piece,) in windows(snapshot):
                piece /= len(self.node.coordinators)
        return snapshot


@dataclass(eq=False)
class DividedHolding(Holding):
    """What a process holds of a divided model. The weights of the run go to a file, one window at a time."""

    parallel_plan: ParallelPlan

    def drop_initial_weights(self) -> None:
        node, learner = self.node, self.node.learner
        if type(self.runtime.experiment.specification.strategy) in FORGETFUL:
            node.initial_weights = absent(node.weights)
        learner.initial_weights, learner.knows_initial_weights = absent(learner.initial_weights), False
        self.drop_assembled()

    def assemble(self, *, wanted: bool = True) -> tuple[Tensor, float]:
        return self._mean(self.node.weights, wanted)

    def _mean(self, own: Tensor, wanted: bool) -> tuple[Tensor, float]:
        places, size, distance = self.parallel_plan.places(self.node.rank), self.parallel_plan.size, 0.0
        weights = self._scratch.zeros([size if wanted else 0], own.dtype)
        for start in range(0, size, WINDOW):
            zeros = torch.zeros(min(WINDOW, size - start), dtype=torch.float32, device="cpu")
            window = places.contribute(own, zeros, start)
            if self.group:
                add_up(window, self.group)
            distance += self.parallel_plan.squared_distance(self.node.rank, own, window, start)
            if wanted:
                weights[start : start + WINDOW] = window
                release_pages()
        return weights.to(self.node.learner.home), distance

    def drop_assembled(self) -> None:
        self.node.learner.state.release()

    def contribution(self, snapshot: Tensor) -> Tensor | None:
        leads = self.node.rank == self.node.coordinators[0]
        weights, _ = self._mean(snapshot, wanted=leads)
        return weights if leads else None


def holding_of(runtime: Runtime, node: ProcessNode) -> Holding:
    group, parallel_plan = node.links.groups[node.coordinators], runtime.experiment.placement.parallel_plan
    return DividedHolding(runtime, node, group, parallel_plan) if parallel_plan else Holding(runtime, node, group)
