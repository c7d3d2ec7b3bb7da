"""The data of a run and their division among the workers, by content."""

import numpy as np

from manyhands.strategies.helpers.cohort import Available
from manyhands.tasks.own_parts import sources_of
from manyhands.tasks.samples.sources import Items, digest_of
from manyhands.tasks.task import Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.split import split_data
from manyhands.utils import seeds
from manyhands.utils.config.values import parts_of
from manyhands.utils.observations import short_digest
from manyhands.utils.user_code.own_code import without_addresses


def data_digest(task: Task) -> str:
    """Return a digest of the data of a task and of how they are prepared."""
    groups = "" if task.groups is None else str(list(task.groups))
    groups += "" if task.test_groups is None else str(task.test_groups.tolist())
    if task.offers_groups:  # stored runs have the same samples without them
        groups = ""
    about = without_addresses(repr((tuple(task.classes), task.mean, task.std, task.augmentation)))
    about += "" if task.validation is None else task.validation.digest
    return short_digest(task.train.digest, task.test.digest, groups, about)


def division_digest(experiment: Experiment) -> str:
    """Return a digest of which worker has which samples, how fast it is, and when it is available."""
    specification = experiment.specification
    if not experiment.task.has_data:
        return ""
    parts = experiment.split.train
    content: list[object] = [np.array(experiment.split.sizes, np.int64), np.concatenate(parts).astype(np.int64)]
    for cohort in parts_of(specification.strategy):
        if isinstance(cohort, Available):
            content.append([cohort.trace.clients, cohort.trace.starts, cohort.trace.ends])
    if isinstance(cluster := specification.cluster, Simulated):
        for factors in (cluster.computing_factors, cluster.link_factors):
            by_rank = factors(specification.size, specification.seed)
            content.append(" ".join(f"{rank}:{factor:.6g}" for rank, factor in by_rank.items()))
    return digest_of(content)


def divides_at_random(experiment: Experiment) -> bool:
    """Whether the partition draws from another generator than the one that it is given."""
    with seeds.seeded(1):
        again = split_data(experiment.specification, experiment.task, experiment.mesh)
    return any(list(one) != list(other) for one, other in zip(experiment.split.train, again.train, strict=True))


def forget_readings(task: Task | None, *specifications: object) -> None:
    """Forget what earlier calls have read of Datasets and of traces of availability: you may have changed them."""
    for source in sources_of(task).values() if task else ():
        if isinstance(source, Items):
            source.forget()
    for cohort in parts_of(specifications):
        if isinstance(cohort, Available):
            vars(cohort).pop("trace", None)
