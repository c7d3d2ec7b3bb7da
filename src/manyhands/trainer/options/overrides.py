"""Resume overrides: what a run keeps from its start, although a new run would find or do something else."""

from dataclasses import dataclass, replace
from functools import partial

from torch import nn

from manyhands.learner.state import mark
from manyhands.tasks.profile import Feature
from manyhands.tasks.task import Task
from manyhands.utils.pytorch.tensors import CALLED, MARKS, final_convolutions


@dataclass(frozen=True, kw_only=True)
class ResumeOverrides:
    """Overrides that a run keeps to its end, because its weights, checkpoints and history depend on them.

    A new run has none, unless it is compared with others, follows earlier runs, or begins again with more
    ``statistics``. `manyhands.trainer.stored.stored_task` gives a stored run its own.
    """

    statistics: tuple[str, ...] = ()
    """the names of buffers that are in the vector of weights, although profiling has seen no change in them"""
    overlaps: bool | None = None
    """whether the workers of a dry run send during the backward pass; None: if real ones would"""
    asked_kernels: str = ""
    """the run's ``--kernels``, which decides that. A resumed run's specification has those that it has chosen"""
    dense_evaluation: bool = False
    """whether early evaluations are dense enough for the time to any target, although the run has none"""
    untimed_kernels: bool = False
    """whether ``auto`` must not time the kernels against PyTorch, because the run has chosen them already"""
    generation: int = 0
    """the number of earlier runs whose random numbers it does not repeat: see `earlier_runs.generation_of`"""

    # The weights and checkpoints of an earlier release could not be read without these.
    scales_bytes: bool | None = None
    """whether the model scales inputs of type uint8 itself, instead of the run; None: as the profile says"""
    all_buffers: bool = False
    """whether the vector of weights has all buffers of real numbers, and no others"""
    one_block: bool = False
    """whether ZeRO takes the whole model as one block"""
    linear_head: bool = False
    """whether the head of the model is its last linear layer, even if convolutions follow"""

    def applied_to(self, task: Task) -> Task:
        """The task as the run trains it."""
        if (profile := task.profile) and self.scales_bytes is not None:
            profile = replace(profile, traits=replace(profile.traits, scales_bytes=self.scales_bytes, takes_bytes=True))
            task = replace(task, profile=profile)
        if profile and (marks := dict.fromkeys(self.statistics, True)):
            features = profile.traits.features | {Feature.OWN_BUFFERS}
            traits = replace(profile.traits, features=features, known=False, draws=True, draws_in_evaluation=True)
            state = replace(profile.state, changes={**profile.state.changes, **marks})
            task = replace(
                task.with_model(partial(mark, marks=marks)), profile=replace(profile, state=state, traits=traits)
            )
        if self.linear_head:
            task = task.with_model(_without_final_convolutions)
        return task.with_model(unmark) if self.all_buffers else task


def _without_final_convolutions(module: nn.Module) -> nn.Module:
    for layer in final_convolutions(module):
        del vars(layer)[CALLED]
    return module


def unmark(module: nn.Module) -> nn.Module:
    """The model with all its buffers of real numbers as statistics, as in the checkpoints of version 0.1.0."""
    for layer in module.modules():
        vars(layer).pop(MARKS, None)
        vars(layer).pop(CALLED, None)
    return module
