"""Records a node's work: its losses, its figures, and the arithmetic that the clock has yet to count."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import isfinite

import torch
from torch import Tensor

from manyhands.learner.products import Products
from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.nodes.accounts.loaded_batches import LoadedBatches
from manyhands.nodes.accounts.trace import Kind
from manyhands.nodes.timeline import Timeline
from manyhands.tasks.profile import LossFit
from manyhands.tasks.sampler import Batch
from manyhands.updates.compression import CompressionUse, UseKind
from manyhands.updates.effects import note_effect
from manyhands.utils.errors import DivergedError, RunError

READ_TOGETHER = 50
"""losses of a node to read from a GPU at once"""


@dataclass(eq=False, kw_only=True)
class WorkMeter:
    """Writes a node's work into its account."""

    rank: int
    timeline: Timeline
    account: NodeAccount = field(default_factory=NodeAccount)
    weigh_batch: Callable[[Batch, int], float] | None = None
    """the function that finds the weight of a batch's loss at a rank; None if all samples count the same"""
    loss_fit: LossFit = field(default_factory=LossFit)
    """how the task's loss suits its targets, which may explain a divergence"""
    may_diverge: bool = False
    """whether a loss that is not finite is skipped; otherwise it ends the run"""
    repeats_batches: bool = False
    """whether a client has computed several gradients of one batch, each of which counts its samples"""
    loaded: LoadedBatches | None = None
    """the batches of a strategy of your own; None for a built-in strategy, which needs no watching"""
    uncounted: int = -1
    """the number of the last batch that has only kept the worker in step with the others; see `Batch.factor`"""
    _unweighed: Mapping[int, Batch] = field(default_factory=dict)

    # ---- Arithmetic. The simulation turns these amounts into time, and then resets them

    vector_bytes: int = 0
    """the memory traffic of vector arithmetic, in bytes"""
    matrix_flops: int = 0
    """the operations of the optimizer and of `Node.count_flops`"""
    backward: Products = field(default_factory=Products)
    """the products in the backward passes of a worker's own code"""
    compressions: Counter[CompressionUse] = field(default_factory=Counter)
    """the uses of the compression"""
    arithmetic: Kind = "compute"
    """the kind of time that the node's own arithmetic counts as"""
    lap: Callable[[], object] = lambda: None
    """on a real clock, the function that books the time since its last call as arithmetic"""

    @contextmanager
    def booking(self, kind: Kind) -> Iterator[None]:
        """Book the arithmetic in this block as this ``kind`` of time."""
        self.lap()
        self.arithmetic = kind
        try:
            yield
        finally:
            self.lap()
            self.arithmetic = "compute"

    @contextmanager
    def compressing(self, kind: UseKind, size: int) -> Iterator[None]:
        """Book the arithmetic in this block as compression: one use of this ``kind``, for a vector [size]."""
        note_effect("compression")
        self.compressions[CompressionUse(kind, size)] += 1
        with self.booking("compression"):
            yield

    @contextmanager
    def coding(self, size_bytes: int) -> Iterator[None]:
        """Book a strategy's own code in this block as compression. It reads and writes ``size_bytes`` of memory."""
        self.vector_bytes += size_bytes
        with self.booking("compression"):
            yield

    # ---- Strategies of your own

    def watch_own_code(self, parameters: int) -> None:
        """Begin to note the options that the strategy uses, and its own steps with so many ``parameters``."""

        def count_step(samples: int) -> None:
            self.account.samples += samples
            self.vector_bytes += 12 * parameters  # as in a built-in local step

        self.loaded = LoadedBatches(self.timeline, count_step)

    def note_load(self, batch: Batch) -> None:
        """Record that the strategy gets the samples of a ``batch`` for its own code."""
        if self.loaded:
            self.loaded.sizes.append(len(batch))
            self.note_use("data")

    def note_use(self, *options: str) -> None:
        """Record that these training ``options`` have their effect now, such as ``"optimizer"`` or just ``"data"``."""
        if self.loaded:
            self.account.used = self.account.used.union(options)

    # ---- Losses

    def expect_losses(self, batches: Sequence[Batch], *options: str) -> None:
        """Let `note_loss` find the weights of these ``batches``, whose computation uses these ``options``."""
        if self.loaded:
            self.note_use(*options)
            self.loaded.sizes.clear()  # a call of the node trains, and counts its samples itself
        if self.weigh_batch:
            self._unweighed = {batch.number: batch for batch in batches}

    def note_loss(self, loss: Tensor | float, samples: int, step: int) -> None:
        """Record the ``loss`` of the batch with the number ``step``; raise RunError if it is not finite.

        To read a loss from a GPU, the processor must wait until the GPU has finished the step. So such losses are read
        together: after some dozens of steps, and by `read_losses` at the end of an epoch or round.
        """
        self.note_use("data", "precision")
        if step == self.uncounted:
            return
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
        """Record the losses that are still on a GPU; raise RunError if one is not finite."""
        if unread := self.account.unread:
            self.account.unread = []
            losses = torch.stack([loss for loss, _, _ in unread]).tolist()
            for loss, (_, samples, step) in zip(losses, unread, strict=True):
                self._add_loss(loss, samples, step)

    def _add_loss(self, loss: float, samples: float, step: int) -> None:
        if isfinite(loss):
            self.account.loss_sum += loss * samples
            self.account.loss_samples += samples
        elif not self.may_diverge:
            lr = self.timeline.plan.lr_at(self.timeline.progress)
            usual = f"a smaller --lr (now {lr:g}) or --optimizer.clip-norm may help"
            raise DivergedError(
                f"the loss is {loss} at step {step} of worker {self.rank}: the training diverged",
                advice=self.loss_fit.advice_on_divergence(self.account.loss_sum, usual),
            )

    # ---- Figures for the report

    def log(self, name: str, value: float | Tensor) -> None:
        """Add a ``value`` to the mean that the next row of the history shows under ``name``."""
        if isinstance(value, Tensor) and value.is_meta:  # in a dry run
            return
        try:
            number = float(value.detach() if isinstance(value, Tensor) else value)
        except TypeError, ValueError, RuntimeError:
            raise RunError(f"node.log({name}=…) takes one number: use .mean() or .norm() for a tensor") from None
        total, count = self.account.logged.get(name, (0.0, 0))
        self.account.logged[name] = total + number, count + 1

    def count(self, **figures: float) -> None:
        """Add ``figures`` to the counters of their names."""
        for name, more in figures.items():
            self.account.figures[name] = self.account.figures.get(name, 0) + more

    def count_staleness(self, versions: int) -> None:
        """Record that an update was computed from weights that are this many ``versions`` old."""
        self.account.ledger.note_staleness(versions)
