"""The experiment as a server sees it, which has no samples, and as a site sees it, which has only its own."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import numpy as np

from manyhands.learner.learner import Learner
from manyhands.learner.state import mark, marks_of
from manyhands.plugins.sites.at_site.account import Account
from manyhands.runs.format import SitesModelRecord
from manyhands.tasks.profile import Traits
from manyhands.tasks.samples.classes import are_names
from manyhands.tasks.samples.labels import LabelCoding, label_metrics
from manyhands.tasks.samples.sources import NO_DATA
from manyhands.tasks.task import Guess, Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.record_privacy import record_privacy
from manyhands.trainer.split import DataSplit
from manyhands.updates.dp_sgd import StatedSize
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY, LOSS


@dataclass(frozen=True, eq=False)
class _KnownSizes(DataSplit):
    """A split that knows only how many samples the other sites have."""

    counts: Sequence[int]
    rank: int | None
    """that of the site which has the task's samples; None at the server"""

    @property
    def sizes(self) -> list[int]:
        return list(self.counts)

    @cached_property
    def test(self) -> list[np.ndarray]:
        return _only_at(self.rank, len(self.task.test), len(self.counts))

    @cached_property
    def validation(self) -> list[np.ndarray]:
        return _only_at(self.rank, len(self.task.validation or ()), len(self.counts))

    @cached_property
    def changed_task(self) -> Task:
        return self.task if self.rank is None else super().changed_task


def _only_at(rank: int | None, samples: int, workers: int) -> list[np.ndarray]:
    return [np.arange(samples if other == rank else 0) for other in range(workers)]


@dataclass(frozen=True, eq=False, kw_only=True)
class SitesExperiment(Experiment):
    """An experiment whose task has the samples of one site, or none."""

    sizes: Sequence[int] = ()
    """the training samples of each site; 0 for those that have not joined. Empty before any is known"""
    rank: int | None = None
    """that of the site; None at the server"""
    clients: Sequence[str] = ()
    """at the server: the names of the clients of its task, if that has had data"""
    account: Account | None = None
    """at a site with DP-SGD"""

    @cached_property
    def split(self) -> DataSplit:
        parts = _only_at(self.rank, len(self.task.train), self.specification.size)
        if self.rank is not None and self.account:  # its batches only stand for steps
            parts[self.rank] = np.resize(parts[self.rank], self.stated_size(self.rank).samples)
        return _KnownSizes(self.specification, self.task, parts, self.sizes or list(map(len, parts)), self.rank)

    @property
    def samples(self) -> int:
        return sum(self.split.sizes)

    def stated_size(self, rank: int) -> StatedSize:
        if not (self.account and (privacy := record_privacy(self.specification))):
            return super().stated_size(rank)
        return self.account.stated_size(len(self.task.train), privacy.noise_of_size)

    def records_of(self, rank: int) -> np.ndarray:
        return _only_at(self.rank, len(self.task.train), self.specification.size)[rank]


def without_data(task: Task) -> Task:
    """The task as a server needs it."""
    if task.acting:
        raise UserError(f"sites train on their own data, but {task.name} has none: use another --cluster")
    none = dict.fromkeys(("validation", "groups", "test_groups", "validation_groups", "loader"))
    return replace(task, train=NO_DATA, test=NO_DATA, clients=(), notes=(), profile=None, **none)  # type: ignore[arg-type]


def of_client(task: Task, name: str) -> Task:
    """The task with the samples of one site, if it has a dataset for each of several clients."""
    if not task.clients:
        return task
    clients = [client.lower() for client in task.clients]
    if name not in clients:
        raise UserError(
            f"{task.name} has the clients {', '.join(task.clients):.100}, but this site is {name}: give it only the "
            "data of this site, or add --part"
        )
    own = {}
    for part, groups in {"train": task.groups, "test": task.test_groups, "validation": task.validation_groups}.items():
        if groups is not None:
            if not len(places := np.flatnonzero(groups == clients.index(name))):
                raise UserError(f"{task.name} has no samples for {name} in {part}=")
            own[part] = getattr(task, part).select(places)
            if part == "train":
                own["loader"] = task.loader_of(places)
    return replace(task, **own, clients=(), groups=None, test_groups=None, validation_groups=None)


def with_names(tried: Task, given: Task) -> Task:
    """The task with the names of the classes in a site's data, also if the model has more, so that they are compared.

    Otherwise, two sites that each lack another class would silently give the same number to different classes.
    """
    if not are_names(given.classes) or len(tried.classes) <= len(given.classes):
        return tried
    return replace(tried, classes=Guess([*given.classes, *tried.classes[len(given.classes) :]]))


def with_stand_ins(task: Task, absent: Sequence[str]) -> Task:
    """The task with a client for each site that has never joined, so that a replay does not need its data.

    They get the training samples of the first client, and never use them.
    """
    missing = [name for name in absent if name not in map(str.lower, task.clients)]
    if not (task.clients and missing):
        return task
    first, count = np.flatnonzero(task.groups == 0), len(task.clients)
    places = np.concatenate([np.arange(len(task.train)), np.tile(first, len(missing))])
    train, loader = task.train.select(places), task.loader_of(places)
    groups = np.concatenate([task.groups, np.repeat(np.arange(count, count + len(missing)), len(first))])
    return replace(task, train=train, loader=loader, groups=groups, clients=(*task.clients, *missing))


def in_order_of(task: Task, names: Sequence[str]) -> Task:
    """The task with its clients in the order of these sites, if they have the same names."""
    clients = [client.lower() for client in task.clients]
    if sorted(clients) != sorted(names):
        return task
    ranks = np.array([names.index(client) for client in clients])
    groups = {name: getattr(task, name) for name in ("groups", "test_groups", "validation_groups")}
    return replace(task, clients=tuple(names), **{key: ranks[own] for key, own in groups.items() if own is not None})


def found_by_trial(learner: Learner, kernels: Any) -> SitesModelRecord:
    """What a site has found out about the model by trying it on samples, which the server cannot do."""
    marks, called = marks_of(learner.module)
    record: SitesModelRecord = {
        "weights": len(learner.initial_weights),
        "marks": marks,
        "called": called,
        "known": learner.traits.known,
        "classes": list(learner.task.classes) if learner.traits.classifies else [],
        "kernels": kernels,
    }
    if "labels" in learner.task.corrected:
        record["metrics"] = [metric.name for metric in learner.task.metrics]
    return record


def as_tried(task: Task, model: SitesModelRecord) -> Task:
    """The server's task with what a site has found out."""
    metrics = task.metrics
    if isinstance(metrics, Guess):
        known = {metric.name: metric for metric in (ACCURACY, LOSS, *label_metrics(LabelCoding(outputs=0)))}
        named = tuple(known[name] for name in model.get("metrics", ()) if name in known)
        metrics = named or (ACCURACY if model["classes"] else LOSS,)
    traits = replace(task.traits or Traits(), known=model["known"])
    if "metrics" in model and isinstance(task.metrics, Guess):
        traits = replace(traits, selects_by_loss=True)
    task = replace(task, metrics=metrics, traits=traits)
    return task.with_model(partial(mark, marks=model["marks"], called=model["called"]))
