"""The executor ``cohorts`` of a simulation, which computes several workers in one call."""

import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from math import ceil

from torch import Tensor

from manyhands.clusters.simulated.executors.dispatch import Dispatcher, Submit, deal
from manyhands.clusters.simulated.executors.executor import LARGE
from manyhands.clusters.simulated.executors.queued import QueuedSteps
from manyhands.kernels.batched.many_clients import ManyClients, check_clients
from manyhands.kernels.batched.many_workers import MOST_WORKERS, ManyWorkers, plain_attention
from manyhands.kernels.choice import check_pure_step
from manyhands.kernels.gate import Request, admit, check_features, probe
from manyhands.learner.fallback import Unsupported, fall_back, trying
from manyhands.learner.learner import ClientSteps, Learner
from manyhands.nodes.node import Node
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.sampler import Batch
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.runtime import Runtime
from manyhands.utils.pytorch.device import torch_threads


def why_no_cohorts(runtime: Runtime) -> str:
    """Why a GPU cannot compute several clients at once; empty if it can. A processor finds out when the run starts."""
    experiment = runtime.experiment
    if runtime.device.type == "cpu":
        return ""
    if experiment.has_own_update:
        return "your own code takes the steps"
    if runtime.hardware.precision.name == "fp16":
        return "each client has its own loss scale"
    try:
        check_clients(experiment.task, experiment.loss, experiment.specification.chosen_optimizer)
        if experiment.specification.cluster.require(Simulated).executor == "auto":  # otherwise a line will say so
            check_features(ManyClients, experiment.task.traits)
    except Unsupported as reason:
        return str(reason)
    return ""


def cohort_dispatcher(runtime: Runtime) -> Dispatcher:
    """The dispatcher for the run's device. If a processor cannot compute workers together, a line says why."""
    if runtime.device.type != "cpu":
        return ManyClientsDispatcher(ManyClients)
    try:
        _admit_many_workers(runtime)
    except Unsupported as error:
        runtime.fallbacks.executor = fall_back("workers are computed one after another", error)
        return Dispatcher()
    return ManyWorkersDispatcher()


@trying()
def _admit_many_workers(runtime: Runtime) -> None:
    """Raise Unsupported unless a processor can compute several workers at once, and gains from it."""
    experiment, specification = runtime.experiment, runtime.experiment.specification
    check_pure_step(experiment, runtime.hardware.precision)
    check_features(ManyWorkers, experiment.task.traits)
    if specification.strategy.cohort_size(specification.size) == 1:
        raise Unsupported("only one worker computes at a time")
    if 4 * experiment.layout.parameters >= LARGE:
        raise Unsupported("the model is too large to gain from it")
    if specification.accumulate > 1:
        raise Unsupported("--accumulate splits the batches")
    learner = runtime.make_learner()
    with torch_threads(1), plain_attention(), warnings.catch_warnings():
        warnings.filterwarnings("error", "There is a performance drop")
        admit(ManyWorkers(learner), learner, [probe(learner, specification.batch_size, number) for number in range(3)])


class CohortDispatcher[P: (ManyClients, ManyWorkers)](Dispatcher):
    """Gives each learner a path of this ``kind``, which computes several workers in one call."""

    def __init__(self, kind: Callable[[Learner], P]) -> None:
        self._kind: Callable[[Learner], P] = kind
        self._paths: dict[Learner, P] = {}

    def attach(self, learner: Learner, pool_learners: Sequence[Learner]) -> None:
        self._paths = {owner: self._kind(owner) for owner in (learner, *pool_learners)}

    def train_many(
        self, learner: Learner, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> list[list[float]]:
        return self._paths[learner].train_many(clients, optimizer, mask)


class ManyClientsDispatcher(CohortDispatcher[ManyClients]):
    """Gives a GPU the local steps of all waiting clients at once."""

    def group(self, clients: Sequence[QueuedSteps], threads: int) -> list[Sequence[QueuedSteps]]:
        return [clients] if clients else []


@dataclass(eq=False, slots=True)
class JointGradient:
    """A gradient that starts, together with all others that are waiting, when the first of them is needed."""

    request: Request
    start_all: Callable[[], None]
    group: "Future[list[tuple[Tensor, Tensor]]] | None" = None
    """the gradients that are computed in one call, once they have started"""
    place: int = 0
    """this gradient's index in its group"""

    @property
    def rank(self) -> int:
        return self.request[2]

    def result(self) -> tuple[Tensor, Tensor]:
        if self.group is None:
            self.start_all()
        assert self.group is not None
        return self.group.result()[self.place]


class ManyWorkersDispatcher(CohortDispatcher[ManyWorkers]):
    """Gives each core of a processor the gradients or local steps of a few workers at once.

    The last bits of a gradient depend on its group. So the groups never depend on the number of threads.
    """

    def __init__(self) -> None:
        super().__init__(ManyWorkers)
        self._waiting: list[JointGradient] = []

    def in_use(self) -> AbstractContextManager[None]:
        return plain_attention()

    def queue_gradient(self, node: Node, batch: Batch, submit: Submit) -> JointGradient:
        gradient = JointGradient((node.weights, batch, node.rank), partial(self._start_waiting, submit))
        self._waiting.append(gradient)
        return gradient

    def forget_gradients(self) -> None:
        self._waiting = []

    def _start_waiting(self, submit: Submit) -> None:
        waiting, self._waiting = sorted(self._waiting, key=lambda gradient: gradient.rank), []
        for group in _groups(waiting):
            future = submit(partial(self._gradients, [gradient.request for gradient in group]))
            for place, gradient in enumerate(group):
                gradient.group, gradient.place = future, place

    def _gradients(self, requests: Sequence[Request], learner: Learner) -> list[tuple[Tensor, Tensor]]:
        return self._paths[learner].gradients(requests)

    def group(self, clients: Sequence[QueuedSteps], threads: int) -> list[Sequence[QueuedSteps]]:
        return _groups(clients)


def _groups[T](workers: Sequence[T]) -> list[Sequence[T]]:
    """Divide workers into as few groups of about the same size as `ManyWorkers` allows."""
    return deal(workers, ceil(len(workers) / MOST_WORKERS))
