"""Prepares a specification for a cluster: data, nodes and model. Every process gets the same ones."""

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from math import ceil
from typing import Any, TypeVar, overload

import numpy as np
import torch
from torch import Tensor

from manyhands import seeds
from manyhands.errors import UserError
from manyhands.experiment.cluster import Simulated
from manyhands.experiment.members import Members
from manyhands.experiment.specification import Specification
from manyhands.nodes.faults import Fault, LabelFlip, by_rank
from manyhands.nodes.layout import Layout
from manyhands.nodes.ledger import NodeAccount
from manyhands.nodes.node import Node
from manyhands.nodes.trace import Trace, limit_for
from manyhands.optim.optimizers import FromTask, Optimizer, decay_mask
from manyhands.optim.schedule import Plan, lr_scale
from manyhands.runs.folder import RunFolder
from manyhands.strategies.base import DividedModel
from manyhands.strategies.pipeline import Pipeline
from manyhands.strategies.tensor_parallel import TensorParallel
from manyhands.system.cores import available_cores
from manyhands.system.device import CPU
from manyhands.tasks.acting.actor import Actor
from manyhands.tasks.models.shapes import blocks_of, without_weights
from manyhands.tasks.partition import Groups, Iid, share_test_set, skewed
from manyhands.tasks.sampler import Sampler, TurnSampler, micro_sizes
from manyhands.tasks.sources import Items, Samples, Source
from manyhands.tasks.task import Task
from manyhands.training.division import Division, example_for, weighted_blocks, why_blocks_fail, why_no_chain
from manyhands.training.kernels import UNDECIDED, Kernels, choose_kernels
from manyhands.training.learner import Learner
from manyhands.training.lightning import planned
from manyhands.training.loss import CrossEntropy, OwnLoss, loss_of
from manyhands.training.memory import activation_bytes
from manyhands.training.mesh import Mesh, Ranks
from manyhands.training.precision import Precision
from manyhands.training.reader import Reader, holds_open_files
from manyhands.training.stage import Stage
from manyhands.training.step import Step
from manyhands.training.torch_optimizer import FlatOptimizer, TorchOptimizer
from manyhands.training.traced_division import TracedDivision, Tracer
from manyhands.training.traced_stage import PipelineStage, ZeroStage
from manyhands.training.trial import skeleton

N = TypeVar("N", bound=Node)
BUSY = 4
"""micro-batches for each stage of a pipeline with ``--mesh``, so that it is idle for at most a fifth of the time"""
SLOW_BATCH, SLOW_RUN = 0.002, 0.5
"""seconds of reading, for a batch and for all of them, from which on another process does it"""


@dataclass(eq=False)
class Experiment:
    """A specification with its task, ready to run."""

    specification: Specification
    task: Task
    precision: Precision
    kernels: Kernels = UNDECIDED
    device: torch.device = CPU
    """where this process computes; see `choose_hardware`"""
    device_why: str = ""
    """the reason for it, in one line"""
    formed: Mapping[str, Any] = field(default_factory=dict)
    """who has crashed so far, see `Members.state`"""
    one_block: bool = field(default=False, kw_only=True)
    """whether ZeRO takes the whole model as one block, as it did when the run began"""

    @property
    def workers(self) -> Ranks:
        return self.members.present

    @cached_property
    def members(self) -> Members:
        """Who takes part, and when that changes."""
        samples = [len(part) for part in self.parts]
        return Members.of(self.specification, self.plan.steps_per_epoch, samples, self.mesh, self.formed)

    @property
    def servers(self) -> range:
        return range(self.specification.size, self.specification.nodes)

    @property
    def coordinators(self) -> Ranks:
        """The nodes whose loops drive the training, and whose mean weights are its result."""
        return self.specification.strategy.coordinators(self.workers, self.servers)

    @cached_property
    def mesh(self) -> Mesh:
        """How the workers are arranged: as the run says, or as its strategy usually does."""
        spec = self.specification
        if spec.mesh or not isinstance(spec.strategy, DividedModel):
            return (spec.mesh or Mesh()).of(spec.size)
        if self.no_chain and isinstance(spec.strategy, Pipeline) and spec.size > 1:
            self.tracer.check_pipeline()
        blocks = self.tracer.stage_starts if self.no_chain else weighted_blocks(blocks_of(self.meta_module()))
        return spec.strategy.usual_mesh(spec.size, len(blocks))

    def stand_in(self, rank: int) -> int:
        """The node that is simulated in the place of this one: itself, unless others do the same."""
        return rank

    @cached_property
    def divided(self) -> DividedModel | None:
        """How several workers compute a gradient together; None if each has the whole model."""
        mesh, strategy = self.mesh, self.specification.strategy
        if mesh.holders == 1 and not isinstance(strategy, DividedModel):
            return None
        if isinstance(strategy, Pipeline):
            return strategy
        return Pipeline(micro_batches=BUSY * mesh.pipeline) if mesh.pipeline > 1 else TensorParallel()

    @cached_property
    def division(self) -> Division | None:
        """Which part of the model each worker has; None if each has all of it."""
        if self.divided is None:
            return None
        mesh, chunks = self.mesh, self.divided.schedule.chunks
        shared_by = mesh.copies if self.specification.strategy.shares_weights else 1
        if not self.no_chain:
            return Division(self.skeleton, example_for(self.task), mesh, chunks=chunks, shared_by=shared_by)
        if mesh.tensor > 1:
            raise UserError(
                f"workers can only split the layers of an nn.Sequential, but {self.no_chain}: use zero or pipeline"
            )
        return TracedDivision(self.tracer, mesh, chunks=chunks, shared_by=shared_by)

    @cached_property
    def skeleton(self) -> torch.nn.Module:
        """The model in training mode, without its weights if it is large."""
        return skeleton(self.task.model).train()

    @cached_property
    def no_chain(self) -> str:
        """Why workers that divide the model cannot call its blocks themselves; empty if they can."""
        if self.one_block:
            return ""
        return why_no_chain(self.task, self.meta_module()) or why_blocks_fail(self.task, self.skeleton)

    @cached_property
    def tracer(self) -> Tracer:
        """What finds out where such a model can be divided."""
        return Tracer(Step(self.task, self.loss), self.precision)

    @cached_property
    def parts(self) -> list[np.ndarray]:
        """For each worker, the positions of its samples in the training set."""
        spec, samples = self.specification, len(self.task.train)
        if spec.size > samples and self.task.acting:
            steps = f"the {self.task.epoch_length:,} steps in an epoch of {self.task.name}"
            raise UserError(f"--workers {spec.size} is too many for {steps}: use fewer workers, or more steps")
        if spec.size > samples:
            raise UserError(f"--workers {spec.size} is more than the {samples} training samples of {self.task.name}")
        if spec.strategy.pools_data:
            return self._pooled(samples)
        rng, mesh = seeds.stream(spec.seed, "partition"), self.mesh
        labels = self.task.labels(self.task.train, needed=self._by_label)
        parts = spec.partition.split(labels, mesh.copies, rng, self.task.groups)
        return [part for part in parts for _ in range(mesh.holders)]  # who holds a copy together, sees the same samples

    @property
    def _by_label(self) -> bool:
        """Whether the partition looks at the classes of the samples; one of your own may do so."""
        assigning = self.specification.partition.assigning
        return assigning.by_class or not type(assigning).__module__.startswith("manyhands.")

    def _pooled(self, samples: int) -> list[np.ndarray]:
        """All samples for the first worker."""
        spec = self.specification
        if not isinstance(spec.partition, Iid):
            raise UserError(f"with {spec.strategy.name}, the first worker holds all the data: remove --partition")
        return [np.arange(samples), *[np.arange(0)] * (spec.size - 1)]

    @cached_property
    def test_parts(self) -> list[np.ndarray]:
        """For each worker, the positions of its samples in the test set, which is divided like the training set."""
        return self._shared(self.task.test, self.task.test_groups, "test parts")

    @cached_property
    def validation_parts(self) -> list[np.ndarray]:
        """The same for the validation data."""
        assert self.task.validation is not None
        return self._shared(self.task.validation, self.task.validation_groups, "validation parts")

    def _shared(self, samples: Source, groups: np.ndarray | None, purpose: str) -> list[np.ndarray]:
        task, spec, parts = self.task, self.specification, self.parts
        if groups is not None and spec.partition.assigning == Groups():
            targets = [task.groups, groups]
        elif self._by_label or (task.train.labels() is not None and samples.labels() is not None):
            targets = [task.labels(one, needed=True) for one in (task.train, samples)]
        else:
            targets = [np.zeros(len(one), np.int64) for one in (task.train, samples)]
        return share_test_set(targets[0], parts, targets[1], seeds.stream(spec.seed, purpose))

    @cached_property
    def placed_task(self) -> Task:
        """The task on the device that computes; partition and faults have changed the samples of some workers."""
        task = self.task
        if self.specification.partition.skews:
            train, test = (
                self._skewed(task.train, self.parts, "train"),
                self._skewed(task.test, self.test_parts, "test"),
            )
            validation = task.validation and self._skewed(task.validation, self.validation_parts, "validation")
            task = replace(task, train=train, test=test, validation=validation)
        return self._planned(self._mislabelled(task).to(self.device))

    def _planned(self, task: Task) -> Task:
        """The task with models that know the length of the training, if they want to."""
        total = self.plan.total
        return task.with_model(partial(planned, epochs=total, steps=total * self._steps_in_unit))

    def _skewed(self, source: Source, parts: Sequence[np.ndarray], where: str) -> Samples:
        spec, samples = self.specification, source.in_memory
        stream = partial(seeds.stream, spec.seed, "features", where)  # random numbers for a worker
        return replace(samples, inputs=skewed(spec.partition, samples.inputs, parts, stream))

    @cached_property
    def faults(self) -> dict[int, tuple[Fault, ...]]:
        """The faults of each worker that has any."""
        spec = self.specification
        return by_rank(spec.faults, spec.size, spec.seed)

    def _mislabelled(self, task: Task) -> Task:
        """The task in which workers with a label-flip fault have wrong labels: y becomes classes - 1 - y."""
        liars = [rank for rank, faults in self.faults.items() if any(isinstance(fault, LabelFlip) for fault in faults)]
        if not liars:
            return task
        places = torch.from_numpy(np.concatenate([self.parts[rank] for rank in liars]))
        samples = task.train.in_memory
        targets = samples.targets.clone()
        targets[places] = len(task.classes) - 1 - targets[places]
        return replace(task, train=replace(samples, targets=targets))

    @cached_property
    def plan(self) -> Plan:
        spec = self.specification
        joint = spec.strategy.cohort_size(spec.size) if spec.strategy.joint_steps else self.mesh.holders
        scale = lr_scale(spec.lr_scaling, joint * spec.accumulate)
        steps = spec.steps_per_epoch(len(self.task.train))
        # In an epoch, each copy of the model takes ceil(samples / copies), as with torch's DistributedSampler.
        holders = self.mesh.holders
        last = ceil(len(self.task.train) / (spec.size // holders)) - (steps - 1) * spec.samples_per_step * holders
        rises = min(spec.warm_up, spec.total) * (steps if spec.strategy.unit == "epoch" else 1)
        return Plan(
            total=spec.total,
            steps_per_epoch=steps,
            lr=spec.chosen_lr * scale,
            schedule=spec.schedule,
            warm_up=min(1.0, spec.warm_up / spec.total),
            warm_up_start=1 / (scale if scale > 1 else max(1.0, rises)),
            last_batch=last * self._draws_for // holders if spec.strategy.unit == "epoch" else None,
        )

    def meta_module(self) -> torch.nn.Module:
        """The model on the meta device: its layers and shapes, without values."""
        return self._meta_module

    @cached_property
    def _meta_module(self) -> torch.nn.Module:
        return without_weights(self.task.model)

    @cached_property
    def optimizer(self) -> Optimizer:
        """That of the nodes. Raises UserError if it is the task's own, and fails."""
        chosen, task = self.specification.chosen_optimizer, self.task
        if not isinstance(chosen, FromTask):
            return chosen
        by_epoch = task.scheduler_interval == "epoch"
        flat = FlatOptimizer(task, self._optimized_model(), self.plan.total * (1 if by_epoch else self._steps_in_unit))
        return TorchOptimizer(clip_norm=chosen.clip_norm, flat=flat, by_epoch=by_epoch)

    def _optimized_model(self) -> torch.nn.Module:
        with seeds.seeded(0):
            return self._planned(self.task).model()

    @property
    def _steps_in_unit(self) -> int:
        """The most steps that an optimizer takes in an epoch or round."""
        spec, strategy = self.specification, self.specification.strategy
        if strategy.unit == "epoch":
            return self.plan.steps_per_epoch * (spec.size if strategy.evaluates_while_training else 1)
        passes = getattr(strategy, "local_epochs", 1) * ceil(max(map(len, self.parts)) / spec.samples_per_step)
        return (getattr(strategy, "local_steps", 0) or passes) if strategy.steps_locally else 1

    def observe(self, scores: Sequence[float]) -> None:
        """Tell a scheduler that follows the validation all its results so far (`Recorder.scores`)."""
        if isinstance(self.optimizer, TorchOptimizer):
            self.optimizer.flat.scheduled.scores = list(scores)

    @property
    def follows(self) -> str:
        """What of each validation the scheduler needs: min for the loss, max for the first metric; empty if nothing."""
        return self.optimizer.flat.scheduled.follows if isinstance(self.optimizer, TorchOptimizer) else ""

    @cached_property
    def reads_ahead(self) -> bool:
        """Whether other processes read the training samples. That pays if it takes a while, and changes no result."""
        task, spec = self.placed_task, self.specification
        seconds = task.traits.item_seconds if task.traits and isinstance(task.train, Items) else 0.0
        slow = seconds * spec.batch_size > SLOW_BATCH and seconds * len(task.train) * spec.total > SLOW_RUN
        return slow and sys.platform == "linux" and available_cores() > 1 and not holds_open_files(task.train)

    def make_reader(self, workers: int) -> Reader | None:
        """What reads ahead for this number of workers in this process; None if nothing does. Close it at the end."""
        if not self.reads_ahead or self.divided:
            return None
        processes = max(1, min(workers, available_cores() // 2))
        return Reader(self.placed_task.train, processes, most=2 * min(workers, 64) * self.specification.accumulate + 2)

    def choose_kernels(self) -> Kernels:
        """The kernels for this device and precision. Raises UserError if the run needs native ones that are missing.

        Simulated nodes compute in one thread each, real ones in as many as this process has.
        """
        threads = 1 if isinstance(self.specification.cluster, Simulated) else torch.get_num_threads()
        obstacle = "clients have a contrastive loss" if self.specification.strategy.contrastive else ""
        return choose_kernels(
            self.specification.kernels,
            self.task,
            self.loss,
            self.precision,
            self.device,
            threads=threads,
            obstacle="no worker has the whole model" if self.divided else obstacle,
        )

    def device_json(self) -> dict[str, str]:
        """The entry ``device`` of ``run.json``."""
        return {"chosen": self.device.type, "why": self.device_why}

    def hardware_json(self) -> dict[str, Any]:
        """The entries ``device``, ``precision`` and ``kernels`` of ``run.json``."""
        return {
            "device": self.device_json(),
            "precision": self.precision.to_json(),
            "kernels": self.kernels.to_json(),
        }

    def note_device(self, folder: RunFolder) -> None:
        """Write into ``run.json`` where a resumed run goes on, if that is another device than before."""
        if folder.read_run().get("device", {}).get("chosen") != self.device.type:
            folder.update_run(device=self.device_json())

    @property
    def loss(self) -> CrossEntropy | OwnLoss:
        """What training minimises."""
        return loss_of(self.task, self.specification.loss)

    @property
    def drawn(self) -> set[int]:
        """The sizes of all batches that the workers draw, also for the others that hold the same copy of the model."""
        spec = self.specification
        whole = [spec.samples_per_step * self._draws_for]
        if spec.strategy.unit == "epoch":
            whole.append(self.plan.last_batch or 1)
        elif not getattr(spec.strategy, "local_steps", 0):  # a client goes through all its samples
            whole = [len(self.task.train)]
        return {min(size, len(part)) for size in whole for part in self.parts if len(part)}

    @property
    def batch_sizes(self) -> set[int]:
        """The sizes of all computations of the workers."""
        spec, drawn = self.specification, self.drawn
        if self.divided:
            parts = spec.accumulate * self.divided.micro_batches
            return {max(1, samples // parts) for samples in drawn} | {ceil(samples / parts) for samples in drawn}
        drawn = {samples // self._draws_for for samples in drawn}
        return {size for samples in drawn for size in micro_sizes(samples, spec.batch_size)}

    @cached_property
    def activations(self) -> int:
        """The bytes that a worker with the whole model keeps from a forward pass for the backward pass."""
        return 0 if self.division else activation_bytes(self.task, max(self.batch_sizes), self.precision)

    def make_learner(self) -> Learner:
        return Learner(
            self.placed_task,
            loss=loss_of(self.placed_task, self.specification.loss),
            precision=self.precision,
            device=self.device,
            seed=self.specification.seed,
            micro_batch=self.specification.batch_size,
            kernels=self.kernels.name,
        )

    @overload
    def make_nodes(self, learner: Learner) -> Callable[[int], Node]: ...
    @overload
    def make_nodes(self, learner: Learner, kind: Callable[..., N]) -> Callable[[int], N]: ...
    def make_nodes(self, learner: Learner, kind: Callable[..., Node] = Node) -> Callable[[int], Node]:
        """A function that makes the node of a rank. All nodes start with the weights of ``learner``.

        By default the node belongs to no cluster: it can hold samples and weights, but not send or compute.
        """
        spec, mesh, division = self.specification, self.mesh, self.division
        mask = decay_mask(learner.module).to(learner.device) if spec.chosen_optimizer.needs_decay_mask else None
        layout = Layout.of(learner.module)
        samples = [len(part) for part in self.parts]

        def make(rank: int) -> Node:
            works = rank < spec.size
            return kind(
                rank=rank,
                role="worker" if works else "server",
                workers=mesh.groups_of(rank)["data"] if works and mesh.holders > 1 else self.workers,
                servers=self.servers,
                layout=layout,
                plan=self.plan,
                seed=spec.seed,
                optimizer=self.optimizer,
                decay_mask=mask,
                samples_per_worker=samples,
                sampler=self._sampler(rank),
                initial_weights=learner.initial_weights,
                coordinators=self.coordinators,
                uses_all=learner.traits.known,
                reads_ahead=learner.reader is not None,
                accumulated=min(spec.accumulate, *filter(None, samples)),  # the same at all workers
                activations=self.activations if works else 0,
                compression=spec.strategy.compression,
                shard=self.shard(rank, layout),
                faults=self.faults.get(rank, ()),
                keeps_weights=rank in self.coordinators or spec.strategy.workers_keep_weights,
                account=NodeAccount(trace=Trace(limit_for(spec.nodes))),
                evaluates_after=spec.evaluates_after,
            )

        if not division or not (divided := self.divided):
            return make

        def make_part(rank: int) -> Node:
            node = make(rank)
            node.groups = mesh.groups_of(rank) | ({"model": self.workers} if division.shared_by > 1 else {})
            node.part_gradient = partial(divided.gradient, node)
            node.hold(*self.part(node, learner, division))
            return node

        return make_part

    def part(self, node: Node, learner: Learner, division: Division) -> tuple[Stage, Tensor]:
        """A node's part of the model, and the weights with which it begins."""
        if node.decay_mask is not None:
            node.decay_mask = node.decay_mask[division.places(node.rank)[0].to(self.device)]
        if node.optimizer.clip_norm:
            node.counted = division.counted(node.rank).to(self.device)
        learner.bind(learner.initial_weights)
        node.ties = division.ties(node.rank)
        kind: Callable[..., Stage] = Stage
        if isinstance(division, TracedDivision):
            kind = partial(
                ZeroStage if division.pauses else PipelineStage, load=partial(learner.inputs, rank=node.place)
            )
        stage = kind(
            division.part(learner.module, node.rank),
            self.precision,
            self.device,
            step=learner.step,
            traits=learner.traits,
            model=learner.module,
            place=node.groups["pipeline"].index(node.rank),
            late=bool(self.divided and self.divided.schedule.splits_backward),
            sharing=(node.place, len(node.workers)) if division.shared_by > 1 else (0, 1),
        )
        return stage, learner.initial_weights[division.all_places(node.rank).to(self.device)]

    @property
    def _draws_for(self) -> int:
        """How many workers a worker draws batches for: those of its copy of the model, or all if it has all samples."""
        spec = self.specification
        return spec.size if spec.strategy.pools_data else self.mesh.holders

    def _sampler(self, rank: int) -> Sampler | None:
        spec = self.specification
        if rank >= spec.size or not len(self.parts[rank]):
            return None
        samples, place = self.parts[rank], rank // self.mesh.holders
        size = min(spec.samples_per_step * self._draws_for, len(samples))
        if self.task.acting:
            return TurnSampler(samples, Actor(self.task.acting, size, spec.seed, place))
        return Sampler(samples, size, spec.seed, place)

    def shard(self, rank: int, layout: Layout) -> slice:
        """The parameters that a node is responsible for: all of them, unless several servers share them."""
        if rank not in self.servers or not self.specification.strategy.sharded:
            return slice(None)
        return layout.shard(rank - self.servers[0], len(self.servers))

    def contribution(self, node: Node) -> Tensor:
        """What a coordinator adds to the run's weights: its share of the mean, or the parameters it is responsible for.

        Servers do not share batch statistics; the first server adds them.
        """
        if self.division:
            return self.division.contribution(node.rank, node.weights)
        if not self.specification.strategy.sharded:
            return node.weights / len(self.coordinators)
        part = torch.zeros_like(node.weights)
        part[: node.layout.parameters][node.shard] = node.parameters
        if node.rank == self.coordinators[0]:
            part[node.layout.parameters :] = node.buffers
        return part

    def assemble(self, nodes: Sequence[Node]) -> tuple[Tensor, float]:
        """The run's weights, and the root mean square distance of the coordinators' weights from them."""
        weights = self.contribution(nodes[0])
        for node in nodes[1:]:
            weights += self.contribution(node)
        return weights, math.sqrt(sum(self.squared_distance(node, weights) for node in nodes) / len(nodes))

    def squared_distance(self, node: Node, weights: Tensor) -> float:
        """Squared distance of a coordinator's weights from the run's; zero for servers that share the parameters."""
        if self.division:
            return self.division.squared_distance(node.rank, node.weights, weights)
        return 0.0 if self.specification.strategy.sharded else float((node.weights - weights).square().sum())
