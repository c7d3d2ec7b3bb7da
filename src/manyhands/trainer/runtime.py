"""An experiment on the hardware of this process. A cluster gets its learners and nodes from it."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Literal, TypeVar, overload

import torch
from torch import Tensor

from manyhands.learner.fallback import Fallbacks
from manyhands.learner.learner import Learner
from manyhands.learner.loss import OwnLoss, loss_of
from manyhands.learner.mesh import Axis, Ranks
from manyhands.learner.own_update import UpdatingLearner
from manyhands.learner.parallel.empty_weights import EmptyWeights
from manyhands.learner.parallel.paged_learner import PagedLearner
from manyhands.learner.parallel.plan import ParallelPlan
from manyhands.learner.parallel.recomputation import Recomputation
from manyhands.learner.parallel.stage import Stage
from manyhands.learner.parallel.synced_gradient import PausingLearner, SyncedGradient
from manyhands.learner.parallel.traced_plan import TracedParallelPlan
from manyhands.learner.parallel.traced_stage import PipelineStage, ZeroStage
from manyhands.learner.private_learner import PrivateLearner
from manyhands.learner.reader import BatchReader, holds_open_files
from manyhands.learner.step import TaskStep
from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.nodes.accounts.memory import GlobalMemory, count_memory
from manyhands.nodes.accounts.meter import WorkMeter
from manyhands.nodes.accounts.trace import NodeTrace, limit_for
from manyhands.nodes.batch_source import BatchSource
from manyhands.nodes.compressor import Compressor
from manyhands.nodes.guards.duties import Duties
from manyhands.nodes.guards.guard import guard
from manyhands.nodes.guards.watched_plan import WatchedPlan
from manyhands.nodes.layout import Layout
from manyhands.nodes.model_part import ModelPart
from manyhands.nodes.node import Node, Role
from manyhands.nodes.node_setup import NodeSetup
from manyhands.nodes.storage import Storage
from manyhands.nodes.timeline import Timeline
from manyhands.nodes.weighting import Weighting
from manyhands.optim.optimizers import decay_mask
from manyhands.tasks.next_token import next_token_of_shares
from manyhands.tasks.profile import Feature, LossFit
from manyhands.tasks.sampler import BatchShare, Sampler, TurnSampler
from manyhands.tasks.samples.batches import tensors_in
from manyhands.tasks.samples.sources import Columns, Items
from manyhands.tasks.task import Task
from manyhands.trainer.checks.own_strategy import duties_of, runs_own_code
from manyhands.trainer.choices.hardware import PLAIN_CPU, Hardware
from manyhands.trainer.choices.kernel_choice import learner_class
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.loss_parts import takes_global_mean
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.record_privacy import mechanism_of, record_privacy
from manyhands.utils.machine.cores import available_cores
from manyhands.utils.pytorch.forks import can_fork
from manyhands.utils.pytorch.paging import paged, windows
from manyhands.utils.pytorch.spill import release_pages
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_code import is_of_package

N = TypeVar("N", bound=Node)
L = TypeVar("L", bound=Learner)
SLOW_BATCH, SLOW_RUN = 0.002, 0.5
"""another process reads the samples if that takes more seconds than this, for a batch and for the whole run"""
PLAIN_METHODS = ("single", "all-reduce")
"""the strategies with whole models whose memory is followed through a step, because sharding is compared with them"""
MOST_READERS = 8
"""processes that read for one GPU, unless more are asked for"""


@dataclass(frozen=True, eq=False)
class Runtime:
    """Makes the learners and nodes of a run, and combines the nodes' weights into the run's model."""

    experiment: Experiment
    hardware: Hardware = PLAIN_CPU

    def __getstate__(self) -> dict[str, Any]:
        """Pickle only the fields: another process computes the cached properties by itself."""
        return {"experiment": self.experiment, "hardware": self.hardware}

    @property
    def device(self) -> torch.device:
        return self.hardware.device

    @cached_property
    def task(self) -> Task:
        """The task as the workers see it, on the device."""
        task = self.experiment.split.changed_task.to(self.device).with_model(self.experiment.with_plan)
        return task.with_model(self.recomputation.apply) if self.recomputation else task

    @property
    def recomputation(self) -> Recomputation | None:
        """The blocks of the model that recompute themselves, if any."""
        return self.experiment.placement.recomputation(self.hardware.precision)

    # ---- what computes

    def make_learner(self) -> Learner:
        """A new instance of the model. One thread at a time may compute with it."""
        if record_privacy(self.experiment.specification):
            private = self._learner(PrivateLearner)
            private.mechanism_of = partial(mechanism_of, self.experiment)
            return private
        if self.experiment.has_own_update:
            updating = self._learner(UpdatingLearner)
            updating.local_step = traits_of(self.experiment.specification.strategy).own_step
            return updating
        return self._learner(learner_class(self.hardware.kernels, self.task))

    def make_paged_learner(self) -> PagedLearner:
        """The learner of a process that holds only a part of the model."""
        _ = self.task  # made outside `paged`, because its samples belong in memory
        with paged():
            return self._learner(PagedLearner)

    def _learner(self, kind: type[L]) -> L:
        """A learner of this class, with the settings of the run."""
        learner = kind(
            self.task,
            loss=loss_of(self.task, self.experiment.specification.loss),
            precision=self.hardware.precision,
            device=self.device,
            seed=self.experiment.specification.seed,
            micro_batch=self.experiment.specification.batch_size,
            fallbacks=self.fallbacks,
        )
        learner.draw_from(self.experiment.training_seed)
        return learner

    @property
    def tested_at_once(self) -> int:
        """The samples in a part of the test set. No kernels change it if the result would depend on it."""
        task = self.task
        depends_on_parts = task.test_step or (task.traits and task.traits.draws_in_evaluation)
        if depends_on_parts or self.fallbacks.kernels:
            return Learner.tested_at_once
        return learner_class(self.hardware.kernels, task).tested_at_once

    @cached_property
    def fallbacks(self) -> Fallbacks:
        """The faster ways to compute that this process has given up during the run, and why."""
        return Fallbacks()

    # ---- reading ahead

    @cached_property
    def reads_ahead(self) -> bool:
        """Whether other processes read the training samples. That pays if it takes a while, and changes no result."""
        task = self.task
        if self.experiment.specification.readers == 0 or not (self._readers or self._reads_slowly):
            return False
        names_a_device = task.traits and task.traits.devices
        if names_a_device and not all(tensor.is_cpu for tensor in tensors_in(task.train.example(2))):
            return False  # a copy of this process cannot use the GPU
        return can_fork() and not holds_open_files(task.train)

    @property
    def _reads_slowly(self) -> bool:
        """Whether reading takes long enough to give it to another core."""
        task, spec = self.task, self.experiment.specification
        if not (task.traits and isinstance(task.train, Items)):
            return False
        batch_seconds = task.traits.item_seconds * spec.batch_size
        run_seconds = task.traits.item_seconds * len(task.train) * spec.total
        return batch_seconds > SLOW_BATCH and run_seconds > SLOW_RUN and available_cores() > 1

    @cached_property
    def _readers(self) -> int:
        """How many processes should read; 0 if the options, the task and the device all leave that open."""
        train, loader = self.task.train, self.task.loader
        if not isinstance(train, Items):
            return 0
        if isinstance(train.dataset, Columns) and not train.collate:
            return 0
        if asked_for := self.experiment.specification.readers:
            return asked_for
        if loader and loader.readers:  # the num_workers of the task's DataLoader
            return loader.readers
        if self.device.type != "cpu" and self._reads_slowly:  # the cores that a GPU leaves idle
            return min(torch.get_num_threads() - 1, MOST_READERS)
        return 0

    def make_reader(self, workers: int) -> BatchReader | None:
        """What reads ahead for this number of workers in this process; None if nothing does. Close it at the end."""
        spec, placement = self.experiment.specification, self.experiment.placement
        if not self.reads_ahead or (placement.divided and spec.cluster.clock == "simulated"):
            return None
        processes = self._readers or max(1, min(workers, available_cores() // 2))
        parts = placement.accumulated * placement.divided.micro_batches if placement.divided else spec.accumulate
        batches_per_worker = 1 + max(1, self._readers)  # the present one, and those that are read ahead
        return BatchReader(self.task.train, processes, most=batches_per_worker * min(workers, 64) * parts + 2)

    # ---- nodes

    @cached_property
    def activations(self) -> int:
        """The bytes that a worker with the whole model keeps from a forward pass for the backward pass."""
        return (
            0 if self.experiment.placement.parallel_plan else self.experiment.activation_bytes(self.hardware.precision)
        )

    @overload
    def make_nodes(self, learner: Learner) -> Callable[[int], Node]: ...
    @overload
    def make_nodes(self, learner: Learner, kind: Callable[..., N], *, trains: bool = False) -> Callable[[int], N]: ...
    def make_nodes(
        self, learner: Learner, kind: Callable[..., Node] = Node, *, trains: bool = False
    ) -> Callable[[int], Node]:
        """Return a function that makes the node of a rank. All nodes start with the weights of ``learner``.

        ``kind`` is your subclass of `Node`, or a function that takes its fields. The default node can hold samples and
        weights, but cannot send or compute. ``trains``: whether the nodes train a run, whose memory is then followed.
        """
        experiment, spec = self.experiment, self.experiment.specification
        layout, initial_weights = Layout.of(learner.module), learner.initial_weights
        if learner.home != learner.device:
            initial_weights = initial_weights.new_empty(0, device=learner.device)
        plan = WatchedPlan.of(experiment.plan) if runs_own_code(spec.strategy) else experiment.plan
        weigh_batch = learner.weigh if learner.traits.weighs and not record_privacy(spec) else None
        fit = LossFit() if experiment.placement.divided else learner.traits.loss_fit
        common, effects = self._common_setup(learner), Counter[str]()
        warned: set[str] = set()
        global_mean = takes_global_mean(experiment, learner.traits)

        is_lab_method = common.has_own_code or experiment.placement.divided or spec.strategy.name in PLAIN_METHODS
        global_memory = GlobalMemory(spec.strategy) if trains and is_lab_method else None

        def warn(meter: WorkMeter, warning: str) -> None:
            if warning not in warned:
                warned.add(warning)
                meter.account.warnings = tuple(dict.fromkeys([*meter.account.warnings, warning]))
                terminal.warn([warning])

        def make(rank: int) -> Node:
            role: Role = "worker" if rank < spec.size else "server"
            workers, setup = self._peers(rank), self._setup_of(rank, role, common, effects)
            timeline = Timeline(plan=plan, evaluates_after=spec.evaluates_after)
            account = NodeAccount(trace=NodeTrace(limit_for(spec.nodes)))
            meter = WorkMeter(rank=rank, timeline=timeline, account=account, weigh_batch=weigh_batch, loss_fit=fit)
            storage = Storage(
                meter=meter,
                layout=layout,
                initial_weights=initial_weights,
                shard=self._shard(rank, layout),
                keeps_weights=rank in experiment.coordinators or spec.strategy.workers_keep_weights,
                keeps_weights_if_read=setup.has_own_code,
                scales_loss=spec.precision == "fp16",
                activations=self.activations if role == "worker" else 0,
            )
            compressor = Compressor(
                storage=storage,
                meter=meter,
                rank=rank,
                workers=workers,
                seed=experiment.training_seed,
                compression=spec.strategy.compression,
                wire=torch.bfloat16 if spec.wire == "bf16" else None,
                is_lead=rank == experiment.coordinators[0],
                learner=setup.tester,
            )
            reads_ahead = max(1, self._readers) if learner.loader.reader else 0
            share = self._share_of(rank, weighs_by_size=not global_mean)
            batches = BatchSource(
                timeline=timeline, sampler=self.sampler_of(rank), reads_ahead=reads_ahead, share=share
            )
            node = kind(
                rank=rank,
                role=role,
                workers=workers,
                servers=experiment.servers,
                coordinators=experiment.coordinators,
                seed=experiment.training_seed,
                optimizer=experiment.optimizer,
                warn=partial(warn, meter),
                setup=setup,
                timeline=timeline,
                batch_source=batches,
                storage=storage,
                compressor=compressor,
                weighting=Weighting(storage=storage, global_mean=global_mean, sums=learner.traits.sums),
                meter=meter,
            )
            self._give_part(node, learner)
            if global_memory:
                count_memory(node, global_memory)
            if setup.has_own_code:
                meter.watch_own_code(layout.parameters)
                guard(node)
            return node

        return make

    def _common_setup(self, learner: Learner) -> NodeSetup:
        """Return the part of a node's setup that is the same for all ranks."""
        experiment, spec, samples = self.experiment, self.experiment.specification, self.experiment.split.sizes
        needs_mask = spec.chosen_optimizer.needs_decay_mask and not experiment.placement.divided
        traits = learner.traits
        may_leave_unused = not traits.known and (traits.draws or Feature.UNUSED in traits.features)
        return NodeSetup(
            samples_per_worker=samples,
            accumulated=min(experiment.placement.accumulated, *filter(None, samples)),
            decay_mask=decay_mask(learner.module).to(learner.device) if needs_mask else None,
            uses_all=traits.known,
            may_leave_unused=spec.strategy.sends_gradients and may_leave_unused,
            own_update=self._own_update(),
            tester=None if experiment.placement.divided else learner,
            has_secret_noise=experiment.has_secret_noise and not learner.initial_weights.is_meta,
            has_own_code=not is_of_package(type(spec.strategy)),
        )

    def _setup_of(self, rank: int, role: Role, common: NodeSetup, effects: Counter[str]) -> NodeSetup:
        experiment, spec = self.experiment, self.experiment.specification
        setup = replace(common, faults=experiment.faults.get(rank, ()))
        if experiment.synced_norms:
            make_learner = partial(self._learner, PausingLearner)
            setup.synced = SyncedGradient(make_learner, list(experiment.synced_norms.values()))
        if setup.has_own_code and (duties := [duty for duty in duties_of(spec, setup.faults) if duty.role == role]):
            setup.duties = Duties(spec.strategy.name, duties, effects)
        return setup

    def _own_update(self) -> Literal["", "task", "strategy"]:
        """Whose code takes the steps: "task" or "strategy"; empty if the optimizer does."""
        if self.experiment.task.update:
            return "task"
        return "strategy" if self.experiment.has_own_update else ""

    def _peers(self, rank: int) -> Ranks:
        """The workers that hold the same part of the model as this node: all of them, unless the model is divided."""
        mesh = self.experiment.mesh
        if rank < self.experiment.specification.size and mesh.holders > 1:
            return mesh.groups_of(rank)["data"]
        return self.experiment.workers

    def _give_part(self, node: Node, learner: Learner) -> None:
        """If the model is divided, give a node its part, and the groups of workers that it exchanges tensors with."""
        experiment = self.experiment
        divided = experiment.placement.divided
        if not (divided and (parallel_plan := experiment.placement.parallel_plan)):
            return
        groups: dict[Axis, Ranks] = dict(experiment.mesh.groups_of(node.rank))
        if parallel_plan.shared_by > 1:
            groups["model"] = experiment.workers
        node.setup.groups = groups
        node.model_part = ModelPart(
            cluster=node,
            storage=node.storage,
            meter=node.meter,
            compressor=node.compressor,
            weighting=node.weighting,
            optimizer=node.optimizer,
            rank=node.rank,
            workers=node.workers,
            groups=groups,
            seed=experiment.training_seed,
            accumulated=node.setup.accumulated,
            passes=partial(divided.gradient, node),
            ties=parallel_plan.ties(node.rank),
            recomputed_bytes=self.recomputation.largest if self.recomputation else 0,
        )
        node.model_part.hold(*self._part(node, learner, parallel_plan))

    def _part(self, node: Node, learner: Learner, parallel_plan: ParallelPlan) -> tuple[Stage, Tensor]:
        """A node's part of the model, and the weights with which it begins."""
        is_paged = isinstance(learner, PagedLearner)
        borrows = isinstance(parallel_plan, TracedParallelPlan) and not is_paged
        empty_weights = EmptyWeights(
            learner.module, self.device, shards_frozen=parallel_plan.one_at_a_time, borrows_frozen=borrows
        )
        learner.bind(learner.initial_weights)
        with paged(is_paged):
            chunks, places = (
                parallel_plan.part(learner.module, node.rank, empty_weights),
                parallel_plan.places(node.rank),
            )
        divided = self.experiment.placement.divided
        make_stage: Callable[..., Stage] = Stage
        if isinstance(parallel_plan, TracedParallelPlan):
            load = partial(learner.loader.inputs, rank=node.place)
            make_stage = partial(ZeroStage if parallel_plan.pauses else PipelineStage, load=load)
        step = (
            TaskStep(learner.task, OwnLoss(next_token_of_shares))
            if parallel_plan.splitting.vocabulary
            else learner.step
        )
        stage = make_stage(
            chunks,
            self.hardware.precision,
            self.device,
            step=step,
            traits=learner.traits,
            model=learner.module,
            place=node.setup.groups["pipeline"].index(node.rank),
            late=bool(divided and divided.schedule.splits_backward),
            sharing=(node.place, len(node.workers)) if parallel_plan.shared_by > 1 else (0, 1),
            one_at_a_time=parallel_plan.one_at_a_time,
        )
        stage.frozen.keep(empty_weights.frozen)
        if node.optimizer.needs_decay_mask:
            node.setup.decay_mask = stage.decay_mask()
        if node.optimizer.clip_norm and (counted := parallel_plan.counted(node.rank)) is not None:
            node.model_part.counted = counted.to(self.device)
        return stage, places.take(learner.initial_weights, self.device)

    def sampler_of(self, rank: int) -> Sampler | None:
        """What draws the batches of a node; None for a server, and for a worker without samples."""
        spec = self.experiment.specification
        if rank >= spec.size or not len(self.experiment.split.train[rank]):
            return None
        samples, place = self.experiment.split.train[rank], rank // self.experiment.mesh.holders
        size, seed = self.experiment.full_draw, self.experiment.training_seed
        if self.experiment.task.acting:
            return TurnSampler(samples, self.experiment.task.acting.actor(min(size, len(samples)), seed, place))
        config = self.experiment.sampler_configs[rank]
        return Sampler(samples, size, seed, 0 if self.experiment.total_batch else place, config)

    def _share_of(self, rank: int, *, weighs_by_size: bool) -> BatchShare | None:
        """Return a worker's part of each total batch; None if it draws its own batches, or none."""
        if not self.experiment.total_batch or rank not in self.experiment.workers:
            return None
        pools_data = traits_of(self.experiment.specification.strategy).pools_data  # the strategy divides the batch
        peers = [rank] if pools_data else self._peers(rank)
        return BatchShare(place=peers.index(rank), parts=len(peers), weighs_by_size=weighs_by_size)

    def _shard(self, rank: int, layout: Layout) -> slice:
        """The parameters that a node is responsible for: all of them, unless several servers share them."""
        servers = self.experiment.servers
        if rank not in servers or not traits_of(self.experiment.specification.strategy).sharded:
            return slice(None)
        return layout.shard(rank - servers[0], len(servers))

    # ---- the weights of the run

    def contribution(self, node: Node) -> Tensor:
        """What a coordinator adds to the run's weights: its share of the mean, or the parameters it is responsible for.

        Servers do not share batch statistics; the first server adds them. The first worker adds all shared weights.
        """
        if (shared := node.storage.shared_weights) is not None:
            return shared.clone() if node.rank == node.coordinators[0] else torch.zeros_like(shared)
        if parallel_plan := self.experiment.placement.parallel_plan:
            return parallel_plan.contribution(node.rank, node.weights)
        if not traits_of(self.experiment.specification.strategy).sharded:
            return node.weights / len(node.coordinators)
        part = torch.zeros_like(node.weights)
        part[: node.layout.parameters][node.storage.shard] = node.parameters
        if node.rank == node.coordinators[0]:
            part[node.layout.parameters :] = node.buffers
        return part

    def assemble(self, coordinators: Sequence[Node]) -> Tensor:
        """The run's weights, if all coordinators are in this process."""
        weights = self.contribution(coordinators[0])
        for node in coordinators[1:]:
            release_pages()
            weights += self.contribution(node)
        return weights

    def squared_distance(self, node: Node, weights: Tensor) -> float:
        """Squared distance of a coordinator's parameters from the run's; zero for servers that share them.

        Buffers do not count: the statistics of batch norm differ even between workers that take the same steps.
        """
        release_pages()
        if parallel_plan := self.experiment.placement.parallel_plan:
            return parallel_plan.squared_distance(node.rank, node.weights, weights)
        if traits_of(self.experiment.specification.strategy).sharded:
            return 0.0
        pairs = windows(node.parameters, weights[: node.layout.parameters])
        return sum(float((piece - mean).square_().sum()) for piece, mean in pairs)
