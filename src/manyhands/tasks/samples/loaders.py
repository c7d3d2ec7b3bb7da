"""What DataLoaders say about the way in which training samples are drawn."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
from torch.utils import data as torch_data

from manyhands.tasks.sampler import SamplerConfig
from manyhands.tasks.samples.sources import Indices, digest_of
from manyhands.utils.errors import UserError


@dataclass(frozen=True, kw_only=True)
class Loader:
    """The options of one DataLoader. The defaults are those of data without one."""

    batch_size: int | None = None
    drops_last: bool = False
    draws: float = 1.0
    """samples in a pass, as a multiple of those in the dataset"""
    replacement: bool = False
    weighted: bool = False
    readers: int = 0
    """its ``num_workers``"""
    ignored: tuple[str, ...] = ()
    """what a run uses instead of its other options"""


@dataclass(frozen=True, eq=False)
class Loaders:
    """The settings of the DataLoaders of a task's training samples: one for all, or one for each client."""

    each: tuple[Loader, ...] = (Loader(),)
    owners: Indices | None = None
    """if they differ: the loader of each sample [n]"""
    chances: np.ndarray | None = None
    """if any is weighted: the expected number of times that each sample is drawn in a pass [n]"""

    @classmethod
    def of(cls, loader: "torch_data.DataLoader[Any]", name: str) -> Self:
        """Raises UserError if its weights do not suit its dataset."""
        batches, dataset = loader.batch_sampler, loader.dataset
        sampler: Any = getattr(batches, "sampler", batches)
        seeds_readers = loader.num_workers and loader.worker_init_fn
        options = Loader(
            batch_size=getattr(batches, "batch_size", None),
            drops_last=bool(getattr(batches, "drop_last", False)),
            readers=loader.num_workers,
            ignored=("its own seeds, not worker_init_fn",) if seeds_readers else (),
        )
        order = getattr(type(sampler), "__iter__", None)
        weighted = order is torch_data.WeightedRandomSampler.__iter__
        if type(batches) is not torch_data.BatchSampler:
            unknown = "list of batches" if isinstance(batches, Sequence) else type(batches).__name__
        elif weighted or order in (torch_data.RandomSampler.__iter__, torch_data.SequentialSampler.__iter__):
            size = len(dataset)  # type: ignore[arg-type]
            chances = _chances(sampler, size, name) if weighted else None
            if not weighted and 0 < (first := len(sampler.data_source)) < size:  # it never reaches the others
                chances = (np.arange(size) < first) * (len(sampler) / first)
            replacement = getattr(sampler, "replacement", False)
            options = replace(options, draws=len(sampler) / size, replacement=replacement, weighted=chances is not None)
            return cls((options,), chances=chances)
        else:
            usual = isinstance(sampler, torch_data.SubsetRandomSampler | Sequence)
            unknown = "" if usual or isinstance(dataset, torch_data.IterableDataset) else type(sampler).__name__
        if unknown:
            options = replace(options, ignored=(*options.ignored, f"its own random order, not the {unknown}"))
        return cls((options,))

    @classmethod
    def joined(cls, clients: Sequence["Loaders | None"], sizes: Sequence[int]) -> Self | None:
        """Join the loaders of clients whose samples follow each other; ``sizes`` has their numbers of samples."""
        if not any(clients):
            return None
        parts = [one or cls() for one in clients]
        each = tuple(part.each[0] for part in parts)
        chances = [
            np.full(size, part.each[0].draws) if part.chances is None else part.chances
            for part, size in zip(parts, sizes, strict=True)
        ]
        are_alike = len(set(each)) == 1
        return cls(
            each[:1] if are_alike else each,
            None if are_alike else np.repeat(np.arange(len(each)), sizes),
            np.concatenate(chances) if any(one.weighted or one.draws != each[0].draws for one in each) else None,
        )

    def select(self, places: Indices) -> Self:
        """The loaders for only the samples at these positions."""
        owners, chances = (None if array is None else array[places] for array in (self.owners, self.chances))
        return replace(self, owners=owners, chances=chances)

    def fit(self, samples: Any) -> bool:
        """Whether they can belong to these samples."""
        return all(one is None or len(one) == len(samples) for one in (self.owners, self.chances))

    def sampler_config(self, places: Indices) -> SamplerConfig:
        """How a worker with these samples draws them."""
        own = self.select(places)
        counts = [len(places)] if own.owners is None else np.bincount(own.owners).tolist()
        held = [(loader, count) for loader, count in zip(self.each, counts, strict=False) if count]
        differ = any(loader.weighted or loader.draws != held[0][0].draws for loader, _ in held)
        return SamplerConfig(
            length=max(min(1, len(places)), round(sum(loader.draws * count for loader, count in held))),
            drops_last=any(loader.drops_last for loader, _ in held),
            batch_size=min((loader.batch_size or 1 for loader, _ in held), default=1),
            replacement=any(loader.replacement for loader, _ in held),
            chances=own.chances if differ else None,
        )

    @property
    def readers(self) -> int:
        """How many processes should read; 0 if no loader says so."""
        return max(loader.readers for loader in self.each)

    @property
    def digest(self) -> str:
        """A short text that is the same for the same batches; empty if each pass has each sample once."""
        options = [(one.drops_last, one.draws, one.replacement) for one in self.each]
        is_plain = self.chances is None and set(options) == {(False, 1.0, False)}
        return "" if is_plain else digest_of([options, self.chances])

    def replaced(self, batch_size: int, option: str = "--batch-size") -> str:
        """What differs in a run with this batch size, in one line; empty if nothing does."""
        sizes = sorted({loader.batch_size or batch_size for loader in self.each} - {batch_size})
        differences = []
        if sizes:
            others = " or ".join(map(str, sizes[:3]))
            differences.append(f"batches of {batch_size} samples ({option}), not {others}")
        differences += dict.fromkeys(text for loader in self.each for text in loader.ignored)
        return f"the run differs from the DataLoader: it uses {', and '.join(differences)}" if differences else ""


def _chances(sampler: Any, size: int, name: str) -> np.ndarray:
    weights: np.ndarray = sampler.weights.detach().cpu().numpy()
    if len(weights) != size:
        raise UserError(f"the sampler of {name}= has {len(weights)} weights for {size} samples: give one for each")
    if not (np.isfinite(weights).all() and weights.min() >= 0 and weights.any()):
        raise UserError(f"the weights in the sampler of {name}= must be finite, at least 0, and not all 0")
    chances: np.ndarray = weights * float(sampler.num_samples / weights.sum())
    return chances
