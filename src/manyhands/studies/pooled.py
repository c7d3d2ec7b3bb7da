"""The length of a federated study's reference: one worker that trains on the pooled data of all clients."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from math import ceil

from manyhands.strategies import Single
from manyhands.strategies.federated import Federated
from manyhands.studies.grid import distinct
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of

Prepare = Callable[[Specification], Experiment]


def with_pooled_length(runs: Sequence[Specification], prepare: Prepare) -> tuple[Specification, ...]:
    """Give each ``single`` without a length as many passes over the data as the clients of its task make.

    This applies only if all other runs of the task have their length in rounds. If they make different numbers of
    passes, the reference gets the largest.
    """
    references = [run for run in runs if isinstance(run.strategy, Single) and run.epochs is None]
    epochs: dict[str, int] = {}
    for task in dict.fromkeys(run.task for run in references):
        methods = [run for run in runs if run.task == task and not isinstance(run.strategy, Single)]
        if methods and all(run.rounds for run in methods):
            one_per_series = {replace(run, seed=0): run for run in methods}.values()
            passes = max(_expected_passes(prepare(run)) for run in one_per_series)
            epochs[task] = max(1, ceil(round(passes, 6)))  # 30 · 0.1 is slightly more than 3
    if not epochs:
        return tuple(runs)
    return distinct([replace(run, epochs=epochs.get(run.task)) if run in references else run for run in runs])


def _expected_passes(experiment: Experiment) -> float:
    """Return the samples that all clients together train on, divided by the size of the training set."""
    run = experiment.specification
    strategy = run.strategy
    passes = run.total * traits_of(strategy).epochs_per_round()
    if not isinstance(strategy, Federated):
        return passes
    if not strategy.evaluates_while_training:  # a cohort has a whole number of clients
        passes *= strategy.cohort_size(run.size) / (strategy.fraction * run.size)
    if strategy.local_steps:
        samples_per_client = experiment.task.epoch_length / run.size
        local_passes = strategy.local_steps * run.samples_per_step / samples_per_client
        passes *= local_passes / strategy.local_epochs
    return passes
