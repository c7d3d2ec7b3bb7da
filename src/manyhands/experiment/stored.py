"""The experiment of a stored run, as it began."""

from dataclasses import replace

from manyhands.config.json_files import Json
from manyhands.experiment.beginning import Beginning
from manyhands.experiment.earlier_guesses import assigned_buffers, left_bytes_alone
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.revisions import IN_BLOCKS, OBSERVED_SCALING, REVISIONS


def as_begun(record: Json, experiment: Experiment) -> Experiment:
    """The experiment with the blocks, the inputs and the vectors of weights that the run of this ``run.json`` has."""
    task, model = experiment.task, experiment.architecture.meta_module
    began_with = (record.get("source") or {}).get("revisions", ())

    def lacks(number: int) -> bool:
        return number not in began_with and REVISIONS[number].concerns(experiment.specification, task, model)

    has_guessed = "revisions" in (record.get("source") or {}) and lacks(OBSERVED_SCALING)
    beginning = Beginning(
        scales_bytes=left_bytes_alone(task, model) if has_guessed else None,
        statistics=tuple(record.get("late_statistics", ())),
    )
    experiment = replace(experiment, one_block=True) if lacks(IN_BLOCKS) else experiment
    begun = experiment.begun_with(beginning)
    buffers = record.get("model", {}).get("buffers")
    if buffers in (None, begun.layout.buffers):
        return begun
    earlier = replace(beginning, statistics=tuple(assigned_buffers(model))), replace(beginning, all_buffers=True)
    return next((one for one in map(experiment.begun_with, earlier) if one.layout.buffers == buffers), begun)
