"""Which samples each worker has, and how partitions and faults change them."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

import numpy as np
import torch

from manyhands.learner.mesh import Mesh
from manyhands.nodes.faults import LabelFlip, by_rank
from manyhands.tasks.partition import Groups, Iid, share_test_set, skewed
from manyhands.tasks.samples.labels import LabelCoding, has_one_number
from manyhands.tasks.samples.sources import Samples, Source
from manyhands.tasks.task import Guess, Task
from manyhands.trainer.options.cluster import Sites
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.utils import seeds
from manyhands.utils.errors import UserError


@dataclass(frozen=True, eq=False)
class DataSplit:
    """The samples of a task, divided among the workers of a specification."""

    specification: Specification
    task: Task
    train: list[np.ndarray]
    """for each worker, the positions of its samples in the training set"""

    @property
    def sizes(self) -> list[int]:
        """The number of training samples of each worker."""
        return [len(part) for part in self.train]

    @cached_property
    def names(self) -> list[list[str]]:
        """For each worker, the task's clients whose datasets it has."""
        task = self.task
        if not task.clients or (len(self.train) > 1 and self.specification.partition.assigning != Groups()):
            return [[] for _ in self.train]
        return [[task.clients[group] for group in np.unique(task.groups[part])] for part in self.train]

    @cached_property
    def test(self) -> list[np.ndarray]:
        """For each worker, the positions of its samples in the test set, which is divided like the training set."""
        return self._like_train(self.task.test, self.task.test_groups, "test parts")

    @cached_property
    def validation(self) -> list[np.ndarray]:
        """For each worker, the positions of its samples in the validation set, divided like the training set."""
        assert self.task.validation is not None
        return self._like_train(self.task.validation, self.task.validation_groups, "validation parts")

    def _like_train(self, samples: Source, groups: np.ndarray | None, purpose: str) -> list[np.ndarray]:
        task, spec = self.task, self.specification
        if groups is not None and spec.partition.assigning == Groups():
            targets = [task.groups, groups]
        elif _looks_at_labels(spec) or all(task.known_labels(one) is not None for one in (task.train, samples)):
            targets = [task.labels(one, needed=True) for one in (task.train, samples)]
        else:
            targets = [np.zeros(len(one), np.int64) for one in (task.train, samples)]
        return share_test_set(targets[0], self.train, targets[1], seeds.stream(spec.seed, purpose))

    @cached_property
    def changed_task(self) -> Task:
        """The task as the workers see it: a partition may skew their inputs, and a fault may flip their labels."""
        task, spec = self.task, self.specification
        if spec.partition.skews:
            task = replace(
                task,
                train=self._skewed(task.train, self.train, "train"),
                test=self._skewed(task.test, self.test, "test"),
                validation=task.validation and self._skewed(task.validation, self.validation, "validation"),
            )
        faults = by_rank(spec.faults, spec.size, spec.seed)
        liars = [rank for rank, own in faults.items() if any(isinstance(fault, LabelFlip) for fault in own)]
        return self._mislabelled(task, liars) if liars else task

    def _skewed(self, source: Source, parts: Sequence[np.ndarray], where: str) -> Samples:
        spec, samples = self.specification, source.in_memory
        stream = partial(seeds.stream, spec.seed, "features", where)  # random numbers for a worker
        return replace(samples, inputs=skewed(spec.partition, samples.inputs, parts, stream))

    def _mislabelled(self, task: Task, workers: Iterable[int]) -> Task:
        """The task in which these workers have wrong labels: y becomes classes - 1 - y."""
        places = torch.from_numpy(np.concatenate([self.train[rank] for rank in workers]))
        samples = task.train.in_memory
        targets = samples.targets.clone()
        targets[places] = task.coding.flipped(targets[places])
        return replace(task, train=replace(samples, targets=targets))


def with_classes_of_data(task: Task, specification: Specification, listed: tuple[str, ...]) -> Task:
    """The task with the classes of its samples, if the partition needs them and the model predicts none.

    ``listed``: their names, if the data have any.
    """
    if task.acting or not specification.partition.assigning.by_class:
        return task
    if task.classes and "labels" in task.corrected:
        return task
    labels = task.train.labels(read=True)
    if task.classes:  # a step may make class numbers from other labels
        is_coded = labels is None and task.coding.describes(task.train.all_targets(read=True))
        return replace(task, corrected=(*task.corrected, "labels")) if is_coded else task
    if labels is None and not task.coding.is_multi_label:
        labels = _evident_labels(task.train.all_targets(read=True))
        task = task if labels is None else replace(task, corrected=(*task.corrected, "labels"))
    if labels is None or labels.min() < 0 or labels.max() >= max(len(listed), len(labels)):
        return task
    return replace(task, classes=Guess(listed if labels.max() < len(listed) else map(str, range(labels.max() + 1))))


def _evident_labels(targets: torch.Tensor | None) -> np.ndarray | None:
    """Return the classes of targets that are integers in a column, zeros and ones, or one-hot or soft labels."""
    if targets is None:
        return None
    if not has_one_number(targets):
        count = targets.shape[1]
    else:
        count = 2 if targets.is_floating_point() else int(targets.max()) + 1
    coding = LabelCoding(outputs=count)
    return coding.classes_of(targets).numpy() if coding.describes(targets) else None


def split_data(specification: Specification, task: Task, mesh: Mesh) -> DataSplit:
    """Divide the training samples; workers that hold a copy of the model together get the same. Raises UserError."""
    workers, samples = specification.size, len(task.train)
    if workers > samples and task.acting:
        steps = f"the {task.epoch_length:,} steps in an epoch of {task.name}"
        raise UserError(f"--workers {workers} is too many for {steps}: use fewer workers, or more steps")
    if workers > samples:
        raise UserError(
            f"--workers {workers} is more than the {samples} training samples of {task.name}: use at most {samples}"
        )
    strategy, partition = specification.strategy, specification.partition
    if traits_of(strategy).pools_data:
        if not isinstance(partition, Iid):
            raise UserError(f"with {strategy.name}, the first worker holds all the data: remove --partition")
        return DataSplit(specification, task, [np.arange(samples), *[np.arange(0)] * (workers - 1)])
    if divides_batches(specification, task):
        return DataSplit(specification, task, [np.arange(samples)] * workers)
    labels = task.labels(task.train, needed=_looks_at_labels(specification))
    parts = partition.split(labels, mesh.copies, seeds.stream(specification.seed, "partition"), task.groups)
    return DataSplit(specification, task, [part for part in parts for _ in range(mesh.holders)])


def divides_batches(specification: Specification, task: Task) -> bool:
    """Whether the workers divide the batches that one worker would draw from all samples."""
    return bool(specification.total_batch) and not why_own_batches(specification, task)


def why_own_batches(specification: Specification, task: Task) -> str:
    """Return why each worker draws its part of a total batch from samples of its own, as a clause; else nothing."""
    strategy = specification.strategy
    reasons = {
        "the workers make their own data": task.acting,
        "sites keep their data": isinstance(specification.cluster, Sites),
        f"{strategy.name} trains in rounds": strategy.unit == "round",
        f"the workers of {strategy} do not step together": strategy.order_matters,
        f"the partition is {specification.partition}": not isinstance(specification.partition, Iid),
        "some workers have wrong labels": any(isinstance(fault, LabelFlip) for fault in specification.faults),
    }
    return next((why for why, applies in reasons.items() if applies), "")


def _looks_at_labels(specification: Specification) -> bool:
    """Whether the partition looks at the classes of the samples; one of your own may do so."""
    assigning = specification.partition.assigning
    return assigning.by_class or not type(assigning).__module__.startswith("manyhands.")
