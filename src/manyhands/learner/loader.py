"""From a batch, which names samples, to their data as the model takes them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.precision import Precision
from manyhands.learner.reader import BatchReader
from manyhands.learner.step import inference_context
from manyhands.tasks.sampler import Batch, micro_sizes
from manyhands.tasks.samples.batches import check_classes, map_tensors, on_device, targets_of, tensors_in
from manyhands.tasks.samples.sources import Samples
from manyhands.tasks.task import Task, Traits
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import to_device


@dataclass(eq=False, kw_only=True)
class BatchLoader:
    """Loads the batches of one learner."""

    task: Task
    traits: Traits
    module: nn.Module
    """chooses the actions of workers that make their own data"""
    precision: Precision
    device: torch.device
    seed: int
    micro_batch: int | None = None
    """most samples in one computation; larger batches are split, and their gradients added up"""
    prepared: Tensor | None = None
    """all training inputs as the model takes them; None prepares each batch when it is needed"""
    reader: BatchReader | None = None
    """reads batches ahead; None reads each when it is needed"""
    input_shape: tuple[int, ...] | None = None
    """that every sample must have, because native kernels would read beyond a smaller one; None: any"""

    def __post_init__(self) -> None:
        self._on_gpu = self.device.type != "cpu"

    def inputs(self, batch: Batch, rank: int) -> Any:
        """The data of a batch on the device, as the step takes them: often the inputs [b, …], and last the targets.

        If the worker makes them itself, it acts with the weights that are bound now.
        """
        batch = self.with_data(batch)
        if batch.tensors is not None:
            return self._assembled(batch.tensors)
        if batch.is_trial:
            return self._unpacked(self.task.train.trial_batch(batch.indices), batch, None)
        generator = batch.generator(self.seed, rank) if self.task.augmentation else None
        if not isinstance(self.task.train, Samples) or self.task.step:
            data = (self.reader or self.task.train).read(batch.indices, batch.seed(self.seed, rank, "data"))
            return self._unpacked(data, batch, generator)
        indices = torch.from_numpy(batch.indices)
        return self.fetch(to_device(indices, self.device) if self._on_gpu else indices, generator)

    def tensors(self, batch: Batch, rank: int) -> tuple[Tensor, ...]:
        """The tensors in the data of a batch, for a message. Another node can use them as ``Batch.tensors``."""
        return tuple(tensors_in(self.inputs(batch, rank)))

    def _assembled(self, tensors: tuple[Tensor, ...]) -> Any:
        """The data that have these `tensors`."""
        if isinstance(self.task.train, Samples):
            return tensors
        rest = iter(tensors)
        return map_tensors(lambda _: next(rest), self.task.example(2))

    def _unpacked(self, data: Any, batch: Batch, generator: torch.Generator | None) -> Any:
        """What the step takes, from the data that a source has returned for a batch."""
        data = self.task.unpack(data, generator)
        if self.task.classes and self.task.loss is None and not self.traits.own_loss:
            check_classes(targets_of(data), len(self.task.classes), "training", batch.indices)
        if self.input_shape is not None and data[0].shape[1:] != self.input_shape:
            raise UserError(
                f"training sample {batch.indices[0]} has another shape than the first ones: use --kernels torch"
            )
        if self._on_gpu or not all(tensor.is_cpu for tensor in tensors_in(data)):  # a Dataset may use a GPU
            data = on_device(data, self.device)
        return (*map(self.precision.layout, data[:-1]), data[-1]) if self.traits.direct else data

    def check_numbers(self, batch: Batch, rank: int) -> None:
        """Raise UserError if a sample has NaN: the training would seem to diverge."""
        if batch.tensors is not None:
            return
        for tensor in tensors_in(self.inputs(batch, rank)):
            if tensor.shape[:1] == (len(batch),) and len(found := tensor.isnan().nonzero()):
                raise UserError(f"training sample {batch.indices[int(found[0, 0])]} has a value that is NaN: remove it")

    def read_ahead(
        self, parts: Sequence[Batch], rank: int, split: Callable[[Batch], list[Batch]] | None = None
    ) -> None:
        """Tell the reader of these micro-batches, and of those that follow. ``split`` replaces `micro_batches`."""
        if self.reader and parts[0].tensors is None and not parts[0].is_trial:
            ahead = parts[0].upcoming or ()
            for part in chain(parts, *map(split or self.micro_batches, [ahead] if isinstance(ahead, Batch) else ahead)):
                self.reader.expect(part.indices, part.seed(self.seed, rank, "data"))

    def fetch(self, indices: Tensor, generator: torch.Generator | None = None) -> tuple[Tensor, ...]:
        """The inputs and targets of the training samples at ``indices``, int64 [b]; a ``generator`` augments them."""
        train = self.task.train
        assert isinstance(train, Samples)
        if self.prepared is None:
            inputs = train.inputs.index_select(0, indices)
            inputs = self.task.augment(inputs, generator) if generator else self.task.prepare(inputs)
        else:
            inputs = self.prepared.index_select(0, indices)
        extra = [each.index_select(0, indices) for each in train.extra]
        return *map(self.precision.layout, (inputs, *extra)), train.targets.index_select(0, indices)

    def micro_batches(self, batch: Batch) -> list[Batch]:
        """The batch in parts of at most ``micro_batch`` samples, each with its own random numbers."""
        batch = self.with_data(batch)
        sizes = micro_sizes(len(batch), self.micro_batch)
        if len(sizes) == 1:
            return [batch]
        if batch.tensors is not None:
            parts = zip(*(torch.split(tensor, sizes) for tensor in batch.tensors), strict=True)
            return [replace(batch, tensors=tensors, part=part) for part, tensors in enumerate(parts)]
        return batch.in_pieces(np.split(batch.indices, np.cumsum(sizes)[:-1]))

    def with_data(self, batch: Batch) -> Batch:
        """The batch with its data if the worker makes them by acting; otherwise the batch itself."""
        if batch.actor is None or batch.tensors is not None:
            return batch
        with inference_context(self.traits, self.precision, self.device):
            return replace(batch, tensors=batch.actor.data(self.module, batch))

    def joined(self, batches: Sequence[Batch], rank: int) -> tuple[Tensor, Tensor, np.ndarray]:
        """Contiguous inputs and targets, and the rows of several batches in them, one after another: int64 [s].

        If the training set is ready in memory, nothing is copied.
        """
        train = self.task.train
        if self.task.augmentation or not isinstance(train, Samples) or any(one.tensors is not None for one in batches):
            parts = []
            for batch in batches:
                own = self.micro_batches(batch)
                self.read_ahead(own, rank)
                parts += [self.inputs(part, rank) for part in own]
            inputs, targets = (torch.cat(tensors) for tensors in zip(*parts, strict=True))
        else:
            rows = np.concatenate([batch.indices for batch in batches], dtype=np.int64)
            if self.prepared is not None and self.prepared.is_contiguous() and train.targets.is_contiguous():
                return self.prepared, train.targets, rows
            inputs, targets = self.fetch(torch.from_numpy(rows))
        return inputs.contiguous(), targets.contiguous(), np.arange(len(targets), dtype=np.int64)
