"""What each GPU of a layout holds of a model."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.model import Block, PlannedModel, blocks_with
from manyhands.advice.plan.software import Software
from manyhands.learner.parallel.plan import divide
from manyhands.tasks.cost import ForwardWork, buckets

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
    def frozen_bytes(self) -> float:
        return sum(block.frozen_bytes for block in self.blocks)

    @cached_property
    def heaviest(self) -> Block:
        """The block with the most weights."""
        return max(self.blocks, key=lambda block: block.parameters + block.frozen)

    @cached_property
    def rounded(self) -> list[float]:
        """For each block, the weights in float32 of which autocast makes a copy for its products."""
        multiplying = (block for block in self.blocks if block.flops)
        return [one.work.weights + one.work.frozen_weights * (one.frozen_itemsize == 4) for one in multiplying]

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
        """The numbers that recomputation keeps for each sample that waits for its backward pass."""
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


def stages_of(job: TrainingJob, layout: ParallelLayout) -> list[Stage]:
    """The model, cut as ``manyhands train`` cuts it: so that all chunks have about the same operations."""
    return _stages(job.model, job.software, layout.tensor, layout.pipeline, layout.chunks)


@lru_cache(maxsize=256)
def _stages(model: PlannedModel, software: Software, tensor: int, pipeline: int, chunks: int) -> list[Stage]:
    whole = blocks_with(model, software)
    parts = {block: block.split(tensor, model.divides_sequence(tensor)) for block in set(whole)}
    blocks = [parts[block] for block in whole]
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


def tied_share(model: PlannedModel, tensor: int) -> float:
    """The tied parameters of one GPU."""
    return model.tied / (tensor if model.blocks[0].exchanges else 1)
