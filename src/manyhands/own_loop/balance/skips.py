"""Notices a script that skips divided batches. It takes no steps then, so the ranks cannot wait for a meeting."""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from manyhands.clusters.processes.notices import notify
from manyhands.own_loop.balance.account import BatchAccount
from manyhands.own_loop.balance.epoch import LOCK, CutBatch, Epoch, Sizes
from manyhands.own_loop.balance.votes import Votes
from manyhands.utils.errors import UserError

ADVICE = "If it skips batches by their size, give its DataLoader drop_last=True instead"
PATIENCE = 10.0
"""seconds for which a rank holds back a batch. The rank with the smallest part may be waiting for it in turn"""
THREAD_MARGIN = 16
"""batches that another thread may read beyond what it has been seen to"""
MOST_LOOKS = 3
"""epochs that a script with stated shares may begin only to look at a batch"""


class _Answer(NamedTuple):
    """What a rank has done with the first batch of new sizes."""

    has_trained: int
    delivered: int = 0
    has_left_epoch: int = False


class SkipCheck:
    """``give_up`` is called at all ranks before the same step, with the reason."""

    def __init__(self, account: BatchAccount, votes: Votes, give_up: Callable[[str], None]) -> None:
        self._account, self._votes, self._give_up = account, votes, give_up
        self._thread = threading.current_thread()
        self._new_sizes: Sizes = ()
        """that the script has yet to take"""
        self._tried: set[Sizes] = set()
        self._patience = PATIENCE
        self._left_at: CutBatch | None = None
        """the batch at which the script has left an epoch, until its next pass"""
        self._has_trained_divided = False
        self._epochs_begun = 0
        self._epochs_read: set[Epoch] = set()

    @property
    def is_in_training_thread(self) -> bool:
        return threading.current_thread() is self._thread

    @property
    def _reads_one_by_one(self) -> bool:
        return self.is_in_training_thread and self._account.most_requests == 1

    def is_skipping(self, epoch: Epoch) -> bool:
        """Return whether the script has asked for more batches without a pass than it usually reads ahead."""
        usual = self._account.most_requests
        return usual > 0 and epoch.requests > (usual if self.is_in_training_thread else usual + THREAD_MARGIN)

    # ---- new measured shares

    def expect(self, sizes: Sizes) -> None:
        """Watch the first batch of these sizes, unless the script has taken them before. All ranks must call this."""
        self._new_sizes = sizes if min(sizes) < max(sizes) and sizes not in self._tried else ()

    def cancel(self) -> None:
        self._new_sizes = ()

    @property
    def is_waiting(self) -> bool:
        """Whether the script has yet to take the new sizes."""
        return bool(self._new_sizes)

    @property
    def may_have_skipped(self) -> bool:
        """Whether the script has got a batch of the new sizes, but has not trained on it."""
        return self._first_batch() is not None

    def _first_batch(self) -> CutBatch | None:
        """Return the first batch of the new sizes, if the training has got it."""
        epoch = self._account.epoch
        if not (epoch and self._new_sizes):
            return None
        waiting = epoch.issued[epoch.claimed : epoch.delivered]
        return next((batch for batch in waiting if batch.sizes == self._new_sizes), None)

    def follow_smallest(self, epoch: Epoch) -> None:
        """Hold back the first batch of new sizes until the rank with the smallest part has shown whether it skips it.

        If it does, this rank gets as few samples, so that its script does the same.
        """
        first = self._first_batch()
        if not (first and first.epoch is epoch and self._reads_one_by_one and first.size > min(first.sizes)):
            return
        topic, smallest = f"skips {first.sizes}", first.sizes.index(min(first.sizes))
        if not self._votes.arrives_within(self._patience, topic, smallest):
            self._patience = 0.0
        elif any(self._votes.read(topic, smallest)):
            epoch.replacements[first.number] = next(epoch.total_batches(first.number))[: min(first.sizes)]

    def _answer(self, answer: _Answer) -> Sizes:
        """Tell the other ranks what the script has done with the new sizes, and return these."""
        sizes, self._new_sizes = self._new_sizes, ()
        self._votes.post(f"skips {sizes}", [not answer.has_trained])
        self._votes.post(str(sizes), answer)
        return sizes

    def before_collective(self) -> None:
        """Keep the ranks from waiting for each other in different places."""
        self.check()
        if first := self._first_batch():
            self._votes.post(f"skips {first.sizes}", [False])

    def after_claim(self) -> None:
        """Call this before each forward pass, once the account knows its batch."""
        batch, first, self._left_at = self._account.forward.batch, self._first_batch(), None
        self._has_trained_divided |= bool(batch and batch.is_divided)
        if not (sizes := self._new_sizes):
            return
        if (batch and batch.sizes == sizes) or (first and not batch):
            self._tried.add(self._answer(_Answer(has_trained=True)))
        elif first and batch and batch.epoch is not first.epoch and batch.epoch.dataset is first.epoch.dataset:
            self._agree_on_skip(first)

    def check(self) -> None:
        """Return to equal batches if all ranks have skipped the new size. Raises UserError if only some have."""
        if first := self._first_batch():
            is_next = self.is_in_training_thread or first.number == first.epoch.claimed
            if first.epoch.is_abandoned or (is_next and self.is_skipping(first.epoch)):
                self._agree_on_skip(first)

    def _agree_on_skip(self, first: CutBatch) -> None:
        epoch = first.epoch
        has_left_epoch = epoch.is_abandoned and epoch is epoch.source.epoch and self._reads_one_by_one
        with LOCK:
            sizes = self._answer(_Answer(False, epoch.delivered, has_left_epoch))
            answers = [_Answer(*self._votes.read(str(sizes), rank)) for rank in range(len(sizes))]
            if any(answer.has_trained for answer in answers):
                raise UserError(
                    f"with --balance, only some ranks have skipped a batch{epoch.line} when its size changed. {ADVICE}"
                ) from None
            epoch.undivide(delivered := max(answer.delivered for answer in answers))
        end = epoch.full_batches if epoch.is_abandoned else min(delivered, epoch.full_batches)
        reason = f"its loop{epoch.line} has skipped {end - first.number:,} of its batches at a new size"
        if all(answer.has_left_epoch for answer in answers):
            self._left_at = first
            reason += ", with which its next epoch will begin"
        self._give_up(reason)

    def make_up(self, epoch: Epoch) -> None:
        """Begin this epoch with the full batches that the script has missed by leaving the last one."""
        if not self._left_at:
            return
        left, number, _ = self._left_at
        if left.dataset is epoch.dataset and left.batch_size == epoch.batch_size:
            epoch.made_up = list(left.total_batches(number, left.full_batches))

    # ---- stated shares, which apply before the script has shown how it reads its loader

    def note_stated_epoch(self, epoch: Epoch) -> None:
        """Count a divided epoch that begins or has been read. Raises UserError if the script never trains on any."""
        if self._has_trained_divided:
            return
        if epoch.is_complete:
            self._epochs_read.add(epoch)
        else:
            self._epochs_begun += 1
        line = f"the script's loop{epoch.line} has not trained on the batches of --shares. {ADVICE}"
        if self._epochs_begun > MOST_LOOKS or len(self._epochs_read) > 1:
            raise UserError(line) from None
        if epoch.is_complete and epoch.requests == epoch.delivered + 1 > self._account.most_requests + 1:
            notify(line)

    def at_exit(self) -> None:
        """Tell of a script that has ended at a divided batch."""
        if first := self._first_batch():
            with suppress(RuntimeError):  # the store may have ended
                self._answer(_Answer(False, first.epoch.delivered))
            notify(f"the script's loop{first.epoch.line} has ended when --balance changed the batch size. {ADVICE}")
        elif self._epochs_begun and not (self._has_trained_divided or self._epochs_read):
            notify(f"the script has not trained on the batches of --shares. {ADVICE}")
