"""`Node`: all that a strategy may ask for. It is the same on every cluster.

Each worker runs its strategy's coroutine. This is gossip on a ring, for ``manyhands train --strategy FILE.py:Ring``::

    from manyhands import Strategy

    class Ring(Strategy):
        async def worker(self, node):
            left, right = node.workers[node.place - 1], node.workers[(node.place + 1) % len(node.workers)]
            async for batch in node.batches():
                node.step(await node.gradient(batch))
                await node.broadcast([left, right], node.weights)
                (from_left,), (from_right,) = await node.gather([left, right])  # a message unpacks into its tensors
                node.weights = node.average([from_left, node.weights, from_right])

`send`, `poll`, `now` and `sleep` come from `ClusterCalls`, which has all that a cluster must write.

Shapes: a model has T trainable parameters and P numbers in all, with batch statistics and other float buffers.
"""

import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any, Literal, TypeVar, get_args, overload

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.loss import Contrast, Objective
from manyhands.learner.mesh import Ranks
from manyhands.learner.model_copies import model_with, weights_of
from manyhands.nodes import collectives
from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.nodes.accounts.meter import WorkMeter
from manyhands.nodes.batch_source import BatchSource, numbered
from manyhands.nodes.cluster_calls import ClusterCalls
from manyhands.nodes.collectives import NATIVE, Collective, Native, RingAllReduce
from manyhands.nodes.compressor import CODED_STEPS, Compressor
from manyhands.nodes.guards.watched_plan import WatchedProgress
from manyhands.nodes.layout import Layout, Ranges
from manyhands.nodes.message import NOTHING, Message, Tensors
from manyhands.nodes.model_part import ModelPart
from manyhands.nodes.node_setup import NodeSetup
from manyhands.nodes.pending import PendingCollective
from manyhands.nodes.requests import BEGIN, ServedEpochs, ServingEnded, ServingEpochs
from manyhands.nodes.shortcut import Shortcut, copied_to_parts
from manyhands.nodes.storage import EVERYTHING, StateRole, Storage
from manyhands.nodes.streams.pending_all_reduce import PendingAllReduce
from manyhands.nodes.timeline import Timeline
from manyhands.nodes.weighting import Weighting
from manyhands.optim.loss_scaling import is_skipped
from manyhands.optim.optimizers import Optimizer
from manyhands.optim.schedule import TrainingPlan
from manyhands.tasks.sampler import Batch, TurnSampler
from manyhands.updates.chunks import Piece, Sliced, chunks, is_elementwise, on_device, put, within
from manyhands.updates.compression import Coder, MeanOver, next_count
from manyhands.updates.effects import note_effect
from manyhands.updates.exchange import Carrier, Started, Update, WholeCarrier, done
from manyhands.updates.statistics import join, split
from manyhands.utils import seeds
from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.tensors import without_gradient

Role = Literal["worker", "server"]
T = TypeVar("T")
Stateful = TypeVar("Stateful", bound=nn.Module | torch.optim.Optimizer)


@copied_to_parts("workers", "seed", "optimizer")
@dataclass(eq=False, kw_only=True, repr=False)
class Node(ClusterCalls):
    """One participant, as its strategy sees it. Workers are numbered from 0, and servers come after them."""

    # ---- Who takes part

    rank: int
    """this node's number"""
    role: Role
    """the coroutine of the strategy that this node runs"""
    workers: Ranks
    """the ranks of the workers that are present. With ``--mesh``, it lists only those that hold the same part of the
    model as this node"""
    servers: range
    """the ranks of the servers"""
    coordinators: Ranks = range(0)
    """the ranks of the nodes whose loops drive the training"""

    @property
    def server(self) -> int:
        """The rank of the first server."""
        return self.servers[0]

    @property
    def place(self) -> int:
        """This worker's index in `workers`, from 0. Usually that is its rank."""
        return self.workers.index(self.rank)

    def samples_of(self, worker: int) -> int:
        """Return the number of training samples that a ``worker`` holds."""
        return self.setup.samples_per_worker[worker]

    # ---- Weights and kept state

    weights = Shortcut[Tensor]("storage.weights")
    """a view of the weights as one vector, float32 [P]: first the trainable parameters, then the float buffers. It
    changes with every step, so use ``.clone()`` to remember it. An assignment copies into it"""
    parameters = Shortcut[Tensor]("storage.parameters")
    """a view of the trainable weights, float32 [T]. With several servers, each server has only its own part"""
    buffers = Shortcut[Tensor]("storage.buffers")
    """a view of the float buffers, such as batch statistics, float32 [P - T]. It is empty for most small models"""
    initial_weights = Shortcut[Tensor]("storage.initial_weights")
    """the weights that all nodes began with, float32 [P]; do not change them"""
    zeros = Shortcut[Tensor]("storage.zeros")
    """a zero for each parameter, float32 [T], for `kept` to start from. They take no memory; do not change them"""
    layout = Shortcut[Layout]("storage.layout")
    """the place of each tensor of the model in the weights"""
    state = Shortcut[dict[str, Tensor]]("storage.kept")
    """the tensors that `kept` has made, by name"""

    @overload
    def kept(self, name: str, initial: Tensor | None = None, *, role: StateRole | None = None) -> Tensor: ...
    @overload
    def kept(self, name: str, initial: Callable[[], Stateful]) -> Stateful: ...
    def kept(self, name: str, initial: Any = None, *, role: StateRole | None = None) -> Any:
        """Return the tensor of this ``name``, which lasts from one epoch or round to the next, and is in checkpoints.

        It starts as a copy of ``initial``, such as ``torch.zeros_like(node.weights)`` or ``node.initial_weights``. If
        you omit ``initial``, you get a warning, and the tensor starts as the initial weights.

        To keep a module or its optimizer, pass a function that makes it. All nodes get the same random numbers there.

        ``role`` says what the tensor is. An ``"anchor"`` holds earlier weights, float32 [T] or [P]; if a script loads
        weights, the anchor gets them too. A ``"residual"`` holds what this worker has yet to send, so a new worker gets
        no copy of it. ``"other"`` is neither.
        """
        if role not in (None, *get_args(StateRole)):
            raise RunError(f"node.kept({name!r}) takes the role 'anchor', 'residual' or 'other', not {role!r}")
        if role == "residual":
            self.storage.residuals |= {name}
        if name not in self.state:
            if not isinstance(initial, Tensor | None) or name in self.storage.kept_with_objects:
                device = self.setup.tester_for("kept with anything but a tensor").device
                return self.storage.kept_object(name, initial, self.seed, device)
            if initial is None:
                warnings.warn(
                    f"node.kept({name!r}) starts as the initial weights, not as zeros: write node.kept({name!r}, "
                    "node.initial_weights), or torch.zeros_like(node.weights) in their place",
                    stacklevel=2,
                )
            self.state[name] = self._new_state(name, self.initial_weights if initial is None else initial)
            self.storage.note_kept()
        return self.state[name]

    # ---- Loops. After each epoch or round, the cluster evaluates and saves

    plan = Shortcut[TrainingPlan]("timeline.plan")
    """the length of the training, and the learning rate during it"""
    completed = Shortcut[int]("timeline.completed")
    """the number of epochs or rounds that are done"""
    round_number = Shortcut[int]("timeline.round_number")
    """the number of the current epoch or round, from 0. Workers know it from the messages of their server"""
    progress = WatchedProgress()
    """the fraction of the whole training that is done, 0 to 1. Messages carry it from servers to workers"""

    @property
    def lr(self) -> float:
        """The current learning rate, with the schedule of the run and the scheduler of the task."""
        if self._is_in_local_steps:  # clusters pass it on to the optimizer, which applies its scheduler by itself
            return self._planned_lr
        return self.optimizer.at(self.timeline.tick).rate(self._planned_lr)

    async def batches(self) -> AsyncIterator[Batch]:
        """Yield one batch of this worker's samples for each remaining step."""
        async for step in self.steps():
            yield self.next_batch(step)

    async def steps(self) -> AsyncIterator[int]:
        """Yield the number of each remaining step."""
        timeline, per_epoch = self.timeline, self.timeline.steps_per_epoch
        async for epoch in self.epochs():
            for place in range(timeline.begun, per_epoch):
                step = epoch * per_epoch + place
                if step >= timeline.changes_at:
                    timeline.begun = place
                    await self.storage.await_messages()
                    await self._stop_for_change()
                timeline.advance(place / per_epoch)
                if self.storage.pending_mean:
                    await self.storage.pending_mean.step()
                yield step
                self.reached((place + 1) / per_epoch)
            timeline.begun = 0

    async def epochs(self) -> AsyncIterator[int]:
        """Yield the number of each remaining epoch. The loop ends early if the run has reached its target."""
        timeline, duties = self.timeline, self.setup.duties
        self.account.ledger.hold("weights", self.storage.model_bytes)
        if self.setup.has_own_code and self.rank not in self.coordinators and not self._is_looping:
            await self._tell_servers_of_loop()
        self._is_looping = True
        if not timeline.restored:
            await self._end_round()  # evaluates the untrained model
        while not timeline.over and timeline.completed < timeline.plan.total:
            if timeline.steps_done >= timeline.changes_at:
                await self._stop_for_change()
            if duties:
                duties.begin(self.account)
            yield timeline.completed
            await self.storage.await_messages()
            if duties:
                duties.check(self.account)
            timeline.completed += 1
            timeline.advance(0)
            if self._served.opened:
                timeline.over = not await self._served.close(self, self.servers)
            else:
                await self._end_round()

    rounds = epochs
    """Yield the number of each remaining round. The loop ends early if the run has reached its target."""

    async def incoming(self, source: int | None = None) -> AsyncIterator[Message]:
        """Yield the messages from the coordinator ``source``, such as the server, until that node has finished.

        A server that only answers requests omits the ``source``. It gets the messages of all workers, which loop over
        `batches` themselves. When all of them have ended an epoch, the run evaluates and saves the server's weights.
        Such a server may also call `receive_any` or `gather` in an endless loop. It then ends with the training.
        """
        while (message := await self._await_message(source)) is not None:
            yield message
            del message  # thousands of clients wait here, and none should keep its last message in memory

    async def next_shared_step(self) -> int | None:
        """Take one of the steps that all workers share in an epoch, and return its number; None if none is left.

        Draw its batch with ``next_batch(number // len(node.workers))``.
        """
        limit = self.timeline.steps_per_epoch * len(self.workers)
        number = await self.next_number(self.completed, limit)
        if number is not None:
            self.timeline.advance(number / limit)
        return number

    def reached(self, share: float | None = None) -> None:
        """Tell the run what ``share`` of the current epoch is done. This allows evaluations in mid-epoch.

        `steps` and `batches` call this for you. In a loop over `epochs`, call it after each change of the weights. By
        default, the share follows from `progress`.
        """
        self.timeline.reached(share)

    # ---- Batches and random choices

    seed: int
    """the seed of the run, or one that follows from it if the run goes on from ``--pretrained``"""

    def next_batch(self, step: int | None = None) -> Batch:
        """Draw the next batch of this worker's samples. The last batch of an epoch may be smaller.

        ``step`` counts from the start of the run. By default, it is the number of batches that this worker has drawn.
        """
        batch = self.batch_source.next_batch(step)
        if not batch.factor:
            self.meter.uncounted = batch.number
        return batch

    def local_batches(self, epochs: int, steps: int = 0) -> list[Batch]:
        """Draw the batches of ``epochs`` passes over this worker's samples. Or set their number with ``steps``."""
        if steps:
            return numbered([self.next_batch() for _ in range(steps)])
        return self.batch_source.passes(epochs)

    def whole_batch(self) -> Batch:
        """Draw all samples of this worker as one batch. Later batches then get other random numbers."""
        return self.batch_source.whole_batch()

    async def load(self, batch: Batch) -> Tensors:
        """Return the samples of a ``batch``, prepared for the model: the inputs [b, …], and last the targets [b, …]."""
        await self._act_for(batch)
        setup = self.setup
        if setup.duties and not setup.groups and all(setup.samples_per_worker):  # else it may load for other workers
            setup.duties.has_loaded = True
        self.meter.note_load(batch)
        return await self._load(batch)

    def choose(
        self, candidates: Sequence[int], size: int, *purpose: int | str, shares: Sequence[float] | None = None
    ) -> list[int]:
        """Draw ``size`` of the ``candidates`` without replacement, and return them in ascending order.

        The ``purpose`` arguments seed the draw, as in ``choose(workers, 10, "cohort", round)``. All nodes that pass the
        same arguments get the same result. ``shares`` has each candidate's probability of being drawn first; by
        default, all are equal.
        """
        chosen = seeds.stream(self.seed, *purpose).choice(len(candidates), size, replace=False, p=shares)
        return [candidates[i] for i in sorted(chosen.tolist())]

    # ---- Computing

    optimizer: Optimizer
    """the optimizer of `step`, `learn` and `train`"""
    vector_bytes = Shortcut[int]("meter.vector_bytes")
    """the memory traffic of vector arithmetic that is not on the simulated clock yet. Add the bytes of your own"""

    async def gradient(self, batch: Batch) -> Tensor:
        """Compute the gradient of the loss on a ``batch`` at the node's weights, float32 [T].

        If it overflows in fp16, it is zero, and `step` skips it. If the workers have unequal parts of a total batch, it
        is scaled so that the plain mean of all workers is the gradient of that batch.
        """
        await self._begin_gradient(batch)
        gradient = await self._raw_gradient(batch)
        if self.setup.groups:
            return await self.model_part.clip(gradient)
        if batch.scaler and self.setup.synced:  # the workers add up scaled gradients, so they need the same scale
            return batch.scaler.checked(gradient, await self.all_reduce(gradient.sum()[None]))
        return batch.scaler.checked(gradient) if batch.scaler else gradient

    async def mean_gradient(self, batch: Batch, collective: Collective = NATIVE) -> Tensor:
        """Compute the gradient on this worker's ``batch``, and return the mean over all workers, float32 [T].

        With the default ``collective``, and with ``eden`` or no compression, communication can overlap with the
        backward pass, as in DDP. Otherwise it starts after that pass. So it does if the loss is a sum over the batch,
        and the result is then the sum of all gradients.
        """
        can_overlap = self._can_overlap(collective) and batch.factor == 1  # then it is 1 for all workers
        if not (can_overlap or self.compressor.is_exact or self.setup.groups):  # error feedback must see no overflow
            return await self.mean(await self.weighted(await self.gradient(batch), batch), collective)
        await self._begin_gradient(batch, "wire")
        if can_overlap:
            mean = await self._overlapped_mean_gradient(batch)
        else:
            mean = await self._mean_on_wire(await self.weighted(await self._raw_gradient(batch), batch), collective)
        if self.setup.groups:
            return await self.model_part.clip(mean)
        return batch.scaler.checked(mean) if batch.scaler else mean

    async def weighted(self, gradient: Tensor, batch: Batch) -> Tensor:
        """Scale the ``gradient`` of a ``batch`` for a mean of all workers, by ``--loss-mean``. All must call this."""
        if not self.weighting.global_mean or len(self.workers) == 1:
            return gradient
        if self.weighting.sums:
            self.meter.note_use("loss_mean")
            return gradient * len(self.workers)
        weight, (*others, last) = self.weighting.loss_weight(batch), self.setup.groups.get("pipeline", [self.rank])
        if self.rank == last:  # only it has seen the loss
            await self.broadcast(others, weight)
        else:
            (weight,) = await self.receive(last)
        return gradient * self.weighting.relative(weight, await self.all_reduce(weight))

    def step(self, gradient: Tensor, scale: float = 1.0) -> None:
        """Take a step of the optimizer with a ``gradient``, float32 [T]. ``scale`` multiplies the learning rate.

        If workers divide the model, the step changes only this worker's `parameters`, and keeps state only for them.
        """
        storage = self.storage
        self.meter.note_use("optimizer")
        if not storage.optimizer_state:
            self._note_optimizer()
        if not (storage.scales_loss and is_skipped(gradient)):
            self._optimize(gradient, self._planned_lr * scale)
        state_bytes = sum(state.nbytes for state in storage.optimizer_state.values())
        self.meter.vector_bytes += 3 * gradient.nbytes + 2 * state_bytes
        self.meter.matrix_flops += self.optimizer.flops(storage.layout.shapes)
        if self._model_part:
            self._model_part._after_step()

    async def learn(self, batch: Batch, scale: float = 1.0) -> None:
        """Compute the gradient on a ``batch``, and `step` with this ``scale``. A task's ``update`` replaces both."""
        if self.setup.own_update and scale == 1:
            self._note_optimizer()
            self.meter.expect_losses([batch])
            objective = self._for_own_update(Objective(optimizer_state=self.storage.optimizer_state))
            await self._local_steps([batch], objective, None)
        else:
            (await self.prepare_step(batch))(scale)

    async def prepare_step(self, batch: Batch) -> Callable[..., None]:
        """Compute a step on a ``batch``. Return a function that applies it to the parameters as they are by then."""
        if not self.setup.own_update:
            return partial(self.step, await self.gradient(batch))
        before = self.parameters.clone()
        await self.learn(batch)
        change = self.parameters - before
        self.parameters.copy_(before)

        def step(scale: float = 1.0) -> None:
            self.parameters.add_(change, alpha=scale)

        return step

    async def train(
        self,
        batches: Sequence[Batch],
        *,
        pull: float = 0.0,
        anchor: Tensor | None = None,
        offset: Tensor | None = None,
        fixed: Ranges = (),
        contrast: tuple[float, float, Tensor, Tensor] | tuple[float, float, Tensor, Tensor, str] | None = None,
        cost: float = 1.0,
        mean_gradient: Tensor | None = None,
    ) -> bool:
        """Take a local step on each of the ``batches``, with a fresh optimizer. Return False if the node was halted.

        The steps minimise F(w) + ⟨offset, w⟩ + pull/2 · ‖w − anchor‖², where F is the task's loss. ``anchor`` and
        ``offset`` are float32 [T]. ``fixed`` lists the index ranges of the parameters to freeze. ``contrast`` adds the
        contrastive loss of the MOON algorithm; pass the fields of a `Contrast` as a tuple. A server can interrupt the
        local steps, for example at a deadline. If the node keeps its weights between rounds, the interrupted steps are
        then undone.

        If this client only pretends to train a smaller model, as with a mask, ``cost`` is its share of the whole
        model's operations, such as 0.25. The simulated clock then uses that share, and not the counted operations.

        A vector ``mean_gradient``, float32 [T], gets the mean of the steps' gradients of F alone, before any clipping
        or weight decay. It stays as it is if there are no batches, or if the node is halted.
        """
        if not 0 < cost < inf:
            raise RunError(f"node.train takes a positive cost, such as 0.25 for a quarter of the model, not {cost}")
        await self._act_for(*batches)
        self._note_optimizer()
        storage = self.storage
        may_undo = storage.keeps_weights and self.timeline.job != NOTHING
        before = storage.spill.hold(self.weights.clone()) if may_undo else None
        offset = None if offset is None else storage.spill.hold(offset)
        running_mean = None if mean_gradient is None else storage.spill.hold(torch.zeros_like(mean_gradient))
        objective = Objective(pull, anchor, offset, fixed, cost=float(cost), mean_gradient=running_mean)
        if self.setup.own_update:
            objective = self._for_own_update(objective)
        else:
            self.meter.note_use("optimizer", "loss")
        self.meter.expect_losses(batches)
        if storage.scales_loss:
            for batch in batches:
                batch.scaler = storage.scaler
        if await self._local_steps(batches, objective, Contrast(*contrast) if contrast else None):
            if batches and mean_gradient is not None and running_mean is not None:
                mean_gradient.copy_(running_mean)
            return True
        if isinstance(self.batch_source.sampler, TurnSampler):
            self.batch_source.sampler.skip()
        if before is not None:
            self.weights = before
        return False

    def average(self, tensors: Sequence[Tensor], weights: Sequence[float] | None = None) -> Tensor:
        """Return the mean of ``tensors``, with equal or the given ``weights``. A single tensor is returned as it is."""
        return self.weighting.average(tensors, weights)

    async def outputs(self, inputs: Tensor, weights: Tensor | None = None) -> Tensor:
        """Compute the model's outputs for ``inputs`` [b, …], without gradients, at the node's or other ``weights``."""
        return await self._outputs(inputs, self.weights if weights is None else weights)

    async def loss(self, weights: Tensor | None = None) -> float:
        """Compute the mean loss on this worker's samples, at its own or other ``weights``, in evaluation mode."""
        tester, sampler = self.setup.tester_for("loss"), self.batch_source.sampler
        weights = self.weights if weights is None else weights
        if sampler is None or sampler.actor:
            raise RunError(f"node.loss needs training samples, but {self.role} {self.rank} holds none")
        if weights.is_meta:
            raise RunError("the strategy asks for a loss, but a dry run has no weights: train it instead")
        loss = tester.evaluate(weights, tester.task.train.select(sampler.samples), measured=False).loss
        if loss is None:
            raise RunError("node.loss needs a loss, but the task's evaluation computes none")
        await self._take_time_for_forward(len(sampler.samples))
        return loss

    def model(self, weights: Tensor | None = None) -> nn.Module:
        """Return a new copy of the model for plain PyTorch, in evaluation mode, with the node's or other ``weights``.

        Training the copy changes neither the node nor ``weights``: read the result with `weights_of`. A batch from
        `load` counts as trained once a backward pass has gone through the copy.
        """
        model = model_with(self.setup.tester_for("model"), self.weights if weights is None else weights)
        if self.meter.loaded:
            self.meter.loaded.watch(model)
        return model

    def weights_of(self, model: nn.Module) -> Tensor:
        """Return the weights of such a copy of the ``model``, as a new vector, float32 [P]."""
        return weights_of(self.setup.tester_for("weights_of"), model)

    async def act(self) -> bool:
        """Collect a rollout now if the next batch of reinforcement learning needs one, and return whether it does."""
        sampler = self.batch_source.sampler
        assert sampler, "servers do not act"
        return await self._act_for(Batch(np.empty(0, np.int64), sampler.drawn, actor=sampler.actor))

    # ---- Messages, besides `send` and `poll`

    async def broadcast(self, to: Iterable[int], *tensors: Tensor, tag: int = 0) -> None:
        """Send the same ``tensors`` and ``tag`` to each node in ``to``."""
        for rank in to:
            await self.send(rank, *tensors, tag=tag)

    async def receive(self, source: int | None) -> Message:
        """Wait for the next message from the node ``source``, or from any node if that is None."""
        message = await self._await_message(source)
        if self._serving.has_ended:
            raise ServingEnded
        if message is None:
            raise RunError(f"node {self.rank} waits for a message that will not come: the coordinators have finished")
        return message

    @overload
    async def receive_any(self) -> Message: ...
    @overload
    async def receive_any(self, until: float | None) -> Message | None: ...
    async def receive_any(self, until: float | None = None) -> Message | None:
        """Wait for the next message from any node. Return None if the clock reaches ``until`` first.

        ``until`` is in seconds on the clock of `now`. If you use it, add ``poll`` to `Strategy.needs`. With backends
        that send on request, such as Gloo, a message is in time once its sender has offered it.
        """
        return await self.receive(None) if until is None else await self._next_message(None, until)

    async def gather(self, sources: Iterable[int]) -> list[Message]:
        """Wait for one message from each of the nodes ``sources``, in the order given."""
        return [await self.receive(source) for source in sources]

    async def ask(self, sources: Iterable[int]) -> None:
        """Start to receive the next message from each of the ``sources`` without waiting; `receive` returns it later.

        Backends such as Gloo send a message only when the receiver asks for it. With others, this changes nothing.
        """

    async def mix(self, mixing: Mapping[int, float]) -> Tensor:
        """Exchange weights with the neighbours, and return a weighted mean of theirs and this node's.

        ``mixing`` maps each rank to its coefficient in the mean. It must include this node's own rank.
        """
        others = [rank for rank in mixing if rank != self.rank]
        await self.broadcast(others, self.weights)
        received = {rank: (await self.receive(rank)).tensors[0] for rank in others} | {self.rank: self.weights}
        return self.average([received[rank] for rank in mixing], list(mixing.values()))

    def compress(self, vector: Tensor, stream: str = "update", *, statistics: int | None = None) -> Tensor:
        """Compress the update ``vector``. The error is added to the next update of this ``stream`` (error feedback).

        Buffers are not compressed. If the vector is only a part of the weights, ``statistics`` says how many numbers at
        its end are buffers.
        """
        return self.compressor.compress(vector, stream, statistics)

    def decompress(self, payload: Tensor, size: int, *, statistics: int | None = None) -> Tensor:
        """Return the vector, float32 [``size``], that `compress` has made this ``payload`` of, with ``statistics``."""
        return self.compressor.decompress(payload, size, statistics)

    # ---- Collective operations. All workers call them, in the same order

    async def all_reduce(self, tensor: Tensor, collective: Collective = NATIVE) -> Tensor:
        """Average a ``tensor`` over all workers, with the algorithm ``collective``. Each of them gets the mean."""
        return await (RingAllReduce() if isinstance(collective, Native) else collective).mean(self, tensor)

    async def reduce_scatter(self, vector: Tensor) -> Tensor:
        """Average a ``vector`` over all workers, split it with `Tensor.tensor_split`, and return this worker's part."""
        return await collectives.reduce_scatter(self, vector)

    async def all_gather(self, tensor: Tensor, sizes: Sequence[int] | None = None) -> list[Tensor]:
        """Return each worker's ``tensor``, by rank. If they are vectors of different lengths, give their ``sizes``."""
        return await collectives.all_gather(self, tensor)

    async def start_all_reduce(self, tensor: Tensor) -> PendingCollective[Tensor]:
        """Start an `all_reduce` of a ``tensor``, and go on computing. ``wait()`` returns the mean, of that shape."""
        return self._pending("all_reduce", tensor, await self._start_all_reduce(tensor))

    async def start_reduce_scatter(self, vector: Tensor) -> PendingCollective[Tensor]:
        """Start a `reduce_scatter` of a ``vector`` [m]. ``wait()`` returns this worker's part, [m / n]."""
        return self._pending("reduce_scatter", vector, await self._start_reduce_scatter(vector))

    async def start_all_gather(
        self, vector: Tensor, sizes: Sequence[int] | None = None
    ) -> PendingCollective[list[Tensor]]:
        """Start an `all_gather` of vectors with equal lengths or these ``sizes``. ``wait()`` returns all, by rank."""
        sizes = sizes or [len(vector)] * len(self.workers)
        return self._pending("all_gather", vector, await self._start_all_gather(vector, sizes))

    async def mean(
        self,
        vector: Tensor,
        collective: Collective = NATIVE,
        stream: str = "update",
        decay: float = 1.0,
        over: MeanOver = "workers",
    ) -> Tensor:
        """Average the update ``vector`` like `all_reduce` with this ``collective``, but with the run's compression.

        ``decay`` is the share of the last compression error of this ``stream`` that is added to the update. With
        ``block-top-k`` and ``over="senders"``, each number is averaged over only the workers that have sent it.
        """
        is_exact = self.compressor.is_exact
        if is_exact and not (isinstance(collective, Native) and self._is_worth_cutting(vector)):
            vector = self.storage.spill.hold(vector)  # it waits for the slowest worker
            return await self.all_reduce(vector, collective)
        vector, statistics = split(vector, 0 if is_exact else self.layout.statistics_in(vector.numel()))
        unused = await self._unused_by_all(vector, collective) if self.setup.may_leave_unused and not is_exact else []
        mean = None
        async for place, numbers in self._mean_pieces(Update(vector), collective, stream, decay, over):
            mean = put(numbers, place, mean, len(vector))
        assert mean is not None
        if any(unused):
            mean = self.compressor.without_unused(mean, unused, stream)
        return join(mean, await self.all_reduce(statistics, collective)) if len(statistics) else mean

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
        """Yield the `mean` of ``vector - minus``, float32 [T], in chunks with their places, or in one ``whole`` piece.

        Later chunks travel while you use one, and a process needs no further vector of this length. You may change
        both vectors at the places that you have got, but not the chunks. Take all of them before any other exchange.
        ``stream``, ``decay`` and ``over`` are those of `mean`.
        """
        if whole:
            difference = vector[:] if minus is None else vector[:] - minus[:]
            yield slice(0, len(vector)), await self.mean(difference, NATIVE, stream, decay, over)
            return
        offloads = self.storage.offloads
        is_in_place = isinstance(vector, Tensor) and not offloads
        update = Update(vector, minus, like=None if is_in_place else self.zeros, offloads=offloads)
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

        The outer gradient is the workers' `mean` of ``anchor - parameters``, with this ``decay`` and ``over``.
        ``step(anchor, gradient, *state)`` must change the anchor and the ``state``, such as a momentum, in place; all
        are float32 [T]. If you mark ``step`` as `elementwise`, it gets one chunk while the next ones travel.
        """
        storage, whole = self.storage, not is_elementwise(step)
        own = storage.sliced_parameters
        anchor = anchor[: len(own)]
        async for place, gradient in self.mean_in_chunks(anchor, minus=own, decay=decay, over=over, whole=whole):
            with ExitStack() as moves:
                kept = [vector[place] for vector in (anchor, *state)]
                if storage.offloads:
                    kept = [moves.enter_context(on_device(numbers, gradient)) for numbers in kept]
                if storage.takes_outer_steps:
                    step(kept[0], gradient, *kept[1:])
                storage.sliced_parameters[place] = kept[0]

    async def start_mean(self, vector: Tensor, steps: int, part: slice = EVERYTHING) -> None:
        """Start to average the update ``vector`` for a ``part`` of the parameters, during the next ``steps`` steps.

        It leaves with the next step, and must not change until `finish_mean`. Only one mean can travel at a time. At
        the end of an epoch, workers wait for it.
        """
        assert not self.storage.pending_mean, "another mean is on its way"
        note_effect("compression")  # which may happen only in the next epoch
        update = Update(vector, factor=self.weighting.factor).at(EVERYTHING)
        self.storage.pending_mean = PendingAllReduce(self, update, steps, part)

    async def finish_mean(self) -> tuple[slice, Tensor]:
        """Wait for the mean that `start_mean` has started. Return its part of the parameters, and the mean."""
        pending, self.storage.pending_mean = self.storage.pending_mean, None
        assert pending, "no mean was started"
        return pending.part, await pending.result()

    # ---- Figures for the report, and faults

    warn: Callable[[str], None] = lambda warning: None
    """a function that tells the user something, once for all nodes of this process"""

    def log(self, **values: float | Tensor) -> None:
        """Record ``values`` by name, such as ``drift=change.norm()``, at any node. Reports can draw them.

        Each row of the history has the mean of all values of a name since the row before, from all nodes.
        """
        for name, value in values.items():
            self.meter.log(name, value)

    def count(self, **figures: float) -> None:
        """Add ``figures`` to counters, such as ``late=1``. The history has each counter's total over all nodes."""
        self.meter.count(**figures)

    def count_flops(self, flops: float) -> None:
        """Put ``flops`` operations on the simulated clock that it cannot see, such as those of NumPy."""
        self.meter.matrix_flops += round(float(flops))

    def applied(self, option: str) -> None:
        """State that your own code has just applied an ``option``, such as ``"privacy"``, so that the run goes on."""
        self.meter.note_use(option)
        if self.setup.duties:
            self.setup.duties.fulfil(option)

    def drops_out(self, number: int) -> bool:
        """Return whether a fault keeps this worker out of the round ``number``."""
        note_effect("drop-out")
        return any(fault.drops_out(self.seed, self.rank, number) for fault in self.setup.faults)

    def corrupt(self, reply: Tensors) -> Tensors:
        """Return what this worker sends instead of a ``reply``: the reply itself, unless the worker attacks."""
        note_effect("attack")
        for fault in self.setup.faults:
            if fault.touches == "reply":
                sampler = self.batch_source.sampler
                assert sampler, "servers do not attack"
                reply = fault.corrupt(reply, self.seed, self.rank, sampler.drawn)  # another number each time
        return reply

    # ======== The machinery. Clusters and the trainer use it; few strategies do

    setup: NodeSetup
    """the settings of the run that the node needs for computing"""
    timeline: Timeline
    """the node's position in the training, and the places where its loops pause"""
    batch_source: BatchSource
    """the source of the node's batches"""
    storage: Storage
    """the node's weights, and its other tensors that checkpoints save"""
    compressor: Compressor
    """the part that compresses and decompresses the node's messages"""
    weighting: Weighting
    """how much this worker and each of its batches count in a mean"""
    meter: WorkMeter
    """the part that records the node's losses and counts its operations"""
    account = Shortcut[NodeAccount]("meter.account")
    """the record of its time, bytes and samples"""
    _model_part: ModelPart | None = field(default=None, init=False)
    _is_in_local_steps: bool = field(default=False, init=False)
    _last_batch: Batch | None = field(default=None, init=False)
    _is_looping: bool = field(default=False, init=False)
    _served: ServedEpochs = field(default_factory=ServedEpochs, init=False)
    _serving: ServingEpochs = field(default_factory=ServingEpochs, init=False)

    @property
    def model_part(self) -> ModelPart:
        """This worker's blocks, in a subclass of `DividedModel` or with ``--mesh``."""
        if self._model_part is None:
            raise RunError("node.model_part needs a model in blocks: let your strategy subclass DividedModel")
        return self._model_part

    @model_part.setter
    def model_part(self, part: ModelPart) -> None:
        self._model_part = part

    def saved_numbers(self) -> dict[str, Any]:
        """Return this node's numbers for a checkpoint, for JSON."""
        sampler = self.batch_source.sampler
        numbers = self.timeline.saved_numbers() | {"sampler": sampler.state() if sampler else None}
        return numbers | self.account.state() | self.storage.saved_numbers()

    def saved_tensors(self) -> dict[str, Tensor]:
        """Return this node's tensors for a checkpoint."""
        saved, sampler = self.storage.saved_tensors(), self.batch_source.sampler
        if sampler and sampler.actor:
            saved |= {f"actor/{key}": value for key, value in sampler.actor.state().items()}
        return saved

    def restore(self, numbers: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> None:
        """Continue from the ``numbers`` and ``tensors`` of a checkpoint. Clusters call this before the strategy."""
        self.timeline.restore(numbers)
        self.account = replace(NodeAccount.from_state(numbers), trace=self.account.trace)
        self.storage.restore(numbers, tensors)
        self.storage.pending_mean = PendingAllReduce.take_from(self.state, self)
        if sampler := self.batch_source.sampler:
            sampler.restore(numbers["sampler"])
            for step in range(sampler.drawn, numbers.get("drawn", 0)):
                self.next_batch(step)  # the worker was away
            if sampler.actor:
                experience = {key.removeprefix("actor/"): tensors[key] for key in tensors if key.startswith("actor/")}
                sampler.actor.restore(experience, self.initial_weights.device)

    # ---- Steps of the calls above

    async def _begin_gradient(self, batch: Batch, *used_options: str) -> None:
        if self.setup.own_update == "task":
            raise RunError(
                "the strategy asks for a gradient, but the task has update=, which takes whole steps: let the strategy "
                "call node.learn(batch) or node.train(batches)"
            )
        if self.setup.own_update:
            self.warn("node.gradient computes the task's loss: only node.train uses local_loss and local_step")
        await self._act_for(batch)
        self.meter.expect_losses([batch], "loss", *used_options)
        self.meter.repeats_batches |= batch is self._last_batch and self.rank not in self.coordinators
        self._last_batch, batch.scaler = batch, self.storage.scaler

    @property
    def _planned_lr(self) -> float:
        """The learning rate that the optimizer gets: `lr` without the task's scheduler."""
        self.meter.note_use("lr")
        return self.timeline.plan.lr_at(self.timeline.progress)

    @property
    def _local_lr(self) -> float:
        """`_planned_lr` for `_train`. A ``local_step`` may ignore it, so there the learner says whether it was used."""
        used, lr = self.account.used, self._planned_lr
        if self.setup.own_update == "strategy":
            self.account.used = used
        return lr

    async def _local_steps(self, batches: Sequence[Batch], objective: Objective, contrast: Contrast | None) -> bool:
        """Have the cluster carry out `_train`."""
        self._is_in_local_steps = True
        try:
            return await self._train(batches, objective, contrast)
        finally:
            self._is_in_local_steps = False

    def _for_own_update(self, objective: Objective) -> Objective:
        kept, note_use = self.storage.kept_with_objects, self.meter.note_use if self.setup.has_own_code else None
        return replace(objective, kept=kept, log=self.log, received=self.storage.received, note_use=note_use)

    async def _raw_gradient(self, batch: Batch) -> Tensor:
        """Compute the gradient of a batch that has begun, without clipping it or looking for an overflow."""
        if self.setup.groups:
            return await self.model_part.gradient(batch)
        self.storage.note_memory()
        if not (synced := self.setup.synced):
            gradient = await self._gradient(batch)
            return gradient if batch.factor == 1 else gradient * batch.factor

        async def add_up(tensor: Tensor) -> Tensor:
            return await self.all_reduce(tensor) * len(self.workers)

        if self.weights.is_meta:
            gradient = await self._gradient(batch)
            await synced.without_values(gradient, self.setup.accumulated, add_up)
            return gradient
        await self._take_time_for(batch)
        gradient, loss = await synced.learner.synced_gradient(self.weights, batch, self.rank, add_up)
        self.meter.note_loss(loss, len(batch), batch.number)
        return gradient

    def _can_overlap(self, collective: Collective) -> bool:
        if self.setup.groups or self.setup.synced or self.weighting.global_mean or not isinstance(collective, Native):
            return False
        return self.compressor.is_exact or self.compressor.gradient_coder() is not None

    async def _unused_by_all(self, gradient: Tensor, collective: Collective) -> list[bool]:
        """Return for each parameter whether no worker has used it. A compression loses the sign of -0.0."""
        if len(gradient) != self.layout.parameters:
            return []
        shapes = self.layout.shapes
        is_used = gradient.new_ones(len(shapes))
        if not gradient.is_meta:
            is_used[without_gradient(gradient, shapes)] = 0
        shares = await self.all_reduce(is_used, collective)
        return [] if shares.is_meta else (shares == 0).tolist()

    async def _mean_on_wire(self, gradient: Tensor, collective: Collective = NATIVE) -> Tensor:
        if self.compressor.wire is None or len(self.workers) == 1 or not self.compressor.is_exact:
            return await self.mean(gradient, collective)
        return (await self.mean(self.compressor.rounded(gradient), collective)).to(gradient.dtype)

    def _optimize(self, gradient: Tensor, lr: float) -> None:
        """Change the parameters and the state of the optimizer."""
        storage, batch = self.storage, self._last_batch
        parameters, is_first = storage.parameters, not storage.optimizer_state
        if is_first:
            storage.optimizer_state = self.optimizer.init(parameters)
        state = storage.optimizer_state
        mask = None if self.setup.decay_mask is None else self.setup.decay_mask[storage.shard]
        optimizer = self.optimizer.at(batch.tick if batch is not None and self.role == "worker" else self.timeline.tick)
        if self.setup.uses_all:
            optimizer.step_all(parameters, gradient, state, lr, mask, storage.layout.shapes)
        else:
            step = optimizer.step_all if batch and batch.uses_all else optimizer.step_used
            step(parameters, gradient, state, lr, mask, storage.layout.pieces(storage.shard))
        if is_first:  # an optimizer of torch has only now made its state
            storage.spill.hold_in(state, state)

    def _note_optimizer(self) -> None:
        if "optimizer" not in self.account.ledger.memory:
            self.storage.note_memory(self.optimizer.state_like(self.parameters))

    async def _act_for(self, *batches: Batch) -> bool:
        """Collect rollouts if these batches need new ones, and return whether they do."""
        sampler = self.batch_source.sampler
        if not isinstance(sampler, TurnSampler) or not (turns := sampler.new_turns(batches)):
            return False
        actor = sampler.actor
        taken = await self._act(actor, batches[0].number, turns * actor.pieces)
        sampler.taken = min(taken, actor.pieces)
        self.account.environment_steps += taken * actor.algorithm.length * actor.copies
        return True

    def _await_message(self, source: int | None) -> Awaitable[Message | None]:
        """Wait for a message. If this is a server's worker, it has answered the last one."""
        if (duties := self.setup.duties) and self.rank not in self.coordinators:
            duties.check(self.account)
            duties.begin(self.account)
        if not self.setup.has_own_code:
            return self._next_message(source)
        return (self._serving if self.role == "server" else self._served).next_message(self, source)

    async def _tell_servers_of_loop(self) -> None:
        for server in self.servers:
            await self.send(server, tag=BEGIN)

    def _pending(self, call: str, tensor: Tensor, finish: Started[T]) -> PendingCollective[T]:
        pending = PendingCollective(f"node.start_{call}", tensor.nbytes, finish, self.storage.started)
        self.storage.started.append(pending)
        return pending

    # ---- What a cluster may override to be faster, besides `ask` and the collective operations

    async def _overlapped_mean_gradient(self, batch: Batch) -> Tensor:
        """Return the mean gradient. A cluster that can do so averages each part while it computes the next one."""
        gradient = await self._raw_gradient(batch)
        if not (coder := self.compressor.gradient_coder()):
            return await self._mean_on_wire(gradient)
        with self.meter.compressing("mean", len(gradient)):
            step = next_count(self.state, CODED_STEPS)
            return await coder.mean(gradient * self.weighting.factor, step, self._all_to_all, self._all_combine)

    def _mean_pieces(
        self, update: Update, collective: Collective, stream: str, decay: float, over: MeanOver
    ) -> AsyncIterator[Piece]:
        update = replace(update, factor=self.weighting.factor)
        carrier_for = partial(self._carrier, collective=collective)
        return self.compressor.mean_pieces(update, stream, decay, over, self._whole_carrier(collective), carrier_for)

    def _carrier(self, coder: Coder, collective: Collective) -> Carrier:
        """Return what carries a coder's messages in a mean. A cluster that can do so overlaps them with arithmetic."""
        return self._whole_carrier(collective)

    def _whole_carrier(self, collective: Collective) -> WholeCarrier:
        all_reduce = partial(self._even_mean, collective=collective)
        return WholeCarrier(all_reduce, self._all_to_all, self._all_combine, self.storage.spill.hold)

    def _is_worth_cutting(self, vector: Tensor) -> bool:
        """Return whether the mean of an uncompressed vector is faster in parts than in one all-reduce."""
        return False

    async def _even_mean(self, tensor: Tensor, collective: Collective) -> Tensor:
        """All-reduce without `Weighting.factor`. A cluster that sets that factor overrides this and `all_reduce`."""
        return await self.all_reduce(self.storage.spill.hold(tensor), collective)  # it waits for the slowest worker

    async def _all_to_all(self, rows: Tensor) -> Sequence[Tensor]:
        """Give each worker its row of a matrix [workers, m]. Return the row from each worker, by rank."""
        return await collectives.all_to_all(self, rows)

    async def _all_combine(self, tensor: Tensor, combine: Callable[[Sequence[Tensor]], Tensor]) -> Tensor:
        """Gather a tensor from each worker, and return ``combine(tensors)``. Simulated workers get the same object."""
        return combine(await self.all_gather(tensor))

    async def _gather_weights(self, share: Tensor, sizes: Sequence[int], room: Callable[[], Tensor]) -> list[Tensor]:
        """`all_gather` for the shares of a chunk. They will be copied into ``room()``, unless they are views of it."""
        return await self.all_gather(share, sizes)

    async def _start_all_reduce(self, tensor: Tensor) -> Started[Tensor]:
        return partial(done, await self.all_reduce(tensor))

    async def _start_all_gather(self, tensor: Tensor, sizes: Sequence[int]) -> Started[list[Tensor]]:
        return partial(done, await self.all_gather(tensor, sizes))

    async def _start_reduce_scatter(self, vector: Tensor) -> Started[Tensor]:
        return partial(done, await self.reduce_scatter(vector))

    async def _start_swap(self, messages: Sequence[Tensor]) -> Started[list[Tensor]]:
        """Start to send all workers one message, or each its own, and to get one from each, maybe in the host's RAM."""
        others, own = [rank for rank in self.workers if rank != self.rank], messages[0]
        if len(messages) == 1:
            await self.broadcast(others, own)
        else:
            own = messages[self.workers.index(self.rank)]
            for rank in others:
                await self.send(rank, messages[self.workers.index(rank)])
        await self.ask(others)

        async def finish() -> list[Tensor]:
            return [own if rank == self.rank else (await self.receive(rank)).tensors[0] for rank in self.workers]

        return finish

    async def _add_up_positions(self, tensor: Tensor) -> Tensor:
        ranks = self.setup.groups["tensor"]
        return (await self._add_up(tensor, "tensor")).tensor_split(len(ranks), dim=1)[ranks.index(self.rank)].clone()

    async def _gather_positions(self, tensor: Tensor) -> Tensor:
        parts = [tensor if rank == self.rank else torch.zeros_like(tensor) for rank in self.setup.groups["tensor"]]
        return await self._add_up(torch.cat(parts, dim=1), "tensor")

    def _new_state(self, name: str, initial: Tensor) -> Tensor:
        """Return the tensor that `kept` begins with."""
        return self.storage.spill.hold(initial.clone())

    def _new_gradient(self, size: int) -> Tensor:
        """Return the memory for the gradient of a part of the model."""
        return self.initial_weights.new_empty(size)

    def _read_ahead(self, parts: Sequence[Batch], count: int) -> None:
        """Start to read these micro-batches, and ``count`` for each upcoming batch."""
