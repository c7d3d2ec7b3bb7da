"""Computes gradients and local steps for simulated nodes, on all cores.

Local steps start only when their first result is needed. Results are needed in the order of virtual time, so by then
most clients of a round are waiting, and are shared out among the cores. The gradients of a large model also start
only shortly before they are needed, so that there are no more of them than threads. This changes no result.
"""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import partial
from pkgutil import resolve_name
from typing import Any, TypeVar
from weakref import WeakSet

import torch
from torch import Tensor

from manyhands.clusters.simulated.executors.dispatch import dispatcher_for
from manyhands.clusters.simulated.executors.helpers import Helper, HelperPool, LearnerProxy
from manyhands.clusters.simulated.executors.queued import QueuedGradient, QueuedSteps
from manyhands.clusters.simulated.local_steps import Pending
from manyhands.clusters.simulated.node import SimulatedNode
from manyhands.clusters.simulated.sharing import may_change_weights
from manyhands.learner.counting import not_counting
from manyhands.learner.inspection.models import SMALL
from manyhands.learner.learner import ClientSteps, Learner
from manyhands.learner.loss import PLAIN, Contrast, Objective
from manyhands.nodes.message import Tensors
from manyhands.nodes.node import Node
from manyhands.tasks.keras_models import AdaptedModel
from manyhands.tasks.rollouts import Actor
from manyhands.tasks.sampler import Batch
from manyhands.trainer.runtime import Runtime
from manyhands.utils.machine.cores import available_cores
from manyhands.utils.machine.machine_memory import keep_freed_memory, return_freed_memory
from manyhands.utils.pytorch.defaults import with_default_device
from manyhands.utils.pytorch.device import allows_threads, torch_threads
from manyhands.utils.pytorch.spill import NO_SPILL, Spill, release_pages
from manyhands.utils.pytorch.tensors import same_bits

T = TypeVar("T")

RAY_POOL = "manyhands.plugins.ray.helpers:RayCluster"
"""the `HelperPool` of Ray's plug-in"""
PREPARED_BYTES = 2**28
"""the most training inputs that are prepared at once, and not batch by batch; MNIST has 188 MB as float32"""
LARGE = 2**24
"""bytes of a model from which its copies matter more than the microseconds that it takes to avoid them"""
SMALL_BLOCKS = 2**17
"""bytes below which freed memory never goes back to the system, as with glibc's default"""


class _ThreadState(threading.local):
    """What a thread of the pool computes with."""

    learner: Learner
    helper: LearnerProxy | None = None
    """the process that computes gradients and local steps for this thread, if there is one"""


class Executor:
    """A pool of threads. Each has its own learner, and perhaps a helper: a process that computes for it.

    PyTorch has one core for each computation, so no result depends on the size of the pool. A `Dispatcher` groups the
    work as the run's kernels need it.

    threads: the size of the pool; by default one thread for each core.
    kind: threads, processes, cohorts or ray, from `choose_executor`.
    prepare: whether to prepare all training inputs at once, unless there are too many.
    fitting: the most threads for which this machine has memory.
    spill: keeps the initial weights. If memory is short, a model of any size counts as large.
    """

    def __init__(
        self,
        runtime: Runtime,
        threads: int | None = None,
        *,
        kind: str = "threads",
        prepare: bool = False,
        fitting: int | None = None,
        spill: Spill = NO_SPILL,
    ) -> None:
        specification, cores = runtime.experiment.specification, available_cores()
        self._dispatcher = dispatcher_for(runtime, kind, min(threads or cores, cores))
        self.learner = runtime.make_learner()
        """the learner of the calling thread"""
        self.learner.initial_weights = spill.hold(self.learner.initial_weights, rarely_used=True)
        self._remote: HelperPool | None = resolve_name(RAY_POOL)(runtime) if kind == "ray" else None

        on_processor, strategy = self.learner.device.type == "cpu", specification.strategy
        self._large = on_processor and (self.learner.initial_weights.nbytes >= LARGE or spill.short)
        self._may_change_weights = may_change_weights(self.learner)
        self._saves_busy_workers = strategy.evaluates_while_training and strategy.workers_keep_weights
        """whether a checkpoint has the weights of workers that are still computing"""
        self.computes_at_once = self._dispatcher.computes_in_caller or not allows_threads(self.learner.device)
        if specification.nodes == 1 and kind == "threads" and isinstance(self.learner.module, AdaptedModel):
            self.computes_at_once = True  # Keras computes in one thread at a time, so the pool would only cost time

        if self._needs_one_thread(kind):
            threads = 1
        one_small_worker = specification.size == 1 and self.learner.parameters <= SMALL
        has_room_for_two = cores > 1 and (fitting or 2) > 1
        self._joins_in = one_small_worker and has_room_for_two and kind == "threads" and not threads
        """whether the calling thread takes a part of an evaluation, for which alone a second thread would be needed"""
        self.threads = self._pool_size(threads, fitting)

        self._spare = [self._make_spare(runtime) for _ in range(self.threads)]
        """the learners that no thread of the pool has taken yet"""
        self._dispatcher.attach(self.learner, self._spare)
        if prepare:
            self._prepare_inputs()
        self._reader = runtime.make_reader(specification.size) if kind == "threads" else None
        for learner in (self.learner, *self._spare):
            learner.loader.reader = self._reader

        self._settings = self._configure_process()
        self._helpers = self._start_helpers(kind)
        self._spare_helpers = list(self._helpers)
        self._local = _ThreadState()
        self._pool = ThreadPoolExecutor(self.threads, initializer=self._start_thread)

        self._submitted: WeakSet[Future[Any]] = WeakSet()
        self._queued_steps: list[QueuedSteps] = []
        self._queued_gradients: dict[QueuedGradient, None] = {}

    # ---- starting and ending

    def _needs_one_thread(self, kind: str) -> bool:
        """Whether computations must, or should, run one after another."""
        shares_random_generator = self.learner.stochastic and kind in ("threads", "cohorts")
        return shares_random_generator or self.learner.device.type != "cpu" or self._dispatcher.takes_all_cores

    def _pool_size(self, wanted: int | None, fitting: int | None) -> int:
        if self._joins_in:
            return 1
        if self._remote:
            return wanted or self._remote.cores
        threads = wanted or available_cores()
        return min(threads, fitting) if fitting else threads

    def _make_spare(self, runtime: Runtime) -> Learner:
        """A learner for a thread, without memory of its own if the model is large."""
        learner = runtime.make_learner()
        if sum(parameter.nbytes for parameter in learner.module.parameters()) >= LARGE:
            learner.share(self.learner)
        self.release(learner)
        return learner

    def _prepare_inputs(self) -> None:
        """Prepare the training inputs once for all learners, unless they differ from epoch to epoch."""
        if self.learner.task.augmentation is None:
            prepared = self.learner.task.prepared(PREPARED_BYTES)
            for learner in (self.learner, *self._spare):
                learner.loader.prepared = prepared

    def _configure_process(self) -> ExitStack:
        """Set PyTorch's threads and the memory allocator for this run; returns the settings that `close` undoes."""
        settings = ExitStack()
        settings.enter_context(torch_threads(1))
        keep_freed_memory(below=max(SMALL_BLOCKS, 4 * self.learner.parameters) if self._large else 2**30)
        settings.enter_context(self._dispatcher.in_use())
        return settings

    def _start_helpers(self, kind: str) -> Sequence[LearnerProxy]:
        """A helper for each thread, or none if the threads compute by themselves."""
        if self._remote:
            return [self._remote.helper() for _ in self._spare]
        helpers: list[Helper] = []
        if kind == "processes":
            for learner in self._spare:
                helpers.append(Helper(learner, others=helpers))
        return helpers

    def _start_thread(self) -> None:
        torch.set_num_threads(1)  # OpenMP keeps this setting per thread
        self._local.learner = self._spare.pop()
        if self._spare_helpers:
            self._local.helper = self._spare_helpers.pop()

    def close(self) -> None:
        """End all threads and processes, and restore the settings of this process."""
        self._pool.shutdown(wait=True, cancel_futures=True)
        for helper in self._helpers:
            helper.close()
        if self._reader:
            self._reader.close()
        if self._remote:
            self._remote.close()
        self._settings.close()

    # ---- any computation

    def submit(self, compute: Callable[[Learner], T]) -> "Future[T]":
        """Start a computation as soon as a thread is free; all start in the order in which they are submitted."""
        if self.computes_at_once:
            return self._at_once(compute)
        future = self._pool.submit(with_default_device(lambda: self._compute(compute, self._local.learner)))
        if self._saves_busy_workers:
            self._submitted.add(future)
        return future

    def map(self, computations: Sequence[Callable[[Learner], T]]) -> list[T]:
        """Share some computations among the threads, and wait for their results."""
        futures = [self.submit(compute) for compute in computations]
        if self._joins_in:  # it begins with the last, while the pool begins with the first
            for index in reversed(range(len(futures))):
                if futures[index].cancel():
                    futures[index] = self._at_once(computations[index])
        return [future.result() for future in futures]

    def _at_once(self, compute: Callable[[Learner], T]) -> "Future[T]":
        """Compute in the calling thread, which waits for the result anyway: another thread would only cost time."""
        future: Future[T] = Future()
        with not_counting():
            future.set_result(self._compute(compute, self.learner))
        return future

    def _compute(self, compute: Callable[[Learner], T], learner: Learner) -> T:
        result = self._dispatcher.run(compute, learner)
        self.release(learner)
        release_pages()
        return result

    # ---- gradients

    def gradient(self, node: Node, batch: Batch) -> Pending[tuple[Tensor, Tensor]]:
        """Ask for the gradient and the loss of a batch at the node's weights."""
        start = partial(self.submit, partial(self._gradient, node, node.weights, batch))
        changes_saved_state = batch.actor or (self._saves_busy_workers and self.learner.buffers)
        if changes_saved_state:  # it cannot wait: a checkpoint may read that state at any time
            return start()
        if joint := self._dispatcher.queue_gradient(node, batch, self.submit):
            return joint
        if not self._large:
            return start()
        queued = QueuedGradient(start, self._queued_gradients, ahead=self.threads - 1)
        self._queued_gradients[queued] = None
        return queued

    def _gradient(self, node: Node, weights: Tensor, batch: Batch, learner: Learner) -> tuple[Tensor, Tensor]:
        """Compute a gradient in this thread, or in its helper.

        A model that might change a shared replica gets a copy. If it changes the copy, the node leaves the replica.
        """
        computer = self._local.helper or learner
        if not (isinstance(node, SimulatedNode) and node.replica and self._may_change_weights):
            return computer.gradient(weights, batch, node.rank)
        copy = weights.clone()
        gradient, loss = computer.gradient(copy, batch, node.rank)
        if not same_bits(copy, weights):
            node.leave(copy)
        return gradient, loss

    # ---- local steps

    def train(
        self, node: Node, batches: Sequence[Batch], objective: Objective = PLAIN, contrast: Contrast | None = None
    ) -> QueuedSteps:
        """Ask for a local step on each batch. The steps change the node's weights, and their result is the losses."""
        steps = ClientSteps(node.rank, node.weights, batches, node._local_lr, objective, contrast)
        queued = QueuedSteps(steps, node, self._start_queued_steps)
        self._queued_steps.append(queued)
        changes_saved_state = node.setup.own_update or (batches and batches[0].scaler)
        if changes_saved_state:  # they cannot wait: a checkpoint may read that state at any time
            queued.result()
        return queued

    def _start_queued_steps(self) -> None:
        """Share out the steps of all waiting clients among the threads, in groups with about the same work."""
        clients, self._queued_steps = sorted(self._queued_steps, key=lambda client: -client.work), []
        groups = self._dispatcher.group(clients, self.threads)
        # A model that uses the shared random generator may still be computing in the pool.
        needs_pool = len(groups) > 1 or self._helpers or self.learner.stochastic or self._dispatcher.shares_cores
        start = self.submit if needs_pool else self._at_once
        for group in groups:
            future = start(partial(self._train, group))
            for place, client in enumerate(group):
                client.group, client.place = future, place

    def _train(self, clients: Sequence[QueuedSteps], learner: Learner) -> list[list[float]]:
        """Take the local steps of clients with the same optimizer, in this thread or in its helper."""
        node, steps = clients[0].node, [client.steps for client in clients]
        if helper := self._local.helper:
            return helper.train_many(steps, node.optimizer, node.setup.decay_mask)
        return self._dispatcher.train_many(learner, steps, node.optimizer, node.setup.decay_mask)

    # ---- what a node needs at once

    @property
    def descends(self) -> bool:
        """Whether nodes should call `descend` for the steps of their optimizers."""
        return self._dispatcher.descends

    def descend(self, node: Node, gradient: Tensor, lr: float, step: Callable[[], None]) -> None:
        """Take a step of the node's optimizer as the run's kernels do. ``step`` takes it with PyTorch."""
        self._dispatcher.descend(node, gradient, lr, step, self.submit)

    def act(self, node: Node, actor: Actor, number: int, pieces: int) -> None:
        """Act at once, and only for so many samples from each environment. Otherwise workers act when they compute."""
        self.learner.bind(node.weights)
        self.learner.act(actor, number, range(pieces))

    def load(self, node: Node, batch: Batch) -> Tensors:
        """The samples of a batch, prepared for the model."""
        if batch.actor:
            self.learner.bind(node.weights)
        return self.learner.loader.tensors(batch, node.place)

    def outputs(self, inputs: Tensor, weights: Tensor) -> Tensor:
        """What the model returns with these weights."""
        return self.learner.outputs(weights, inputs)

    # ---- between the phases of a run

    def release(self, learner: Learner) -> None:
        """Do not let an idle learner keep large vectors alive."""
        if self._large:
            learner.state.release()

    def tidy(self) -> None:
        """Before the training: free the memory of the large models that were made until now."""
        if self._large:
            return_freed_memory()

    def settle(self) -> None:
        """Before a checkpoint: wait until no computation changes the weights that it will save."""
        wait(list(self._submitted))

    def check_kernels(self) -> None:
        """After an evaluation: check the kernels again, because your own code may have changed what the model does."""
        if self._dispatcher.checks_kernels:
            self._dispatcher.check_kernels(self.learner)
            self.release(self.learner)

    def begin_anew(self) -> None:
        """After workers have crashed or returned: forget the gradients that the old nodes have asked for."""
        self._queued_gradients = {}
        self._dispatcher.forget_gradients()
