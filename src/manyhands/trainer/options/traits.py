"""The questions that the trainer, the reports and the advice ask about a strategy.

Each answer here covers all strategies, so that their own files have only their algorithms.
"""

import sys
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass
from fractions import Fraction
from math import ceil
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from manyhands.learner.mesh import Ranks
from manyhands.optim.optimizers import largest_step
from manyhands.optim.schedule import TrainingPlan
from manyhands.strategies.all_reduce import AllReduce
from manyhands.strategies.asynchronous import Asynchronous
from manyhands.strategies.base import DividedModel, Strategy
from manyhands.strategies.data_parallel import DataParallel
from manyhands.strategies.ditto import Ditto
from manyhands.strategies.eager_diloco import EagerDiLoCo
from manyhands.strategies.elastic_averaging import ElasticAveraging
from manyhands.strategies.fedavg import FedAvg
from manyhands.strategies.fedbuff import FedBuff
from manyhands.strategies.federated import Federated
from manyhands.strategies.fedopt import FedOpt
from manyhands.strategies.fedper import FedPer, Personal
from manyhands.strategies.fedrep import FedRep
from manyhands.strategies.fedsgd import FedSGD
from manyhands.strategies.gossip import Decentralised, Gossip
from manyhands.strategies.helpers.federated_hooks import has_local_hook
from manyhands.strategies.helpers.subclasses import built_in_base, overrides
from manyhands.strategies.impala import Impala
from manyhands.strategies.local_sgd import Periodic
from manyhands.strategies.moon import Moon
from manyhands.strategies.noloco import NoLoCo
from manyhands.strategies.parameter_server import ParameterServer
from manyhands.strategies.post_local_sgd import PostLocalSGD
from manyhands.strategies.scaffold import Scaffold
from manyhands.strategies.single import Single
from manyhands.strategies.streaming_diloco import StreamingDiLoCo
from manyhands.strategies.streaming_sgd import StreamingSGD
from manyhands.updates.compression import Uncompressed
from manyhands.utils.bounds import LARGEST
from manyhands.utils.config.options import first_line
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from manyhands.nodes.layout import Layout


def traits_of(strategy: Strategy) -> "StrategyTraits":
    """Return the answers for a ``strategy``."""
    return StrategyTraits(strategy)


@dataclass(frozen=True)
class StrategyTraits:
    """What follows from the class and the options of a strategy. A subclass has the traits of its parent."""

    strategy: Strategy

    # ---- Who holds what

    @property
    def pools_data(self) -> bool:
        """Whether the first worker holds all samples and draws the batches of all workers."""
        return isinstance(self.strategy, DataParallel)

    @property
    def sharded(self) -> bool:
        """Whether each server holds only a part of the weights."""
        return isinstance(self.strategy, ParameterServer) and self.strategy.servers > 1

    @property
    def shares_weights(self) -> bool:
        """Whether each worker owns only a shard of the weights."""
        return isinstance(self.strategy, DividedModel) and self.strategy.shards_weights

    @property
    def divided_axis(self) -> Literal["", "pipeline", "tensor"]:
        """The axis of `--mesh` along which the strategy divides the model."""
        if not isinstance(self.strategy, DividedModel) or self.strategy.axis == "data":
            return ""
        return self.strategy.axis

    @property
    def rounds_to_wire(self) -> bool:
        """Whether the strategy sends everything through calls that follow `--wire`, such as `Node.mean_gradient`."""
        if isinstance(strategy := self.strategy, AllReduce):
            return strategy.combine == "mean" and isinstance(strategy.compression, Uncompressed)
        return isinstance(strategy, DividedModel | Single)  # a single worker is the baseline of such runs

    # ---- Clients

    @property
    def steps_locally(self) -> bool:
        """Whether the clients of a round take local steps, so that it makes sense to evaluate their own weights."""
        return not isinstance(self.strategy, FedSGD)

    @property
    def prefers_plain_sgd(self) -> bool:
        """Whether the method was designed for the steps of SGD, so that a model's recipe does not replace them."""
        return isinstance(self.strategy, Scaffold)

    @property
    def only_averages(self) -> bool:
        """Whether a worker does nothing but step with the exact mean gradient, so that it never waits elsewhere."""
        return type(self.strategy) is AllReduce and self.strategy == AllReduce()

    @property
    def own_step(self) -> Callable[..., Any] | None:
        """The strategy's own local step for `Node.train`, if it defines one."""
        if isinstance(strategy := self.strategy, Federated) and has_local_hook(type(strategy)):
            return strategy.local_step
        return None

    @property
    def contrastive(self) -> bool:
        """Whether clients add a contrastive term to their loss, which only PyTorch can compute."""
        return isinstance(self.strategy, Moon)

    @property
    def needs_last_layer(self) -> bool:
        """Whether the model must end in one layer, and not in two side by side."""
        return isinstance(self.strategy, FedPer | FedRep | Moon)

    @property
    def adds_mean(self) -> bool:
        """Whether the server knows the changes of all clients and just adds their mean, as exact LoRA needs."""
        strategy = self.strategy
        if not isinstance(strategy, FedAvg) or isinstance(strategy, FedOpt):
            return False
        # `Federated.server` checks what a subclass's own update does. A server of its own would not.
        is_known = type(strategy).update is FedAvg.update or type(strategy).server is Federated.server
        return is_known and strategy.aggregation.linear and not (strategy.secure or strategy.privacy.private)

    # ---- Crashes

    def needed(self, workers: Ranks) -> Ranks:
        """Return the ``workers`` that the run cannot do without. If one crashes, the others wait until it returns."""
        if isinstance(self.strategy, DividedModel | Single):
            return workers
        return workers[:1] if isinstance(self.strategy, DataParallel) else ()

    @property
    def after_crash(self) -> str:
        """What happens when a worker has crashed, in words."""
        match strategy := self.strategy:
            case Single():
                return "the training waits for it, and then continues from the last checkpoint"
            case DataParallel():
                return (
                    "the others take over its part of each batch; they wait for the root, because it has all the data"
                )
            case Decentralised():
                return f"the graph leaves it out from the next {'epoch' if strategy.order_matters else 'step'}"
        if len(self.needed(range(4))) == 4:
            return "the others wait for it, and then all continue from the last checkpoint"
        if strategy.servers:
            return f"the server continues with the others from the next {strategy.unit}"
        return "the others continue without it from the next step"

    # ---- The length of a run

    @property
    def takes_rounds(self) -> bool:
        """Whether the length of a run can be given in rounds."""
        return self.strategy.unit == "round" or self._leaves_unit_open

    @property
    def _leaves_unit_open(self) -> bool:
        kind = type(self.strategy)
        return bool(self.strategy.servers) and built_in_base(kind) is Strategy and not overrides(kind, "unit")

    def counting_in(self, unit: Literal["epoch", "round"]) -> Strategy:
        """Return the strategy for a run whose length is in this ``unit``. Only a server of your own can follow it."""
        if unit == self.strategy.unit or not self._leaves_unit_open:
            return self.strategy
        strategy = copy(self.strategy)
        object.__setattr__(strategy, "unit", unit)
        return strategy

    def rounds(self, epochs: int) -> int:
        """Return the number of epochs or rounds that draw as many samples as ``epochs`` passes over the data."""
        if isinstance(self.strategy, Federated) and self.strategy.local_steps:
            raise UserError(
                f"{self.strategy.name} with --strategy.local-steps needs --rounds: the number of steps in an epoch "
                "differs from client to client"
            )
        return ceil(min(epochs / self.epochs_per_round(), LARGEST))

    def epochs_per_round(self) -> float:
        """Return the expected number of passes over all training data in one epoch or round."""
        match strategy := self.strategy:
            case Ditto():  # both models see each sample
                return 2 * strategy.fraction * strategy.local_epochs
            case FedRep() if strategy.layers:
                return strategy.fraction * strategy.local_epochs + strategy.fraction * strategy.head_epochs
            case Asynchronous():
                return strategy.local_epochs
            case Federated():
                return strategy.fraction * strategy.local_epochs
        return 1.0

    # ---- When workers communicate

    def exchanges(self, plan: TrainingPlan) -> Sequence[int] | None:
        """Return the steps of a ``plan`` after which the workers communicate; None: all of them.

        Within an epoch, a run is evaluated only after these steps. Otherwise it would get an average without paying for
        the communication.
        """
        if not isinstance(strategy := self.strategy, Periodic):
            return None
        period = _period(strategy, plan.steps_per_epoch)
        if not isinstance(strategy, PostLocalSGD):
            return range(period, plan.steps + 1, period)
        switch = round(strategy.switch * plan.steps)
        start = switch - switch % period if strategy.period == "epoch" else switch
        return [*range(1, switch + 1), *range(start + period, plan.steps + 1, period)]

    def settled_steps(self, plan: TrainingPlan) -> int:
        """Return how many first steps of a ``plan`` are the same in every longer run. A growing run repeats the rest.

        This is for built-in strategies. With your own code, the run also watches what is read of `Node.plan`.
        """
        match strategy := self.strategy:
            case EagerDiLoCo() | StreamingSGD():
                return plan.steps - 1
            case StreamingDiLoCo():
                return max(0, plan.steps - strategy.overlap_in(_period(strategy, plan.steps_per_epoch)))
            case PostLocalSGD() if strategy.switch:
                return max(0, round(strategy.switch * plan.steps) - 1)
            case Periodic() if plan.steps % _period(strategy, plan.steps_per_epoch):  # the last period is cut short
                return plan.steps - 1
        return plan.steps

    def cycle(self, workers: int) -> int:
        """Return the steps after which so many ``workers`` repeat what they do, apart from once-per-epoch work."""
        match strategy := self.strategy:
            case NoLoCo() if workers % 2:  # who stays alone is random
                return sys.maxsize
            case PostLocalSGD():
                # Each further step in an epoch moves the switch by ``switch`` steps. A cycle must move it by a whole
                # number of steps, and by an even one, because ``round`` rounds halves to even numbers.
                whole = Fraction(strategy.switch).limit_denominator(1000).denominator
                return _period(strategy, 1) * whole * (1 + (whole % 2 == 0))
            case Periodic():
                return _period(strategy, 1)
            case ElasticAveraging() | StreamingSGD():
                return strategy.period
            case Decentralised():
                return strategy.topology.period(workers)
        return 1

    # ---- Stability

    def delay(self, workers: int) -> float:
        """Return how many updates old a gradient's weights are on average, with so many equally fast ``workers``."""
        match strategy := self.strategy:
            case Impala():
                return workers - 1
            case ParameterServer() if not strategy.staleness_aware:  # otherwise its rates make up for the delay
                return min(strategy.consistency.slack, 1 if strategy.consistency.waits else workers - 1)
        return 0.0

    def limits(self, workers: int, shapes: tuple[tuple[int, ...], ...]) -> dict[str, float]:
        """Return the largest safe values of options that can make training diverge, for layers of these ``shapes``."""
        match strategy := self.strategy:
            case FedBuff():
                # Along directions in which a client converges, its update reaches the optimum, like a step with ηλ = 1.
                delay = (strategy.cohort_size(workers) - 1) / strategy.buffer
                return {"server_lr": largest_step(delay) / max(strategy.staleness.factor(delay), 1e-300)}
            case Gossip() if strategy.consensus_step != "auto" and not isinstance(strategy.compression, Uncompressed):
                # γ < 2δ · Re(1 − λ) / |1 − λ|² for all eigenvalues λ of W. The neighbours learn a weight every 1 / δ
                # steps. Meanwhile, a difference between workers changes by γ (λ − 1) times its old value in each step.
                gaps = 1 - np.linalg.eigvals(strategy.topology.matrix(workers))
                gaps = gaps[np.abs(gaps) > 1e-9]
                smallest = float(np.min(gaps.real / np.abs(gaps) ** 2, initial=1.0))
                return {"consensus_step": 2 * strategy.compression.usual_quality(shapes) * smallest}
        return {}

    # ---- Descriptions

    def method(self) -> dict[str, str]:
        """Describe the strategy, with its paper and its traffic if they are known."""
        strategy, kind = self.strategy, type(self.strategy)
        facts = {"about": first_line(kind), "paper": strategy.paper, "url": strategy.url, "sends": strategy.sends}
        if built_in_base(kind) is not Strategy:  # a variant has the entries of its parent, even if they are empty
            return facts
        return {key: value for key, value in facts.items() if value}

    def symbols(self, layout: "Layout", workers: int, steps: int) -> dict[str, float]:
        """Return the values of the symbols in `Strategy.sends` that depend on options. ``steps``: per epoch."""
        match strategy := self.strategy:
            case PostLocalSGD():
                return {"k": _period(strategy, steps), "f": strategy.switch}
            case Periodic():
                return {"k": _period(strategy, steps)}
            case ElasticAveraging() | StreamingSGD():
                return {"k": strategy.period}
            case ParameterServer():
                return {"s": strategy.servers}
            case Personal():
                return {"C": strategy.selected(workers) / workers, "H": 4.0 * sum(map(len, strategy.own(layout)))}
            case Federated():
                return {"C": strategy.selected(workers) / workers}
            case Decentralised(topology=topology):
                cycle = range(topology.period(workers))
                sent = sum(len(topology.neighbours(rank, workers, step)) for rank in range(workers) for step in cycle)
                return {"d": sent / (workers * len(cycle))}
        return {}

    def facts(self, workers: int, rounds: int) -> dict[str, float | str]:
        """Return what is known before a run of so many ``workers`` and ``rounds``, such as the spectral gap."""
        match strategy := self.strategy:
            case Federated():
                return strategy.privacy.facts(strategy.selected(workers) / workers, rounds)
            case Decentralised():
                return {"spectral_gap": strategy.topology.spectral_gap(workers)}
        return {}


def _period(strategy: Periodic, steps_per_epoch: int) -> int:
    return steps_per_epoch if strategy.period == "epoch" else strategy.period
