"""The miniature of a run: its own task and method, for a few rounds of a few workers with a few samples.

Its size depends on what a step costs, and not on the seed, the partition or the cluster. A stored run keeps the size
that it was rehearsed with, so it is also recognised when it grows.
"""

import re
from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, fields, replace
from math import ceil

import numpy as np

from manyhands.learner.inspection.model_factory import is_made_once
from manyhands.nodes.faults import Crash
from manyhands.runs.format import MiniatureRecord
from manyhands.strategies import Strategy
from manyhands.strategies.federated import Federated
from manyhands.tasks.partition import Iid, Partition
from manyhands.tasks.partition.base import Mixed
from manyhands.tasks.sources import Indices
from manyhands.trainer.cluster import Simulated
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.recognition.own_parts import own_methods
from manyhands.trainer.traits import traits_of
from manyhands.utils import seeds

SIZES = (10, 5, 2, 256), (6, 4, 2, 64), (4, 3, 2, 32), (3, 2, 2, 16), (2, 2, 1, 6)
"""the workers of a round, the rounds, the batches of a worker, and the test samples. A run gets the first size that it
can afford"""
USUAL_WORK, MOST_WORK = 2e10, 1e12
"""floating-point operations that a rehearsal should take, and that it may take if it cannot be smaller"""
WORK_OF_A_WEIGHT = 100
"""operations that take as long as stepping, sending and averaging a weight"""
MOST_STEPS, MOST_WEIGHTS = 3000, 130_000_000
BATCH_SIZE, MANY_WORKERS = 4, 32
_DURATION = re.compile(r"(^|_)(period|interval|steps|rounds?|epochs?)($|_)")
"""names of options that a miniature shortens, so that it also reaches what happens after such a time"""


def sizes_for(experiment: Experiment) -> Iterator[MiniatureRecord]:
    """Yield the sizes to try. The later ones are for methods that need more workers, or the run's own options."""
    specification, strategy = experiment.specification, experiment.specification.strategy
    assert experiment.task.profile
    flops, weights = experiment.task.profile.passes.typical.cost.forward_flops, experiment.layout.parameters
    if weights + experiment.layout.frozen > MOST_WEIGHTS:
        return

    def work(steps: float, batch_size: int) -> float:
        return steps * (3 * flops * batch_size + WORK_OF_A_WEIGHT * weights)

    fitting = (size for size in SIZES if work(size[0] * size[1] * (size[2] + 0.5), BATCH_SIZE) <= USUAL_WORK)
    cohort, rounds, batches, tested = next(fitting, SIZES[-1])
    is_tight, length = batches == 1, min(rounds, specification.total)
    if not own_methods(specification):
        cohort = 2
    if strategy.unit == "epoch":
        batches = min(ceil(batches * rounds / length), experiment.plan.steps_per_epoch)
    shortened = _shortened(strategy) | ({"local_epochs": 1} if is_tight and isinstance(strategy, Federated) else {})
    few_samples = min(BATCH_SIZE - 1 if is_tight else BATCH_SIZE, specification.batch_size)
    if experiment.placement.divided:  # its micro-batches must fit
        few_samples = specification.batch_size

    attempts = [
        (cohort, few_samples, shortened),
        (MANY_WORKERS, few_samples, shortened),
        (specification.size, specification.batch_size, {}),
    ]
    for most, batch_size, options in attempts:
        workers, chosen = _workers(experiment, most)
        steps = chosen * length * (batches + 0.5)
        if steps <= MOST_STEPS and work(steps, batch_size) <= MOST_WORK:
            yield MiniatureRecord(
                seed=specification.seed if is_made_once(experiment.task) else 0,
                workers=workers,
                cohort=chosen,
                length=length,
                batches=batches,
                batch_size=batch_size,
                tested=tested,
                shortened=options,
            )


def _workers(experiment: Experiment, most: int) -> tuple[int, int]:
    """Return the number of workers, and how many take part in a round. If some sit out, others take part again."""
    size, strategy = experiment.specification.size, experiment.specification.strategy
    cohort = strategy.cohort_size(size) if isinstance(strategy, Federated) else size
    if most >= size or experiment.placement.divided:
        return size, cohort
    chosen = min(most, cohort)
    return (chosen if cohort == size else min(size, ceil(1.5 * chosen))), chosen


def _shortened(strategy: Strategy) -> dict[str, int]:
    durations = [option.name for option in fields(strategy) if _DURATION.search(option.name)]
    values = {name: getattr(strategy, name) for name in durations if not name.startswith(("log", "print", "save"))}
    return {name: 2 for name, value in values.items() if type(value) is int and value > 2}


def miniature(experiment: Experiment, size: MiniatureRecord, rate: float = 1.0) -> Experiment:
    """Return the miniature of a run, with its learning rate times ``rate``. Raises UserError if it is impossible."""
    run, task = experiment.specification, experiment.task
    has_rounds, accumulate = run.strategy.unit == "round", min(run.accumulate, 2)
    step, holders = size["batch_size"] * accumulate, experiment.mesh.holders
    # Unequal workers show how a method weighs them.
    counts = tuple(step * (size["batches"] + (place + 1) % 2) for place in range(size["workers"] // holders))
    partition = Iid() if traits_of(run.strategy).pools_data else Mixed((_InOrder(counts), *run.partition.skews))
    small = replace(
        run,
        strategy=_with_size(run.strategy, size),
        cluster=Simulated(threads=1, executor="threads"),
        workers=size["workers"],
        batch_size=size["batch_size"],
        total_batch=None,
        accumulate=accumulate,
        partition=partition,
        seed=size["seed"],
        epochs=None if has_rounds else size["length"],
        rounds=size["length"] if has_rounds else None,
        lr=run.chosen_lr * rate,
        faults=tuple(fault for fault in run.faults if not isinstance(fault, Crash)),
        until=None,
        patience=None,
        keep="last",
        precision="fp32",
        kernels="torch",
        device="cpu",
        readers=0,
        evaluate_every=size["length"] if size["batches"] == 1 else 1,
        evaluate_early=False,
        evaluate_untrained=False,
        evaluate_train=False,
    )
    tested = 2 if task.acting else size["tested"]  # each is a whole episode
    validated = _spread(len(task.validation), tested) if task.validation is not None else None
    few = task.with_samples(_spread(len(task.train), sum(counts)), _spread(len(task.test), tested), validated)
    return Experiment(small, few)


def _spread(samples: int, count: int) -> Indices:
    """Return random positions, because the first samples may all have one class."""
    return (seeds.stream("miniature").random(count) * samples).astype(np.int64)


def _with_size(strategy: Strategy, size: MiniatureRecord) -> Strategy:
    """Return a copy with the options of the miniature. It keeps the attributes that are no options."""
    options: dict[str, float] = {name: value for name, value in size["shortened"].items() if hasattr(strategy, name)}
    if isinstance(strategy, Federated) and strategy.cohort_size(size["workers"]) != size["cohort"]:
        options["fraction"] = size["cohort"] / size["workers"]
    small = copy(strategy)
    vars(small).update(options)
    if options:
        small.__post_init__()
    return small


@dataclass(frozen=True)
class _InOrder(Partition):
    """Gives each worker the next so many samples."""

    counts: tuple[int, ...]

    def _owners(self, targets: Indices, workers: int, rng: np.random.Generator) -> Indices:
        return np.repeat(np.arange(workers), self.counts)
