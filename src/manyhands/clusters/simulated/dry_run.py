"""Dry runs: a simulation without learning. Strategy, messages and times are the same, but nothing is computed."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from math import lcm
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.clusters.simulated.loop import Loop
from manyhands.clusters.simulated.meta_tensors import as_meta
from manyhands.clusters.simulated.node import SimulatedNode
from manyhands.clusters.simulated.profile import DeviceProfile
from manyhands.errors import UserError
from manyhands.experiment.cluster import Simulated
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.specification import Specification
from manyhands.nodes.layout import Layout
from manyhands.nodes.ledger import Ledger
from manyhands.nodes.message import Tensors
from manyhands.nodes.node import Node
from manyhands.nodes.trace import Trace
from manyhands.optim.schedule import Plan
from manyhands.tasks.acting.actor import Actor
from manyhands.tasks.batches import tensors_in
from manyhands.tasks.partition import Iid
from manyhands.tasks.sampler import Batch, Sampler
from manyhands.tasks.task import Task
from manyhands.training.cost import Cost
from manyhands.training.division import Division
from manyhands.training.learner import Learner
from manyhands.training.loss import Contrast, Objective
from manyhands.training.passes import try_pass
from manyhands.training.specimen import cost_of
from manyhands.training.stage import Of, Stage
from manyhands.training.step import Outcome, Step
from manyhands.training.traced_division import TracedDivision, Tracer
from manyhands.training.traced_stage import cut_of
from manyhands.training.trial import device_of, skeleton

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
    traces: dict[int, Trace]
    """by rank; empty unless asked for"""


class ModelInfo(NamedTuple):
    """What a dry run needs to know about a task's model. All dry runs of a task can share it."""

    learner: Learner
    cost: Cost
    example: tuple[Tensor, ...]
    """a batch of one sample: the inputs, and last the targets"""

    @classmethod
    def of(cls, experiment: Experiment) -> "ModelInfo":
        return cls.of_learner(experiment.make_learner())

    @classmethod
    def of_learner(cls, learner: Learner) -> "ModelInfo":
        return cls(learner, cost_of(learner.task, learner.module), tuple(tensors_in(learner.task.example(1))))


@dataclass(eq=False)
class Outline(Experiment):
    """An experiment that knows how many samples each worker has, but not which ones. That is quick to find out."""

    steps: int | None = None
    """steps per epoch; default: as many as the samples need"""
    alike: bool = False
    """whether one worker stands for all with the same part of the model, which do the same at the same time; `dry_run`
    finds out if it may"""
    numbers: torch.dtype = torch.float32
    """the type of the weights and gradients that nodes hold and send"""

    def stand_in(self, rank: int) -> int:
        return rank % self.mesh.holders // self.mesh.tensor * self.mesh.tensor if self.alike else rank

    @cached_property
    def parts(self) -> list[np.ndarray]:
        """For each worker, an array as long as its number of samples."""
        spec, samples = self.specification, len(self.task.train)
        if spec.strategy.pools_data or not isinstance(spec.partition, Iid) or spec.size > samples:
            parts: list[np.ndarray] = super().parts
            return parts
        holders = self.mesh.holders
        each, longer = divmod(samples, spec.size // holders)
        return [np.broadcast_to(np.int64(0), each + (rank // holders < longer)) for rank in range(spec.size)]

    @cached_property
    def placed_task(self) -> Task:
        """The task without skewed inputs or wrong labels, because nobody looks at them."""
        return self.task.to(self.device)

    @cached_property
    def plan(self) -> Plan:
        plan: Plan = super().plan
        return replace(plan, steps_per_epoch=self.steps) if self.steps else plan

    @property
    def cycle(self) -> int:
        """After how many steps the nodes do the same again. Workers that make their own data act only in some steps."""
        steps = self.specification.strategy.cycle(self.specification.size)
        return lcm(steps, self.task.acting.algorithm.batches) if self.task.acting else steps

    def shortened(self, steps: int) -> "Outline":
        """The same experiment with this many steps per epoch."""
        return self.inform(replace(self, steps=steps))

    def inform(self, other: "Outline") -> "Outline":
        """Another outline of the same experiment, which knows all that this one has found out."""
        for known in ("mesh", "parts", "division", "stages", "activations", "optimizer"):
            other.__dict__[known] = getattr(self, known)
        return other

    def divided_as(self, specification: Specification) -> "Outline":
        """The outline of a run that divides the same model in another way, in which one worker stands for many."""
        other = replace(self, specification=specification, alike=True)
        if other.divided:
            for known in ("no_chain", "tracer" if self.no_chain else "skeleton"):
                other.__dict__[known] = getattr(self, known)
        return other

    @cached_property
    def tracer(self) -> Tracer:
        return Tracer(Step(self.task, self.loss), self.precision, dry=True)

    @cached_property
    def stages(self) -> "dict[int, _DryStage]":
        """What computes each part of a copy of the model, as far as it was needed."""
        return {}

    def make_learner(self) -> Learner:
        """A learner whose model has shapes, but no weights if it is large."""
        module = skeleton(self.task.model)
        task, device = replace(self.task, model=lambda: module), device_of(module)
        return Learner(task, loss=self.loss, precision=self.precision, device=device, seed=self.specification.seed)

    def _optimized_model(self) -> nn.Module:
        return skeleton(self.task.model)

    def part(self, node: Node, learner: Learner, division: Division) -> tuple[Stage, Tensor]:
        place = node.rank % division.mesh.holders
        known = self.stages.get(place)
        node.ties = division.ties(node.rank)
        stage = (_DryTracedStage if isinstance(division, TracedDivision) else _DryStage)(
            known.chunks if known else division.part(division.skeleton, node.rank),
            self.precision,
            device_of(division.skeleton),
            step=learner.step,
            traits=replace(learner.traits, known=True),  # nothing will change that needs to be watched
            model=division.skeleton,
            place=node.groups["pipeline"].index(node.rank),
            sharing=(node.place, len(node.workers)) if division.shared_by > 1 else (0, 1),
        )
        if known:
            stage.learn_from(known)
        self.stages[place] = stage
        count = stage.shares[-1].stop + Layout.of(stage.modules).buffers
        return stage, as_meta(torch.empty(count, device="meta", dtype=self.numbers))

    def _sampler(self, rank: int) -> Sampler | None:
        sampler = super()._sampler(rank)
        if sampler is None or sampler.actor:
            return sampler
        return _Unshuffled(sampler.samples, sampler.batch_size, sampler.seed, rank)


class _Unshuffled(Sampler):
    """Batches of the right sizes, always in the same order."""

    def _take(self, count: int) -> np.ndarray:
        if self.offset == len(self.samples):
            self.passes, self.offset = self.passes + 1, 0
        taken = self.samples[self.offset : self.offset + count]
        self.offset += len(taken)
        return taken


class _DryStage(Stage):
    """Layers of which only the shapes are known. Each is computed once for each shape of its inputs."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._width = 4
        self._known: dict[Any, tuple[Tensor, int]] = {}
        self._here: set[int] = set()
        super().__init__(*arguments, **options)

    def learn_from(self, other: "_DryStage") -> None:
        """Know the shapes and costs that another stage with the same layers has found out, and tell it what is new."""
        self._known, self._costs, self._examples = other._known, other._costs, other._examples

    def bind(self, number: int, weights: Tensor) -> None:
        pass

    def bind_buffers(self, buffers: Tensor) -> None:
        pass

    def collect(self, number: int, gradient: Tensor) -> None:
        pass

    def has_weights(self, number: int) -> bool:
        return not self.gathers or number in self._here

    def set_weights(self, number: int, shares: Sequence[Tensor]) -> None:
        self._here.add(number)
        self._width = shares[0].element_size()

    def free_weights(self, number: int) -> None:
        self._here.discard(number)

    @property
    def weights_held(self) -> int:
        return sum([self.sizes[number] for number in self._here]) * self._width

    def forward(self, layer: nn.Module, part: Batch, inputs: Tensor, seed: Callable[[str], int]) -> Tensor:
        key = layer, len(part), inputs.shape, inputs.dtype
        if key not in self._known:
            self._known[key] = self._try(layer, len(part), inputs)
        outputs, size = self._known[key]
        self._keep(layer, part.part, inputs, None, size)
        return outputs

    def _try(self, layer: nn.Module, samples: int, inputs: Tensor) -> tuple[Tensor, int]:
        """The outputs of a layer without values, and the bytes that it keeps."""
        plain = self._typed(layer, torch.zeros(inputs.shape, dtype=inputs.dtype, device=self.device))
        if layer not in self._data and plain.is_floating_point():
            plain.requires_grad_()
        one = try_pass(layer, plain, self.precision)
        self._costs[layer] = self.cost_of(layer, one.flops)
        return as_meta(one.outputs), sum(one.kept.values())

    def backward(self, layer: nn.Module, part: int, gradient: Tensor | None, of: Of) -> Tensor | None:
        if of == "weights":
            self.held -= self._later.pop((layer, part))[1]
            return None
        inputs, _, size = self._under_way.pop((layer, part))
        if of == "inputs":
            self._later[layer, part] = [], size
        else:
            self.held -= size
        return None if layer in self._data else inputs

    def compare(
        self, outputs: Tensor, targets: Tensor, seed: Callable[[str], int]
    ) -> tuple[Outcome | None, Callable[[float], Tensor]]:
        return None, lambda share: outputs


class _DryTracedStage(_DryStage):
    """The same for the chunks of a `TracedDivision`: a traced step of the whole model shows their shapes."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._data = {self._first} if self.place == 0 else set()
        self._nothing = as_meta(torch.empty(0, device="meta"))

    @property
    def outer(self) -> int:
        return self.sizes[0] if cut_of(self._first).outer else 0

    def data(self, part: Batch) -> tuple[Tensor, Tensor]:
        return self._nothing, self._nothing

    def _try(self, layer: nn.Module, samples: int, inputs: Tensor) -> tuple[Tensor, int]:
        cut = cut_of(layer)
        self._costs[layer] = cut.cost
        following = cut.tracer.route_for(samples).sections[cut.sections.stop :]
        hidden = following[0].hidden if following else None
        size = cut.tracer.kept(cut.sections, samples, pauses=self.gathers and len(self.chunks) > 1)
        return self._nothing if hidden is None else as_meta(hidden), size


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
            one = self._module(torch.zeros(1, *inputs.shape[1:]))
        return as_meta(torch.empty((len(inputs), *one.shape[1:]), device="meta"))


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
    untraced = Trace(0)
    weights = as_meta(
        learner.initial_weights.to(experiment.numbers if isinstance(experiment, Outline) else torch.float32)
    )

    def nodes_of(loop: Loop) -> Callable[[int], Node]:
        make = experiment.make_nodes(learner, partial(kind, loop=loop))
        return lambda rank: without_values(make(rank))

    def without_values(node: Node) -> Node:
        if not node.groups:
            node.initial_weights = weights
        if not traced:
            node.account.trace = untraced
        if node.initial_weights.dtype != torch.float32:  # then the optimizer has exact weights of its own
            exact = node.parameters.float()
            node.optimizer_state = {"weights": exact, **node.optimizer.init(exact)}
            node.note_memory(node.optimizer_state)
        return node

    computing = _NoComputing(weights[: learner.parameters], example, learner.module)
    return Loop(experiment, nodes_of, cost, computing, at_end, profile=profile)


def dry_run(
    experiment: Experiment,
    profile: DeviceProfile | None = None,
    model: ModelInfo | None = None,
    *,
    traced: bool = False,
    ends: int | None = None,
    follow: Follow = lambda progress: None,
) -> DryRun:
    """Simulate without learning; see `manyhands.lab.dry_run`.

    profile: replaces the one in the specification.
    model: that of the experiment's task, if it is known already.
    ends: the epoch or round after which the run ends, if that is earlier than planned.
    follow: see `Follow`.
    """

    if experiment.members.crashes:
        raise UserError("predicted times do not include crashes: remove --faults crash")

    def add_row(completed: int) -> None:
        all_ledgers = ledgers().values() if one_for_all else [node.account.ledger for node in loop.nodes]
        rows.append(EndOfRound(completed, loop.clock.now / 1e9, sum([ledger.bytes_sent for ledger in all_ledgers])))
        for rank in experiment.coordinators:
            loop.nodes[rank].over = completed == ends

    def ledgers() -> dict[int, Ledger]:
        if one_for_all:
            return {rank: _ledger_of(rank, loop) for rank in experiment.workers}
        return {node.rank: node.account.ledger for node in loop.nodes}

    rows: list[EndOfRound] = []
    profile = profile or DeviceProfile.load(_cluster(experiment).profile)
    one_for_all = False
    if isinstance(experiment, Outline) and not (experiment.alike or traced) and _all_alike(experiment, profile):
        one_for_all, experiment = True, experiment.inform(replace(experiment, alike=True))
    loop = dry_loop(experiment, model or ModelInfo.of(experiment), add_row, profile, traced=traced)
    follow(lambda: loop.nodes[experiment.coordinators[0]].progress)
    loop.run()
    return DryRun(
        seconds=loop.clock.now / 1e9,
        ledgers=ledgers(),
        samples=sum([node.account.samples for node in loop.nodes]),
        environment_steps=sum([node.account.environment_steps for node in loop.nodes]),
        rows=rows,
        traces={node.rank: node.account.trace for node in loop.nodes} if traced else {},
    )


def _all_alike(experiment: Outline, profile: DeviceProfile) -> bool:
    """Whether all workers do the same at the same time, so that it is enough to simulate one of them."""
    spec, cluster, seed = experiment.specification, _cluster(experiment), experiment.specification.seed
    uneven = cluster.computing_factors(spec.size, seed) or cluster.link_factors(spec.size, seed)
    random = cluster.jitter or cluster.cpus or profile.speed_spread
    return (
        spec.strategy.symmetric
        and not (uneven or random or experiment.faults or experiment.divided)
        and cluster.collectives == "rounds"
        and len(set(map(len, experiment.parts))) == 1
    )


def _ledger_of(rank: int, loop: Loop) -> Ledger:
    """The ledger of a worker, if one was simulated for all: only whom it sends to is different."""
    own = loop.collective_calls(loop.experiment.workers).traffic_of(rank)
    return replace(loop.nodes[rank].account.ledger, **{name: getattr(own, name) for name in TRAFFIC})


def _cluster(experiment: Experiment) -> Simulated:
    cluster = experiment.specification.cluster
    assert isinstance(cluster, Simulated)
    return cluster
