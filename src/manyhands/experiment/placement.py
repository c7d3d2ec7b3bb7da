"""Which part of the model each worker has."""

from dataclasses import dataclass
from functools import cached_property

from torch import nn

from manyhands.errors import UserError
from manyhands.experiment.specification import Specification
from manyhands.strategies.base import DividedModel
from manyhands.strategies.pipeline import Pipeline
from manyhands.strategies.tensor_parallel import TensorParallel
from manyhands.tasks.models.shapes import blocks_of, without_weights
from manyhands.tasks.task import Task
from manyhands.training.division import Division, example_for, weighted_blocks, why_blocks_fail, why_no_chain
from manyhands.training.loss import CrossEntropy, OwnLoss
from manyhands.training.mesh import Mesh
from manyhands.training.precision import FP32, Precision
from manyhands.training.step import TaskStep
from manyhands.training.traced_division import TracedDivision, Tracer
from manyhands.training.trial import skeleton

BUSY = 4
"""micro-batches for each stage of a pipeline with ``--mesh``, so that it is idle for at most a fifth of the time"""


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
    """in which a dry run counts the bytes of a traced model"""

    @cached_property
    def meta_module(self) -> nn.Module:
        """The model on the meta device: its layers and shapes, without values."""
        return without_weights(self.task.model)

    @cached_property
    def skeleton(self) -> nn.Module:
        """The model in training mode, without its weights if it is large."""
        return skeleton(self.task.model).train()

    @cached_property
    def no_chain(self) -> str:
        """Why workers that divide the model cannot call its blocks themselves; empty if they can."""
        if self.one_block:
            return ""
        return why_no_chain(self.task, self.meta_module) or why_blocks_fail(self.task, self.skeleton)

    @cached_property
    def tracer(self) -> Tracer:
        """What finds out where such a model can be divided."""
        return Tracer(TaskStep(self.task, self.loss), self.precision, dry=self.dry)


@dataclass(frozen=True, eq=False)
class Placement:
    """How the workers are arranged, and what each has of the model."""

    architecture: Architecture
    mesh: Mesh
    divided: DividedModel | None = None
    """how several workers compute a gradient together; None if each has the whole model"""
    shared_by: int = 1
    """the number of workers that own a share of each weight"""

    @cached_property
    def division(self) -> Division | None:
        """The layers of each worker; None if each has all of them. Raises UserError if the model cannot be divided."""
        if self.divided is None:
            return None
        model, mesh, chunks = self.architecture, self.mesh, self.divided.schedule.chunks
        if not model.no_chain:
            return Division(model.skeleton, example_for(model.task), mesh, chunks=chunks, shared_by=self.shared_by)
        if mesh.tensor > 1:
            raise UserError(
                f"workers can only split the layers of an nn.Sequential, but {model.no_chain}: use zero or pipeline"
            )
        return TracedDivision(model.tracer, mesh, chunks=chunks, shared_by=self.shared_by)


def place_model(specification: Specification, architecture: Architecture) -> Placement:
    """Arrange the workers as the run says, or as its strategy usually does."""
    mesh, strategy = _mesh(specification, architecture), specification.strategy
    if mesh.holders == 1 and not isinstance(strategy, DividedModel):
        return Placement(architecture, mesh)
    divided: DividedModel
    if isinstance(strategy, Pipeline):
        divided = strategy
    else:
        divided = Pipeline(micro_batches=BUSY * mesh.pipeline) if mesh.pipeline > 1 else TensorParallel()
    return Placement(architecture, mesh, divided, shared_by=mesh.copies if strategy.shares_weights else 1)


def _mesh(specification: Specification, model: Architecture) -> Mesh:
    strategy, workers = specification.strategy, specification.size
    if specification.mesh or not isinstance(strategy, DividedModel):
        return (specification.mesh or Mesh()).of(workers)
    if model.no_chain and isinstance(strategy, Pipeline) and workers > 1:
        model.tracer.check_pipeline()
    blocks = model.tracer.stage_starts if model.no_chain else weighted_blocks(blocks_of(model.meta_module))
    return strategy.usual_mesh(workers, len(blocks))
