"""``--strategy auto``: a run takes what `manyhands.strategies.auto` chooses for the profile of its cluster."""

from collections.abc import Callable
from dataclasses import replace

from manyhands.strategies import AllReduce, parse_strategy
from manyhands.strategies.auto import choose
from manyhands.trainer.backend import backend_of
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Cluster, Processes, Simulated
from manyhands.trainer.options.specification import Specification, usual_optimizer
from manyhands.utils.errors import UserError
from manyhands.utils.processes import launcher

WITHIN_A_MACHINE = Simulated(bandwidth="100Gbit/s", latency="1us")


def with_chosen_strategy[E: Experiment](run: Specification, prepare: Callable[[Specification], E]) -> E:
    """The experiment with a strategy in place of auto. It has the optimizer that all-reduce would have."""
    cluster = _described(run.cluster)
    try:
        every_step = prepare(replace(run, strategy=AllReduce()))
    except UserError as error:
        if error.option != "--strategy":
            raise
        raise UserError(f"auto needs a run that works with all-reduce, but {error}") from None
    usual = every_step.specification
    if every_step.task.acting:
        raise UserError("auto cannot choose for reinforcement learning: name a strategy, such as all-reduce or dd-ppo")
    choice = choose(backend_of(cluster).conditions(replace(every_step, specification=replace(usual, cluster=cluster))))
    strategy = parse_strategy(choice.strategy)
    if strategy == usual.strategy:
        return replace(every_step, choice=choice)
    if not (run.optimizer or every_step.task.optimizer) and usual.optimizer != usual_optimizer(run.task, strategy):
        choice = replace(choice, reason=f"{choice.reason}; the run keeps --optimizer {usual.optimizer}")
    try:
        return replace(prepare(replace(usual, strategy=strategy)), choice=choice)
    except UserError as error:
        raise UserError(f"auto chose {choice.strategy}, but {error}") from None


def _described(cluster: Cluster) -> Cluster:
    """Processes on this machine have no profile, so they count as nominal cores with the same network."""
    if not isinstance(cluster, Processes) or launcher.is_launched():
        return cluster
    if not cluster.hosts:
        return WITHIN_A_MACHINE
    latency, cpus = cluster.delay or Simulated.latency, min(cluster.cpus, 1)
    return Simulated(bandwidth=cluster.network, latency=latency, slow=cluster.slow, cpus=cpus)
