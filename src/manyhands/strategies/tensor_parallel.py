from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.learner.mesh import Mesh
from manyhands.strategies.base import DividedModel, register
from manyhands.utils.errors import RunError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.learner.parallel.splitting import Chunk, Layer
    from manyhands.learner.parallel.stage import Of
    from manyhands.nodes.node import Node
    from manyhands.tasks.sampler import Batch


@register("tensor-parallel")
@dataclass(frozen=True, kw_only=True)
class TensorParallel(DividedModel):
    """The workers split each layer: attention by heads, and pairs of dense layers by columns and rows.

    Every worker computes the whole batch. For each pair, the workers add up their outputs in the forward pass, and
    their gradients in the backward pass. A transformer layer needs four such sums. Each worker has a full copy of the
    other layers.
    """

    divided_axis = "tensor"

    paper = "Shoeybi et al. 2019, Megatron-LM: Training Multi-Billion Parameter Language Models"
    url = "https://arxiv.org/abs/1909.08053"
    sends = "4 (n − 1)/n · A per step"

    def usual_mesh(self, workers: int, blocks: int) -> Mesh:
        return Mesh(data=1, tensor=workers)

    async def gradient(self, node: "Node", batch: "Batch") -> "Tensor":
        total = node.model_part.collect()
        for part in node.model_part.micro_batches(batch):
            values, targets = await node.model_part.inputs_and_targets(part)
            for chunk in node.model_part.chunks:
                values = await forward(node, chunk, part, values)
            gradient: Tensor | None = node.model_part.compare(part, values, targets, batch)
            for chunk in reversed(node.model_part.chunks):
                gradient = await backward(node, chunk, part, gradient)
        await node.model_part.add_up_norms(dict(enumerate(node.model_part.by_chunk(total))))
        return total.mul_(node.model_part.correction) if node.model_part.weighing else total


async def forward(node: "Node", chunk: "Chunk", part: "Batch", inputs: "Tensor") -> "Tensor":
    """The outputs of a chunk for a micro-batch. All workers that split the chunk call this, and all get the outputs.

    With sequence parallelism, each has only its own positions of the inputs and outputs.
    """
    for block in node.model_part.blocks(chunk):
        outputs = await _forward(node, block, part, inputs)
        if block[0].recomputed:
            node.model_part.set_aside(block, part, inputs)
        inputs = outputs
    return inputs


async def _forward(node: "Node", block: "Chunk", part: "Batch", inputs: "Tensor") -> "Tensor":
    for layer in block:
        outputs = await node.model_part.forward(layer.whole, part, inputs) if layer.whole else inputs
        if layer.share:
            if layer.kind != "embedding":
                outputs = await _gather(node, layer, outputs)
            if layer.kind == "head":  # the loss needs a few exact numbers of all positions
                _, targets = await node.model_part.inputs_and_targets(part)
                outputs = await node.model_part.add_up(
                    await node.model_part.forward(layer.share, part, outputs, targets), "tensor"
                )
            else:
                outputs = await _add_up(node, layer, await node.model_part.forward(layer.share, part, outputs))
        inputs = inputs + outputs if layer.adds else outputs
    return inputs


async def backward(
    node: "Node", chunk: "Chunk", part: "Batch", gradient: "Tensor | None", of: "Of" = "all"
) -> "Tensor | None":
    """The gradient for the inputs of a chunk, from the gradient for its outputs."""
    for block in reversed(node.model_part.blocks(chunk)):
        if block[0].recomputed and of != "weights":
            await _forward(node, block, part, node.model_part.take_up(block, part))
        for layer in reversed(block):
            inner = gradient
            if layer.share:
                if inner is not None and layer.kind != "head":
                    inner = await _gather(node, layer, inner)
                inner = await node.model_part.backward(layer.share, part, inner, of)
                if inner is not None:
                    inner = await _add_up(node, layer, inner)
            if layer.whole:
                inner = await node.model_part.backward(layer.whole, part, inner, of)
            gradient = gradient + inner if layer.adds and gradient is not None and inner is not None else inner
    return gradient


async def _gather(node: "Node", layer: "Layer", values: "Tensor") -> "Tensor":
    """What goes into a share: all positions."""
    return (
        (await node.model_part.gather_positions(node.compressor.rounded(values))).to(values.dtype)
        if layer.by_position
        else values
    )


async def _add_up(node: "Node", layer: "Layer", values: "Tensor") -> "Tensor":
    """The sum of what comes out of all shares."""
    sent = node.compressor.rounded(values)
    if layer.by_position and (length := sent.shape[1]) % len(node.setup.groups["tensor"]):
        raise RunError(f"--sequence-parallel cannot divide a batch of {length} positions equally: pad the texts")
    return (
        await (node.model_part.add_up_positions(sent) if layer.by_position else node.model_part.add_up(sent, "tensor"))
    ).to(values.dtype)
