"""Gives each run of a study a baseline that is like it, if the study compares with one worker at all.

The batch is known in advance. The kernels, the precision and the threads are known for sure only after the training,
because ``auto`` chooses them, and kernels can step aside during a run.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from manyhands.report.results.computing import computes_otherwise, computing_of
from manyhands.report.results.series import find_baseline
from manyhands.runs.reading import RunView
from manyhands.strategies import Single
from manyhands.strategies.base import DividedModel
from manyhands.studies.grid import distinct
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.config.json_files import Json, flatten
from manyhands.utils.config.lists import changed


def with_baselines(runs: Sequence[Specification], *, keeps_unused: bool) -> list[Specification]:
    """Return the ``runs`` with the baselines that divided models and total batches need, first in each seed.

    Without ``keeps_unused``, these replace a ``single`` with which no run would be compared.
    """
    singles = {run: flatten(run.to_json()) for run in runs if isinstance(run.strategy, Single)}
    others = [run for run in runs if not isinstance(run.strategy, Single)]
    if not (singles and any(_has_parts(run) or run.total_batch for run in others)):
        return list(runs)
    nearest = {run: single for run in others if (single := _nearest(run, singles))}
    wanted = {run: _baseline_for(run, single) for run, single in nearest.items()}
    used = {single for run, single in nearest.items() if wanted[run] == single and not _has_parts(run)}
    replaced = set() if keeps_unused else set(nearest.values()) - used
    kept = [single for single in singles if single not in replaced]
    # A baseline that stays may choose PyTorch's kernels by itself, which shows only when it has trained.
    added = [_with_kernels_of(run, baseline) for run, baseline in wanted.items() if baseline not in kept]
    if keeps_unused:
        return list(distinct([*runs, *added]))
    return sorted(distinct([*kept, *added, *others]), key=lambda run: run.seed)


def _divides_batch_itself(run: Specification) -> bool:
    """Whether several workers compute one batch together, in a pipeline or with split layers."""
    return run.size > 1 and bool(traits_of(run.strategy).divided_axis or (run.mesh and run.mesh.holders > 1))


def _needs_whole_batch(run: Specification) -> bool:
    """Whether its baseline has the batch of all workers together."""
    return bool(run.total_batch) or _divides_batch_itself(run)


def _has_parts(run: Specification) -> bool:
    """Whether no worker has the whole model."""
    return isinstance(run.strategy, DividedModel) or _divides_batch_itself(run)


def _nearest(run: Specification, singles: Mapping[Specification, Json]) -> Specification | None:
    """Return the ``single`` of the run's task, seed and clock that has its whole batch, or else most of its options."""
    options, whole = flatten(run.to_json()), _needs_whole_batch(run)

    def agreement(single: Specification) -> tuple[bool, int]:
        equal_options = sum(options.get(name) == value for name, value in singles[single].items())
        return whole and single.joint_batch == run.joint_batch, equal_options

    place = run.task, run.seed, run.cluster.clock
    comparable = [single for single in singles if (single.task, single.seed, single.cluster.clock) == place]
    return max(comparable, key=agreement, default=None)


def _baseline_for(run: Specification, single: Specification) -> Specification:
    """Return ``single``, changed so that it takes the steps of a run that `_needs_whole_batch`."""
    if not _needs_whole_batch(run):
        return single
    if single.joint_batch != run.joint_batch:
        batches = run.size if run.lr_scaling != "none" else 1  # the rate is scaled by their number
        size, accumulate = run.batch_size * run.size // batches, run.accumulate * batches
        single = replace(single, batch_size=size, accumulate=accumulate, lr_scaling=run.lr_scaling, lr=run.lr)
        if run.total_batch:
            single = replace(single, total_batch=run.total_batch)
    if _has_parts(run) and single.optimizer is None and single.chosen_optimizer != run.chosen_optimizer:  # of a recipe
        single = replace(single, optimizer=run.chosen_optimizer, lr=run.lr)
    return single


def _with_kernels_of(run: Specification, single: Specification) -> Specification:
    """Return ``single`` with PyTorch's kernels if times are measured, and the run can have no others."""
    is_plain = _has_parts(run) and run.cluster.clock == "real" and single.kernels == "auto"
    return replace(single, kernels="torch") if is_plain else single


def lacking_baselines(finished: Mapping[Specification, RunView]) -> tuple[Specification, ...]:
    """Return a baseline for each of the ``finished`` runs that has computed in another way than its ``single``."""
    singles = {view.folder: run for run, view in finished.items() if isinstance(run.strategy, Single)}
    lacking = []
    for run, view in finished.items():
        of_seed = (finished[single] for single in singles.values() if single.seed == run.seed)
        baseline = find_baseline(view, of_seed) if run.size > 1 else None
        if baseline and (settings := computes_otherwise(view, baseline)):
            if kernels := computing_of(view).get("kernels"):  # with other threads, auto may choose other ones
                settings["kernels"] = kernels
            lacking.append(changed(singles[baseline.folder], settings))
    return distinct(lacking)
