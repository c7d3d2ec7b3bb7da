"""The data of a run and their division among the workers, by content."""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.learner.inspection.behaviour import tensors_held_by
from manyhands.learner.inspection.sketches import Sketch
from manyhands.strategies.cohort import Available
from manyhands.tasks.batches import leaves
from manyhands.tasks.own_parts import sources_of
from manyhands.tasks.sources import AT_ONCE, Columns, Items, Samples, digest_of, is_read_lazily, listed_labels
from manyhands.tasks.task import Task
from manyhands.trainer.cluster import Simulated
from manyhands.trainer.experiment import Experiment
from manyhands.utils import seeds
from manyhands.utils.config.own_code import without_addresses
from manyhands.utils.config.own_state import keeping_state
from manyhands.utils.config.values import parts_of
from manyhands.utils.errors import UserError
from manyhands.utils.observations import Observation, Observations, short_digest
from manyhands.utils.system.device import torch_threads

READING_SECONDS = 1.0
"""after which no further part of a Dataset is begun"""
FIRST_PART, LARGEST_PART = 16, 2048
"""items. Between these bounds, each part is as large as all before it"""
ROUNDING = 1e-6
"""the relative distance of the same real numbers, if different processors have computed them"""


def data_digest(task: Task, train: str, test: str, *, with_classes: bool = True) -> str:
    """Return a digest of the data of a task and of how they are prepared, from the digests of its samples."""
    groups = "" if task.groups is None else str(list(task.groups))
    groups += "" if task.test_groups is None else str(task.test_groups.tolist())
    if task.offers_groups:  # stored runs have the same samples without them
        groups = ""
    about = without_addresses(repr((tuple(task.classes) * with_classes, task.mean, task.std, task.augmentation)))
    about += "" if task.validation is None else task.validation.digest
    return short_digest(train, test, groups, about)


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


def forget_readings(task: Task | None, *specifications: object) -> None:
    """Forget what earlier calls have read of Datasets and of traces of availability: you may have changed them."""
    for source in sources_of(task).values() if task else ():
        if isinstance(source, Items):
            source.forget()
    for cohort in parts_of(specifications):
        if isinstance(cohort, Available):
            vars(cohort).pop("trace", None)


# ---- the samples


def observe_samples(task: Task, *, with_sketches: bool) -> Observations:
    """Return digests of a task's samples. With sketches of their real numbers, other machines can compare them too."""
    observations = {}
    for name, content in _contents(task):
        observations[name] = Observation(digest=digest_of(content))
        if with_sketches:
            observations[name] |= _sketch(content)
    return observations


def other_samples(stored: Observations, today: Observations, *, allows_rounding: bool) -> bool:
    """Whether two results of `observe_samples` differ. They need sketches if this ``allows_rounding``."""
    for name in stored.keys() & today.keys():
        before, now = stored[name], today[name]
        if before["digest"] == now["digest"]:
            continue
        if not allows_rounding or before["basis"] != now["basis"]:
            return True
        if np.linalg.norm(np.subtract(before["values"], now["values"])) > before["tolerance"]:
            return True
    return False


def _sketch(content: Any) -> Observation:
    """Sketch the real numbers, and take a digest of all else as the basis. Large numbers must not hide small ones."""
    real, rest = [], []
    for _, leaf in leaves(content):
        if isinstance(leaf, np.ndarray) and leaf.dtype.kind == "f":
            real.append(torch.tensor(leaf, dtype=None, device="cpu"))
        elif isinstance(leaf, Tensor) and leaf.is_floating_point():
            real.append(leaf.detach().to_dense())
        else:
            rest.append(leaf)
    sketch = Sketch.of(piece.asinh() for tensor in real for piece in torch.split(tensor.flatten(), 2**20))
    return sketch.observation(least=ROUNDING, basis=digest_of([rest, [len(tensor.flatten()) for tensor in real]]))


def _contents(task: Task) -> Iterator[tuple[str, Any]]:
    yield "the groups", None if task.offers_groups else [task.groups, task.test_groups]
    yield "the parts", list(sources_of(task))
    for name, source in sources_of(task).items():
        if isinstance(source, Samples):
            yield f"the {name} inputs", source.all_inputs
            yield f"the {name} targets", source.targets
        elif isinstance(source, Items):
            yield from _contents_of_items(name, source)


def _contents_of_items(name: str, source: Items) -> Iterator[tuple[str, Any]]:
    """Yield as many items of a Dataset as can be read in time. Each part is spread over the whole Dataset."""
    dataset = source.dataset
    yield f"the {name} labels", [source.places, listed_labels(dataset)]
    if isinstance(dataset, Columns | list):
        yield f"the {name} items", getattr(dataset, "tensors", dataset)
    if not is_read_lazily(source):
        return
    held, has_cache = digest_of(tensors_held_by(dataset)), False
    order = np.argsort(seeds.stream("items").random(len(source)))
    start, stop, deadline = 0, min(FIRST_PART, len(order)), time.monotonic() + READING_SECONDS
    with suppress(UserError), keeping_state(dataset, source.collate) as generators, torch_threads(1):

        def read(first: int, end: int) -> list[Any]:
            with seeds.borrowed(generators):
                return [source.read(order[at : min(at + AT_ONCE, end)], at) for at in range(first, end, AT_ONCE)]

        repeats = digest_of(read(0, stop)) == digest_of(read(0, stop))
        while repeats and start < len(order) and time.monotonic() < deadline:
            yield f"the {name} items from {start}", read(start, stop)
            start, stop = stop, min(2 * stop, stop + LARGEST_PART, len(order))
        has_cache = held != digest_of(tensors_held_by(dataset))
    if start < len(order) and not has_cache:
        yield f"the tensors of the {name} data", tensors_held_by(dataset)
