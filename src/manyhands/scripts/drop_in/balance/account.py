"""One rank's account for the whole run: which batch each pass has, and so which weight its gradient gets."""

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from weakref import WeakKeyDictionary
from zlib import crc32

import torch
from torch import Tensor, nn

from manyhands.scripts.distribute.steps.hooks import with_gradients
from manyhands.scripts.distribute.torch_private import at_end_of_pass
from manyhands.scripts.drop_in.balance.collectives import CollectiveCall
from manyhands.scripts.drop_in.balance.epoch import LOCK, CutBatch, Epoch
from manyhands.scripts.drop_in.balance.gauges import Gauge, Lengths, gauges_for, lengths_of
from manyhands.scripts.drop_in.balance.loaders import LoaderPatch
from manyhands.scripts.drop_in.balance.reduction import OutputGradients
from manyhands.scripts.drop_in.balance.script_line import script_line
from manyhands.scripts.drop_in.balance.sums import check_before_pass, follow

THREAD_MARGIN = 16
"""batches that another thread may read beyond what it has been seen to"""


@dataclass(eq=False)
class Forward:
    """A call of a model with gradients. It counts only if a backward pass follows."""

    batch: CutBatch | None
    doubt: str = ""
    """why the batch is missing or guessed"""
    has_returned: bool = False
    is_booked: bool = False


class BatchAccount:
    """A pass has a batch only if its input has that batch's size. ``object_to`` gets whatever does not add up."""

    def __init__(self, loaders: LoaderPatch, object_to: Callable[[str], None]) -> None:
        self._loaders, self._object_to = loaders, object_to
        self.forward = Forward(None, has_returned=True, is_booked=True)
        """the latest"""
        self.batch: CutBatch | None = None
        """of the latest backward pass"""
        self.epoch: Epoch | None = None
        """of the latest backward pass that had a batch"""
        self.new_batches = 0
        """that passes have claimed"""
        self.reads_ahead = False
        """whether the script has had a later batch at a pass. Skipping a batch of the same size looks the same"""
        self.trained_sizes: set[int] = set()
        self.output_gradients = OutputGradients()
        self._thread = threading.current_thread()
        self._most_requests = 0
        """between two claims"""
        self.allows_repeats = True
        """whether a pass may have a batch that an earlier one has claimed"""
        self._talk = ""
        """the script's first communication since it has got its batch"""
        self._has_gradient = self._is_after_pass = False
        self._claimed: CutBatch | None = None
        self._gauges = WeakKeyDictionary[nn.Module, list[Gauge]]()
        self._reached: list[Forward] = []
        """by the running backward pass"""
        self._checksum = 0

    @property
    def factor(self) -> float:
        """The weight of the gradients in the running backward pass."""
        return self.batch.factor if self.batch else 1.0

    def is_skipping(self, epoch: Epoch) -> bool:
        """Return whether the script has asked for more batches without a pass than it usually reads ahead."""
        margin = 0 if epoch.reader is self._thread else THREAD_MARGIN
        return 0 < self._most_requests < epoch.requests - margin

    # ---- forward passes

    def before_forward(self, model: nn.Module, inputs: object) -> None:
        check_before_pass(chain([inputs], model.buffers()))
        with LOCK:
            self.forward = self._identify(model, lengths_of(inputs))
            self._reached, self._is_after_pass = [], False
            if batch := self.forward.batch:
                self._claim(batch)

    def _identify(self, model: nn.Module, lengths: Lengths) -> Forward:
        """Return the first candidate whose size the input shows, in a way that has held in all passes of this model."""
        known = self._gauges.get(model)
        for batch in self._candidates() if known else islice(self._candidates(), 2):
            gauges = known or gauges_for(lengths, batch.size)
            if holding := [gauge for gauge in gauges if gauge.shows(lengths, batch.size)]:
                self._gauges[model] = holding
                return Forward(batch)
        oldest = next((batch for epoch in self._epochs() for batch in epoch.unclaimed()), None)
        if oldest and not known:  # the best guess for stated shares
            return Forward(oldest, f"the input of its model{script_line()} does not show the size of the batch")
        return Forward(None, f"the input of its model{script_line()} is not a whole batch of its loader")

    def _epochs(self) -> list[Epoch]:
        """Return the epochs that may have the next batch, the likeliest first. The script may evaluate in between."""
        source = self.epoch and self.epoch.source
        newest_first = self._loaders.epochs[::-1]
        return sorted(newest_first, key=lambda epoch: (epoch is not self.epoch, epoch.source is not source))

    def _candidates(self) -> Iterator[CutBatch]:
        """Yield the batches that a pass may have: the next one, the last one again, a later one, or a kept one."""
        epochs, last = self._epochs(), self._claimed if self.allows_repeats else None
        for epoch in epochs:
            yield from islice(epoch.unclaimed(), 1)
        is_replayed = last is not None and epochs == [last.epoch] and last.epoch.claimed == len(last.epoch.source)
        if last and is_replayed and last.epoch.requests:  # as by itertools.cycle
            yield last.epoch.issued[(last.number + 1) % last.epoch.claimed]
        if last:
            yield last
        for epoch in epochs:
            yield from epoch.unclaimed()
        if last and is_replayed:
            yield from last.epoch.by_size.values()

    def _claim(self, batch: CutBatch) -> None:
        self._claimed, epoch = batch, batch.epoch
        if batch.number >= epoch.claimed:
            self.new_batches += 1
            self._most_requests = max(self._most_requests, epoch.requests)
            self.reads_ahead |= epoch.requests > 1 or epoch.reader is not threading.current_thread()
            epoch.claimed, epoch.requests = batch.number + 1, 0

    def after_forward(self, outputs: object) -> None:
        forward = self.forward
        forward.has_returned = True
        for output in with_gradients(outputs):
            output.register_hook(partial(self._reach_output, forward))  # type: ignore[no-untyped-call]

    # ---- backward passes

    def _reach_output(self, forward: Forward, gradient: Tensor | None) -> None:
        self._reach(forward)
        if forward.batch:
            self.output_gradients.note(gradient, forward.batch.sizes)

    def _reach(self, forward: Forward) -> None:
        if not self._reached:
            at_end_of_pass(self._end_pass)
        if forward not in self._reached:
            self._reached.append(forward)
        self.batch = forward.batch

    def note_gradient(self) -> None:
        """Note that a parameter gets a gradient. A loss may lead there without going through the model's outputs."""
        if not self._reached:
            is_spent = self.forward.is_booked and self.forward.has_returned
            self._reach(Forward(None, f"a backward pass{script_line()} has no batch") if is_spent else self.forward)
        self._has_gradient = True

    def _end_pass(self) -> None:
        forwards, self._reached = self._reached, []
        has_gradient, self._has_gradient = self._has_gradient, False
        self.output_gradients.end_pass(self.batch.size if self.batch and has_gradient else 0)
        if not has_gradient:  # as in torch.autograd.grad
            return
        for forward in forwards:
            self._book(forward)
        if len({forward.batch.factor for forward in forwards if forward.batch}) > 1:
            self._object_to(f"one backward pass{script_line()} has batches of different sizes")
        if self._talk and self.epoch:
            self._object_to(f"its {self._talk} comes before the end of a batch's backward pass")
        self._talk, self._is_after_pass = "", True

    def _book(self, forward: Forward) -> None:
        forward.is_booked = True
        if batch := forward.batch:
            self._enter(batch.epoch)
            self.trained_sizes.add(min(batch.sizes))
        if batch and batch.is_divided:
            self._checksum = crc32(repr((batch.sizes, batch.epoch.order)).encode(), self._checksum)
        if forward.doubt and self.epoch:  # a warm-up does no harm
            self._object_to(forward.doubt)

    def _enter(self, epoch: Epoch) -> None:
        """Note that the script trains on this epoch, and forget the others that are over."""
        with LOCK:
            others = [other for other in self._loaders.epochs if other is not epoch]
            for other in others:
                if other.is_open and other.source is not epoch.source and (other is self.epoch or other.requests > 1):
                    self._object_to(f"it trains with several loaders at once{epoch.line}")
            self._loaders.epochs = [epoch, *(other for other in others if other.is_open or _follows(other, epoch))]
            self.epoch = epoch

    def take_checksum(self) -> int:
        """Return a checksum of the divided batches in all passes since the last call. The ranks' must be equal."""
        checksum, self._checksum = self._checksum, 0
        return checksum

    # ---- communication

    def note_request(self, epoch: Epoch | None) -> None:
        """Note that the script turns to a loader. What it has sent so far is about earlier batches."""
        if threading.current_thread() is not self._thread:
            return
        self._is_after_pass = False
        is_within_pass = not self.forward.is_booked and self.forward.batch and self.forward.batch.epoch is epoch
        if epoch and not is_within_pass:
            self._talk = ""

    def note_talk(self, call: CollectiveCall) -> None:
        """Note that the script communicates. Its loss may then depend on the other ranks, and on their batch sizes."""
        if self._is_after_pass and self.epoch and self.epoch.is_open:
            self._expect_log(call, self.epoch.batch_size)
        if not self._talk and (not self.forward.is_booked or self._has_batches_left()):
            self._talk = call.name + script_line()

    def _expect_log(self, call: CollectiveCall, batch_size: int) -> None:
        """Object, now or later, unless this call after a step is for a log. Python's numbers cannot be followed."""
        sent, name = call.tensors[-1], call.name + script_line()
        if sent.dtype == torch.uint8 and not call.is_sum:  # pickled objects
            return
        alarm = partial(self._object_to, f"the result of its {name} may return into the training")
        are_followed = [call.is_in_place and follow(tensor, alarm) for tensor in call.tensors]
        if sent.numel() == 1:
            return
        if not call.is_sum or sent.numel() % batch_size == 0:
            self._object_to(f"its {name} may send values for each sample")
        elif not all(are_followed):
            alarm()

    def _has_batches_left(self) -> bool:
        epochs = [epoch for epoch in self._loaders.epochs if not self.epoch or epoch.source is self.epoch.source]
        return any(epoch.is_open or any(epoch.unclaimed()) for epoch in epochs)


def _follows(later: Epoch, epoch: Epoch) -> bool:
    """Return whether the script has read ahead into this epoch."""
    return epoch.is_complete and later is epoch.source.epoch
