"""The order in which a worker goes through its own samples."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from torch import Generator, Tensor

from manyhands.optim.schedule import Tick
from manyhands.tasks.samples.augmentation import PartGenerator
from manyhands.utils import seeds
from manyhands.utils.pytorch.tensors import shard

if TYPE_CHECKING:
    from manyhands.optim.loss_scaling import LossScaler
    from manyhands.tasks.rollouts import Actor


_OF_SAMPLES = ("data", "augmentation")
"""the purposes of the random numbers that change samples"""


class Window(NamedTuple):
    """Where the samples of a batch are in the total batch of their step."""

    start: int
    total: int
    """the number of samples in the total batch"""
    fewest: int
    """the number of samples in the smallest part that a worker has of it"""


@dataclass(eq=False, slots=True)  # not frozen, which would take five times as long to make
class Batch:
    """The samples to compute on, as positions in the training set; the data are read where they are needed."""

    indices: np.ndarray
    """int64 [b]: positions in the task's training set"""
    number: int
    """how many batches this worker drew before; the random augmentation of the batch depends on it"""
    step: int = 0
    """the global step, from 0, if the strategy counts steps"""
    ends_epoch: bool = False
    tensors: tuple[Tensor, ...] | None = None
    """the data themselves, if another node sent them: the inputs [b, …], and last the targets [b, …]"""
    part: int = 0
    """number of this micro-batch in a larger batch, from 0"""
    actor: "Actor | None" = None
    """what makes the data, if they do not come from the training set"""
    epoch: int = 0
    """the epoch or round in which it is drawn, from 0"""
    place: int = 0
    """among the worker's batches of that epoch or round"""
    upcoming: "Sequence[Batch] | Batch | None" = None
    """the worker's next batches, if they can be read in the meantime"""
    position: int | None = None
    """the steps that the task's scheduler has taken before it; default: by the progress of the run"""
    places: int = 1
    """how many batches the worker has in that epoch or round"""
    weight: float | None = None
    """what its loss is a mean over, such as its tokens. Whoever computes the loss fills it in, if `Traits.weighs`"""
    uses_all: bool = False
    """whether its loss is known to depend on all parameters. Whoever computes it on a GPU may fill this in"""
    scaler: "LossScaler | None" = None
    """that of its worker, in float16"""
    is_trial: bool = False
    """whether it only serves to try a fast path. Its data are then `Source.trial_batch`, without augmentation"""
    window: Window | None = None
    """its place in the total batch, if the workers divide one"""
    factor: float = 1.0
    """what its gradient is multiplied by, so that unequal parts of a total batch have the right mean. It is 0 for a
    sample that a worker computes only because the total batch has none left for it"""

    @property
    def tick(self) -> Tick:
        """The time of its step."""
        return Tick(self.epoch, self.place / self.places, self.places, self.position)

    def __len__(self) -> int:
        return len(self.indices if self.tensors is None else self.tensors[-1])

    def seed(self, seed: int, rank: int, purpose: str) -> int:
        """The seed of the random numbers for some purpose with which a worker computes this batch."""
        part = (self.part,) if self.part else ()
        if self.window and purpose in _OF_SAMPLES:  # a sample changes in the same way, whoever gets it
            rank, part = 0, ()
        return seeds.entropy(seed, rank, purpose, self.number, *part) % 2**63

    def generator(self, seed: int, rank: int) -> Generator:
        """Return the generator with which a worker augments this batch."""
        generator = torch.Generator()
        if self.window:
            generator = PartGenerator()
            generator.start, generator.total = self.window.start, self.window.total
        return generator.manual_seed(self.seed(seed, rank, "augmentation"))

    def split(self, parts: int) -> "list[Batch]":
        """The batch in this many parts of nearly the same size, or fewer if it has fewer samples."""
        most = min(len(self), self.window.fewest) if self.window else len(self)  # all workers need equally many
        return self.in_pieces(np.array_split(self.indices, min(parts, most)))

    def in_pieces(self, pieces: Sequence[np.ndarray]) -> "list[Batch]":
        """Return a micro-batch for each of the consecutive ``pieces`` of the indices."""
        parts, window = [], self.window
        for part, indices in enumerate(pieces):
            parts.append(replace(self, indices=indices, part=part, window=window))
            window = window and window._replace(start=window.start + len(indices))
        return parts


@dataclass(frozen=True, kw_only=True)
class BatchShare:
    """Which part of each total batch a worker computes. The parts differ by at most one sample."""

    place: int
    parts: int
    weighs_by_size: bool
    """whether the parts count by their samples; otherwise the mean of the gradients weighs them itself"""

    def of(self, whole: Batch) -> Batch:
        """Return the worker's part of a total batch."""
        total = len(whole)
        rows = shard(total, self.place, self.parts)
        window = Window(rows.start, total, max(1, total // self.parts))
        if rows.start == rows.stop:  # it must still take part in the passes and exchanges of the others
            return replace(whole, indices=whole.indices[:1], window=window._replace(start=0), factor=0.0)
        factor = (rows.stop - rows.start) * self.parts / total if self.weighs_by_size else 1.0
        return replace(whole, indices=whole.indices[rows], window=window, factor=factor)


def micro_sizes(samples: int, micro_batch: int | None) -> list[int]:
    """The sizes of the micro-batches of a batch: full ones, then the rest. None sets no limit."""
    if micro_batch is None or samples <= micro_batch:
        return [samples]
    full, rest = divmod(samples, micro_batch)
    sizes = [micro_batch] * full
    return [*sizes, rest] if rest else sizes


@dataclass(frozen=True, eq=False, kw_only=True, slots=True)
class SamplerConfig:
    """How a worker draws a pass over its samples."""

    length: int
    """the samples in a pass, before any are dropped"""
    drops_last: bool = False
    batch_size: int = 1
    """of the batches that must then be full; a step may accumulate several"""
    replacement: bool = False
    chances: np.ndarray | None = None
    """the weight of each of the worker's samples; None: all the same"""

    @property
    def kept(self) -> int:
        """The samples in a pass that are not dropped."""
        dropped = self.length % self.batch_size if self.drops_last else 0
        return self.length - dropped

    def order(self, samples: np.ndarray, *purpose: int | str) -> np.ndarray:
        """The ``length`` samples of a pass. Without replacement, none comes again before all others have come."""
        if self.chances is None and not self.replacement and self.length <= len(samples):
            return seeds.permutation(samples, *purpose)[: self.length]
        stream, chances = seeds.stream(*purpose), np.ones(len(samples)) if self.chances is None else self.chances
        size = self.length if self.replacement else np.count_nonzero(chances)
        parts = [
            stream.choice(samples, size, self.replacement, chances / chances.sum()) for _ in range(0, self.length, size)
        ]
        return np.concatenate(parts)[: self.length]


class Sampler:
    """An endless stream of a worker's samples: one random permutation after another, or what a `SamplerConfig` says.

    Permutation p depends only on (seed, rank, p), so the whole state is three integers.
    """

    actor: "Actor | None" = None
    """what makes the worker's data, if they do not come from the training set"""

    def __init__(
        self, samples: np.ndarray, batch_size: int, seed: int, rank: int, config: SamplerConfig | None = None
    ) -> None:
        self.samples, self.config = samples, config or SamplerConfig(length=len(samples))
        self.length = self.config.kept or self.config.length
        """of a pass in the stream, which cannot do without samples"""
        self.batch_size = min(batch_size, self.length)
        self.seed, self.rank = seed, rank
        self.passes = 0
        """number of permutations started"""
        self.offset = self.length
        """samples of the current permutation that were used"""
        self.drawn = 0
        """number of batches drawn"""
        self._order: np.ndarray | None = None

    def next_batch(self, size: int | None = None) -> np.ndarray:
        """The next samples of the stream: ``size``, or a whole batch. They may span two permutations."""
        size = min(size or self.batch_size, self.length)
        indices = self._take(size)
        if len(indices) < size:
            indices = np.concatenate([indices, self._take(size - len(indices))])
        self.drawn += 1
        return indices

    def one_pass(self) -> list[np.ndarray]:
        """A new permutation in batches, the last of which may be smaller."""
        order = self._new_pass()[: self.config.kept]
        batches = [order[start : start + self.batch_size] for start in range(0, len(order), self.batch_size)]
        self.drawn += len(batches)
        return batches

    def whole(self) -> tuple[int, np.ndarray]:
        """The number of the next batch, and all samples in it."""
        number = self.drawn
        self.drawn += ceil(self.config.length / self.batch_size)
        return number, self._new_pass()

    def _new_pass(self) -> np.ndarray:
        self.passes, self.offset, self._order = self.passes + 1, self.length, None
        return self._current_pass()

    def _current_pass(self) -> np.ndarray:
        return self.config.order(self.samples, self.seed, self.rank, "order", self.passes)

    def _take(self, count: int) -> np.ndarray:
        if self.offset >= self.length:
            self.passes, self.offset, self._order = self.passes + 1, 0, None
        if self._order is None:
            self._order = self._current_pass()[: self.length]
        taken = self._order[self.offset : self.offset + count]
        self.offset += len(taken)
        if self.offset == self.length:
            self._order = None  # frees memory: of thousands of clients, most are idle for a while
        return taken

    def state(self) -> dict[str, int]:
        return {"passes": self.passes, "offset": self.offset, "drawn": self.drawn}

    def restore(self, state: dict[str, int]) -> None:
        self.passes, self.offset, self.drawn = state["passes"], state["offset"], state["drawn"]
        self._order = None


class TurnSampler(Sampler):
    """Counts the batches of a worker that makes its own data, and says how large they are.

    There is a training set only by its size. The worker acts for the first of every ``batches`` batches: one turn.
    """

    actor: "Actor"

    def __init__(self, samples: np.ndarray, actor: "Actor") -> None:
        super().__init__(samples, actor.batch_size, actor.seed, actor.rank)
        self.actor, self.batches = actor, actor.algorithm.batches
        self.taken = actor.pieces
        """samples from each copy of the environment in this turn: fewer if the worker was told to stop"""
        self._asked = -1
        """number of the last turn that `new_turns` has counted"""

    def next_batch(self, size: int | None = None) -> np.ndarray:
        self.drawn += 1
        most = ceil(self.taken / self.actor.pieces * self.batch_size)
        return self.samples[: min(size or self.batch_size, most)]

    def one_pass(self) -> list[np.ndarray]:
        return [self.next_batch(len(self.samples) - start) for start in range(0, len(self.samples), self.batch_size)]

    def whole(self) -> tuple[int, np.ndarray]:
        """All samples of the next turn in one batch."""
        self.skip()
        number = self.drawn
        self.drawn += self.batches
        return number, self.samples[: self.batch_size * self.actor.algorithm.minibatches]

    def skip(self) -> None:
        """Begin a new turn with the next batch."""
        self.drawn = ceil(self.drawn / self.batches) * self.batches
        self.taken = self.actor.pieces

    def new_turns(self, batches: Sequence[Batch]) -> int:
        """How often the worker has to act for these batches; the second time that it is asked, 0."""
        last = max(self._asked, self.actor.turn)
        new = {turn for batch in batches if batch.actor and (turn := batch.number // self.batches) > last}
        self._asked = max([last, *new])
        return len(new)

    def state(self) -> dict[str, int]:
        return super().state() | {"taken": self.taken}

    def restore(self, state: dict[str, int]) -> None:
        super().restore(state)
        self.taken = state["taken"]
