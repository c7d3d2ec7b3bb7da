"""The patch of ``DataLoader``. It keeps track of the epochs that may be of the training."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from manyhands.scripts.drop_in.balance.epoch import LOCK, BatchSamplerProxy, Epoch
from manyhands.scripts.drop_in.balance.script_line import script_line
from manyhands.utils.attributes import overriding


class LoaderCallbacks:
    """What the loaders tell. Nothing happens until the script has made a DDP model."""

    def before_epoch(self, epoch: Epoch) -> None:
        """Give an epoch that begins with gradients its shares."""

    def before_request(self, epoch: Epoch | None) -> None:
        """Note that the script asks this epoch for a batch; with None, that it begins any loader."""

    def before_delivery(self, epoch: Epoch) -> None:
        """Note that the epoch's latest batch is about to reach the script. It can still be replaced."""


def why_indivisible(loader: DataLoader[Any]) -> str:
    """Empty if each rank can work out the total batches, and their order is fixed."""
    batches = loader.batch_sampler
    if isinstance(loader.dataset, torch.utils.data.IterableDataset):
        return "its DataLoader has an IterableDataset"
    if batches is None:
        return "its DataLoader does not make the batches"
    if type(batches) is not BatchSampler:
        return f"its DataLoader has the batch sampler {type(batches).__name__}"
    sampler = batches.sampler
    if not isinstance(sampler, DistributedSampler) or type(sampler).__iter__ is not DistributedSampler.__iter__:
        return f"its DataLoader has the sampler {type(sampler).__name__} instead of PyTorch's DistributedSampler"
    if not dist.is_initialized() or (sampler.rank, sampler.num_replicas) != (dist.get_rank(), dist.get_world_size()):
        return "its DistributedSampler has other ranks than the job"
    return "" if loader.in_order else "its DataLoader has in_order=False"


class LoaderPatch:
    """Making this object patches the class."""

    def __init__(self) -> None:
        self.callbacks = LoaderCallbacks()
        self.why_none = "it does not take its batches one by one from PyTorch's DataLoader"
        """about the last loader that could not be divided"""
        self.epochs: list[Epoch] = []
        """that a pass may have its batch from, in the order of their latest requests"""
        self._sources = WeakKeyDictionary[DataLoader[Any], BatchSamplerProxy]()
        usual = DataLoader.__iter__
        DataLoader.__iter__ = lambda loader: self._begin_epoch(loader, usual)  # type: ignore[method-assign]

    def _begin_epoch(self, loader: DataLoader[Any], usual: Callable[[DataLoader[Any]], Any]) -> Any:
        has_gradients = torch.is_grad_enabled()
        self.callbacks.before_request(None)
        with LOCK:  # an epoch that has ended without a pass was an evaluation
            self.epochs = [epoch for epoch in self.epochs if epoch.is_open or epoch.claimed or epoch.shares]
        if reason := why_indivisible(loader):
            if has_gradients:
                self.why_none = reason + script_line()
            return usual(loader)
        batches: Any = loader.batch_sampler
        source = self._sources.setdefault(loader, BatchSamplerProxy(batches))
        with LOCK:
            source.epoch = epoch = Epoch(source, script_line()) if has_gradients else None
            if epoch:
                self.callbacks.before_epoch(epoch)
        with overriding(loader, batch_sampler=source):
            iterator = usual(loader)
        return _Deliveries(iterator, epoch, self, partial(_load, loader, usual)) if epoch else iterator

    def note_request(self, epoch: Epoch) -> None:
        with LOCK:
            epoch.requests, epoch.reader = epoch.requests + 1, threading.current_thread()
            self.epochs = [other for other in self.epochs if other is not epoch and not other.is_abandoned] + [epoch]
            self.callbacks.before_request(epoch)


def _load(loader: DataLoader[Any], usual: Callable[[DataLoader[Any]], Any], indices: list[int]) -> Any:
    """Return one batch out of turn, made as the loader would make it. ``usual``: PyTorch's ``DataLoader.__iter__``."""
    single = DataLoader(
        loader.dataset,
        batch_sampler=[indices],
        num_workers=min(1, loader.num_workers),
        collate_fn=loader.collate_fn,
        pin_memory=loader.pin_memory,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
    )
    return next(usual(single))


class _Deliveries:
    """Stands in for a loader's iterator."""

    def __init__(self, iterator: Any, epoch: Epoch, loaders: LoaderPatch, load: Callable[[list[int]], Any]) -> None:
        self._iterator, self._epoch, self._loaders, self._load = iterator, epoch, loaders, load

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_iterator"), name)

    def __iter__(self) -> "_Deliveries":
        return self

    def __len__(self) -> int:
        return len(self._iterator)

    def __next__(self) -> Any:
        epoch = self._epoch
        self._loaders.note_request(epoch)
        try:
            batch = next(self._iterator)
        finally:  # after an error, the loader goes on with the next batch too
            epoch.delivered = min(epoch.delivered + 1, len(epoch.issued))
        with LOCK:
            self._loaders.callbacks.before_delivery(epoch)
            indices = epoch.replacements.pop(epoch.delivered - 1, None)
        return self._load(indices) if indices else batch

    def __del__(self) -> None:
        self._epoch.is_released = True
