"""Dry runs: a simulation without learning. Strategy, messages and times are the same, but nothing is computed."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.clusters.simulated.loop import Loop, clock_profile
from manyhands.clusters.simulated.meta_tensors import as_meta
from manyhands.clusters.simulated.node import SimulatedNode
from manyhands.clusters.simulated.outline import DryRuntime, Outline
from manyhands.learner.inspection.profiling import profile_of
from manyhands.learner.learner import Learner
from manyhands.learner.loss import Contrast, Objective
from manyhands.nodes.accounts.ledger import Ledger
from manyhands.nodes.accounts.trace import NodeTrace
from manyhands.nodes.message import Tensors
from manyhands.nodes.node import Node
from manyhands.strategies.helpers.subclasses import is_symmetric
from manyhands.tasks.cost import Cost
from manyhands.tasks.rollouts import Actor
from manyhands.tasks.sampler import Batch
from manyhands.tasks.samples.batches import tensors_in
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import UserError

TRAFFIC = ("bytes_sent", "bytes_received", "messages_sent", "segments_sent", "segments_received", "to")
"""the fields of a ledger that say what a node sends and receives"""
Follow = Callable[[Callable[[], float]], None]
"""called with a function that returns the share of a dry run that is done, 0 to 1, at any time and from any thread"""


class EndOfRound(NamedTuple):
    """The end of an epoch or round after which a run would be evaluated."""

    completed: int
    """epochs or rounds"""
    seconds: float
    """on the cluster's clock"""
    bytes_sent: int
    """by all nodes so far"""


class DryRun(NamedTuple):
    """The time, traffic and work of a run."""

    seconds: float
    ledgers: dict[int, Ledger]
    """by rank"""
    samples: int
    """on which all nodes together would compute"""
    environment_steps: int
    """that all workers together would take"""
    rows: list[EndOfRound]
    traces: dict[int, NodeTrace]
    """by rank; empty unless asked for"""
    steps: Mapping[int, float] = MappingProxyType({})
    """the seconds until all coordinators had taken each of the steps that were asked for"""
    kept: int = 0
    """bytes that the strategy keeps at the first worker"""


class ModelInfo(NamedTuple):
    """What a dry run needs to know about a task's model. All dry runs of a task can share it."""

    learner: Learner
    cost: Cost
    example: tuple[Tensor, ...]
    """a batch of one sample: the inputs, and last the targets"""

    @classmethod
    def of(cls, experiment: Experiment) -> "ModelInfo":
        return cls.of_learner(_runtime(experiment).make_learner())

    @classmethod
    def of_learner(cls, learner: Learner) -> "ModelInfo":
        cost = profile_of(learner.task).passes.typical.cost
        return cls(learner, cost, tuple(tensors_in(learner.task.example(1))))


class _Done(NamedTuple):
    value: Any

    def result(self) -> Any:
        return self.value


class _NoComputing:
    """Answers nodes with meta tensors."""

    def __init__(self, gradient: Tensor, example: tuple[Tensor, ...], module: nn.Module) -> None:
        self._module = module
        self._gradient = _Done((gradient, None))
        self._losses = _Done([])
        self._example = example

    def gradient(self, node: Node, batch: Batch) -> _Done:
        node.account.samples += len(batch)
        return self._gradient

    def train(self, node: Node, batches: Sequence[Batch], _: Objective, __: Contrast | None) -> _Done:
        return self._losses

    def act(self, node: Node, actor: Actor, number: int, pieces: int) -> None:
        pass

    def load(self, node: Node, batch: Batch) -> Tensors:
        shapes = [(len(batch), *tensor.shape[1:]) for tensor in self._example]
        return tuple(
            as_meta(torch.empty(shape, dtype=tensor.dtype, device="meta"))
            for shape, tensor in zip(shapes, self._example, strict=True)
        )

    def outputs(self, inputs: Tensor, _: Tensor) -> Tensor:
        with torch.no_grad():
            one = self._module(torch.zeros(1, *inputs.shape[1:], dtype=torch.float32, device="cpu"))
        return as_meta(torch.empty((len(inputs), *one.shape[1:]), dtype=torch.float32, device="meta"))


def dry_loop(
    experiment: Experiment,
    model: ModelInfo,
    at_end: Callable[[int], None],
    profile: DeviceProfile | None = None,
    kind: type[SimulatedNode] = SimulatedNode,
    *,
    traced: bool = False,
) -> Loop:
    """The simulation of an experiment, ready to run without learning; ``at_end`` and ``profile`` as in `Loop`."""
    learner, cost, example = model
    untraced = NodeTrace(0)
    weights = as_meta(
        learner.initial_weights.to(experiment.numbers if isinstance(experiment, Outline) else torch.float32)
    )

    def nodes_of(loop: Loop) -> Callable[[int], Node]:
        make = _runtime(experiment).make_nodes(learner, partial(kind, loop=loop))
        return lambda rank: without_values(make(rank))

    def without_values(node: Node) -> Node:
        node.setup.duties = None
        node.warn = lambda warning: None  # the training says it
        if not node.setup.groups:
            node.initial_weights = weights
        if not traced:
            node.account.trace = untraced
        if node.initial_weights.dtype != torch.float32:  # then the optimizer has exact weights of its own
            exact = node.parameters.float()
            node.storage.optimizer_state = {"weights": exact, **node.optimizer.init(exact)}
            node.storage.note_memory(node.storage.optimizer_state)
        return node

    computing = _NoComputing(weights[: learner.parameters], example, learner.module)
    return Loop(
        experiment, nodes_of, cost, computing, at_end, profile=profile or clock_profile(experiment, learner.precision)
    )


def dry_run(
    experiment: Experiment,
    profile: DeviceProfile | None = None,
    model: ModelInfo | None = None,
    *,
    traced: bool = False,
    ends: int | None = None,
    follow: Follow = lambda progress: None,
    steps: Sequence[int] = (),
) -> DryRun:
    """Simulate without learning; see `manyhands.lab.dry_run`.

    profile: replaces the one in the specification.
    model: that of the experiment's task, if it is known already.
    ends: the epoch or round after which the run ends, if that is earlier than planned.
    follow: see `Follow`.
    steps: within epochs, whose times are wanted; ascending.
    """

    if experiment.members.crashes:
        raise UserError("predicted times do not include crashes: remove --faults crash")

    def add_row(completed: int) -> None:
        all_ledgers = ledgers().values() if one_for_all else [node.account.ledger for node in loop.nodes]
        rows.append(EndOfRound(completed, loop.clock.now / 1e9, sum([ledger.bytes_sent for ledger in all_ledgers])))
        for rank in experiment.coordinators:
            loop.nodes[rank].timeline.over = completed == ends

    def ledgers() -> dict[int, Ledger]:
        if one_for_all:
            return {rank: _ledger_of(rank, loop) for rank in experiment.workers}
        return {node.rank: node.account.ledger for node in loop.nodes}

    def note_step(node: Node, step: int) -> None:
        times[step] = max(times.get(step, 0.0), loop.snapshot(node, step).now / 1e9)

    rows: list[EndOfRound] = []
    times: dict[int, float] = {}
    profile = profile or clock_profile(experiment)
    one_for_all = False
    if isinstance(experiment, Outline) and not (experiment.alike or traced) and _all_alike(experiment, profile):
        one_for_all, experiment = True, experiment.inform(replace(experiment, alike=True))
    loop = dry_loop(experiment, model or ModelInfo.of(experiment), add_row, profile, traced=traced)
    follow(lambda: loop.nodes[experiment.coordinators[0]].progress)
    for rank in experiment.coordinators:
        node = loop.nodes[rank]
        node.timeline.marked_steps, node.timeline.take_snapshot = steps, partial(note_step, node)
    loop.run()
    return DryRun(
        seconds=loop.clock.now / 1e9,
        ledgers=ledgers(),
        samples=sum([node.account.samples for node in loop.nodes]),
        environment_steps=sum([node.account.environment_steps for node in loop.nodes]),
        rows=rows,
        traces={node.rank: node.account.trace for node in loop.nodes} if traced else {},
        steps=times,
        kept=sum([tensor.nbytes for tensor in loop.nodes[0].state.values()]),
    )


def _all_alike(experiment: Outline, profile: DeviceProfile) -> bool:
    """Whether all workers do the same at the same time, so that it is enough to simulate one of them."""
    spec, cluster, seed = experiment.specification, _cluster(experiment), experiment.specification.seed
    uneven = cluster.computing_factors(spec.size, seed) or cluster.link_factors(spec.size, seed)
    random = cluster.jitter or cluster.cpus or profile.speed_spread
    return (
        is_symmetric(spec.strategy)
        and not (uneven or random or experiment.faults or experiment.placement.divided)
        and cluster.collectives == "rounds"
        and len(set(experiment.split.sizes)) == 1
        and not experiment.has_unequal_parts
    )


def _ledger_of(rank: int, loop: Loop) -> Ledger:
    """The ledger of a worker, if one was simulated for all: only whom it sends to is different."""
    own = loop.collective_calls(loop.experiment.workers).traffic_of(rank)
    return replace(loop.nodes[rank].account.ledger, **{name: getattr(own, name) for name in TRAFFIC})


def _runtime(experiment: Experiment) -> Runtime:
    return DryRuntime(experiment) if isinstance(experiment, Outline) else Runtime(experiment)


def _cluster(experiment: Experiment) -> Simulated:
    return experiment.specification.cluster.require(Simulated, "a dry run")
