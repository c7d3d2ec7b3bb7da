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
        total = node.collect()
        for part in node.micro_batches(batch):
            values, targets = await node.inputs_and_targets(part)
            for chunk in node.chunks:
                values = await forward(node, chunk, part, values)
            gradient: Tensor | None = node.compare(part, values, targets, batch)
            for chunk in reversed(node.chunks):
                gradient = await backward(node, chunk, part, gradient)
        await node.add_up_norms(dict(enumerate(node.by_chunk(total))))
        return total.mul_(node.correction) if node.weighing else total


async def forward(node: "Node", chunk: "Chunk", part: "Batch", inputs: "Tensor") -> "Tensor":
    """The outputs of a chunk for a micro-batch. All workers that split the chunk call this, and all get the outputs.

    With sequence parallelism, each has only its own positions of the inputs and outputs.
    """
    for block in node.blocks(chunk):
        outputs = await _forward(node, block, part, inputs)
        if block[0].recomputed:
            node.set_aside(block, part, inputs)
        inputs = outputs
    return inputs


async def _forward(node: "Node", block: "Chunk", part: "Batch", inputs: "Tensor") -> "Tensor":
    for layer in block:
        outputs = await node.forward(layer.whole, part, inputs) if layer.whole else inputs
        if layer.share:
            if layer.kind != "embedding":
                outputs = await _gather(node, layer, outputs)
            if layer.kind == "head":  # the loss needs a few exact numbers of all positions
                _, targets = await node.inputs_and_targets(part)
                outputs = await node.add_up(await node.forward(layer.share, part, outputs, targets), "tensor")
            else:
                outputs = await _add_up(node, layer, await node.forward(layer.share, part, outputs))
        inputs = inputs + outputs if layer.adds else outputs
    return inputs


async def backward(
    node: "Node", chunk: "Chunk", part: "Batch", gradient: "Tensor | None", of: "Of" = "all"
) -> "Tensor | None":
    """The gradient for the inputs of a chunk, from the gradient for its outputs."""
    for block in reversed(node.blocks(chunk)):
        if block[0].recomputed and of != "weights":
            await _forward(node, block, part, node.take_up(block, part))
        for layer in reversed(block):
            inner = gradient
            if layer.share:
                if inner is not None and layer.kind != "head":
                    inner = await _gather(node, layer, inner)
                inner = await node.backward(layer.share, part, inner, of)
                if inner is not None:
                    inner = await _add_up(node, layer, inner)
            if layer.whole:
                inner = await node.backward(layer.whole, part, inner, of)
            gradient = gradient + inner if layer.adds and gradient is not None and inner is not None else inner
    return gradient


async def _gather(node: "Node", layer: "Layer", values: "Tensor") -> "Tensor":
    """What goes into a share: all positions."""
    return (await node.gather_positions(node.rounded(values))).to(values.dtype) if layer.by_position else values


async def _add_up(node: "Node", layer: "Layer", values: "Tensor") -> "Tensor":
    """The sum of what comes out of all shares."""
    sent = node.rounded(values)
    if layer.by_position and (length := sent.shape[1]) % len(node.groups["tensor"]):
        raise RunError(f"--sequence-parallel cannot divide a batch of {length} positions equally: pad the texts")
    return (await (node.add_up_positions(sent) if layer.by_position else node.add_up(sent, "tensor"))).to(values.dtype)
