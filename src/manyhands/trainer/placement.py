"""Which part of the model each worker has."""

from dataclasses import dataclass, field, replace
from functools import cached_property
from math import ceil

from torch import nn

from manyhands.learner.inspection import models
from manyhands.learner.inspection.profiling import passes_of, profile_of
from manyhands.learner.loss import CrossEntropy, OwnLoss
from manyhands.learner.mesh import Mesh
from manyhands.learner.parallel.plan import ParallelPlan, example_for, weighted_blocks, why_blocks_fail, why_no_chain
from manyhands.learner.parallel.recomputation import Recomputation
from manyhands.learner.parallel.splitting import Splitting, divides_positions, ends_of
from manyhands.learner.parallel.traced_plan import TracedParallelPlan, Tracer
from manyhands.learner.precision import FP32, Precision
from manyhands.learner.step import TaskStep
from manyhands.strategies.base import DividedModel
from manyhands.strategies.helpers.subclasses import built_in_base, overrides
from manyhands.strategies.pipeline import Pipeline
from manyhands.strategies.tensor_parallel import TensorParallel
from manyhands.strategies.zero import Zero
from manyhands.tasks.next_token import next_character
from manyhands.tasks.profile import ForwardPasses
from manyhands.tasks.shapes import blocks_of
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.paging import paged

BUSY = 4
"""micro-batches for each stage of a pipeline with ``--mesh``, so that it is idle for at most a fifth of the time"""


def holds_shares(specification: Specification) -> bool:
    """Whether real processes divide the model. Then none of them may need memory for all of it, nor their launcher."""
    divides = isinstance(specification.strategy, DividedModel) or (specification.mesh or Mesh()).holders > 1
    return divides and isinstance(specification.cluster, Processes)


@dataclass(frozen=True, eq=False)
class Architecture:
    """The structure of a task's model, however it is divided. Each fact takes a while, and is found when needed."""

    task: Task
    loss: CrossEntropy | OwnLoss
    one_block: bool = False
    """whether ZeRO takes the whole model as one block, as it did when the run began"""
    dry: bool = False
    """whether it is for dry runs, whose models may not fit into memory"""
    precision: Precision = FP32
    """in which a dry run counts the bytes of a traced model, or of recomputed blocks"""
    pages: bool = False
    """whether its models are `paged`"""
    _passes: dict[Precision, ForwardPasses] = field(default_factory=dict, init=False)
    _recomputations: dict[tuple[Precision, bool], Recomputation] = field(default_factory=dict, init=False)

    @cached_property
    def meta_module(self) -> nn.Module:
        """The layers and shapes of the model. It may have no values."""
        with paged(self.pages):
            return models.structure(self.task)

    @cached_property
    def skeleton(self) -> nn.Module:
        """The model in training mode, without its weights if it is large."""
        with paged(self.pages):
            return models.skeleton(self.task)

    def passes(self, precision: Precision = FP32) -> ForwardPasses:
        """The operations and saved activations of its blocks. The profile has them for float32."""
        if precision not in self._passes:
            is_usual = precision.name == "fp32"
            with paged(self.pages):
                self._passes[precision] = profile_of(self.task).passes if is_usual else passes_of(self.task, precision)
        return self._passes[precision]

    @cached_property
    def no_chain(self) -> str:
        """Why workers that divide the model cannot call its blocks themselves; empty if they can."""
        if self.one_block:
            return ""
        with paged(self.pages):
            return why_no_chain(self.task, self.meta_module) or why_blocks_fail(self.task, self.skeleton)

    @cached_property
    def tracer(self) -> Tracer:
        """What finds out where such a model can be divided."""
        with paged(self.pages):
            return Tracer(TaskStep(self.task, self.loss), self.passes(self.precision).few, self.precision, dry=self.dry)

    @cached_property
    def has_vocabulary(self) -> bool:
        """Whether workers that split layers can also divide the embedding, the head and the loss."""
        return self.task.loss is next_character and ends_of(blocks_of(self.meta_module)) is not None

    def recomputation(self, precision: Precision, *, flat: bool) -> Recomputation:
        """The blocks to recompute, and what that costs. `Recomputation.of` explains ``flat``."""
        if (precision, flat) not in self._recomputations:
            forward, draws = self.passes(precision).few, self.task.traits is None or self.task.traits.draws
            self._recomputations[precision, flat] = Recomputation.of(self.meta_module, forward, draws=draws, flat=flat)
        return self._recomputations[precision, flat]

    @cached_property
    def recomputing_skeleton(self) -> nn.Module:
        """Another `skeleton` of a chain, whose blocks are recomputed."""
        with paged(self.pages):
            return self.recomputation(self.precision, flat=True).apply(models.skeleton(self.task, own=True))


@dataclass(frozen=True, eq=False)
class Placement:
    """How the workers are arranged, and what each has of the model."""

    architecture: Architecture
    mesh: Mesh
    divided: DividedModel | None = None
    """how several workers compute a gradient together; None if each has the whole model"""
    shared_by: int = 1
    """the number of workers that own a share of each weight"""
    accumulated: int = 1
    """the parts of a step that a copy of the model computes in turn, each in the micro-batches of `divided`"""
    by_block: bool = False
    one_at_a_time: bool = False
    """see `ParallelPlan`"""
    recompute: bool = False
    sequence_parallel: bool = False

    def recomputation(self, precision: Precision | None = None) -> Recomputation | None:
        """The blocks that recompute themselves, if any. Workers that split layers do so together: see `Splitting`."""
        if not self.recompute or self.mesh.tensor > 1:
            return None
        model = self.architecture
        workers_call_blocks = bool(self.divided and not model.no_chain)
        recomputation = model.recomputation(precision or model.precision, flat=workers_call_blocks)
        return recomputation if recomputation.blocks else None

    @cached_property
    def parallel_plan(self) -> ParallelPlan | None:
        """The layers of each worker; None if each has all of them. Raises UserError if the model cannot be divided."""
        if self.divided is None:
            return None
        model, mesh, chunks = self.architecture, self.mesh, self.divided.schedule.chunks
        if not model.no_chain:
            return ParallelPlan(
                model.recomputing_skeleton if self.recomputation() else model.skeleton,
                model.passes().typical,
                mesh,
                chunks=chunks,
                shared_by=self.shared_by,
                by_block=self.by_block,
                one_at_a_time=self.one_at_a_time,
                splitting=self._splitting() if mesh.tensor > 1 else None,
            )
        if mesh.tensor > 1:
            raise UserError(
                f"workers can only split the layers of an nn.Sequential, but {model.no_chain}: use zero or pipeline"
            )
        return TracedParallelPlan(
            model.tracer, mesh, chunks=chunks, shared_by=self.shared_by, one_at_a_time=self.one_at_a_time
        )

    def _splitting(self) -> Splitting:
        model, ways = self.architecture, self.mesh.tensor
        if self.sequence_parallel:
            if not (model.has_vocabulary and divides_positions(blocks_of(model.meta_module))):
                raise UserError(
                    f"--sequence-parallel needs the model llama with its own layers and loss, but {model.task.name} "
                    "has others: remove it"
                )
            if (length := example_for(model.task).shape[1]) % ways:
                raise UserError(
                    f"--sequence-parallel cannot divide {length} positions equally among {ways} workers: "
                    "change the context"
                )
        return Splitting(vocabulary=model.has_vocabulary, positions=self.sequence_parallel, recompute=self.recompute)


def place_model(specification: Specification, architecture: Architecture) -> Placement:
    """Arrange the workers as the run says, or as its strategy usually does."""
    mesh, strategy = _mesh(specification, architecture), specification.strategy
    _check_options(specification, mesh)
    whole = Placement(
        architecture, mesh, accumulated=specification.accumulate, recompute=specification.recompute == "full"
    )
    if mesh.holders == 1 and not isinstance(strategy, DividedModel):
        return whole
    divided: DividedModel
    is_own = built_in_base(type(strategy)) is DividedModel
    if isinstance(strategy, DividedModel) and (
        is_own or strategy.axis == "pipeline" or overrides(type(strategy), "gradient")
    ):
        divided = strategy
    elif mesh.pipeline > 1:
        divided = Pipeline(micro_batches=BUSY * mesh.pipeline)
    else:
        divided = TensorParallel()
    accumulated = specification.accumulate
    if specification.micro_batch:
        accumulated = ceil(specification.samples_per_step * mesh.holders / specification.micro_batch)
        if isinstance(divided, Pipeline):
            divided = replace(divided, micro_batches=1)
    if is_own:
        by_block = mesh.pipeline == 1 and divided.axis != "pipeline"
    else:
        by_block = isinstance(strategy, Zero) and strategy.stage > 1 and mesh.copies > 1
    return replace(
        whole,
        divided=divided,
        shared_by=mesh.copies if traits_of(strategy).shares_weights else 1,
        accumulated=accumulated,
        by_block=by_block,
        one_at_a_time=type(strategy) is Zero and strategy.stage == 3,  # a subclass may gather in another order
        sequence_parallel=specification.sequence_parallel,
    )


def _check_options(specification: Specification, mesh: Mesh) -> None:
    """Raise UserError if an option would have no effect on workers that are arranged like this."""
    strategy = specification.strategy
    if specification.sequence_parallel and mesh.tensor == 1:
        raise UserError("--sequence-parallel needs workers that split layers: add --mesh tensor=2 or more")
    if specification.micro_batch and mesh.holders == 1:
        raise UserError(
            "--micro-batch is for pipelines and tensor parallelism, but each worker here computes the whole model: "
            "use --batch-size and --accumulate"
        )
    if (
        specification.micro_batch
        and isinstance(strategy, Pipeline)
        and strategy.micro_batches != Pipeline.micro_batches
    ):
        raise UserError("use --micro-batch or --strategy.micro-batches, not both")
    if specification.wire != "fp32" and mesh.holders == 1 and not traits_of(strategy).rounds_to_wire:
        raise UserError(
            f"--wire {specification.wire} is for model parallelism, and for all-reduce without compression or adasum: "
            f"with {strategy}, remove it, or use --strategy.compression bf16"
        )


def _mesh(specification: Specification, model: Architecture) -> Mesh:
    strategy, workers = specification.strategy, specification.size
    if specification.mesh or not isinstance(strategy, DividedModel):
        return (specification.mesh or Mesh()).of(workers)
    if model.no_chain and strategy.axis == "pipeline" and workers > 1:
        model.tracer.check_pipeline()
    blocks = model.tracer.stage_starts if model.no_chain else weighted_blocks(blocks_of(model.meta_module))
    return strategy.usual_mesh(workers, len(blocks))
