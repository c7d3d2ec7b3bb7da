"""The batches of the Trainer of transformers: how the ranks divide them, and what they gather for each."""

from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import transformers
from accelerate.data_loader import BatchSamplerShard
from torch.utils.data import BatchSampler

from manyhands.integrations.batch_shares import BatchShares, ShareSampler
from manyhands.integrations.trl_metrics import is_of_trl
from manyhands.scripts.distribute.checkpoints.disks import Disks
from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.start.grid_checks import read_mean_factor
from manyhands.scripts.distribute.start.startup import RunOptions
from manyhands.utils.attributes import overriding
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.notices import notify

GATHERS = ("gather", "reduce", "pad_across_processes")
"""the methods of an Accelerator that wait for all ranks"""


class TrainerBatches:
    """Gives workers with different ``weight``s their shares of each step, in the trainer's own data loader."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._wanted: BatchShares | None = None
        self.shares: BatchShares | None = None
        """None unless the loader of the current training follows the weights"""
        self._gathers = 0

    @property
    def is_weighted(self) -> bool:
        """Whether the workers of the current training have different ``weight``s."""
        return self._wanted is not None

    @contextmanager
    def training(self, disks: Disks, grid: RankGrid, weight: float) -> Iterator[None]:
        """Around a training. All ranks must call this."""
        args = self._trainer.args
        accumulation = args.gradient_accumulation_steps
        weights, sizes = zip(*disks.gather((float(weight), args.train_batch_size * accumulation)), strict=True)
        read_mean_factor(weights, grid)  # for its checks
        if len(set(weights)) > 1:
            self._wanted = BatchShares(
                grid=grid, weights=weights, total=sum(sizes), largest_batch=args.train_batch_size
            )
        try:
            yield
        finally:
            args.gradient_accumulation_steps, self._wanted, self.shares = accumulation, None, None

    def divide(self, loader: Any, makers: Sequence[Callable[..., Any]], *, defers_metrics: bool) -> None:
        """Let a prepared ``loader`` give this rank its share. ``makers``: the methods for it and for its sampler."""
        shares, args = self._wanted, self._trainer.args
        if not shares:
            return
        if obstacle := _obstacle_in_loader(loader, makers, shares) or self._obstacle_in_step(defers_metrics):
            if shares.grid.rank == 0:
                notify(
                    f"`weight` changes only the workers' mean, and not their batches, because {obstacle}: give "
                    "each worker its share yourself, in get_train_dataloader()"
                )
            return
        all_batches = loader.batch_sampler.batch_sampler
        sampler = ShareSampler(
            all_batches.sampler,
            shares,
            lambda: self._trainer.state.global_step,
            seed=args.seed,
            drop_last=all_batches.drop_last,
        )
        # A loader cannot get another batch sampler, so its own becomes one that passes all our batches on.
        vars(loader.batch_sampler).update(vars(BatchSamplerShard(sampler, even_batches=False)))
        self.shares, args.gradient_accumulation_steps = shares, shares.passes

    def _obstacle_in_step(self, defers_metrics: bool) -> str:
        """Why a step needs equal batches at all ranks; empty if it does not."""
        if any(map(is_of_trl, type(self._trainer).__mro__)) and not defers_metrics:
            return "this trainer gathers values for each batch"
        if self._trainer.args.include_num_input_tokens_seen not in ("no", False):
            return "`include_num_input_tokens_seen` gathers a count for each batch"
        return ""

    def describe(self, options: RunOptions) -> RunOptions:
        """Add what the run must know about the batches. In a mean, each worker counts with its whole samples."""
        if self.shares:
            return replace(options, batch_size=self.shares.own, weight=self.shares.own)
        passes = self._trainer.args.gradient_accumulation_steps
        size = self._trainer.args.train_batch_size * passes
        return replace(options, batch_size=size, accumulation=passes, count_round_trips=lambda: self._gathers)

    def watching_gathers(self) -> AbstractContextManager[None]:
        """Around a pass. Counts what would be round trips between the hosts, even if there is only one rank."""
        accelerator = self._trainer.accelerator
        return overriding(accelerator, **{name: partial(self._gather, getattr(accelerator, name)) for name in GATHERS})

    def _gather(self, method: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        if self.shares:
            raise UserError(
                f"with `weight`, the ranks have different batches, so a step cannot call accelerator.{method.__name__}"
                "(): remove that call, or override get_train_dataloader()"
            )
        self._gathers += 1
        return method(*arguments, **named)


def _obstacle_in_loader(loader: Any, makers: Sequence[Callable[..., Any]], shares: BatchShares) -> str:
    """Why its samples cannot be divided; empty if they can."""
    if not all(maker.__module__.startswith(f"{transformers.__name__}.") for maker in makers):
        return "this trainer has a loader or a sampler of its own"
    batches = getattr(loader.batch_sampler, "batch_sampler", None)
    if type(batches) is not BatchSampler or not isinstance(batches.sampler, Sized):
        return "the trainer does not draw single samples from a dataset with a length"
    if loader.batch_sampler.split_batches:
        return "`split_batches` is on"
    if len(batches.sampler) < shares.grid.world or len(set(shares.divide(shares.total))) == 1:
        return "a step has too few samples for this ratio"
    return ""
