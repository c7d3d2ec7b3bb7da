"""How the parts of a batch make up its gradient, if workers or micro-batches divide it."""

from manyhands.strategies.fedsgd import FedSGD
from manyhands.strategies.pipeline import Pipeline
from manyhands.tasks.profile import Traits
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.updates.aggregation import Mean
from manyhands.updates.privacy import NoPrivacy
from manyhands.utils.errors import UserError

_FAULTS = {
    "mixed": "adds a sum over the samples to a term that is none, such as a mean or a penalty",
    "coupled": "is neither a mean nor a sum over the samples",
}


def takes_global_mean(experiment: Experiment, traits: Traits) -> bool:
    """Whether gradients count by the weights of their losses, or are added up if the loss is a sum."""
    specification = experiment.specification
    if specification.loss_mean == "global" or (experiment.total_batch and (traits.weighs or traits.sums)):
        return True
    if not traits.sums:
        return False
    return not isinstance(specification.strategy, FedSGD) or is_exact_fedsgd(specification)


def check_summed_loss(experiment: Experiment) -> None:
    """At a site: raise UserError if its server, which has no data, must know that the loss is a sum."""
    specification, traits = experiment.specification, experiment.task.traits
    if traits and traits.sums and is_exact_fedsgd(specification) and specification.loss_mean != "global":
        raise UserError("the loss is a sum over the samples, so the server of fedsgd needs --loss-mean global")


def is_exact_fedsgd(specification: Specification) -> bool:
    """Whether a server takes the step of one worker that has the samples of all chosen clients."""
    strategy = specification.strategy
    return isinstance(strategy, FedSGD) and strategy.aggregation == Mean() and strategy.privacy == NoPrivacy()


def check_parts_of_batch(experiment: Experiment) -> None:
    """Raise UserError if the run divides a batch, and the gradients of its parts do not give that of the whole."""
    task = experiment.task
    if not (task.traits and (kind := task.traits.indivisible)):
        return
    if cause := _cut_of_batch(experiment) or (kind == "mixed" and _join_of_batches(experiment)):
        remedy = "make it a mean over the samples, or " if kind == "mixed" else ""
        raise UserError(
            f"the loss of {task.name} {_FAULTS[kind]}, so {cause} would change its gradient: {remedy}give the task "
            "reduction='mean' to average the losses of the parts anyway"
        )


def _cut_of_batch(experiment: Experiment) -> str:
    """Return what computes the loss of fewer samples than the user's batch has; empty if nothing does."""
    specification, placement = experiment.specification, experiment.placement
    if isinstance(placement.divided, Pipeline) and placement.divided.micro_batches > 1:
        return "a pipeline with more than one micro-batch"
    if specification.micro_batch and placement.accumulated > specification.accumulate:
        return "--micro-batch"
    if specification.total_batch and (_averages_workers(experiment) or specification.accumulate > 1):
        return "dividing --total-batch"
    return ""


def _join_of_batches(experiment: Experiment) -> str:
    """Return what takes one step for several batches, as if they were one; empty if nothing does."""
    specification = experiment.specification
    if specification.accumulate > 1:
        return "--accumulate"
    if _averages_workers(experiment) or is_exact_fedsgd(specification):
        return f"dividing a step among the workers of {specification.strategy.name}"
    return ""


def _averages_workers(experiment: Experiment) -> bool:
    is_exact = experiment.specification.strategy.averages_gradients or experiment.placement.divided is not None
    return is_exact and experiment.mesh.copies > 1
