"""A specification with its task: all that follows from them, and is the same in every process and on any hardware."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, fields, replace
from functools import cached_property, partial
from math import ceil
from typing import Any, Self

import numpy as np
from torch import nn

from manyhands.learner.inspection.models import taken
from manyhands.learner.lightning import planned
from manyhands.learner.loss import CrossEntropy, OwnLoss, loss_of
from manyhands.learner.mesh import Mesh, Ranks
from manyhands.learner.optimizers.torch_optimizer import FlatOptimizer, TorchOptimizer
from manyhands.learner.precision import Precision
from manyhands.learner.synced_norm import SyncBatchNorm
from manyhands.nodes.calls import Call
from manyhands.nodes.faults import Fault, by_rank
from manyhands.nodes.layout import Layout
from manyhands.optim.optimizers import FromTask, Optimizer
from manyhands.optim.schedule import TrainingPlan, lr_scale
from manyhands.strategies.auto import StrategyChoice
from manyhands.tasks.sampler import SamplerConfig, micro_sizes
from manyhands.tasks.task import Task
from manyhands.trainer.membership import Membership
from manyhands.trainer.options.cluster import Sites
from manyhands.trainer.options.overrides import ResumeOverrides
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.placement import Architecture, Placement, holds_shares, place_model
from manyhands.trainer.split import DataSplit, divides_batches, split_data
from manyhands.updates.dp_sgd import StatedSize
from manyhands.utils import seeds


@dataclass(frozen=True, eq=False)
class Experiment:
    """What is trained, and by whom. `runtime.Runtime` puts it on the hardware of a process."""

    specification: Specification
    task: Task
    _: KW_ONLY
    membership: Mapping[str, Any] = field(default_factory=dict)
    """who has crashed so far, see `Membership.state`"""
    beginning: ResumeOverrides = field(default_factory=ResumeOverrides)
    """the overrides that `with_overrides` has applied"""
    choice: StrategyChoice | None = None
    """why the run has its strategy, if that was left to auto"""

    def __getstate__(self) -> dict[str, Any]:
        """Another process finds out the rest by itself."""
        return {given.name: getattr(self, given.name) for given in fields(self)}

    @property
    def has_secret_noise(self) -> bool:
        """Whether differential privacy draws from the system's generator. With the seed, anybody could undo it."""
        return isinstance(self.specification.cluster, Sites) or not self.task.has_public_data

    @property
    def learns_its_schema(self) -> bool:
        """Whether the schema of its table has statistics of the records."""
        return bool(self.task.encoding and self.task.encoding.learns_schema)

    def stated_size(self, rank: int) -> StatedSize:
        """The number of training samples from which the steps of a worker with DP-SGD follow."""
        return StatedSize(len(self.split.train[rank]), noise=0.0)

    def records_of(self, rank: int) -> np.ndarray:
        """The positions of the training samples from which a worker with DP-SGD draws."""
        return self.split.train[rank]

    def with_overrides(self, overrides: ResumeOverrides) -> Self:
        """The experiment with the overrides of a run that has begun."""
        if overrides == self.beginning:
            return self
        return replace(self, task=overrides.applied_to(self.task), beginning=overrides)

    def in_generation(self, generation: int) -> Self:
        """The experiment with this `ResumeOverrides.generation`."""
        if generation == self.beginning.generation:
            return self
        return replace(self, beginning=replace(self.beginning, generation=generation))

    @property
    def training_seed(self) -> int:
        """The seed of what the training draws: clients, batches, dropout and noise. It is new in each generation.

        The partition, the initial weights, the devices and the faulty workers follow from the run's seed alone.
        """
        seed, generation = self.specification.seed, self.beginning.generation
        return seeds.entropy(seed, "generation", generation) % 2**63 if generation else seed

    # ---- the data and the model

    @cached_property
    def split(self) -> DataSplit:
        return split_data(self.specification, self.task, self.mesh)

    @property
    def samples(self) -> int:
        """The number of training samples of all workers."""
        return len(self.task.train)

    @cached_property
    def architecture(self) -> Architecture:
        one_block = self.beginning.one_block
        return Architecture(self.task, self.loss, one_block, pages=holds_shares(self.specification))

    @cached_property
    def placement(self) -> Placement:
        return place_model(self.specification, self.architecture)

    @property
    def mesh(self) -> Mesh:
        return self.placement.mesh

    @cached_property
    def layout(self) -> Layout:
        """Where the parameters and buffers of the whole model lie in the vector of weights."""
        return Layout.of(self.architecture.meta_module)

    @property
    def loss(self) -> CrossEntropy | OwnLoss:
        """What training minimises."""
        return loss_of(self.task, self.specification.loss)

    @cached_property
    def synced_norms(self) -> dict[str, int]:
        """The layers that normalise over the batches of all workers, with their numbers of channels."""
        layers = self.architecture.meta_module.named_modules() if self.specification.size > 1 else ()
        return {name: norm.num_features for name, norm in layers if isinstance(norm, SyncBatchNorm) and norm.training}

    # ---- who takes part

    @cached_property
    def members(self) -> Membership:
        """Who takes part, and when that changes. This is the one thing here that a cluster changes during a run."""
        return Membership.of(
            self.specification, self.plan.steps_per_epoch, self.split.sizes, self.mesh, self.membership
        )

    @property
    def workers(self) -> Ranks:
        return self.members.present

    @property
    def servers(self) -> range:
        return range(self.specification.size, self.specification.nodes)

    @property
    def coordinators(self) -> Ranks:
        """The nodes whose loops drive the training, and whose mean weights are its result."""
        return self.specification.strategy.coordinators(self.workers, self.servers)

    @cached_property
    def faults(self) -> dict[int, tuple[Fault, ...]]:
        """The faults of each worker that has any."""
        spec = self.specification
        return by_rank(spec.faults, spec.size, spec.seed)

    @property
    def needs(self) -> dict[Call, str]:
        """The optional calls of `Node` that this run makes, each with what makes it."""
        strategy = self.specification.strategy
        needs = dict.fromkeys(sorted(strategy.needs), strategy.name)
        if self.placement.divided:
            needs.setdefault("forward", "--mesh")
        if self.task.acting:
            needs["act"] = self.task.name
        if self.members.crashes:
            needs["crash"] = "--faults crash"
        return needs

    @property
    def racks_are_machines(self) -> bool:
        """Whether the workers of a simulated rack are in one machine. Only predictions can say so."""
        return False

    def stand_in(self, rank: int) -> int:
        """The node that is simulated in the place of this one: itself, unless others do the same."""
        return rank

    # ---- steps and their batches

    @cached_property
    def total_batch(self) -> int | None:
        """The size of the batches that all workers draw alike, and then divide; None if each draws its own."""
        return self.specification.total_batch if divides_batches(self.specification, self.task) else None

    @property
    def has_unequal_parts(self) -> bool:
        """Whether the copies of the model cannot divide some total batch equally."""
        return bool(self.total_batch) and any(samples % self.mesh.copies for samples in self.drawn)

    @cached_property
    def sampler_configs(self) -> list[SamplerConfig]:
        """How each worker draws its samples. The loaders of other sites are unknown."""
        spec, loader, split = self.specification, self.task.loader, self.split
        batch_size = self.total_batch or spec.batch_size * self.draws_for
        plain = {
            size: SamplerConfig(length=size, drops_last=spec.drop_last, batch_size=batch_size)
            for size in {*split.sizes}
        }
        sampler_configs = [plain[size] for size in split.sizes]
        is_small = max(split.sizes) < batch_size and spec.size > 1 and not self.total_batch
        for rank, places in enumerate(split.train):
            if loader and len(places):
                config = loader.sampler_config(places)
                # Keep a worker's only batch if it is short because of the run's batch size or its many workers.
                keeps_only_batch = config.length < batch_size and (is_small or config.kept)
                drops_last = spec.drop_last or (config.drops_last and not keeps_only_batch)
                sampler_configs[rank] = replace(config, drops_last=drops_last, batch_size=batch_size)
        return sampler_configs

    @property
    def _epoch_samples(self) -> int:
        """What all workers draw in an epoch. Sites must agree on it, so their loaders have no say."""
        spec, samples, drops = self.specification, self.samples, self.specification.drop_last
        if self.task.loader and not isinstance(spec.cluster, Sites):
            config = self.task.loader.sampler_config(np.arange(samples))
            samples, drops = config.length, drops or config.drops_last
        return spec.in_full_batches(samples, self.draws_for) if drops else samples

    @cached_property
    def plan(self) -> TrainingPlan:
        spec = self.specification
        counts_epochs, holders = spec.strategy.unit == "epoch", self.mesh.holders
        joint_workers = spec.strategy.cohort_size(spec.size) if spec.strategy.joint_steps else holders
        scale = lr_scale(spec.lr_scaling, joint_workers * spec.accumulate)
        samples = self._epoch_samples
        steps = spec.steps_per_epoch(samples)
        warm_up_steps, last_batch = min(spec.warm_up, spec.total), None
        if counts_epochs:
            warm_up_steps *= steps
            # In an epoch, each copy of the model takes ceil(samples / copies), as with torch's DistributedSampler.
            left = ceil(samples / (spec.size // holders)) - (steps - 1) * spec.samples_per_step * holders
            last_batch = left * self.draws_for // holders
            if self.total_batch:
                last_batch = samples - (steps - 1) * self.total_batch
        return TrainingPlan(
            total=spec.total,
            steps_per_epoch=steps,
            lr=spec.chosen_lr * scale,
            schedule=spec.schedule,
            warm_up=min(1.0, spec.warm_up / spec.total),
            warm_up_start=1 / (scale if scale > 1 else max(1.0, warm_up_steps)),
            last_batch=last_batch,
        )

    @property
    def _steps_in_unit(self) -> int:
        """The most steps that an optimizer takes in an epoch or round."""
        spec, strategy = self.specification, self.specification.strategy
        if strategy.unit == "epoch":
            steps_at_server = strategy.evaluates_while_training and not strategy.workers_keep_weights
            if steps_at_server and not strategy.joint_steps:
                return self.plan.steps_per_epoch * spec.size
            return self.plan.steps_per_epoch
        if not traits_of(strategy).steps_locally:
            return 1
        batches = ceil(max(config.kept for config in self.sampler_configs) / spec.samples_per_step)
        return getattr(strategy, "local_steps", 0) or getattr(strategy, "local_epochs", 1) * batches

    @property
    def with_plan(self) -> Callable[[nn.Module], nn.Module]:
        """Tells a model the length of the training, if it wants to know."""
        return partial(planned, epochs=self.plan.total, steps=self.plan.total * self._steps_in_unit)

    @property
    def draws_for(self) -> int:
        """How many workers a worker draws batches for: those of its copy of the model, or all if it has all samples."""
        spec = self.specification
        return spec.size if traits_of(spec.strategy).pools_data else self.mesh.holders

    @property
    def full_draw(self) -> int:
        """The number of samples that a worker draws for a full step, also for other workers."""
        return self.total_batch or self.specification.samples_per_step * self.draws_for

    @property
    def drawn(self) -> set[int]:
        """The sizes of all batches that the workers draw, also for the others that hold the same copy of the model."""
        spec = self.specification
        whole = [self.full_draw]
        if spec.strategy.unit == "epoch":
            whole.append(self.plan.last_batch or 1)
        elif not getattr(spec.strategy, "local_steps", 0):  # a client goes through all its samples
            steps_locally = traits_of(spec.strategy).steps_locally
            return {config.kept if steps_locally else config.length for config in self.sampler_configs} - {0}
        available = {config.kept or config.length for config in self.sampler_configs if config.length}
        return {min(size, samples) for size in whole for samples in available}

    @property
    def batch_sizes(self) -> set[int]:
        """The sizes of all computations of the workers."""
        spec, drawn = self.specification, self.drawn
        if self.total_batch:
            drawn = _sizes_of_parts(drawn, self.mesh.copies)
        elif not self.placement.divided:
            drawn = {samples // self.draws_for for samples in drawn}
        if self.placement.divided:
            return _sizes_of_parts(drawn, self.placement.accumulated * self.placement.divided.micro_batches)
        return {size for samples in drawn for size in micro_sizes(samples, spec.batch_size)}

    def activation_bytes(self, precision: Precision) -> int:
        """The most that a worker with the whole model keeps for a backward pass."""
        if recomputation := self.placement.recomputation(precision):
            return (recomputation.saved + recomputation.largest) * max(self.batch_sizes)
        return self.architecture.passes(precision).activation_bytes(max(self.batch_sizes))

    # ---- the optimizer

    @cached_property
    def optimizer(self) -> Optimizer:
        """The optimizer of the nodes. Raises UserError if it is the task's own, and fails."""
        chosen = self.specification.chosen_optimizer
        if not isinstance(chosen, FromTask):
            return chosen
        return TorchOptimizer(clip_norm=chosen.clip_norm, flat=self._flat_optimizer(max(1, self._steps_in_unit)))

    def _flat_optimizer(self, steps: int) -> FlatOptimizer:
        """The task's optimizer, for so many steps in each epoch or round."""
        return FlatOptimizer(self.task, self.with_plan(taken(self.task)), self.plan.total, steps)

    @cached_property
    def has_own_update(self) -> bool:
        """Whether code of the task or the strategy takes the steps, with the model and an optimizer of torch."""
        return bool(self.task.update or traits_of(self.specification.strategy).own_step)

    def observe(self, scores: Sequence[float]) -> None:
        """Tell a scheduler that follows the validation all its results so far (`Recorder.scores`)."""
        if isinstance(self.optimizer, TorchOptimizer):
            self.optimizer.flat.scheduled.scores = list(scores)

    @property
    def follows(self) -> str:
        """What of each validation the scheduler needs: min for the loss, max for the first metric; empty if nothing."""
        return self.optimizer.flat.scheduled.follows if isinstance(self.optimizer, TorchOptimizer) else ""


def _sizes_of_parts(batches: set[int], parts: int) -> set[int]:
    """Return the sizes that come from cutting ``batches`` of these sizes into nearly equal ``parts``."""
    return {max(1, samples // parts) for samples in batches} | {ceil(samples / parts) for samples in batches}
