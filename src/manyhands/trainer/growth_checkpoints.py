"""Which checkpoints a run needs, so that it can grow later. `manyhands.trainer.growth` chooses among them."""

from manyhands.nodes.watched_plan import MET_END
from manyhands.trainer.checkpoint import Checkpoint
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.own_strategy import runs_own_code
from manyhands.trainer.traits import traits_of


def may_grow_from(experiment: Experiment, completed: int) -> bool:
    """Return whether a longer run may have to go on after these epochs or rounds, and repeat the last ones."""
    specification = experiment.specification
    is_last_but_one = completed < specification.total <= completed + specification.evaluation_period
    return is_last_but_one and (runs_own_code(specification.strategy) or not _ends_as_longer_runs_do(experiment))


def can_grow_from(experiment: Experiment, last: Checkpoint, *, has_stopped: bool) -> bool:
    """Return whether each longer run can go on from the ``last`` checkpoint of a finished one.

    ``has_stopped``: whether ``--until`` or ``--patience`` would end the training there. A longer run then repeats that
    evaluation, to write its results.
    """
    has_met_end = any(numbers.get(MET_END) for numbers in last.nodes.values())
    return _ends_as_longer_runs_do(experiment) and not (has_met_end or has_stopped)


def _ends_as_longer_runs_do(experiment: Experiment) -> bool:
    """Whether longer runs take the same steps until the planned end, and evaluate there too."""
    specification, plan = experiment.specification, experiment.plan
    has_same_steps = traits_of(specification.strategy).settled_steps(plan) == plan.steps
    return has_same_steps and plan.total % specification.evaluation_period == 0
