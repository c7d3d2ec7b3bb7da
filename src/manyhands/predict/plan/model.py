"""A model as a plan sees it: a sequence of blocks, each with its work, its weights and its activations."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from manyhands.tasks.cost import ForwardWork

LOSS_KEEPS = 3
"""numbers of 16 bits for each output of a model, while its loss is computed: the output, and a copy in float32"""


@dataclass(frozen=True, kw_only=True)
class Block:
    """Layers that stay together in a pipeline, and that ZeRO gathers and recomputation repeats as a whole."""

    work: ForwardWork
    flops: float
    """of the forward pass of a sample, as torch counts them"""
    parameters: float
    """that are trained"""
    kept: float
    """numbers that the forward pass of a sample keeps for the backward pass"""
    outputs: float
    """numbers that it passes on for a sample"""
    exchanged: float = 0.0
    """for a sample, the numbers of each all-gather or reduce-scatter if workers split it; 0 if they cannot"""
    exchanges: int = 0
    """how many of these a pass has"""

    def split(self, ways: int, sequence: bool) -> "Block":
        """The part of one of so many workers, perhaps with ``sequence`` parallelism (Korthikanti et al. 2022).

        With that, everything is divided, except that products read whole inputs and write whole outputs. So narrow
        parts of a matrix reach a smaller share of the peak rate. Without it, norms and residual sums are whole too.
        """
        if ways == 1 or not self.exchanges:
            return replace(self, exchanges=0)
        work = self.work
        whole = min(work.activations, self.exchanges * self.exchanged * (1 if sequence else 3.5))
        part = ForwardWork(
            products=work.products / ways,
            attention=work.attention / ways,
            activations=(work.activations - whole) / ways + whole,
            weights=work.weights / ways,
            calls=work.calls,
        )
        inputs = self.exchanges // 2 * self.exchanged * (1 if sequence else 2)  # of products, and perhaps of norms
        kept, outputs = (self.kept - inputs) / ways + inputs, self.outputs / (ways if sequence else 1)
        return replace(self, work=part, parameters=self.parameters / ways, kept=kept, outputs=outputs)


@dataclass(frozen=True, kw_only=True, eq=False)
class Model:
    """The last block includes the loss."""

    name: str
    blocks: Sequence[Block]
    tokens: int | None
    """in a sample; None if it is no text"""
    task: str
    """for ``manyhands train``: this model, or one of its shape; empty if there is none"""
    check: Callable[[int, int], None]
    """raises UserError unless so many workers can split each layer, and so many can form a pipeline"""
    tied: float = 0.0
    """parameters of the first block that the last one uses too"""
    frozen: float = 0.0
    """parameters that are not trained"""
    backward: float = 1.0
    """share of the work that has a backward pass"""
    sequence_parallel: bool = True
    """whether workers that split its layers can divide the positions of a text too"""
    why_whole: str = ""
    """why ``manyhands train`` needs all of it at each worker; empty if it does not"""

    traced: bool = True
    """whether its blocks are from a pass through its code; only those from a shape were compared with published runs"""

    def divides_sequence(self, ways: int) -> bool:
        return self.sequence_parallel and (self.tokens or 1) % ways == 0

    @property
    def parameters(self) -> int:
        return round(sum(block.parameters for block in self.blocks) + self.frozen)

    @property
    def flops(self) -> float:
        """Of both passes of a sample, without recomputation: what MFU counts (Chowdhery et al. 2022, appendix B)."""
        return (1 + 2 * self.backward) * sum(block.flops for block in self.blocks)
