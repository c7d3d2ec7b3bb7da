"""Where a node's batches come from."""

from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, replace

import numpy as np
from torch import Tensor

from manyhands.nodes.timeline import Timeline
from manyhands.tasks.sampler import Batch, BatchShare, Sampler


@dataclass(eq=False, kw_only=True)
class BatchSource:
    """Draws a node's batches, and gives each its place in the training. `Node` describes the three ways to draw."""

    timeline: Timeline
    sampler: Sampler | None
    """the order of the node's samples; None if it has none"""
    reads_ahead: int = 0
    """how many of the following batches each batch names, so that a Dataset can be read in the meantime"""
    share: BatchShare | None = None
    """the node's part of each batch, if all workers draw the same total batches"""

    def next_batch(self, step: int | None) -> Batch:
        assert self.sampler is not None, "servers hold no samples"
        batch = self._draw(self.sampler, step)
        if self.reads_ahead:
            ahead = copy(self.sampler)
            batch.upcoming = [self._draw(ahead, batch.step + 1 + more) for more in range(self.reads_ahead)]
        return batch

    def _draw(self, sampler: Sampler, step: int | None) -> Batch:
        plan, epoch, number = self.timeline.plan, self.timeline.round_number, sampler.drawn
        step = number if step is None else step
        places = self.timeline.steps_per_epoch
        place = step % places
        ends_epoch = (step + 1) % plan.steps_per_epoch == 0
        indices = sampler.next_batch(plan.last_batch if ends_epoch else None)
        batch = Batch(indices, number, step, ends_epoch, actor=sampler.actor, epoch=epoch, place=place, places=places)
        return self._own_part(batch)

    def _own_part(self, batch: Batch) -> Batch:
        return self.share.of(batch) if self.share else batch

    def passes(self, epochs: int) -> list[Batch]:
        assert self.sampler is not None, "servers hold no samples"
        actor, epoch = self.sampler.actor, self.timeline.round_number
        batches: list[Batch] = []
        for _ in range(epochs):
            first = self.sampler.drawn
            passed = enumerate(self.sampler.one_pass(), first)
            batches += [self._own_part(Batch(indices, number, actor=actor, epoch=epoch)) for number, indices in passed]
        batches = numbered(batches)
        if self.reads_ahead:
            return [replace(one, upcoming=batches[one.place + 1 : one.place + 1 + self.reads_ahead]) for one in batches]
        return batches

    def whole_batch(self) -> Batch:
        assert self.sampler is not None, "servers hold no samples"
        number, indices = self.sampler.whole()
        return self._own_part(Batch(indices, number, actor=self.sampler.actor, epoch=self.timeline.round_number))

    def batch_of(self, tensors: Sequence[Tensor], number: int) -> Batch:
        """Make a batch of the ``tensors`` that another node has loaded and sent. ``number`` is the sender's count."""
        no_indices, epoch = np.empty(0, dtype=np.int64), self.timeline.round_number
        places = self.timeline.steps_per_epoch
        return Batch(no_indices, number, tensors=tuple(tensors), epoch=epoch, place=number % places, places=places)


def numbered(batches: list[Batch]) -> list[Batch]:
    """Give the ``batches`` of a round their places in it, and return them."""
    for place, batch in enumerate(batches):
        batch.place, batch.places = place, len(batches)
    return batches
