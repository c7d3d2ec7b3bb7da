"""A node whose gradients and steps come from a script's loop."""

import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.distributed import ProcessGroup

from manyhands.clusters.processes.connected_node import ConnectedNode
from manyhands.learner.loss import Contrast, Objective
from manyhands.learner.parallel.empty_weights import absent
from manyhands.nodes.collectives import NATIVE, Collective, average_in_place
from manyhands.nodes.compressor import CODED_STEPS
from manyhands.nodes.message import Tensors
from manyhands.nodes.shortcut import Shortcut
from manyhands.nodes.storage import StateRole
from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.hints import Hints
from manyhands.scripts.distribute.start.checks import ENDLESS
from manyhands.scripts.distribute.start.suitability import LOCAL_SGD
from manyhands.scripts.distribute.steps.flat import PIECE
from manyhands.scripts.distribute.steps.step_start import StepStart
from manyhands.scripts.distribute.steps.storage import ROUNDING_ERRORS, ScriptStorage
from manyhands.scripts.distribute.steps.turns import UNREAD, InlineTurns, ScriptRequest, ThreadTurns, Turns, Watch
from manyhands.scripts.distribute.steps.update_timer import UpdateTimer
from manyhands.scripts.distribute.steps.weights import SharedWeights
from manyhands.strategies import Strategy
from manyhands.strategies.helpers.capabilities import Capabilities
from manyhands.tasks.sampler import Batch
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.chunks import Sliced, ranges, within
from manyhands.updates.compression import MeanOver
from manyhands.utils.errors import RunError, UserError

T = TypeVar("T")
UNREAD_LOSSES = 1000
"""the most losses that stay on a GPU, because reading one waits for it"""
UNSETTLED = 10_000
"""the most steps whose collective operations a timer keeps until the ranks meet"""
SAMPLES = np.zeros(1, dtype=np.int64)
"""of each batch, whose real samples only the script has"""


@dataclass(eq=False, kw_only=True, repr=False)
class ScriptNode(ConnectedNode):
    """The strategy and the script take turns: it runs until it has a `request`, and goes on at `take_turn`."""

    strategy: Strategy
    storage: ScriptStorage
    capabilities = Shortcut[Capabilities]("storage.capabilities")
    hints: Hints
    grid: RankGrid
    """its `workers` are the ranks of its column"""
    shared: SharedWeights
    """the script's model, of whose weights this node has a `part`"""
    batch_size: int
    """the samples in a step of this rank; 0 if the script has not told it"""
    read_rate: Callable[[], float]
    """returns the learning rate of the script's optimizer"""
    on_turn: Watch
    on_exchange: Callable[[], None] = lambda: None
    """is called when the strategy has changed the weights"""
    on_extension: Callable[[], None] = lambda: None
    """is called when the script begins a step after its planned ones"""
    first_weights = Shortcut[Tensor | None]("storage.first_weights")
    has_epochs: bool
    """if not, the plan has a single one"""
    request: ScriptRequest = field(init=False)
    done: int = 0
    """steps of the script so far, also those that its scaler has skipped"""
    last_step: int = field(init=False)
    """after which the strategy ends: that of the plan, or `ENDLESS` once the script has gone beyond it"""
    loops_over_epochs: bool = False
    """whether the strategy counts the steps of an epoch by itself, so that it cannot start again within one"""
    start: StepStart = field(init=False)
    """what the strategy has changed in this step, before it asked for the gradient"""
    booked_collectives: int = 0
    """those of DDP in the script's group, whose waits the ledger has"""
    anchors: set[str] = field(default_factory=set)
    """the names of the kept tensors that hold earlier weights"""
    roles: dict[str, StateRole | None] = field(default_factory=dict)
    """what the strategy has said of each tensor that it has asked `kept` for"""
    state_before_exchange: dict[str, Tensor] | None = None
    """what the strategy and its compression kept before they got the gradient of this step"""
    overflow_placeholder: Tensor | None = None
    """zeros in the place of a gradient that has overflowed, for a step that all workers skip"""
    updates: UpdateTimer = field(init=False)
    _used: Batch | None = None
    _turns: Turns = field(init=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.part, self._script_thread = self.shared.part, threading.current_thread()
        self.last_step, self.updates = self.plan.steps, UpdateTimer(self.timer)
        self.reserve_first_weights()
        self._launch()

    # ---- in the script's turns

    def begin_step(self, *, is_before_forward: bool) -> None:
        """Let the strategy run until it needs the gradient of the next step, unless it has done so."""
        if self.done >= self.last_step:
            if not is_before_forward or self.shared.model.training:  # otherwise the script evaluates its result
                self._begin_extra_step()
        elif self.request.kind == "start" and self.take_turn("between steps") and not is_before_forward:
            raise UserError(
                f"{self.strategy.name} changes the weights before the forward pass: {self.hints.announce_forward}"
            )

    def _begin_extra_step(self) -> None:
        """Let the strategy go on after its planned end, as it would from a checkpoint."""
        self.cancel()
        self._drop_last_step()
        self._launch()
        self.on_extension()
        self.take_turn("between steps")

    def _drop_last_step(self) -> None:
        """Let the training have no end. A strategy that needs a length keeps its plan, and so its schedule."""
        self.last_step = ENDLESS
        if self.capabilities.needs_length:
            return
        self.plan = (
            replace(self.plan, total=ENDLESS) if self.has_epochs else replace(self.plan, steps_per_epoch=ENDLESS)
        )

    def end_step(self, loss: Tensor | None) -> bool:
        """Count a step, and let the strategy finish it. Returns whether the strategy has changed the weights."""
        if loss is not None:
            self.account.unread.append((loss.reshape(()), self.weighting.factor, self.done))
            if len(self.account.unread) == UNREAD_LOSSES:
                self.meter.read_losses()
        self.account.samples += self.batch_size
        self.done, self.state_before_exchange = self.done + 1, None
        has_exchanged = self.request.kind == "step" and self.take_turn("step")
        if self.done % UNSETTLED == 0:
            self.timer.catch_up()
            self.timer.settle(None, 1)
        return has_exchanged

    def take_turn(self, work: str, gradient: Tensor = UNREAD) -> bool:
        """Let the strategy run until its next request, and raise what it raises.

        Returns whether it has changed the weights. ``work``: what the script has done since its last turn.
        """
        self.timer.lap("compute", work)
        if self.part.is_used:
            self.part.open()
        self.request = ScriptRequest("nothing")
        self.request = self._turns.resume(gradient)
        if self.start.is_open:
            self.start.close(self, self.part)
        if work == "step" and self.storage.posted and self.grid.ranks_per_worker > 1:
            self.part.has_written = True  # the slice may be empty here, but not at the worker's other ranks
        may_have_changed = self.part.is_used or self.grid.ranks_per_worker > 1
        has_changed = may_have_changed and self._publish_weights()
        self.timer.arithmetic()
        return has_changed

    def _publish_weights(self) -> bool:
        """Give the model what the strategy has changed at any rank of this worker. Returns whether there is any."""
        has_changed = self.part.is_changed
        self.part.close()
        moves_all_parts_together = self.capabilities.works_on_parts and not self.capabilities.may_move_before_gradient
        if not moves_all_parts_together:
            has_changed = self.shared.ranks.any(has_changed)
        if has_changed:
            self.shared.join_parts()
            self.on_exchange()
        return has_changed

    @property
    def awaits_gradient(self) -> bool:
        """Whether the strategy has begun a step, and waits for its gradient."""
        return self.request.kind in ("local gradient", "gradient", "mean gradient")

    def _launch(self) -> None:
        """Make the strategy ready for the script's next step."""
        strategy, device = self.strategy, self.initial_weights.device
        if traits_of(strategy).only_averages and not self.initial_weights.is_mps:
            self._turns = InlineTurns(partial(strategy.worker, self))
        else:
            self._turns = ThreadTurns(self._run, strategy.name, device, self._script_thread, self.on_turn)
        self.request, self.start = ScriptRequest("start"), StepStart()

    def restore(self, numbers: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> None:
        """Let the strategy start again from a checkpoint. No message may be on its way."""
        self.cancel()
        self.free()
        super().restore(numbers, tensors)
        self.done, self.state_before_exchange = numbers["sampler"]["drawn"], None
        if self.done > self.last_step:
            self._drop_last_step()
        self.completed, self.timeline.begun = divmod(self.done, self.plan.steps_per_epoch)
        self._launch()

    def change_strategy(self, strategy: Strategy, capabilities: Capabilities, *, offloads: bool) -> None:
        """Let another strategy go on from the present step. It inherits the `first_weights`, and eden's count.

        If the present one has shared weights, all workers go on from these.
        """
        if self.capabilities.has_shared_weights and self.done:
            self.finish_sharing()
        first_weights, coded_steps = self.first_weights, self.state.get(CODED_STEPS)
        self.cancel()
        self.free()
        self.strategy, self.capabilities, self.compressor.compression = strategy, capabilities, strategy.compression
        self.storage.offloads = offloads
        if coded_steps is not None and self.compressor.gradient_coder():  # so that no rotation comes again
            self.state[CODED_STEPS] = coded_steps
        if first_weights is not None and capabilities.initial_weights != "unused":
            self.first_weights = first_weights.to(self.storage.state_device)
        self.reserve_first_weights()
        self._launch()

    def reserve_first_weights(self) -> None:
        """Make room for the `first_weights`, if the strategy needs them. They get their values in `rebase`."""
        if self.capabilities.initial_weights == "unused":
            return
        if self.first_weights is None:
            self.first_weights = torch.zeros(len(self.part), dtype=torch.float32, device=self.storage.state_device)
        if self.capabilities.initial_weights == "kept":
            self.initial_weights = self.first_weights

    def restore_first_weights(self, saved: Tensor | None) -> None:
        """Put the `first_weights` back, unless an anchor has taken their place."""
        if self.capabilities.initial_weights == "anchor" and self.anchors & self.state.keys():
            return
        self.reserve_first_weights()
        if self.first_weights is not None and saved is not None:
            self.first_weights.copy_(saved)

    def free(self) -> None:
        """Forget all that the strategy keeps."""
        self.state.clear()
        self.storage.posted.clear()
        self.roles.clear()
        self.first_weights, self.initial_weights = None, absent(self.initial_weights)

    def rebase(self, places: Sequence[slice]) -> None:
        """Give the anchors the present weights in these places of the `part`.

        What is `posted` is dropped, since it may be about the earlier weights. Its progress travels again later.
        """
        if self.storage.posted:
            self.await_mean()
            self.storage.posted.clear()
        if (errors := self.state.get(ROUNDING_ERRORS)) is not None:
            for place in places:
                errors[place] = 0
        is_whole = sum(place.stop - place.start for place in places) == self.layout.parameters
        if self.capabilities.has_shared_weights and is_whole and self.layout.buffers:
            places = [*places, slice(self.layout.parameters, len(self.part))]
        anchors = [self.state[name] for name in self.anchors & self.state.keys()]
        if self.first_weights is not None:
            anchors.append(self.first_weights)
        with self.part.opened():
            for anchor, place in product(anchors, places):
                for chunk in ranges(place.stop - place.start, PIECE):
                    anchor[within(place, chunk)] = self.part[within(place, chunk)]
            self.strategy.rebase_state(self, places)

    @property
    def assumed_anchors(self) -> list[str]:
        """The names of the `anchors` to which the strategy has given no role."""
        return [name for name, role in self.roles.items() if role is None and name in self.anchors]

    @property
    def has_sent(self) -> bool:
        """Whether messages of an unfinished step or mean may be on their way."""
        mean = self.storage.pending_mean
        return self.start.has_sent or bool(self.storage.posted) or bool(mean and mean.has_left)

    @contextmanager
    def waiting_for_all(self, work: str = "between steps") -> Iterator[None]:
        """Book the time so far as this ``work``, and that of the block as a wait for the other ranks."""
        self.timer.lap("compute", work)
        yield
        self.timer.lap("waiting", "for all")

    @property
    def group_of_all(self) -> ProcessGroup:
        """The run's group with all ranks, of which there must be several."""
        group = self.links.groups[range(self.grid.world)]
        assert group
        return group

    def await_mean(self) -> None:
        """Wait for a mean that travels while the script computes, if there is one."""
        self._complete(self.storage.await_messages())

    def finish_sharing(self) -> None:
        """Let a strategy with shared weights update these, and give them to the model. All ranks must call this."""
        self.part.open()
        self._complete(self.strategy.finish(self))
        self._publish_weights()

    def average_now(self, vector: Sliced) -> None:
        """Replace a vector by its mean over all workers, without a turn of the strategy."""
        self._complete(average_in_place(self, vector))

    def _complete(self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            coroutine.send(None)
        except StopIteration as end:
            result: T = end.value
            return result
        raise UserError(f"{self.strategy.name} awaits something that is not a call of its node")

    def cancel(self) -> None:
        """End the strategy wherever it waits for the script."""
        self._turns.cancel()

    # ---- in the strategy's turns

    def _run(self) -> None:
        self._complete(self.strategy.worker(self))

    async def _ask(self, request: ScriptRequest, batch: Batch) -> Tensor:
        """Let the script compute the gradient of a batch, and return its answer."""
        if batch is self._used:
            raise self.cannot("computes two gradients of one batch")
        self._used = batch
        return await self._turns.ask(request)

    async def steps(self) -> AsyncIterator[int]:
        """Yield the number of each step, and again if the script has dropped it. Nobody waits after an epoch."""
        self.account.ledger.hold("weights", self.storage.model_bytes)
        planned, per_epoch = self.plan.steps, self.plan.steps_per_epoch
        acts_early = self.capabilities.acts_before_gradient
        while self.done < self.last_step:
            self.completed, self.timeline.begun = divmod(self.done, per_epoch)
            self.progress = min(1.0, self.done / planned)
            if self.storage.pending_mean:
                await self.storage.pending_mean.step()
            if acts_early:
                self.start.open(self)
            yield self.done
            await self._turns.end_step()
            if acts_early:
                self.start.clear()
            if self.done < self.last_step:
                await self._turns.ask(ScriptRequest("start"))

    def next_batch(self, step: int | None = None) -> Batch:
        """Return a batch that has only its numbers, because the script reads the samples."""
        assert self.batch_source.sampler
        number, per_epoch = self.batch_source.sampler.drawn, self.plan.steps_per_epoch
        self.batch_source.sampler.drawn += 1
        step = number if step is None else step
        place = step % per_epoch
        return Batch(SAMPLES, number, step, place + 1 == per_epoch, epoch=self.completed, place=place, places=per_epoch)

    async def epochs(self) -> AsyncIterator[int]:
        if not self.has_epochs:
            raise UserError(f"{self.strategy.name} loops over epochs: {self.hints.give_epochs}")
        self.loops_over_epochs = True
        self.account.ledger.hold("weights", self.storage.model_bytes)
        while self.completed * self.plan.steps_per_epoch < self.last_step:
            if self.capabilities.acts_before_gradient:
                self.start.open(self)
            yield self.completed
            self.start.clear()
            await self.storage.await_messages()
            self.completed += 1
            self.progress = min(1.0, self.completed / self.plan.total)
            await self._end_round()

    async def send(self, to: int, *tensors: Tensor, tag: int = 0) -> None:
        if to not in self.workers:
            raise UserError(
                f"{self.strategy.name} sends to rank {to}, but rank {self.rank} exchanges its part only with the ranks "
                f"{list(self.workers)}: send to node.workers[i], and use node.place for this worker's number"
            )
        await super().send(to, *tensors, tag=tag)

    def kept(self, name: str, initial: Any = None, *, role: StateRole | None = None) -> Any:
        is_new = name not in self.state
        tensor = super().kept(name, initial, role=role)
        if role == "anchor" and not self._is_like_weights(tensor):
            raise UserError(
                f"{self.strategy.name} keeps the anchor {name!r} with the shape {list(tensor.shape)}: give it the "
                "shape of node.weights or node.parameters, or role='other'"
            )
        if role or is_new or name not in self.roles:
            self.roles[name] = role
            if role == "anchor" or (role is None and self._equals_weights(initial)):
                self.anchors.add(name)
            elif role:
                self.anchors.discard(name)
        return tensor

    def _new_state(self, name: str, initial: Tensor) -> Tensor:
        if initial is not self.initial_weights or self.capabilities.initial_weights == "kept":
            return initial.to(self.storage.state_device if self.storage.offloads else initial.device, copy=True)
        anchor, self.first_weights = self.first_weights, None
        if anchor is None:
            raise UserError(
                f"{self.strategy.name} begins {name!r} as node.initial_weights, which its capabilities have freed: "
                "give them initial_weights='kept'"
            )
        return anchor

    def _is_like_weights(self, tensor: Tensor) -> bool:
        return tensor.shape in ((len(self.part),), (self.layout.parameters,))

    def _equals_weights(self, initial: Tensor | None) -> bool:
        """Whether a kept tensor begins as the weights. Zeros are more likely a momentum, also in a model of zeros."""
        if initial is None or initial is self.initial_weights:
            return True
        if not self._is_like_weights(initial) or initial.device != self.zeros.device or not initial.any():
            return False
        return any(initial.equal(weights[: len(initial)]) for weights in (self.initial_weights, self.part))

    @property
    def lr(self) -> float:
        return self.read_rate()

    async def prepare_step(self, batch: Batch) -> Callable[..., None]:
        return partial(self.step, await self._ask(ScriptRequest("local gradient"), batch))

    async def _gradient(self, batch: Batch) -> Tensor:
        return await self._ask(ScriptRequest("gradient", reads=True), batch)

    async def _overlapped_mean_gradient(self, batch: Batch) -> Tensor:
        if self.initial_weights.is_mps:  # DDP cannot reach such gradients
            return await super()._overlapped_mean_gradient(batch)
        reads = not self.capabilities.steps_with_mean_gradient
        return await self._ask(ScriptRequest("mean gradient", reads=reads), batch)

    def step(self, gradient: Tensor, scale: float = 1.0) -> None:
        self._turns.ask_for_step(ScriptRequest("step", gradient=gradient, scale=scale))

    async def _end_round(self) -> None:
        if self.completed * self.plan.steps_per_epoch < self.last_step:
            await self._turns.ask(ScriptRequest("start"))

    # A step that is skipped must not use up the errors that compression has kept.

    def compress(self, vector: Tensor, stream: str = "update", *, statistics: int | None = None) -> Tensor:
        if vector is self.overflow_placeholder:
            return self.compressor.encode(vector)
        return super().compress(vector, stream, statistics=statistics)

    async def mean(
        self,
        vector: Tensor,
        collective: Collective = NATIVE,
        stream: str = "update",
        decay: float = 1.0,
        over: MeanOver = "workers",
    ) -> Tensor:
        if vector is self.overflow_placeholder:
            return vector
        return await super().mean(vector, collective, stream, decay, over)

    def _note_optimizer(self) -> None:
        """Do nothing: the script has the optimizer, and its state."""

    async def _train(self, batches: Sequence[Batch], objective: Objective, contrast: Contrast | None) -> bool:
        raise self.cannot("calls node.train")

    async def _load(self, batch: Batch) -> Tensors:
        raise self.cannot("reads samples")

    # ---- errors

    def cannot(self, what: str) -> UserError:
        """Return the error for a strategy that does this."""
        return UserError(
            f"{self.strategy.name} {what}, but your loop only gives it one gradient and one step for each "
            "batch: use node.learn(batch), or train a Task"
        )

    def cannot_repeat_closure(self) -> UserError:
        return UserError(
            f"{self.strategy.name} exchanges one gradient in a step, but the optimizer calls its closure again: use "
            f"{LOCAL_SGD}, or all-reduce without options"
        )

    def no_step_left(self) -> RunError:
        """Return the error for a strategy that has left its loop, although the script has another step."""
        planned = f" of {self.last_step:,}" if self.last_step < ENDLESS else ""
        return RunError(f"{self.strategy.name} has ended after {self.done:,}{planned} steps")

    @property
    def length_options(self) -> str:
        """The arguments with which the script has said how long it trains."""
        return "`epochs` and `steps_per_epoch`" if self.has_epochs else "`steps`"
