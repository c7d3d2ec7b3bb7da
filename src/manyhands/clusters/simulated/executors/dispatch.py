"""How an executor hands its work to learners.

With eager PyTorch, each computation is for one worker and takes one core: that is `Dispatcher`. Faster kernels compute
several workers in one call, or one worker on several cores. The kernels have subclasses for that.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from pkgutil import resolve_name
from typing import Any, TypeVar

from torch import Tensor

from manyhands.clusters.simulated.executors.queued import QueuedSteps
from manyhands.clusters.simulated.local_steps import Pending
from manyhands.learner.learner import ClientSteps, Learner
from manyhands.nodes.node import Node
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.sampler import Batch
from manyhands.trainer.runtime import Runtime

T = TypeVar("T")

Submit = Callable[[Callable[[Learner], Any]], Future[Any]]
"""starts a computation in a thread, which calls it with its own learner"""

FAST_DISPATCHER = "manyhands.kernels.batched.dispatchers:fast_dispatcher"
"""the function of the kernels that `dispatcher_for` calls"""
GROUPS_PER_THREAD = 4
"""a thread gets several groups of clients, so that all threads finish at about the same time"""


class Dispatcher:
    """Gives each worker's computation to one learner, which computes it on one core."""

    # ---- the cores

    shares_cores = False
    """whether a computation in the pool also takes the cores of idle threads"""
    takes_all_cores = False
    """whether one computation keeps all cores busy, so that the pool needs only one thread"""
    computes_in_caller = False
    """whether the thread that asks for a computation should compute it, and not the pool"""

    def attach(self, learner: Learner, pool_learners: Sequence[Learner]) -> None:
        """Prepare the learner of the calling thread, and those of the pool, before anything is computed."""

    def in_use(self) -> AbstractContextManager[None]:
        """The context in which the executor computes."""
        return nullcontext()

    def run(self, compute: Callable[[Learner], T], learner: Learner) -> T:
        """Carry out a computation in this thread, which owns the learner."""
        return compute(learner)

    # ---- several workers in one call

    def queue_gradient(self, node: Node, batch: Batch, submit: Submit) -> Pending[tuple[Tensor, Tensor]] | None:
        """Queue a gradient to compute it together with others; None if each is computed by itself."""
        return None

    def forget_gradients(self) -> None:
        """Drop the queued gradients that have not started."""

    def group(self, clients: Sequence[QueuedSteps], threads: int) -> list[Sequence[QueuedSteps]]:
        """Divide clients, sorted by falling work, into the groups that `train_many` gets."""
        return deal(clients, min(len(clients), GROUPS_PER_THREAD * threads))

    def train_many(
        self, learner: Learner, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> list[list[float]]:
        """Take the local steps of a group of clients, which changes their weights; returns the losses of each."""
        return learner.train_many(clients, optimizer, mask)

    # ---- the kernels

    descends = False
    """whether it pays to call `descend`"""
    checks_kernels = False
    """whether the kernels need `check_kernels` during a run"""

    def descend(self, node: Node, gradient: Tensor, lr: float, step: Callable[[], None], submit: Submit) -> None:
        """Take a step of a node's optimizer, perhaps on several cores. ``step`` takes it with PyTorch."""
        step()

    def check_kernels(self, learner: Learner) -> None:
        """Leave the rest of the run to PyTorch if the kernels no longer compute what the model does."""


def dispatcher_for(runtime: Runtime, kind: str, cores: int) -> Dispatcher:
    """A new dispatcher for an executor of this kind. It comes from the kernels only if the run needs that."""
    if runtime.hardware.kernels.name == "torch" and kind != "cohorts":
        return Dispatcher()
    dispatcher: Dispatcher = resolve_name(FAST_DISPATCHER)(runtime, kind, cores)
    return dispatcher


def deal[T](items: Sequence[T], groups: int) -> list[Sequence[T]]:
    """Deal items into so many groups, like cards."""
    return [items[start::groups] for start in range(groups)]
