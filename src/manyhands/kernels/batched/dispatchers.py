"""How a simulation uses the fast paths: which dispatcher suits a run, and those for the kernels of a processor."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeGuard, TypeVar

from torch import Tensor

from manyhands.clusters.simulated.executors.dispatch import GROUPS_PER_THREAD, Dispatcher, Submit, deal
from manyhands.clusters.simulated.executors.queued import QueuedSteps
from manyhands.kernels.addresses import TensorForm, has_form
from manyhands.kernels.batched.cohorts import cohort_dispatcher
from manyhands.kernels.choice import has_large_batches
from manyhands.kernels.dense.mode import SafeThreads
from manyhands.kernels.images import updates
from manyhands.kernels.learners import TeamLearner, VectorLearner, WinogradLearner, takes_tokens
from manyhands.kernels.native import Descent
from manyhands.kernels.openmp import dismiss_idle_threads
from manyhands.kernels.team import Team
from manyhands.learner.learner import Learner
from manyhands.nodes.node import Node
from manyhands.optim.optimizers import SGD, FromTask, Optimizer
from manyhands.trainer.runtime import Runtime
from manyhands.utils.machine.cores import free_cores
from manyhands.utils.machine.machine_memory import keep_heaps_of_threads
from manyhands.utils.pytorch.forks import is_fork
from manyhands.utils.pytorch.tensors import without_gradient

T = TypeVar("T")

LEAST_WORK = 2**24
"""samples times weights for which it pays to use another core, with native kernels; PyTorch takes longer"""
LEAST_NUMBERS = 2**17
"""in a vector, for which it pays to let PyTorch use several threads"""


def fast_dispatcher(runtime: Runtime, kind: str, cores: int) -> Dispatcher:
    """Return a new dispatcher for cohorts, or for native, Winograd, dense or compiled kernels."""
    if kind == "cohorts":
        return cohort_dispatcher(runtime)
    experiment, specification = runtime.experiment, runtime.experiment.specification
    match runtime.hardware.kernels.name:
        case "native":
            cores_each = cores // specification.strategy.cohort_size(specification.size) if kind == "threads" else 1
            if cores_each > 1 and takes_tokens(experiment.task) and has_large_batches(experiment):
                return TransformerDispatcher(cores, specification.size, shares_cores=True, most=cores_each)
            return NativeDispatcher(has_one_core=cores == 1 and kind == "threads")
        case "compiled":
            return VectorDispatcher()
        case "winograd" | "dense":
            return TeamDispatcher(cores, specification.size, shares_cores=kind == "threads", most=cores)
    return Dispatcher()


class VectorDispatcher(Dispatcher):
    """For kernels that do not run the model's code, and so would not notice if it changed."""

    checks_kernels = True

    def check_kernels(self, learner: Learner) -> None:
        assert isinstance(learner, VectorLearner)
        learner.check_again()


class NativeDispatcher(VectorDispatcher):
    """Keeps clients with little work in one thread: native kernels are done before another thread has started."""

    def __init__(self, *, has_one_core: bool) -> None:
        self.computes_in_caller = has_one_core

    def group(self, clients: Sequence[QueuedSteps], threads: int) -> list[Sequence[QueuedSteps]]:
        worthwhile = max(1, sum(client.work for client in clients) // LEAST_WORK)
        return deal(clients, min(worthwhile, len(clients), GROUPS_PER_THREAD * threads))


class TeamDispatcher(Dispatcher):
    """Shares the free cores evenly among the learners that are computing. No result depends on their number.

    ``shares_cores``: False if other processes compute, each on one core.
    ``most``: the most cores for one learner.
    """

    def __init__(self, cores: int, workers: int, *, shares_cores: bool, most: int) -> None:
        self._cores, self._most = cores, most
        self._busy: set[Learner] = set()
        self.shares_cores = shares_cores
        self.descends = workers == 1  # with more workers, a step would wait for their gradients
        self.takes_all_cores = shares_cores and workers == 1
        self.computes_in_caller = self.takes_all_cores and not is_fork()

    def attach(self, learner: Learner, pool_learners: Sequence[Learner]) -> None:
        if self.computes_in_caller:
            _team_of(learner).threads = self._free_cores
        if self.shares_cores:
            for pool_learner in pool_learners:
                _team_of(pool_learner).threads = self._share_of_cores

    def _free_cores(self) -> int:
        return min(self._cores, free_cores())

    def _share_of_cores(self) -> int:
        return min(self._most, max(1, self._free_cores() // len(self._busy)))

    @contextmanager
    def in_use(self) -> Iterator[None]:
        if self.shares_cores:
            keep_heaps_of_threads()
            dismiss_idle_threads()
        yield

    def run(self, compute: Callable[[Learner], T], learner: Learner) -> T:
        self._busy.add(learner)
        result = compute(learner)
        self._busy.discard(learner)
        return result

    def descend(self, node: Node, gradient: Tensor, lr: float, step: Callable[[], None], submit: Submit) -> None:
        def compute(learner: Learner) -> None:
            if isinstance(learner, WinogradLearner) and _has_kernel(optimizer := node.optimizer, node, gradient):
                updates.descend(learner.team, optimizer, node.parameters, gradient, node.storage.optimizer_state, lr)
            elif _has_long_vectors(node):
                with SafeThreads(_team_of(learner)):
                    step()
            else:
                step()

        submit(compute).result()


class TransformerDispatcher(TeamDispatcher, VectorDispatcher):
    """For the native kernels of transformers, if there are several cores for each worker.

    A gradient keeps its threads until it is done, so it gets only those that the other workers will not need.
    """


def _has_kernel(optimizer: Optimizer, node: Node, gradient: Tensor) -> TypeGuard[SGD]:
    """Whether `updates.descend` can take this step. It rounds differently from PyTorch."""
    weights, state = node.parameters, node.storage.optimizer_state
    if not Descent.takes(optimizer) or (optimizer.momentum and not state):
        return False
    if not all(has_form(vector, TensorForm(len(weights))) for vector in (weights, gradient, *state.values())):
        return False
    return node.setup.uses_all or not any(without_gradient(gradient, node.layout.pieces(node.storage.shard)))


def _has_long_vectors(node: Node) -> bool:
    """Whether the node's optimizer computes with so many numbers at a time that threads pay."""
    vectors = len(node.layout.shapes) if node.optimizer.layerwise or isinstance(node.optimizer, FromTask) else 1
    return node.layout.parameters >= LEAST_NUMBERS * vectors


def _team_of(learner: Learner) -> Team:
    assert isinstance(learner, TeamLearner)
    return learner.team
