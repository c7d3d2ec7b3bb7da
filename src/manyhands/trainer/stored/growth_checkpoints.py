"""Which checkpoints a run needs, so that it can grow later. `manyhands.trainer.stored.growth` chooses among them."""

from manyhands.nodes.guards.watched_plan import MET_END
from manyhands.trainer.checks.own_strategy import runs_own_code
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Sites
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.record_privacy import record_privacy
from manyhands.trainer.results.checkpoint import Checkpoint


def may_grow_from(experiment: Experiment, completed: int) -> bool:
    """Return whether a longer run may have to go on after these epochs or rounds, and repeat the last ones."""
    specification = experiment.specification
    is_last_but_one = completed < specification.total <= completed + specification.evaluation_period
    if not is_last_but_one or _never_grows(specification):
        return False
    return runs_own_code(specification.strategy) or not _ends_as_longer_runs_do(experiment)


def needs_earlier_checkpoint(experiment: Experiment, last: Checkpoint, *, has_stopped: bool) -> bool:
    """Return whether a longer run may have to go on from before the ``last`` checkpoint of a finished one.

    ``has_stopped``: whether ``--until`` or ``--patience`` would end the training there. A longer run then repeats that
    evaluation, to write its results.
    """
    if _never_grows(experiment.specification):
        return False
    has_met_end = any(numbers.get(MET_END) for numbers in last.nodes.values())
    return has_met_end or has_stopped or not _ends_as_longer_runs_do(experiment)


def _never_grows(specification: Specification) -> bool:
    """Whether the options alone show that no longer run can go on from this one."""
    is_at_sites = isinstance(specification.cluster, Sites)
    return is_at_sites or specification.strategy.evaluates_while_training or bool(record_privacy(specification))


def _ends_as_longer_runs_do(experiment: Experiment) -> bool:
    """Whether longer runs take the same steps until the planned end, and evaluate there too."""
    specification, plan = experiment.specification, experiment.plan
    has_same_steps = traits_of(specification.strategy).settled_steps(plan) == plan.steps
    return has_same_steps and plan.total % specification.evaluation_period == 0
