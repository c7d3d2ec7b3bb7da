"""Warns before a run if its epochs end with a tiny batch.

That batch has a noisy gradient, but gets the full learning rate, and the evaluation follows directly. PyTorch keeps it
too, so a run does the same unless it has ``--drop-last``.
"""

from manyhands.runs.format import SHORT_LAST_BATCH
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.config.units import format_count

TINY = 0.25
"""the largest share of a full step that counts as tiny"""
ENOUGH = 64
"""samples of all workers together from which a step is not noisy, however large the other steps are"""
SMALL = 16
"""samples of a worker's step below which all steps are noisy, and the last is no worse"""
TRIAL = 20
"""steps below which a run is only a trial, whose result says nothing anyway"""
DECAYED = 0.1
"""share of the learning rate below which the last step of a run does no harm"""


def warnings(experiment: Experiment) -> list[str]:
    """One line if the last step of each epoch is tiny, and can move the weights as far as any other."""
    traits, plan = experiment.task.traits, experiment.plan
    full = experiment.total_batch or experiment.specification.samples_per_step
    if experiment.task.acting:  # an agent's batches come from its rollouts
        return []
    if full < SMALL or plan.steps < TRIAL:
        return []
    has_decayed = plan.lr_at(1 - 1 / plan.steps) < DECAYED * plan.lr
    if has_decayed or (traits and traits.sums):  # the gradient of a sum shrinks with its batch
        return []
    sizes = _last_batches(experiment)
    if not sizes or max(sizes) > TINY * full or sum(sizes) >= ENOUGH:
        return []
    samples = format_count(max(sizes), "sample")
    return [f"{SHORT_LAST_BATCH}{samples} instead of {full}, whose noisy step can spoil the result: add --drop-last"]


def _last_batches(experiment: Experiment) -> list[int]:
    """The samples in the last step of each copy of the model; nothing if the epochs do not end with a remainder."""
    specification, plan = experiment.specification, experiment.plan
    strategy, full = specification.strategy, specification.samples_per_step
    if strategy.unit == "epoch":
        copies = 1 if experiment.total_batch else specification.size // experiment.mesh.holders
        return [plan.last_batch] * copies if plan.last_batch and plan.steps_per_epoch > 1 else []
    local_steps = getattr(strategy, "local_steps", 0)
    if local_steps or not traits_of(strategy).steps_locally:
        return []
    passes = [config.kept for config in experiment.sampler_configs if config.kept]
    return [samples % full or full for samples in passes] if all(samples > full for samples in passes) else []
