"""What each GPU of a layout holds of a model, and how much memory that takes."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import accumulate

from manyhands.predict.plan.job import TrainingJob
from manyhands.predict.plan.layout import ParallelLayout
from manyhands.predict.plan.model import Block, Model
from manyhands.strategies.pipeline_schedules import PipelineSchedule
from manyhands.tasks.cost import ForwardWork, buckets
from manyhands.training.parallel.division import divide

MATRICES = 4
"""of the same size that a block is taken to have, so that a bucket of DDP can end within it"""


@dataclass(frozen=True, eq=False)
class Chunk:
    """One GPU's part of consecutive blocks."""

    blocks: Sequence[Block]
    inputs: float
    """numbers that its first block gets for a sample"""
    has_loss: bool

    @cached_property
    def work(self) -> ForwardWork:
        return sum((block.work for block in self.blocks), ForwardWork())

    @cached_property
    def parameters(self) -> float:
        return sum(block.parameters for block in self.blocks)

    @cached_property
    def buckets(self) -> list[list[float]]:
        """For each block, the numbers of the buckets that DDP sends in its backward pass: small gradients wait."""
        ready = [(round(block.parameters / MATRICES), place) for place, block in enumerate(self.blocks)]
        sizes: list[list[float]] = [[] for _ in self.blocks]
        for size, place in buckets(tuple(matrix for matrix in reversed(ready) for _ in range(MATRICES))):
            sizes[round(place)].append(size / 4)
        return sizes

    @cached_property
    def body(self) -> "Chunk":
        """Without the block of the loss, whose backward pass follows at once. Nobody recomputes that one."""
        return Chunk(self.blocks[:-1], self.inputs, False) if self.has_loss else self

    @cached_property
    def kept(self) -> float:
        """Numbers for each sample that waits for its backward pass."""
        return sum(block.kept for block in self.body.blocks)

    @cached_property
    def checkpoints(self) -> float:
        """The same with recomputation."""
        return self.inputs + sum(block.outputs for block in self.body.blocks[:-1])

    @cached_property
    def largest(self) -> float:
        """The most numbers that a block of the body keeps for a sample."""
        return max((block.kept for block in self.body.blocks), default=0.0)

    @cached_property
    def exchanges(self) -> dict[float, int]:
        """How many all-gathers and reduce-scatters a pass has, by their numbers for a sample."""
        sizes = {block.exchanged for block in self.blocks if block.exchanges}
        return {size: sum(block.exchanges for block in self.blocks if block.exchanged == size) for size in sizes}


Stage = Sequence[Chunk]
"""the chunks of one GPU of a pipeline"""


def stages_of(model: Model, layout: ParallelLayout) -> list[Stage]:
    """The model, cut as ``manyhands train`` cuts it: so that all chunks have about the same operations."""
    return _stages(model, layout.tensor, layout.pipeline, layout.chunks)


@lru_cache(maxsize=256)
def _stages(model: Model, tensor: int, pipeline: int, chunks: int) -> list[Stage]:
    parts = {block: block.split(tensor, model.divides_sequence(tensor)) for block in set(model.blocks)}
    blocks = [parts[block] for block in model.blocks]
    if pipeline > 1 and model.tied:  # the last stage has a copy
        blocks[-1] = replace(blocks[-1], parameters=blocks[-1].parameters + tied_share(model, tensor))
    cut = [
        Chunk(
            blocks[part.start : part.stop], blocks[part.start - 1].outputs * bool(part.start), part.stop == len(blocks)
        )
        for part in _cuts(tuple(block.flops for block in model.blocks), pipeline * chunks)
    ]
    return [cut[stage::pipeline] for stage in range(pipeline)]


_cuts = lru_cache(maxsize=256)(divide)


def tied_share(model: Model, tensor: int) -> float:
    """The tied parameters of one GPU."""
    return model.tied / (tensor if model.blocks[0].exchanges else 1)


def memory_of(job: TrainingJob, layout: ParallelLayout) -> dict[str, float]:
    """The bytes of the fullest GPU at its peak, by kind."""
    model, parts = job.model, min(layout.accumulate(job.batch), 3 * layout.pipeline)  # more are never under way
    frozen = layout.itemsize * model.frozen / (layout.tensor * layout.pipeline)
    found = []
    for stage, waiting in zip(stages_of(model, layout), _waiting(layout.schedule, layout.pipeline, parts), strict=True):
        state = _state(stage, layout, job.moments)
        state["weights"] += frozen
        found.append(state | {"activations": _activations(stage, layout, waiting)})
    return max(found, key=lambda memory: sum(memory.values()))


def _state(stage: Stage, layout: ParallelLayout, moments: float) -> dict[str, float]:
    """As in Rajbhandari et al. 2020, but with gradients in float32, as PyTorch and Megatron-LM keep them."""
    whole = sum(chunk.parameters for chunk in stage)
    share, zero = whole / layout.data, layout.sharded
    exact = 4 if layout.precision == "mixed" else 0  # the optimizer's own weights
    block = max(block.parameters for chunk in stage for block in chunk.blocks) if zero >= 2 else 0
    return {  # ZeRO 3 gathers a block ahead, from the weights in float32
        "weights": 2 * block * layout.itemsize + share * (4 - exact) if zero == 3 else whole * layout.itemsize,
        "gradients": 4 * share + block * layout.itemsize if zero >= 2 else 4 * whole,
        "optimizer": (exact + 4 * moments) * (share if zero else whole),
    }


def _activations(stage: Stage, layout: ParallelLayout, waiting: int) -> float:
    """``waiting``: the most passes through a chunk that wait for their backward pass."""
    recomputes, last = layout.recompute == "full", stage[-1]
    kept = sum(chunk.checkpoints if recomputes else chunk.kept for chunk in stage) / len(stage)
    at_work = max(chunk.largest for chunk in stage) * (1.5 if recomputes else 0.5)  # half as much for its gradients
    peak = max(at_work, last.blocks[-1].kept if last.has_loss else 0.0)
    return (waiting * kept + peak) * layout.micro_batch * layout.itemsize


@lru_cache(maxsize=1024)
def _waiting(schedule: PipelineSchedule, stages: int, parts: int) -> list[int]:
    """For each stage, the most forward passes whose backward pass has not followed."""
    changes = ((1 if move.kind == "F" else -1 for move in schedule.moves(s, stages, parts)) for s in range(stages))
    return [max(accumulate(own)) for own in changes]
