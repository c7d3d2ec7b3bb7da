"""Notices a script that skips divided batches. It takes no steps then, so the ranks cannot wait for a meeting."""

from collections.abc import Callable
from contextlib import suppress

from manyhands.scripts.drop_in.balance.epoch import CutBatch, Epoch, Sizes
from manyhands.scripts.drop_in.balance.votes import Votes
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.notices import notify

ADVICE = "If it skips batches by their size, give its DataLoader drop_last=True instead"
PATIENCE = 10.0
"""seconds for which a rank holds back a batch. The rank with the smallest part may be waiting for it in turn"""
MOST_LOOKS = 3
"""epochs that a script with stated shares may begin only to look at a batch"""


class SkipCheck:
    """Offers the script one batch of new sizes. That needs a script which takes its batches one by one.

    ``give_up`` is called at all ranks before the same step, with the reason.
    """

    def __init__(self, votes: Votes, give_up: Callable[[str], None]) -> None:
        self._votes, self._give_up = votes, give_up
        self.new_sizes: Sizes = ()
        """that the script has yet to take"""
        self._taken: set[Sizes] = set()
        self._offered: CutBatch | None = None
        self._left_at: CutBatch | None = None
        """the batch at which the script has left an epoch, until its next pass"""
        self._patience = PATIENCE
        self._epochs_begun = 0
        self._epochs_read: set[Epoch] = set()

    def expect(self, sizes: Sizes) -> None:
        """Watch the first batch of these sizes, unless the script has taken them before. All ranks must call this."""
        self.new_sizes = sizes if len(set(sizes)) > 1 and sizes not in self._taken else ()

    def before_delivery(self, batch: CutBatch) -> None:
        """Hold back the first batch of new sizes until the rank with the smallest part has shown whether it skips it.

        If it does, this rank gets as few samples, so that its script does the same.
        """
        if batch.sizes != self.new_sizes:
            return
        self._offered, fewest = batch, min(batch.sizes)
        if batch.size == fewest:
            return
        topic, smallest = f"skips {batch.sizes}", batch.sizes.index(fewest)
        if not self._votes.arrives_within(self._patience, topic, smallest):
            self._patience = 0.0
        elif self._votes.read(topic, smallest):
            batch.epoch.replacements[batch.number] = next(batch.epoch.total_batches(batch.number))[:fewest]

    def before_request(self, epoch: Epoch | None) -> None:
        if (offered := self._offered) and (offered.epoch is epoch or offered.epoch.is_released):
            self._agree_on_skip(offered, has_left_epoch=offered.epoch is not epoch)

    def before_collective(self) -> None:
        """Keep the ranks from waiting for each other in different places."""
        self.before_request(None)
        if self._offered:
            self._votes.post(f"skips {self._offered.sizes}", answer=False)

    def before_epoch(self, epoch: Epoch) -> None:
        """Begin this epoch with the full batches that the script has missed by leaving the last one."""
        if self._offered and self._offered.epoch.dataset is epoch.dataset:
            self._agree_on_skip(self._offered, has_left_epoch=True)
        if self._left_at:
            left, number, _ = self._left_at
            if left.dataset is epoch.dataset and left.batch_size == epoch.batch_size:
                epoch.made_up = list(left.total_batches(number, left.full_batches))

    def before_forward(self, batch: CutBatch | None) -> None:
        self._left_at = None
        if offered := self._offered:
            self._answer(offered, has_skipped=False)
        if (taken := offered or batch) and taken.is_divided:
            self._taken.add(taken.sizes)

    def _answer(self, batch: CutBatch, *, has_skipped: bool) -> None:
        self._offered, self.new_sizes = None, ()
        for topic in ("skips", "has skipped"):  # the first may have a preliminary answer
            self._votes.post(f"{topic} {batch.sizes}", answer=has_skipped)

    def _agree_on_skip(self, batch: CutBatch, *, has_left_epoch: bool) -> None:
        """Return to equal batches if all ranks have skipped this one. Raises UserError if only some have."""
        epoch, number, sizes = batch
        self._answer(batch, has_skipped=True)
        if not all(self._votes.read(f"has skipped {sizes}", rank) for rank in range(len(sizes))):
            raise UserError(
                f"with --balance, only some ranks have skipped a batch{epoch.line} when its size changed. {ADVICE}"
            ) from None
        epoch.undivide(number + 1)
        missed = epoch.full_batches - number if has_left_epoch else 1
        reason = f"its loop{epoch.line} has skipped {missed:,} of its batches at a new size"
        if has_left_epoch:
            self._left_at = batch
            reason += ", with which its next epoch will begin"
        self._give_up(reason)

    # ---- stated shares, which apply before the script has shown how it reads its loader

    def note_stated_epoch(self, epoch: Epoch) -> None:
        """Count a divided epoch that begins or has been read. Raises UserError if the script never trains on any."""
        if self._taken:
            return
        if epoch.is_complete:
            self._epochs_read.add(epoch)
        else:
            self._epochs_begun += 1
        line = f"the script's loop{epoch.line} has not trained on the batches of --shares. {ADVICE}"
        if self._epochs_begun > MOST_LOOKS or len(self._epochs_read) > 1:
            raise UserError(line) from None
        if epoch.is_complete and epoch.requests == epoch.delivered + 1 > 2:
            notify(line)

    def at_exit(self) -> None:
        """Tell of a script that has ended at a divided batch."""
        if offered := self._offered:
            with suppress(RuntimeError):  # the store may have ended
                self._answer(offered, has_skipped=True)
            notify(f"the script's loop{offered.epoch.line} has ended when --balance changed the batch size. {ADVICE}")
        elif self._epochs_begun and not (self._taken or self._epochs_read):
            notify(f"the script has not trained on the batches of --shares. {ADVICE}")
