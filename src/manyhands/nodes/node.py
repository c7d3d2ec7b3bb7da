"""`Node`: all that a strategy may ask for. It is the same on every cluster.

The class has three parts: what a strategy may call, the calls that a cluster implements, and what a cluster sets and
reads. Whatever can be built from other calls is written here, once.

Shapes: a model has T trainable parameters and P numbers in all, with batch statistics and other float buffers.
"""

import warnings
from bisect import bisect
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from math import fsum, inf, isfinite
from typing import Any, Literal, cast, get_args, overload

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.learner import Learner
from manyhands.learner.loss import Contrast, Objective
from manyhands.learner.mesh import Axis, Ranks
from manyhands.learner.model_copies import model_with, weights_of
from manyhands.learner.parallel.loss_weighting import LossWeighting
from manyhands.learner.parallel.plan import Tie
from manyhands.learner.parallel.splitting import Chunk, blocks_in
from manyhands.learner.parallel.stage import Of, Stage
from manyhands.learner.parallel.synced_gradient import SyncedGradient
from manyhands.learner.step import StepOutput, naming_faults
from manyhands.nodes import collectives
from manyhands.nodes.calls import missing
from manyhands.nodes.collectives import NATIVE, Collective, Native, RingAllReduce
from manyhands.nodes.duties import Duties
from manyhands.nodes.faults import Fault
from manyhands.nodes.layout import Layout, Ranges
from manyhands.nodes.ledger import NodeAccount
from manyhands.nodes.message import NOTHING, Message, Tensors
from manyhands.nodes.pending_all_reduce import PendingAllReduce
from manyhands.nodes.pending_swap import PendingSwap
from manyhands.nodes.trace import Kind
from manyhands.nodes.watched_plan import MET_END, READ_LENGTH, WatchedPlan, WatchedProgress
from manyhands.optim.loss_scaling import LossScaler, is_skipped, skipped
from manyhands.optim.optimizers import Optimizer
from manyhands.optim.schedule import Tick, TrainingPlan
from manyhands.tasks.profile import LossFit
from manyhands.tasks.rollouts import Actor
from manyhands.tasks.sampler import Batch, Sampler, TurnSampler
from manyhands.tasks.shapes import hooks_on
from manyhands.updates.chunks import Piece, Sliced, chunks, is_elementwise, on_device, put, within
from manyhands.updates.compression import (
    Coder,
    Compression,
    MeanOver,
    Uncompressed,
    Use,
    UseKind,
    is_residual,
    next_count,
)
from manyhands.updates.eden import bits_in_buckets
from manyhands.updates.eden_coder import EdenCoder
from manyhands.updates.effects import note_effect
from manyhands.updates.exchange import Carrier, ChunkedMean, Started, Update, WholeCarrier, done
from manyhands.updates.statistics import attach, detach, join, split
from manyhands.utils import seeds
from manyhands.utils.errors import DivergedError, RunError
from manyhands.utils.system.spill import NO_SPILL, Spill, release_pages

Role = Literal["worker", "server"]
StateRole = Literal["anchor", "residual", "other"]
EVERYTHING = slice(None)
CODED_STEPS = "update/draws"
"""the entry of a node's state that counts the gradients that have travelled coded"""
SHARED_WEIGHTS = "shared weights"
"""the name under which a strategy keeps `Node.shared_weights`"""
READ_TOGETHER = 50
"""losses of a node to read from a GPU at once"""


@dataclass(eq=False, kw_only=True, repr=False)
class Node:
    """One participant, as its strategy sees it. Workers are numbered from 0, and servers come after them."""

    # ======== What a strategy may call

    # ---- who takes part

    rank: int
    """this node's number"""
    role: Role
    """which coroutine of the strategy this node runs"""
    workers: Ranks
    """the ranks of the workers that are present. With ``--mesh``, it lists only those that hold the same part of the
    model as this node"""
    servers: range
    """the ranks of the servers"""
    coordinators: Ranks = range(0)
    """the nodes whose loops drive the training"""
    groups: Mapping[Axis, Ranks] = field(default_factory=dict)
    """if it has only a part of the model: the workers along each axis of the mesh, itself included; otherwise empty"""

    @property
    def server(self) -> int:
        """The rank of the first server."""
        return self.servers[0]

    @property
    def place(self) -> int:
        """This worker's group rank: its index in `workers`, from 0. Usually that is its rank."""
        return self.workers.index(self.rank)

    @property
    def everybody(self) -> int:
        """The world size without servers: the number of workers, including those that have crashed."""
        return len(self.samples_per_worker)

    def samples_of(self, worker: int) -> int:
        """The number of training samples that a worker holds."""
        return self.samples_per_worker[worker]

    # ---- what this node holds

    layout: Layout
    """where each tensor of the model is in the weights"""
    initial_weights: Tensor
    """the weights that all nodes began with, float32 [P]; do not change them"""
    state: dict[str, Tensor] = field(default_factory=dict)
    """the tensors that `kept` has made, by name"""

    @property
    def weights(self) -> Tensor:
        """The weights as one vector, float32 [P]: first the trainable parameters, then the float buffers."""
        if self._weights is None:
            if self.has_own_code and not self.keeps_weights:
                self._keep_weights()
            self._weights = self.spill.hold(self.initial_weights.clone())
        return self._weights

    @weights.setter
    def weights(self, value: Tensor) -> None:
        if self._weights is None:
            self._weights = self.spill.hold(torch.empty_like(self.initial_weights).copy_(value))
        elif value is not self._weights:
            self._weights.copy_(value)

    def _keep_weights(self) -> None:
        """A client reads its weights before it assigns any. So they are its state, and `forget` must not free them."""
        if self._has_forgotten:
            raise RunError(
                f"worker {self.rank} reads node.weights, but they were freed after its last round: assign them first, "
                "store a copy with node.kept, or set workers_keep_weights = True in your class"
            )
        self.keeps_weights = True

    @property
    def parameters(self) -> Tensor:
        """A view of the trainable weights, float32 [T]. With several servers, each server has only its own part."""
        parameters = self.weights[: self.layout.parameters]
        return parameters if self.shard is EVERYTHING else parameters[self.shard]

    @property
    def buffers(self) -> Tensor:
        """A view of the float buffers, such as batch statistics, float32 [P - T]. It is empty for most small models."""
        return self.weights[self.layout.parameters :]

    @buffers.setter
    def buffers(self, value: Tensor) -> None:
        self.buffers.copy_(value)

    @property
    def zeros(self) -> Tensor:
        """A zero for each parameter, float32 [T], for `kept` to start from. They take no memory; do not change them."""
        return self.initial_weights.new_zeros(()).expand(self.layout.parameters)

    @property
    def sliced_weights(self) -> Tensor | Sliced:
        """The `weights`, for code that only reads and assigns slices. In a script, that saves a copy of the model."""
        return self.weights

    @property
    def sliced_parameters(self) -> Tensor | Sliced:
        """The `parameters`, for code that only reads and assigns slices."""
        return self.parameters

    def exact_parameters(self) -> Tensor | Sliced:
        """Like `sliced_parameters`. If a script's model has 16 bits, this keeps what assignments lose by rounding."""
        return self.sliced_parameters

    @property
    def shared_weights(self) -> Tensor | None:
        """The weights that all workers have besides their own, float32 [P], if the strategy keeps such.

        They are the weights of the run, in the place of the workers' mean.
        """
        return self.state.get(SHARED_WEIGHTS)

    def shards(self, vector: Tensor) -> list[Tensor]:
        """Cut a vector over the parameters [T] into one part for each server: views."""
        count = len(self.servers)
        return [vector[self.layout.shard(place, count)] for place in range(count)]

    def kept(self, name: str, initial: Tensor | None = None, *, role: StateRole | None = None) -> Tensor:
        """A tensor that keeps its values from one epoch or round to the next, and is saved in checkpoints.

        It starts as a copy of ``initial``, such as ``torch.zeros_like(node.weights)`` or ``node.initial_weights``. If
        you omit ``initial``, you get a warning, and the tensor starts as the initial weights.

        ``role`` says what the tensor is. An ``"anchor"`` holds earlier weights, float32 [T] or [P]; if a script loads
        weights, the anchor gets them too. A ``"residual"`` holds what this worker has yet to send, so a new worker gets
        no copy of it. ``"other"`` is neither.
        """
        if role not in (None, *get_args(StateRole)):
            raise RunError(f"node.kept({name!r}) takes the role 'anchor', 'residual' or 'other', not {role!r}")
        if role == "residual":
            self._residuals |= {name}
        if name not in self.state:
            if initial is None:
                warnings.warn(
                    f"node.kept({name!r}) starts as the initial weights, not as zeros: write node.kept({name!r}, "
                    "node.initial_weights), or torch.zeros_like(node.weights) in their place",
                    stacklevel=2,
                )
            self.state[name] = self._new_state(name, self.initial_weights if initial is None else initial)
        return self.state[name]

    def forget(self, completed: int | None = None) -> None:
        """Free a client's weights: it gets new ones when it is chosen again.

        They stay if an evaluation follows after ``completed`` epochs or rounds, because that looks at clients' weights.
        """
        if not self.keeps_weights and (completed is None or not self.evaluates_after(completed)):
            self._has_forgotten |= self.holds_weights
            self._weights = None

    @contextmanager
    def statistics_aside(self) -> Iterator[Callable[[], None]]:
        """Yields a function that undoes the changes of the statistics since the block began; its end adds them again.

        Those of norm layers stay as they are: running means only become slower if they are diluted.
        """
        layout = self.layout
        if not (places := layout.own_statistics):
            yield lambda: None
            return
        before = layout.take(self.weights, places)
        change = before * 0

        def put_aside() -> None:
            change.add_(layout.take(self.weights, places) - before)
            layout.put(self.weights, places, before)

        yield put_aside
        layout.put(self.weights, places, layout.take(self.weights, places) + change)

    # ---- loops that drive the training; after each epoch or round the cluster evaluates and saves

    plan: TrainingPlan
    """the length of the training, and the learning rate during it"""
    completed: int = 0
    """epochs or rounds done"""
    progress: float = cast(float, WatchedProgress())
    """fraction of the whole training that is done, 0 to 1; messages carry it from servers to workers"""

    async def epochs(self) -> AsyncIterator[int]:
        """Iterate over the numbers of the remaining epochs. The loop ends early if the run has reached its target."""
        self.account.ledger.hold("weights", self.model_bytes)
        if not self.restored:
            await self._end_round()  # evaluates the untrained model
        while not self.over and self.completed < self.plan.total:
            if self.steps_done >= self.changes_at:
                await self._stop_for_change()
            self._begin_duties()
            yield self.completed
            await self._finish_pending()
            self._check_duties()
            self.completed += 1
            self.progress = self.completed / self.plan.total
            await self._end_round()

    rounds = epochs
    """Iterate over the numbers of the remaining rounds. The loop ends early if the run has reached its target."""

    async def steps(self) -> AsyncIterator[int]:
        """Iterate over the numbers of the remaining steps."""
        async for epoch in self.epochs():
            for place in range(self.begun, self.steps_per_epoch):
                step = epoch * self.steps_per_epoch + place
                if step >= self.changes_at:
                    self.begun = place
                    await self._finish_pending()
                    await self._stop_for_change()
                self.advance(place / self.steps_per_epoch)
                if self._pending:
                    await self._pending.step()
                yield step
                self.reached((place + 1) / self.steps_per_epoch)
            self.begun = 0

    async def batches(self) -> AsyncIterator[Batch]:
        """Yield one batch of this worker's samples for each remaining step."""
        async for step in self.steps():
            yield self.next_batch(step)

    async def incoming(self, source: int) -> AsyncIterator[Message]:
        """Iterate over the messages from a coordinator, such as the server, until that node has finished."""
        while True:
            message = await self._await_message(source)
            if message is None:
                return
            yield message
            del message  # thousands of clients wait here, and none should keep its last message in memory

    async def next_shared_step(self) -> int | None:
        """Take a step of those that all workers share in an epoch, with ``next_batch(number // workers)``, if any."""
        limit = self.steps_per_epoch * len(self.workers)
        number = await self.next_number(self.completed, limit)
        if number is not None:
            self.advance(number / limit)
        return number

    def advance(self, share: float) -> None:
        """Set the fraction of the current epoch or round that is done, 0 to 1; the learning rate follows."""
        self.progress = (self.completed + share) / self.plan.total

    def reached(self, share: float | None = None) -> None:
        """Tell the run what fraction of the current epoch is done. This allows evaluations in mid-epoch.

        `steps` and `batches` call this for you. In a loop over `epochs`, call it after each change of the weights. By
        default, the share follows from `progress`.
        """
        if not self.marked_steps:
            return
        per_epoch = self.steps_per_epoch
        epochs = self.progress * self.plan.total if share is None else self.completed + share
        steps = min(int(epochs * per_epoch + 1e-6), (self.completed + 1) * per_epoch - 1)
        marked, before = self.marked_steps, max(self._reached, self.steps_done)
        self._reached = max(before, steps)
        for step in marked[bisect(marked, before) : bisect(marked, steps)]:
            self.take_snapshot(step)

    @property
    def steps_per_epoch(self) -> int:
        """Steps of each worker in an epoch: ceil(all samples / (workers · batch size))."""
        return self.plan.steps_per_epoch

    @property
    def lr(self) -> float:
        """The current learning rate."""
        return self.plan.lr_at(self.progress)

    @property
    def round_number(self) -> int:
        """The number of the current epoch or round, from 0. Workers know it from the messages of their server."""
        return int(self.progress * self.plan.total + 1e-9)

    @property
    def _tick(self) -> Tick:
        """The time of the next step: that of a worker's last batch, or else what `progress` says."""
        if self.role == "worker" and self._last_batch is not None:
            return self._last_batch.tick
        return Tick(self.round_number, max(0.0, self.progress * self.plan.total - self.round_number))

    # ---- batches and random choices

    seed: int
    """the seed of the run, or one that follows from it if the run goes on from ``--pretrained``"""
    accumulated: int = 1
    """batches whose gradients are accumulated for one step"""

    def next_batch(self, step: int | None = None) -> Batch:
        """The next batch of this worker's samples. The last batch of an epoch may be smaller.

        ``step`` is the number of the step since the start of the run. By default, it is the number of batches that this
        worker has drawn.
        """
        assert self.sampler is not None, "servers hold no samples"
        batch = self._draw(self.sampler, step)
        if self.reads_ahead:
            ahead = copy(self.sampler)
            batch.upcoming = [self._draw(ahead, batch.step + 1 + more) for more in range(self.reads_ahead)]
        return batch

    def _draw(self, sampler: Sampler, step: int | None) -> Batch:
        number = sampler.drawn
        step = number if step is None else step
        ends_epoch = (step + 1) % self.plan.steps_per_epoch == 0
        indices = sampler.next_batch(self.plan.last_batch if ends_epoch else None)
        place, places = step % self.steps_per_epoch, self.steps_per_epoch
        return Batch(
            indices, number, step, ends_epoch, actor=sampler.actor, epoch=self.round_number, place=place, places=places
        )

    def local_batches(self, epochs: int, steps: int = 0) -> list[Batch]:
        """The batches of ``epochs`` passes over this worker's samples. Or set the number of batches with ``steps``."""
        assert self.sampler is not None, "servers hold no samples"
        batches, actor, epoch = [self.next_batch() for _ in range(steps)], self.sampler.actor, self.round_number
        for _ in range(0 if steps else epochs):
            number = self.sampler.drawn
            passed = enumerate(self.sampler.one_pass(), number)
            batches += [Batch(indices, each, actor=actor, epoch=epoch) for each, indices in passed]
        for place, batch in enumerate(batches):
            batch.place, batch.places = place, len(batches)
        if self.reads_ahead and not steps:
            return [replace(one, upcoming=batches[one.place + 1 : one.place + 1 + self.reads_ahead]) for one in batches]
        return batches

    def whole_batch(self) -> Batch:
        """All samples of this worker in one batch. It counts as drawn, so later batches get other random numbers."""
        assert self.sampler is not None, "servers hold no samples"
        number, indices = self.sampler.whole()
        return Batch(indices, number, actor=self.sampler.actor, epoch=self.round_number)

    def batch_of(self, tensors: Sequence[Tensor], number: int) -> Batch:
        """A batch of samples from a message, as `load` returns them; ``number``: the sender's count."""
        none, places = np.empty(0, dtype=np.int64), self.steps_per_epoch
        return Batch(
            none, number, tensors=tuple(tensors), epoch=self.round_number, place=number % places, places=places
        )

    async def load(self, batch: Batch) -> Tensors:
        """The samples of a batch, prepared for the model: the inputs [b, …], and last the targets [b, …]."""
        await self._act_for(batch)
        if self.duties and not self.groups and all(self.samples_per_worker):  # else it may load for other workers
            self.duties.has_loaded = True
        return await self._load(batch)

    def choose(
        self, candidates: Sequence[int], size: int, *purpose: int | str, shares: Sequence[float] | None = None
    ) -> list[int]:
        """Draw ``size`` candidates without replacement, and return them in ascending order.

        The ``purpose`` arguments seed the draw, as in ``choose(workers, 10, "cohort", round)``. All nodes that pass the
        same arguments get the same result. ``shares`` has each candidate's probability of being drawn first; by
        default, all are equal.
        """
        chosen = seeds.stream(self.seed, *purpose).choice(len(candidates), size, replace=False, p=shares)
        return [candidates[i] for i in sorted(chosen.tolist())]

    def draw(self, size: int, shares: Tensor, *purpose: int | str) -> Tensor:
        """Draw ``size`` places with replacement, each in proportion to its share [n]; every node draws the same."""
        limits = shares.cpu().double().cumsum(0)
        drawn = torch.from_numpy(seeds.stream(self.seed, *purpose).random(size)) * limits[-1]
        return torch.searchsorted(limits, drawn, right=True).clamp(max=len(shares) - 1)

    # ---- computing

    optimizer: Optimizer
    """takes the steps of `step` and `train`"""
    optimizer_state: dict[str, Tensor] = field(default_factory=dict)
    """the optimizer's state in `step` and `learn`, such as the momentum; assign {} to begin anew"""
    own_update: Literal["", "task", "strategy"] = ""
    """whose code takes the steps of `learn` and `train`, if any"""
    weigh_batch: Callable[[Batch, int], float] | None = None
    """finds the `loss_weight` of a batch for a rank; None if all samples count the same in the loss"""
    repeats_batches: bool = False
    """whether a client has computed several gradients of one batch, each of which counts its samples"""
    global_mean: bool = False
    """whether gradients count by the weights of their losses: ``--loss-mean global``"""
    sums: bool = False
    """whether the loss is a sum over a batch, so that the gradient of all batches is the sum of theirs"""
    job: int = NOTHING
    """the number by which `halt` can stop this node's next local steps; NOTHING: they cannot be halted"""
    vector_bytes: int = 0
    """memory traffic of vector arithmetic since the last call, in bytes; the simulation turns it into time"""

    async def learn(self, batch: Batch, scale: float = 1.0) -> None:
        """Compute the gradient on a batch and take a step. If the task has an ``update`` function, run that instead."""
        if self.own_update and scale == 1:
            self._note_optimizer()
            self._expect_losses([batch])
            objective = Objective(kept=self.state, optimizer_state=self.optimizer_state, log=self.log)
            await self._train([batch], objective, None)
        else:
            (await self.prepare_step(batch))(scale)

    async def prepare_step(self, batch: Batch) -> Callable[..., None]:
        """Compute a step on a batch, and return a function that applies it to the parameters as they are by then."""
        if not self.own_update:
            return partial(self.step, await self.gradient(batch))
        before = self.parameters.clone()
        await self.learn(batch)
        change = self.parameters - before
        self.parameters.copy_(before)

        def step(scale: float = 1.0) -> None:
            self.parameters.add_(change, alpha=scale)

        return step

    async def _begin_gradient(self, batch: Batch) -> None:
        if self.own_update == "task":
            raise RunError(
                "the strategy asks for a gradient, but the task has update=, which takes whole steps: let the strategy "
                "call node.learn(batch) or node.train(batches)"
            )
        if self.own_update:
            self.warn("node.gradient computes the task's loss: only node.train uses local_loss and local_step")
        self._last_batch, batch.scaler = batch, self.scaler
        self._expect_losses([batch])
        await self._act_for(batch)

    async def gradient(self, batch: Batch) -> Tensor:
        """The gradient of the loss on a batch at the node's weights, float32 [T].

        If it overflows in fp16, it is zero, and `step` skips it.
        """
        gradient = await self._raw_gradient(batch)
        if self.groups:
            return await self.clip(gradient)
        if self.scales_loss and self.synced:  # they add up scaled gradients, so they need the same scale
            return self._finite(gradient, await self.all_reduce(gradient.sum()[None]))
        return self._finite(gradient)

    def _finite(self, gradient: Tensor, total: Tensor | None = None) -> Tensor:
        """In fp16: the gradient, or a skipped one if its sum, or a ``total`` of such sums, is not finite."""
        if (scaler := self.scaler) is None or scaler.accepts(gradient.sum() if total is None else total):
            return gradient
        return skipped(gradient)

    async def _raw_gradient(self, batch: Batch) -> Tensor:
        """The gradient of a batch before `clip`, and before the check for an overflow."""
        self.repeats_batches |= batch is self._last_batch and self.rank not in self.coordinators
        await self._begin_gradient(batch)
        if self.groups:
            return await self.part_gradient(batch)
        self.note_memory()
        return await (self._synced_gradient(batch, self.synced) if self.synced else self._gradient(batch))

    async def _synced_gradient(self, batch: Batch, synced: SyncedGradient) -> Tensor:
        async def add_up(tensor: Tensor) -> Tensor:
            return await self.all_reduce(tensor) * len(self.workers)

        if self.weights.is_meta:
            gradient = await self._gradient(batch)
            await synced.without_values(gradient, self.accumulated, add_up)
            return gradient
        await self._take_time_for(batch)
        gradient, loss = await synced.learner.synced_gradient(self.weights, batch, self.rank, add_up)
        self.note_loss(loss, len(batch), batch.number)
        return gradient

    async def _take_time_for(self, batch: Batch) -> None:
        """On a simulated clock: wait as long as the gradient of a batch takes."""

    async def mean_gradient(self, batch: Batch, collective: Collective = NATIVE) -> Tensor:
        """Compute the gradient on this worker's batch, and return the mean over all workers, float32 [T].

        With the default ``collective``, and with ``eden`` or no compression, communication can overlap with the
        backward pass, as in DDP. Otherwise it starts after that pass.
        """
        await self._begin_gradient(batch)
        if self.groups:
            gradient = await self.weighted(await self.part_gradient(batch), batch)
            return await self.clip(await self._mean_on_wire(gradient, collective))
        is_exact, may_overlap = isinstance(self.compression, Uncompressed), not (self.synced or self.global_mean)
        if may_overlap and isinstance(collective, Native) and (is_exact or self._gradient_coder()):
            return self._finite(await self._overlapped_mean_gradient(batch))
        if not is_exact:  # its error feedback must never see an overflow
            return await self._mean_on_wire(await self.weighted(await self.gradient(batch), batch), collective)
        return self._finite(
            await self._mean_on_wire(await self.weighted(await self._raw_gradient(batch), batch), collective)
        )

    async def weighted(self, gradient: Tensor, batch: Batch) -> Tensor:
        """The gradient of a batch as it counts in a mean of all workers, by ``--loss-mean``. All workers call this."""
        if not self.global_mean or len(self.workers) == 1:
            return gradient
        if self.sums:
            return gradient * len(self.workers)
        weight, (*others, last) = self.loss_weight(batch), self.groups.get("pipeline", [self.rank])
        if self.rank == last:  # only it has seen the loss
            await self.broadcast(others, weight)
        else:
            (weight,) = await self.receive(last)
        return gradient * self.relative(weight, await self.all_reduce(weight))

    def loss_weight(self, batch: Batch) -> Tensor:
        """What the loss of a computed batch is a mean over, float32 [1]: its samples, tokens or class weights."""
        return self.initial_weights.new_full((1,), len(batch) if batch.weight is None else batch.weight)

    def by_weight(self, gradients: Sequence[Tensor], weights: Sequence[Tensor]) -> list[Tensor]:
        """Scale the gradients of all workers by their `loss_weight`, so that their mean is that of all samples."""
        mean = self.average(weights)
        return [gradient * self.relative(weight, mean) for gradient, weight in zip(gradients, weights, strict=True)]

    @staticmethod
    def relative(value: Tensor, weight: Tensor) -> Tensor:
        """A value divided by a mean `loss_weight`. If nothing counts, both are 0, and so is the result."""
        return value / weight.clamp(min=1e-30)

    async def _mean_on_wire(self, gradient: Tensor, collective: Collective = NATIVE) -> Tensor:
        if self.wire is None or len(self.workers) == 1 or not isinstance(self.compression, Uncompressed):
            return await self.mean(gradient, collective)
        return (await self.mean(self.rounded(gradient), collective)).to(gradient.dtype)

    def step(self, gradient: Tensor, scale: float = 1.0) -> None:
        """Take a step of the node's optimizer with a gradient, float32 [T]. ``scale`` multiplies the learning rate."""
        if not self.optimizer_state:
            self._note_optimizer()
        if not (self.scales_loss and is_skipped(gradient)):
            self._optimize(gradient, self.lr * scale)
        self.vector_bytes += 3 * gradient.nbytes + 2 * sum(state.nbytes for state in self.optimizer_state.values())
        self.matrix_flops += self.optimizer.flops(self.layout.shapes)

    def _optimize(self, gradient: Tensor, lr: float) -> None:
        """Change the parameters and the state of the optimizer."""
        parameters, is_first = self.parameters, not self.optimizer_state
        if is_first:
            self.optimizer_state = self.optimizer.init(parameters)
        mask = self.decay_mask[self.shard] if self.decay_mask is not None else None
        optimizer = self.optimizer.at(self._tick)
        if self.uses_all:
            optimizer.step_all(parameters, gradient, self.optimizer_state, lr, mask, self.layout.shapes)
        else:
            step = optimizer.step_all if self._last_batch and self._last_batch.uses_all else optimizer.step_used
            step(parameters, gradient, self.optimizer_state, lr, mask, self.layout.pieces(self.shard))
        if is_first:  # an optimizer of torch has only now made its state
            self.spill.hold_in(self.optimizer_state, self.optimizer_state)

    async def train(
        self,
        batches: Sequence[Batch],
        *,
        pull: float = 0.0,
        anchor: Tensor | None = None,
        offset: Tensor | None = None,
        fixed: Ranges = (),
        contrast: tuple[float, float, Tensor, Tensor] | None = None,
        cost: float = 1.0,
    ) -> bool:
        """Take one local step on each batch, with a fresh optimizer. Returns False if the node was halted early.

        The steps minimise F(w) + ⟨offset, w⟩ + pull/2 · ‖w − anchor‖², where F is the task's loss. ``anchor`` and
        ``offset`` are float32 [T]. ``fixed`` lists the index ranges of the parameters to freeze. ``contrast`` adds the
        contrastive loss of the MOON algorithm; pass the fields of a `Contrast` as a tuple. A server can interrupt the
        local steps, for example at a deadline. If the node keeps its weights between rounds, the interrupted steps are
        then undone.

        If this client trains a smaller model, ``cost`` is its share of the whole model's operations, such as 0.25. Only
        the simulated time depends on it.
        """
        if not 0 < cost < inf:
            raise RunError(f"node.train takes a positive cost, such as 0.25 for a quarter of the model, not {cost}")
        await self._act_for(*batches)
        self._note_optimizer()
        before = self.spill.hold(self.weights.clone()) if self.keeps_weights and self.job != NOTHING else None
        offset = None if offset is None else self.spill.hold(offset)
        objective = Objective(pull, anchor, offset, fixed, cost=float(cost))
        if self.own_update:
            objective = replace(objective, kept=self.state, log=self.log)
        self._expect_losses(batches)
        for batch in batches if self.scales_loss else ():
            batch.scaler = self.scaler
        has_ended = await self._train(batches, objective, Contrast(*contrast) if contrast else None)
        if not has_ended and isinstance(self.sampler, TurnSampler):
            self.sampler.skip()
        if before is not None and not has_ended:
            self.weights = before
        return has_ended

    def reach(self, steps: int, pull: float = 0.0) -> float:
        """How far local steps go if every gradient is 1, in learning rates; with plain SGD, the number of steps."""
        return self.optimizer.reach(steps, self.lr * pull)

    def average(self, tensors: Sequence[Tensor], weights: Sequence[float] | None = None) -> Tensor:
        """The weighted mean of the tensors, summed in the order given. By default, all have the same weight.

        A single tensor is returned as it is.
        """
        if len(tensors) == 1:
            return tensors[0]
        shares = [1.0] * len(tensors) if weights is None else list(map(float, weights))
        total = fsum(shares)
        mean = torch.mul(tensors[0], shares[0] / total)
        for tensor, share in zip(tensors[1:], shares[1:], strict=True):
            mean.add_(tensor, alpha=share / total)
            release_pages()
        self.vector_bytes += 3 * len(tensors) * mean.nbytes
        return mean

    async def outputs(self, inputs: Tensor, weights: Tensor | None = None) -> Tensor:
        """The model's outputs for inputs [b, …], without gradients. By default, it uses the node's own weights."""
        return await self._outputs(inputs, self.weights if weights is None else weights)

    async def loss(self, weights: Tensor | None = None) -> float:
        """The task's mean loss on all training samples of this worker, in evaluation mode. It draws no batch.

        By default, it uses the node's own weights.
        """
        tester, weights = self._tester_for("loss"), self.weights if weights is None else weights
        if self.sampler is None or self.sampler.actor:
            raise RunError(f"node.loss needs training samples, but {self.role} {self.rank} holds none")
        if weights.is_meta:
            raise RunError("the strategy asks for a loss, but a dry run has no weights: train it instead")
        loss = tester.evaluate(weights, tester.task.train.select(self.sampler.samples), measured=False).loss
        if loss is None:
            raise RunError("node.loss needs a loss, but the task's evaluation computes none")
        await self._take_time_for_forward(len(self.sampler.samples))
        return loss

    async def _take_time_for_forward(self, samples: int) -> None:
        """On a simulated clock: wait as long as the forward pass of so many samples takes."""

    def model(self, weights: Tensor | None = None) -> nn.Module:
        """A new copy of the model, in evaluation mode, for plain PyTorch. By default, it has the node's own weights.

        Training the copy changes neither the node nor ``weights``: read the result with `weights_of`.
        """
        return model_with(self._tester_for("model"), self.weights if weights is None else weights)

    def weights_of(self, model: nn.Module) -> Tensor:
        """The weights of a copy from `model`, as a new vector, float32 [P]."""
        return weights_of(self._tester_for("weights_of"), model)

    def _tester_for(self, call: str) -> Learner:
        if self.tester is None:
            raise RunError(
                f"node.{call} needs the whole model of a task, so it works neither in scripts nor with --mesh"
            )
        return self.tester

    def count_flops(self, flops: float) -> None:
        """Put floating-point operations on the simulated clock that it cannot see, such as those of NumPy."""
        self.matrix_flops += round(flops)

    async def act(self) -> bool:
        """In reinforcement learning: collect a rollout now if the next batch needs one, and return whether it does."""
        assert self.sampler, "servers do not act"
        return await self._act_for(Batch(np.empty(0, np.int64), self.sampler.drawn, actor=self.sampler.actor))

    async def _act_for(self, *batches: Batch) -> bool:
        """Collect rollouts if these batches need new ones, and return whether they do."""
        if not isinstance(self.sampler, TurnSampler) or not (turns := self.sampler.new_turns(batches)):
            return False
        actor = self.sampler.actor
        taken = await self._act(actor, batches[0].number, turns * actor.pieces)
        self.sampler.taken = min(taken, actor.pieces)
        self.account.environment_steps += taken * actor.algorithm.length * actor.copies
        return True

    # ---- messages, and collective operations of all workers

    mean_factor: float = 1.0
    """how much this worker counts in `all_reduce` and the other means of all workers; the average worker has 1"""

    async def receive(self, source: int | None) -> Message:
        """Wait for the next message from the node ``source``, or from any node if that is None."""
        message = await self._await_message(source)
        if message is None:
            raise RunError(f"node {self.rank} waits for a message that will not come: the coordinators have finished")
        return message

    def _await_message(self, source: int | None) -> Awaitable[Message | None]:
        """When a server's worker waits for a message, it has answered the last one."""
        if self.duties and self.rank not in self.coordinators:
            self._check_duties()
            self._begin_duties()
        return self._next_message(source)

    @overload
    async def receive_any(self) -> Message: ...
    @overload
    async def receive_any(self, until: float | None) -> Message | None: ...
    async def receive_any(self, until: float | None = None) -> Message | None:
        """Wait for the next message from any node. Returns None if the clock reaches ``until`` first.

        ``until`` is in seconds on the clock of `now`. If you use it, add ``poll`` to `Strategy.needs`. With backends
        that send on request, such as Gloo, a message is in time once its sender has offered it.
        """
        return await self.receive(None) if until is None else await self._next_message(None, until)

    async def ask(self, sources: Iterable[int]) -> None:
        """Start to receive the next message from each of these nodes without waiting; `receive` returns it later.

        Backends such as Gloo send a message only when the receiver asks for it. With others, this changes nothing.
        """

    async def broadcast(self, to: Iterable[int], *tensors: Tensor, tag: int = 0) -> None:
        """Send the same message to several nodes."""
        for rank in to:
            await self.send(rank, *tensors, tag=tag)

    async def gather(self, sources: Iterable[int]) -> list[Message]:
        """Wait for one message from each of the nodes, in the order given."""
        return [await self.receive(source) for source in sources]

    async def mix(self, mixing: Mapping[int, float]) -> Tensor:
        """Exchange models with the neighbours, and return a weighted sum of their models and this node's model.

        ``mixing`` maps each rank to its coefficient in the sum. It must include this node's own rank.
        """
        others = [rank for rank in mixing if rank != self.rank]
        await self.broadcast(others, self.weights)
        received = {rank: (await self.receive(rank)).tensors[0] for rank in others} | {self.rank: self.weights}
        return self.average([received[rank] for rank in mixing], list(mixing.values()))

    async def all_reduce(self, tensor: Tensor, collective: Collective = NATIVE) -> Tensor:
        """Average a vector over all workers. Each of them gets the mean."""
        return await (RingAllReduce() if isinstance(collective, Native) else collective).mean(self, tensor)

    async def reduce_scatter(self, vector: Tensor) -> Tensor:
        """Average a vector over all workers, split it with `Tensor.tensor_split`, and return this worker's part."""
        return await collectives.reduce_scatter(self, vector)

    async def all_gather(self, tensor: Tensor, sizes: Sequence[int] | None = None) -> list[Tensor]:
        """The tensors of all workers, by rank. If they are vectors of different lengths, give their ``sizes``."""
        return await collectives.all_gather(self, tensor)

    def rounded(self, tensor: Tensor) -> Tensor:
        """A tensor in the type of ``--wire``. `mean_gradient` and `gather_weights` use it; `send` does not."""
        return tensor.to(self.wire) if self.wire and tensor.is_floating_point() and tensor.itemsize > 2 else tensor

    async def all_combine(self, tensor: Tensor, combine: Callable[[Sequence[Tensor]], Tensor]) -> Tensor:
        """What a function makes of the tensors of all workers, by rank; simulated workers all get the same object."""
        return combine(await self.all_gather(tensor))

    def number(self, value: float) -> Tensor:
        """A single number as a tensor, float64 [1], to be sent or kept."""
        return torch.tensor([value], dtype=torch.float64, device="cpu")

    # ---- compressed messages; statistics at the end of a vector always travel as they are

    compression: Compression = field(default_factory=Uncompressed)
    """how the strategy compresses its updates"""

    def compress(self, vector: Tensor, stream: str = "update", *, statistics: int | None = None) -> Tensor:
        """Compress an update. The compression error is added to the next update of this ``stream`` (error feedback).

        Buffers are not compressed. If the vector is only a part of the weights, ``statistics`` says how many numbers at
        its end are buffers.
        """
        if isinstance(self.compression, Uncompressed):
            return vector
        update, exact = split(vector, self._statistics(vector.numel(), statistics))
        with self.compressing("compress", update.numel()):
            payload = attach(self._coder(stream, update.numel()).encode(update), exact)
        self._hold_errors(stream)
        return payload

    def decompress(self, payload: Tensor, size: int, *, statistics: int | None = None) -> Tensor:
        """The vector that was sent as this payload, float32 [size]."""
        if isinstance(self.compression, Uncompressed):
            return payload
        count = self._statistics(size, statistics)
        with self.compressing("decompress", size - count):
            if not count:
                return self._coder("received", size).decode(payload)
            payload, exact = detach(payload, count)
            return join(self._coder("received", size - count).decode(payload), exact)

    def encode(self, vector: Tensor) -> Tensor:
        """The compressed form of a vector that is not an update, such as whole weights; without error feedback."""
        if isinstance(self.compression, Uncompressed):
            return vector
        part, exact = split(vector, self._statistics(vector.numel()))
        with self.compressing("encode", part.numel()):
            return attach(self._coder("vector", part.numel()).encode(part, feedback=False), exact)

    async def mean(
        self,
        vector: Tensor,
        collective: Collective = NATIVE,
        stream: str = "update",
        decay: float = 1.0,
        over: MeanOver = "workers",
    ) -> Tensor:
        """The mean of all workers' updates. The updates are sent with the strategy's compression.

        ``decay`` is the share of the previous compression error that is added to this update. With ``block-top-k`` and
        ``over="senders"``, each number is averaged over only the workers that have sent it.
        """
        is_uncompressed = isinstance(self.compression, Uncompressed)
        if is_uncompressed and not (isinstance(collective, Native) and self._is_worth_cutting(vector)):
            vector = self.spill.hold(vector)  # it waits for the slowest worker
            return await self.all_reduce(vector, collective)
        vector, exact = split(vector, 0 if is_uncompressed else self._statistics(vector.numel()))
        mean = None
        async for place, numbers in self._mean_pieces(Update(vector), collective, stream, decay, over):
            mean = put(numbers, place, mean, len(vector))
        assert mean is not None
        return join(mean, await self.all_reduce(exact, collective)) if len(exact) else mean

    async def mean_in_chunks(
        self,
        vector: Tensor | Sliced,
        *,
        minus: Tensor | Sliced | None = None,
        stream: str = "update",
        decay: float = 1.0,
        over: MeanOver = "workers",
        whole: bool = False,
    ) -> AsyncIterator[Piece]:
        """Like `mean` of ``vector - minus``, float32 [T], but yields each chunk with its place as soon as it arrives.

        Later chunks travel while you use one, and a process needs no further vector of this length. You may change
        both vectors at the places that you have got, but not the chunks. Take all of them before any other exchange.
        ``whole``: yield the mean in one piece, for code that needs all of it at once.
        """
        if whole:
            difference = vector[:] if minus is None else vector[:] - minus[:]
            yield slice(0, len(vector)), await self.mean(difference, NATIVE, stream, decay, over)
            return
        is_in_place = isinstance(vector, Tensor) and not self.offloads
        update = Update(vector, minus, like=None if is_in_place else self.zeros, offloads=self.offloads)
        async for place, numbers in self._mean_pieces(update, NATIVE, stream, decay, over):
            inner = chunks(place.stop - place.start, numbers)
            if len(inner) == 1:
                yield place, numbers
                continue
            for chunk in inner:
                yield within(place, chunk), numbers[chunk]

    async def outer_update(
        self, step: Callable[..., None], anchor: Tensor, *state: Tensor, decay: float = 1.0, over: MeanOver = "workers"
    ) -> None:
        """Take an outer step from the ``anchor``, as DiLoCo does, and continue from the result.

        The outer gradient is the workers' `mean` of ``anchor - parameters``. ``step(anchor, gradient, *state)`` must
        change the anchor and the ``state``, such as a momentum, in place; all are float32 [T]. If you mark ``step`` as
        `elementwise`, it gets one chunk while the next ones travel. Otherwise it gets whole vectors.
        """
        minus, whole = self.sliced_parameters, not is_elementwise(step)
        anchor = anchor[: len(minus)]

        def step_at(place: slice, gradient: Tensor, weights: Tensor, *others: Tensor) -> None:
            if self.takes_outer_steps:
                step(weights, gradient, *others)
            self.sliced_parameters[place] = weights

        async for place, chunk in self.mean_in_chunks(anchor, minus=minus, decay=decay, over=over, whole=whole):
            kept = [vector[place] for vector in (anchor, *state)]
            if self.offloads:
                with ExitStack() as moves:
                    step_at(place, chunk, *(moves.enter_context(on_device(numbers, chunk)) for numbers in kept))
            else:
                step_at(place, chunk, *kept)

    async def average_in_place(self, vector: Tensor | Sliced) -> None:
        """Replace a vector by its `mean`, chunk by chunk."""
        async for place, mean in self.mean_in_chunks(vector):
            vector[place] = mean

    async def _mean_pieces(
        self, update: Update, collective: Collective, stream: str, decay: float, over: MeanOver
    ) -> AsyncIterator[Piece]:
        size, update = len(update.vector), replace(update, factor=self.mean_factor)
        coder = self._coder(stream, size, decay)
        if not coder.works_in_chunks or (over == "senders" and not self.compression.lossless):
            yield slice(0, size), await self._whole_mean(update.at(slice(0, size)), coder, collective, over)
        else:
            mean = ChunkedMean(update, coder, self._carrier(coder, collective), self.place, self.compressions)
            pieces = mean.pieces()
            while True:
                with self._booking("compute" if self.compression.lossless else "compression"):
                    try:
                        piece = await anext(pieces)  # with a default, it would unpack tuples that resume the node
                    except StopAsyncIteration:
                        break
                yield piece
            if mean.sends_decoded:
                self._count_uncompressed()
        self._hold_errors(stream)

    async def _whole_mean(self, vector: Tensor, coder: Coder, collective: Collective, over: MeanOver) -> Tensor:
        """The mean by the compression's own method."""

        async def all_reduce(part: Tensor) -> Tensor:
            if part.nbytes >= vector.nbytes:
                self._count_uncompressed()
            return await self._even_mean(part, collective)

        async def all_combine(part: Tensor, combine: Callable[[Sequence[Tensor]], Tensor]) -> Tensor:
            self.compressions[Use("add", vector.numel())] += len(self.workers) - 1
            return await self.all_combine(part, combine)

        with self.compressing("mean", vector.numel()):
            return await coder.mean(vector, all_reduce, all_combine, over)

    def _count_uncompressed(self) -> None:
        """Note, once for all workers, that the compression has saved no bytes in a mean."""
        if self.rank == self.coordinators[0]:
            self.count(uncompressed=1)

    @contextmanager
    def compressing(self, kind: UseKind, size: int) -> Iterator[None]:
        """Book the arithmetic in this block as compression. It uses the compression for a vector [size]."""
        note_effect("compression")
        self.compressions[Use(kind, size)] += 1
        with self._booking("compression"):
            yield

    @contextmanager
    def coding(self, size_bytes: int) -> Iterator[None]:
        """Like `compressing`, for a strategy's own code, which reads and writes this many bytes of memory."""
        self.vector_bytes += size_bytes
        with self._booking("compression"):
            yield

    @contextmanager
    def _booking(self, kind: Kind) -> Iterator[None]:
        """Book the arithmetic in this block as this kind of time."""
        self.lap()
        self.arithmetic = kind
        try:
            yield
        finally:
            self.lap()
            self.arithmetic = "compute"

    def _hold_errors(self, stream: str) -> None:
        """Let the error feedback of a stream spill to disk until the next update."""
        self.spill.hold_in(self.state, (name for name in self.state if name.startswith(f"{stream}/")))

    def _statistics(self, size: int, given: int | None = None) -> int:
        return self.layout.statistics_in(size) if given is None else given

    def _coder(self, stream: str, size: int, decay: float = 1.0) -> Coder:
        note_effect("compression")
        return Coder(
            self.compression,
            self.layout.layers(size),
            self.state,
            stream=stream,
            seed=self.seed,
            rank=self.rank,
            workers=len(self.workers),
            decay=decay,
        )

    def _gradient_coder(self) -> EdenCoder | None:
        """Return the coder of the buckets in `mean_gradient`, if they travel coded. Tensors with hooks get masks."""
        if not (bits := bits_in_buckets(self.compression)) or len(self.workers) == 1:
            return None
        note_effect("compression")
        parameters = self.tester.state.parameters if self.tester else ()
        masked = frozenset(number for number, parameter in enumerate(parameters) if hooks_on(parameter)[0])
        return EdenCoder(shapes=self.layout.shapes, bits=bits, seed=self.seed, worker=self.place, masked=masked)

    # ---- a mean that travels while the node computes

    async def start_mean(self, vector: Tensor, steps: int, part: slice = EVERYTHING) -> None:
        """Average updates over all workers during the next ``steps`` steps. `finish_mean` returns the result.

        The vector must not change until then. ``part``: which parameters it is for. Only one part can travel at a time.
        It leaves with the next step. At the end of an epoch, workers wait for it.
        """
        assert not self._pending, "another mean is on its way"
        note_effect("compression")  # which may happen only in the next epoch
        self._pending = PendingAllReduce(self, Update(vector, factor=self.mean_factor).at(EVERYTHING), steps, part)

    @property
    def mean_started(self) -> bool:
        """Whether there is a mean for `finish_mean`."""
        return self._pending is not None

    async def finish_mean(self) -> tuple[slice, Tensor]:
        """Wait for the mean that was started last; returns the part of the parameters with it."""
        pending, self._pending = self._pending, None
        assert pending, "no mean was started"
        return pending.part, await pending.result()

    async def _finish_pending(self) -> None:
        """Wait for a mean that has left, and for all that is `posted`, so that no message is on its way."""
        if self._pending and self._pending.has_left:
            await self._pending.result()
        for swap in self.posted:
            await swap.result()

    # ---- messages to all workers that travel while the node computes

    posted: list[PendingSwap] = field(default_factory=list)
    """what `post` has started, the oldest first. Checkpoints have them until the strategy removes them"""

    async def post(self, step: int, part: slice, message: Tensor) -> None:
        """Start to send bytes to each worker, and to get as many from each. The message must not change any more.

        ``step`` and ``part`` say what it is for. At the end of an epoch, workers wait for it.
        """
        self.posted.append(PendingSwap(step, part, message, await self._start_swap(message)))

    async def _start_swap(self, message: Tensor) -> Started[list[Tensor]]:
        """The messages of all workers, by rank. They may arrive in the host's memory."""
        others = [rank for rank in self.workers if rank != self.rank]
        await self.broadcast(others, message)
        await self.ask(others)

        async def finish() -> list[Tensor]:
            return [message if rank == self.rank else (await self.receive(rank)).tensors[0] for rank in self.workers]

        return finish

    # ---- a part of the model. Its layers are in chunks; each computes a micro-batch forward, and later backward

    part_gradient: Callable[[Batch], Awaitable[Tensor]] = field(init=False)
    """the gradient of a batch for this node's part of the model, float32 [T]; all that hold the copy must call it"""
    ties: Sequence[Tie] = ()
    """the parameters that other workers of its pipeline have too"""
    weighing: LossWeighting | None = None
    """the loss normaliser of the current batch; None if each of its samples counts the same"""

    @property
    def chunks(self) -> Sequence[Chunk]:
        """The layers of this node, in the chunks that its strategy wants."""
        return self.held.chunks

    def blocks(self, chunk: Chunk) -> Sequence[Chunk]:
        """The layers of a chunk, by the block of the model that they come from."""
        return blocks_in(chunk)

    def micro_batches(self, batch: Batch, count: int | None = None) -> list[Batch]:
        """Cut a batch into ``count`` micro-batches (default: one per accumulated batch) of at least one sample each."""
        parts = batch.split(count or self.accumulated)
        traits = self.held.traits
        self.held.weighs = traits.weighs or (len(parts) > 1 and not traits.per_sample)
        self.weighing = LossWeighting(len(batch), len(parts)) if self.held.weighs else None
        return parts

    async def inputs_and_targets(self, part: Batch) -> Tensors:
        """What the first layer of the model takes for a micro-batch, and what `compare` takes."""
        return self.held.data(part) or await self.load(part)

    async def forward(self, layer: nn.Module, part: Batch, inputs: Tensor, *more: Tensor) -> Tensor:
        """The outputs of a layer for a micro-batch. The node keeps what the backward pass needs.

        ``more``: further arguments of the layer, which need no gradient.
        """
        compute = partial(self.held.forward, layer, part, inputs, partial(part.seed, self.seed, self.place), *more)
        outputs = await self._pass("F", layer, part, naming_faults(part, self.rank)(compute))
        self.account.ledger.hold("activations", self.held.peak + self.recomputed_bytes * len(part))
        assert outputs is not None
        return outputs

    def set_aside(self, block: Chunk, part: Batch, inputs: Tensor) -> None:
        """Stash the inputs of a block for a micro-batch, and free its other activations (activation checkpointing).

        Call it after the forward pass. `take_up` returns the inputs.
        """
        self.held.set_aside(block, part.part, inputs)

    def take_up(self, block: Chunk, part: Batch) -> Tensor:
        """Pop the inputs that `set_aside` has stashed, to recompute the block's activations for the backward pass."""
        return self.held.take_up(block, part.part)

    async def backward(
        self, layer: nn.Module, part: Batch, gradient: Tensor | None = None, of: Of = "all"
    ) -> Tensor | None:
        """The gradient for a layer's inputs, from the gradient for its outputs. None if the inputs are training data.

        With ``of="inputs"``, a later call with ``of="weights"`` computes the gradients of dense weights.
        """
        compute = naming_faults(part, self.rank)(partial(self.held.backward, layer, part.part, gradient, of))
        return await self._pass("W" if of == "weights" else "B", layer, part, compute, of != "all")

    def compare(self, part: Batch, outputs: Tensor, targets: Tensor, whole: Batch) -> Tensor:
        """Compute the loss of a micro-batch and record it; returns the loss gradient for the model's outputs."""
        outcome, gradient = self._compare(part, outputs, targets)
        notes = self.rank == self.groups["tensor"][0]  # all that share the layers have the same loss
        if outcome is None:  # in a dry run
            self.account.samples += len(part) * notes
            return gradient(1.0)
        scale = scaler.scale if (scaler := self.scaler) else 1.0
        if self.weighing is None:
            if notes:
                loss = outcome.loss.detach()
                self.note_loss(loss / len(part) if self.sums else loss, len(part), part.number)
            return gradient(scale * len(part) / len(whole))
        share, losses = self.weighing.share(part, outcome), self.weighing.losses
        if len(losses) == self.weighing.parts:
            whole.weight = self.weighing.total if self.weigh_batch else None
            self._expect_losses([whole])
            if notes:
                self.note_loss(torch.stack(losses).sum() * self.weighing.correction, len(whole), part.number)
        return gradient(scale * share)

    def _compare(
        self, part: Batch, outputs: Tensor, targets: Tensor
    ) -> tuple[StepOutput | None, Callable[[float], Tensor]]:
        with naming_faults(part, self.rank):
            return self.held.compare(outputs, targets, partial(part.seed, self.seed, self.place))

    async def weigh(self, part: Batch, forward: Callable[[Batch], Awaitable[Tensors]]) -> None:
        """Find out in advance how much a micro-batch counts, by a forward pass that changes nothing.

        ``forward`` returns the outputs of the model, and the targets.
        """
        statistics = self.buffers.clone()
        outcome, _ = self._compare(part, *await forward(part))
        self.held.forget()
        self.buffers = statistics
        if outcome and self.weighing:
            self.weighing.note(part, outcome)

    @property
    def correction(self) -> float:
        """What to multiply the gradient of all micro-batches by. Only the workers that `compare` know it."""
        return self.weighing.correction if self.weighing else 1.0

    def no_gradient(self, size: int) -> Tensor:
        """A vector of zeros to add gradients to, float32. The optimizer skips tensors to which nothing is added."""
        return self.held.clear(self.initial_weights.new_empty(size))

    def collect(self, number: int | None = None, travelling: int = 0) -> Tensor:
        """A vector of zeros, float32, to which backward passes will add the gradients of all chunks, or of one.

        ``travelling``: bytes of other gradients that the node holds meanwhile.
        """
        numbers = range(len(self.chunks)) if number is None else [number]
        sizes = [self.held.sizes[chunk] for chunk in numbers]
        self.held.release()
        gradient = self.no_gradient(sum(sizes))
        for chunk, part in zip(numbers, torch.split(gradient, sizes), strict=True):
            self.held.collect(chunk, part)
        others = 0  # the numbers in the gradients that the node holds besides this one
        if number is not None:
            others = len(self.parameters) + (self.held.outer if number else 0)
        self.account.ledger.hold("gradients", gradient.nbytes + others * gradient.element_size() + travelling)
        return gradient

    def by_chunk(self, gradient: Tensor) -> Sequence[Tensor]:
        """Split a gradient into one part for each chunk: views."""
        return torch.split(gradient, self.held.sizes)

    async def add_up_norms(self, gradients: Mapping[int, Tensor]) -> None:
        """Complete the gradients of these chunks. With sequence parallelism, each norm sees only some positions."""
        if parts := [gradient[place] for number, gradient in gradients.items() for place in self.held.norms[number]]:
            total = await self.add_up(torch.cat(parts), "tensor")
            for part, summed in zip(parts, torch.split(total, [len(part) for part in parts]), strict=True):
                part.copy_(summed)

    async def clip(self, gradient: Tensor) -> Tensor:
        """Clip the gradient of this node's part of the model, by the norm of the whole model's gradient.

        In fp16, this also undoes the loss scale of `compare`, so call it once for each step.
        """
        if self.groups and (scaler := self.scaler):
            gradient = gradient / scaler.scale
            gradient = self._finite(gradient, await self.add_up(gradient.sum()[None], "model"))
        if self.optimizer.clip_norm is None or not self.groups:
            return gradient  # of the whole model: the optimizer does it
        squares = (gradient.square() if self.counted is None else gradient.square().mul_(self.counted)).sum()
        total = await self.add_up(squares[None], "model")
        if total.is_meta:
            return gradient
        if total.is_cpu:
            return gradient * self.optimizer.clipping(float(total) ** 0.5)
        return gradient * (self.optimizer.clip_norm / (total.sqrt() + 1e-6)).clamp(max=1.0)  # reading it would wait

    def share(self, number: int) -> slice:
        """Where this node's shard of a chunk's weights is in the node's own parameters."""
        return self.held.shares[number]

    async def gather_weights(self, number: int) -> None:
        """Gather the weights of a chunk from the workers, which own a shard each, unless this node has them already."""
        if not self.held.has_weights(number):
            started = self._prefetched.pop(number, None)
            results = started or [partial(self.all_gather, *share) for share in self._shares(number)]
            self.held.set_weights(number, *[await result() for result in results])
            self._note_weights()

    async def prefetch_weights(self, number: int) -> None:
        """Start to gather the weights of a chunk while this node computes. `gather_weights` must follow."""
        if not (self.held.has_weights(number) or number in self._prefetched):
            self._prefetched[number] = [await self.start_all_gather(*share) for share in self._shares(number)]
            self._note_weights()

    def _shares(self, number: int) -> Iterator[tuple[Tensor, list[int]]]:
        """This node's shard of a chunk as it travels, with the sizes of all shards; then that of its frozen weights."""

        def sizes(whole: int) -> list[int]:
            each, longer = divmod(whole, len(self.workers))
            return [each + 1] * longer + [each] * (len(self.workers) - longer)

        yield self.rounded(self.parameters[self.share(number)]), sizes(self.held.sizes[number])
        if frozen := self.held.frozen.sizes[number]:
            yield self.held.frozen.shares[number], sizes(frozen)

    def _note_weights(self) -> None:
        coming = self.held.bytes_of(self._prefetched, (self.wire or self.weights).itemsize)
        self.account.ledger.hold("weights", self.model_bytes + self.held.weights_held + coming)

    def free_weights(self, number: int) -> None:
        """Free the gathered weights of a chunk, unless others still need them. This node keeps its own shard."""
        if not self.held.needs(number):
            self.held.free_weights(number)

    # ---- faults, and figures for the report

    faults: tuple[Fault, ...] = ()
    """what this node does wrong on purpose"""
    warn: Callable[[str], None] = field(default=lambda warning: None)
    """tells the user something, once for all nodes of this process"""

    def applied(self, option: str) -> None:
        """State that your own code has just applied an option, such as ``"privacy"``, so that the run accepts it."""
        if self.duties:
            self.duties.fulfil(option)

    def _begin_duties(self) -> None:
        if self.duties:
            self.duties.begin(self.account)

    def _check_duties(self) -> None:
        if self.duties:
            self.duties.check(self.account)

    def corrupt(self, reply: Tensors) -> Tensors:
        """What this worker sends instead of a reply: the reply itself, unless the worker attacks."""
        note_effect("attack")
        for fault in self.faults:
            if fault.touches == "reply":
                assert self.sampler is not None, "servers do not attack"
                reply = fault.corrupt(reply, self.seed, self.rank, self.sampler.drawn)  # another number each time
        return reply

    def drops_out(self, number: int) -> bool:
        """Whether a fault keeps this worker out of a round."""
        note_effect("drop-out")
        return any(fault.drops_out(self.seed, self.rank, number) for fault in self.faults)

    def log(self, **values: float | Tensor) -> None:
        """Record numbers by name, such as ``drift=change.norm()``, at any node. Reports can draw them.

        Each row of the history has the mean of all values of a name since the row before, from all nodes.
        """
        for name, value in values.items():
            if isinstance(value, Tensor) and value.is_meta:  # in a dry run
                continue
            try:
                number = float(value.detach() if isinstance(value, Tensor) else value)
            except (TypeError, ValueError, RuntimeError):
                raise RunError(f"node.log({name}=…) takes one number: use .mean() or .norm() for a tensor") from None
            total, count = self.account.logged.get(name, (0.0, 0))
            self.account.logged[name] = total + number, count + 1

    def count(self, **figures: float) -> None:
        """Add to named counters, such as ``late=1``. The history has each counter's total over all nodes."""
        for name, more in figures.items():
            self.account.figures[name] = self.account.figures.get(name, 0) + more

    def count_staleness(self, versions: int) -> None:
        """Record that an update was computed from weights this many versions old."""
        self.account.ledger.note_staleness(versions)

    # ======== What a cluster implements. Strategies may call the public ones, too

    # ---- every cluster

    async def send(self, to: int, *tensors: Tensor, tag: int = 0) -> None:
        """Send a message; does not wait until it arrives. Messages between two nodes keep their order."""
        raise NotImplementedError

    async def _next_message(self, source: int | None, until: float | None = None) -> Message | None:
        """Wait for a message from a node, or from any; None if none came in time, or the coordinators have finished."""
        raise NotImplementedError

    async def _gradient(self, batch: Batch) -> Tensor:
        """The gradient of a batch, for a node that has the whole model."""
        raise NotImplementedError

    async def _train(self, batches: Sequence[Batch], objective: Objective, contrast: Contrast | None) -> bool:
        """Change the node's weights by a local step on each batch. False if ``job`` was halted before the last."""
        raise NotImplementedError

    async def _load(self, batch: Batch) -> Tensors:
        """Read the samples of a batch, and prepare them for the model: the inputs, and last the targets."""
        raise NotImplementedError

    async def _end_round(self) -> None:
        """Wait until all coordinators are here and the cluster has evaluated and saved the run, off the clock."""
        raise NotImplementedError

    async def now(self) -> float:
        """The time on the cluster's clock, in seconds."""
        raise NotImplementedError

    async def sleep(self, seconds: float) -> None:
        """Do nothing for a while."""
        raise NotImplementedError

    # ---- if it offers the call (`manyhands.nodes.calls`)

    async def poll(self) -> Message | None:
        """The next message from any node, or None if none has arrived yet. This call does not wait."""
        raise missing("poll")

    async def halt(self, ranks: Sequence[int], job: int) -> None:
        """Tell nodes to stop the local steps of a job (``Node.job``) after their current batch, or not to start them.

        Does not wait for them. Messages on their way still arrive. The command takes one latency and no bytes.
        """
        raise missing("halt")

    async def next_number(self, pool: int, limit: int) -> int | None:
        """The next of ``limit`` numbers from 0 that all workers share. Each pool has its own; None if none is left."""
        raise missing("next_number")

    async def add_up(self, tensor: Tensor, axis: Axis) -> Tensor:
        """All-reduce with a sum, over the workers along an axis of the mesh. All of them must call this."""
        raise missing("forward")

    async def _pass(
        self, kind: str, layer: nn.Module, part: Batch, compute: Callable[[], Tensor | None], half: bool = False
    ) -> Tensor | None:
        """Run a pass through a layer, and account for its time. ``half``: it is only half of the backward pass."""
        raise missing("forward")

    async def _act(self, actor: Actor, number: int, pieces: int) -> int:
        """Take the steps of so many samples in each environment, from the batch of this number on.

        Returns how many, at least one, if the node was told to halt ``job``.
        """
        raise missing("act")

    async def _outputs(self, inputs: Tensor, weights: Tensor) -> Tensor:
        """What the model returns for inputs [b, …] with these weights; without gradients."""
        raise missing("outputs")

    async def _stop_for_change(self) -> None:
        """Wait until all coordinators are here. Then workers crash or return, and the strategy starts again."""
        raise missing("crash")

    # ---- if it is faster that way: these, `ask`, and the collective operations

    async def _overlapped_mean_gradient(self, batch: Batch) -> Tensor:
        """The mean gradient. A cluster that can do so averages each part while it computes the next one."""
        gradient = await self._raw_gradient(batch)
        if not (coder := self._gradient_coder()):
            return await self._mean_on_wire(gradient)
        with self.compressing("mean", len(gradient)):
            message = coder.encode(gradient * self.mean_factor, next_count(self.state, CODED_STEPS))
            return await self.all_combine(message, coder.mean_of)

    async def _even_mean(self, tensor: Tensor, collective: Collective) -> Tensor:
        """`all_reduce` without the `mean_factor`. A cluster that sets that factor must override both."""
        return await self.all_reduce(self.spill.hold(tensor), collective)  # it waits for the slowest worker

    async def _all_to_all(self, rows: Tensor) -> Sequence[Tensor]:
        """Give each worker its row of a matrix [workers, m]; returns the row from each worker, by rank."""
        return await collectives.all_to_all(self, rows)

    def _carrier(self, coder: Coder, collective: Collective) -> Carrier:
        """What carries the messages of a coder in a mean. A cluster that can do so overlaps them with arithmetic."""
        all_reduce = partial(self._even_mean, collective=collective)
        return WholeCarrier(all_reduce, self._all_to_all, self.all_combine, self.spill.hold)

    def _new_state(self, name: str, initial: Tensor) -> Tensor:
        """The tensor that `kept` begins with."""
        return self.spill.hold(initial.clone())

    def _is_worth_cutting(self, vector: Tensor) -> bool:
        """Whether the mean of an uncompressed vector is faster in parts than in one all-reduce."""
        return False

    async def start_all_gather(self, tensor: Tensor, sizes: Sequence[int]) -> Started[list[Tensor]]:
        """Start an `all_gather`. All workers must start their operations, and wait for them, in the same order."""
        return partial(done, await self.all_gather(tensor, sizes))

    async def start_reduce_scatter(self, vector: Tensor) -> Started[Tensor]:
        """Start a `reduce_scatter`. The vector must not change until it has ended.

        All workers must start their operations, and wait for them, in the same order.
        """
        return partial(done, await self.reduce_scatter(vector))

    async def add_up_positions(self, tensor: Tensor) -> Tensor:
        """Reduce-scatter a tensor [b, t, …] over the tensor axis: this worker's positions [b, t / n, …] of the sum."""
        ranks = self.groups["tensor"]
        return (await self.add_up(tensor, "tensor")).tensor_split(len(ranks), dim=1)[ranks.index(self.rank)].clone()

    async def gather_positions(self, tensor: Tensor) -> Tensor:
        """All-gather the positions [b, t / n, …] of the n workers of the tensor axis into [b, t, …]."""
        parts = [tensor if rank == self.rank else torch.zeros_like(tensor) for rank in self.groups["tensor"]]
        return await self.add_up(torch.cat(parts, dim=1), "tensor")

    # ======== What a cluster sets and reads. Strategies do not need it

    # ---- given when the node is made

    sampler: Sampler | None
    """draws the batches; None if the node has no samples"""
    samples_per_worker: Sequence[int]
    decay_mask: Tensor | None
    """the parameters that weight decay applies to; None if the optimizer does not ask"""
    shard: slice = field(default_factory=lambda: EVERYTHING)
    """the parameters that this node is responsible for: a part if several servers share them, otherwise all"""
    offloads: bool = False
    """whether the strategy's state is in the host's memory"""

    @property
    def state_device(self) -> torch.device:
        return torch.device("cpu") if self.offloads else self.initial_weights.device

    @property
    def works_in_chunks(self) -> bool:
        """Whether the strategy should avoid `weights`, which would be a copy of the model."""
        return False

    keeps_weights: bool = True
    """whether the weights belong to this node and go into checkpoints; a client that only answers a server has none"""
    has_own_code: bool = False
    """whether the strategy is not built in"""
    duties: Duties | None = None
    """what such a strategy must do at this node because of the run's options, if anything"""
    tester: Learner | None = None
    """computes `loss`, and has the module that `model` copies; None unless the node has the whole model of a task"""
    uses_all: bool = True
    """whether every step gives all parameters a gradient; otherwise the optimizer skips those without one"""
    takes_outer_steps: bool = True
    """false for a simulated worker of DiLoCo that shares the first worker's anchor and velocity"""
    scales_loss: bool = False
    """whether the run computes in fp16"""
    synced: SyncedGradient | None = None
    """computes the gradients if the model has SyncBatchNorm"""
    reads_ahead: int = 0
    """how many of the following batches each batch names, so that a Dataset can be read in the meantime"""
    wire: torch.dtype | None = None
    """the type in which gradients and gathered weights travel (``--wire``); None: tensors keep their types"""
    recomputed_bytes: int = 0
    """with a part of the model: what the backward pass of a block that recomputes itself needs for each sample"""
    activations: int = 0
    """bytes that a forward pass of the whole model keeps for the backward pass; 0 for nodes that compute none"""
    evaluates_after: Callable[[int], bool] = field(default=lambda completed: True)
    """whether an evaluation follows after this many epochs or rounds"""
    marked_steps: Sequence[int] = ()
    """of a coordinator: the steps after which the run is evaluated within an epoch, ascending"""
    take_snapshot: Callable[[int], None] = field(default=lambda step: None)
    """called after each of the `marked_steps`"""
    spill: Spill = NO_SPILL
    """keeps this node's vectors, in memory or on disk"""
    held: Stage = field(init=False)
    """the stage that this node holds: it computes the node's part of the model"""
    counted: Tensor | None = None
    """for each parameter of this node's stage, one over the number of workers that have it, float32 [T]; None: all 1"""

    @property
    def scaler(self) -> LossScaler | None:
        """The loss scaler of a run in fp16; otherwise None."""
        if not self.scales_loss:
            return None
        return LossScaler(self.kept("loss scale", LossScaler.initial_state()), partial(self.count, overflows=1))

    def hold(self, stage: Stage, initial_weights: Tensor) -> None:
        """Hold a part of the model, in place of all of it, and begin with its weights, float32 [P] of this part."""
        self.held, self.initial_weights, self.layout = stage, initial_weights, Layout.of(stage.modules)
        if stage.gathers:  # the weights with which it computes are gathered from all workers
            shapes = tuple((size,) for size in stage.pieces)
            frozen = self.layout.frozen - sum(matrix.numel() for own in stage.frozen.matrices for matrix in own)
            frozen += sum(map(len, stage.frozen.shares)) // initial_weights.element_size()
            self.layout = replace(self.layout, parameters=stage.shares[-1].stop, shapes=shapes, frozen=frozen)
        else:
            for number, weights in enumerate(self.by_chunk(self.parameters)):
                stage.bind(number, weights)
        self.layout = replace(self.layout, shapes=self.layout.shapes or ((0,),))
        stage.bind_buffers(self.buffers)

    # ---- how far the run is

    begun: int = 0
    """steps of the current epoch that were done when the workers of the cluster changed"""
    changes_at: float = inf
    """the step, counted from the start of the run, before which workers crash or return"""
    over: bool = False
    """whether the training has ended, perhaps before the last planned epoch or round; coordinators know it first"""
    restored: bool = False
    """whether this node continues from a checkpoint"""
    _reached: int = 0
    _last_batch: Batch | None = None

    @property
    def steps_done(self) -> int:
        """The number of steps that are done, counted from the start of the run."""
        return self.completed * self.plan.steps_per_epoch + self.begun

    async def stay_away(self) -> None:
        """What a worker does from its crash until its return, instead of the strategy: nothing."""
        async for _ in self.incoming(self.coordinators[0]):
            pass

    # ---- the account

    account: NodeAccount = field(default_factory=NodeAccount)
    """what the cluster writes down about this node"""
    matrix_flops: int = 0
    """operations of the optimizer and of `count_flops` since the last call; the simulation turns them into time"""
    compressions: Counter[Use] = field(default_factory=Counter)
    """how often the compression was used since the last call; the simulation turns this into time, too"""
    arithmetic: Kind = "compute"
    """the kind of time that this node's own arithmetic counts as"""
    lap: Callable[[], object] = field(default=lambda: None)
    """on a real clock: book the time since the last call as arithmetic"""

    _unweighed: Mapping[int, Batch] = field(default_factory=dict)

    def _expect_losses(self, batches: Sequence[Batch]) -> None:
        """Let `note_loss` find the weights of these batches by their numbers."""
        if self.weigh_batch:
            self._unweighed = {batch.number: batch for batch in batches}

    def note_loss(self, loss: Tensor | float, samples: int, step: int) -> None:
        """Record the loss of one batch; raises RunError if it is not finite.

        To read a loss from a GPU, the processor must wait until the GPU has finished the step. So such losses are read
        together: after some dozens of steps, and by `read_losses` at the end of an epoch or round.
        """
        self.account.samples += samples
        weight: float = samples
        if self.weigh_batch and (batch := self._unweighed.get(step)):
            weight = batch.weight = self.weigh_batch(batch, self.rank) if batch.weight is None else batch.weight
        if isinstance(loss, float) or loss.is_cpu:
            self._add_loss(float(loss), weight, step)
            return
        self.account.unread.append((loss, weight, step))
        if len(self.account.unread) == READ_TOGETHER:
            self.read_losses()

    def read_losses(self) -> None:
        """Record the losses that are still on a GPU; raises RunError if one is not finite."""
        if unread := self.account.unread:
            self.account.unread = []
            losses = torch.stack([loss for loss, _, _ in unread]).tolist()
            for loss, (_, samples, step) in zip(losses, unread, strict=True):
                self._add_loss(loss, samples, step)

    def _add_loss(self, loss: float, samples: float, step: int) -> None:
        if not isfinite(loss):
            fit = self.tester.traits.loss_fit if self.tester else LossFit()
            usual = f"a smaller --lr (now {self.lr:g}) or --optimizer.clip-norm may help"
            raise DivergedError(
                f"the loss is {loss} at step {step} of worker {self.rank}: the training diverged",
                advice=fit.advice_on_divergence(self.account.loss_sum, usual),
            )
        self.account.loss_sum += loss * samples
        self.account.loss_samples += samples

    def note_memory(self, optimizer: Mapping[str, Tensor] | None = None) -> None:
        """Note how much memory the training needs at this node; these amounts stay the same."""
        ledger = self.account.ledger
        if optimizer is None and "gradients" in ledger.memory:
            return
        if optimizer is not None:
            ledger.hold("optimizer", sum([state.nbytes for state in optimizer.values()]))
        for what, size in {"weights": self.model_bytes, "gradients": self.parameters.nbytes}.items():
            if what not in ledger.memory:
                ledger.hold(what, size)
        if self.activations:
            ledger.hold("activations", self.activations)

    def _note_optimizer(self) -> None:
        """Before the first step: note the memory of the training, including the optimizer's."""
        if "optimizer" not in self.account.ledger.memory:
            self.note_memory(self.optimizer.state_like(self.parameters))

    @property
    def model_bytes(self) -> int:
        """The memory for the weights, also for those that are frozen."""
        return self.weights.nbytes + self.weights.element_size() * self.layout.frozen

    # ---- checkpoints

    _weights: Tensor | None = None
    _has_forgotten: bool = False
    """whether `forget` has freed weights, or a checkpoint has left them out"""
    _residuals: frozenset[str] = frozenset()
    """the names that `kept` has got with that role"""
    _pending: PendingAllReduce | None = None
    _prefetched: dict[int, list[Started[list[Tensor]]]] = field(default_factory=dict)

    @property
    def holds_weights(self) -> bool:
        """Whether this node has weights now. A client has none before its first round, or after `forget`."""
        return self._weights is not None

    def saved_numbers(self) -> dict[str, Any]:
        """The scalar part of this node's state, for JSON."""
        numbers = {
            "completed": self.completed,
            "begun": self.begun,
            "over": self.over,
            "progress": self.progress,
            "sampler": self.sampler.state() if self.sampler else None,
            **self.account.state(),
        }
        if self._residuals:
            numbers["residuals"] = sorted(self._residuals)
        if self.has_own_code and not self.keeps_weights and (self._has_forgotten or self.holds_weights):
            numbers["forgotten"] = True
        if isinstance(self.plan, WatchedPlan):
            numbers |= {READ_LENGTH: self.plan.was_read, MET_END: self.plan.has_met_end}
        return numbers

    def saved_tensors(self) -> dict[str, Tensor]:
        """The vectors of this node's state."""
        saved = {f"state/{key}": value for key, value in self.state.items()}
        saved |= {f"optimizer/{key}": value for key, value in self.optimizer_state.items()}
        if self._pending:
            saved |= {f"state/{key}": value for key, value in self._pending.state().items()}
        for swap in self.posted:
            saved |= {f"state/{key}": value for key, value in swap.state().items()}
        if self.sampler and self.sampler.actor:
            saved |= {f"actor/{key}": value for key, value in self.sampler.actor.state().items()}
        return saved | {"weights": self.weights} if self.keeps_weights else saved

    def restore(self, numbers: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> None:
        """Take on the state that a checkpoint saved."""
        self.restored = True
        self.completed, self.progress = numbers["completed"], numbers["progress"]
        self.over = numbers.get("over", False)
        self.begun = numbers.get("begun", 0)
        self._residuals = frozenset(numbers.get("residuals", ()))
        self._has_forgotten = numbers.get("forgotten", False)
        if isinstance(self.plan, WatchedPlan):
            self.plan.was_read |= numbers.get(READ_LENGTH, True)  # earlier releases did not watch
            self.plan.has_met_end |= numbers.get(MET_END, False)
        self.keeps_weights |= self.has_own_code and "weights" in tensors
        self.account = replace(NodeAccount.from_state(numbers), trace=self.account.trace)
        if self.sampler:
            self.sampler.restore(numbers["sampler"])
            for step in range(self.sampler.drawn, numbers.get("drawn", 0)):
                self.next_batch(step)  # the worker was away
        experience: dict[str, Tensor] = {}
        for key, value in tensors.items():
            kind, _, name = key.partition("/")
            if kind == "weights":
                self.weights = value
            elif kind == "optimizer":
                self.optimizer_state[name] = self.spill.hold(value.to(self.initial_weights.device, copy=True))
            elif kind == "actor":
                experience[name] = value
            else:
                # Vectors belong on the device. Counts and `number` are of other types, and stay on the processor.
                device = self.state_device if value.dtype == torch.float32 else "cpu"
                self.state[name] = self.spill.hold(value.to(device, copy=True))
            release_pages()
        self._pending = PendingAllReduce.take_from(self.state, self)
        self.posted = PendingSwap.take_from(self.state, self.initial_weights.device)
        if self.sampler and self.sampler.actor:
            self.sampler.actor.restore(experience, self.initial_weights.device)


def without_residuals(numbers: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Those of a node's `Node.saved_tensors` that another node may copy. Only one worker may send a residual."""
    declared = {f"state/{name}" for name in numbers.get("residuals", ())}
    return {name: tensor for name, tensor in tensors.items() if not (name in declared or is_residual(name))}
