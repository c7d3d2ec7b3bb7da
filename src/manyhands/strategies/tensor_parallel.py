from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.learner.mesh import Mesh
from manyhands.strategies.base import DividedModel, register
from manyhands.utils.errors import RunError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.learner.parallel.splitting import Chunk, Layer
    from manyhands.learner.parallel.stage import Of
    from manyhands.nodes.model_part import ModelPart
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

    tagline = "The workers split each layer."
    paper = "Shoeybi et al. 2019, Megatron-LM: Training Multi-Billion Parameter Language Models"
    url = "https://arxiv.org/abs/1909.08053"
    sends = "4 (n − 1)/n · A per step"

    def usual_mesh(self, workers: int, blocks: int) -> Mesh:
        return Mesh(data=1, tensor=workers)

    async def gradient(self, node: "Node", batch: "Batch") -> "Tensor":
        model = node.model_part
        total = model.collect()
        for part in model.micro_batches(batch):
            values, targets = await model.inputs_and_targets(part)
            for chunk in model.chunks:
                values = await forward(model, chunk, part, values)
            gradient: Tensor | None = model.compare(part, values, targets, batch)
            for chunk in reversed(model.chunks):
                gradient = await backward(model, chunk, part, gradient)
        await model.add_up_norms(dict(enumerate(model.by_chunk(total))))
        return total.mul_(model.correction) if model.weighing else total


async def forward(model: "ModelPart", chunk: "Chunk", part: "Batch", inputs: "Tensor") -> "Tensor":
    """The outputs of a chunk for a micro-batch. All workers that split the chunk call this, and all get the outputs.

    With sequence parallelism, each has only its own positions of the inputs and outputs.
    """
    for block in model.blocks(chunk):
        outputs = await _forward(model, block, part, inputs)
        if block[0].recomputed:
            model.set_aside(block, part, inputs)
        inputs = outputs
    return inputs


async def _forward(model: "ModelPart", block: "Chunk", part: "Batch", inputs: "Tensor") -> "Tensor":
    for layer in block:
        outputs = await model.forward(layer.whole, part, inputs) if layer.whole else inputs
        if layer.share:
            if layer.kind != "embedding":
                outputs = await _gather(model, layer, outputs)
            if layer.kind == "head":  # the loss needs a few exact numbers of all positions
                _, targets = await model.inputs_and_targets(part)
                outputs = await model.add_up(await model.forward(layer.share, part, outputs, targets), "tensor")
            else:
                outputs = await _add_up(model, layer, await model.forward(layer.share, part, outputs))
        inputs = inputs + outputs if layer.adds else outputs
    return inputs


async def backward(
    model: "ModelPart", chunk: "Chunk", part: "Batch", gradient: "Tensor | None", of: "Of" = "all"
) -> "Tensor | None":
    """The gradient for the inputs of a chunk, from the gradient for its outputs."""
    for block in reversed(model.blocks(chunk)):
        if block[0].recomputed and of != "weights":
            await _forward(model, block, part, model.take_up(block, part))
        for layer in reversed(block):
            inner = gradient
            if layer.share:
                if inner is not None and layer.kind != "head":
                    inner = await _gather(model, layer, inner)
                inner = await model.backward(layer.share, part, inner, of)
                if inner is not None:
                    inner = await _add_up(model, layer, inner)
            if layer.whole:
                inner = await model.backward(layer.whole, part, inner, of)
            gradient = gradient + inner if layer.adds and gradient is not None and inner is not None else inner
    return gradient


async def _gather(model: "ModelPart", layer: "Layer", values: "Tensor") -> "Tensor":
    """What goes into a share: all positions."""
    if not layer.by_position:
        return values
    return (await model.gather_positions(model.compressor.rounded(values))).to(values.dtype)


async def _add_up(model: "ModelPart", layer: "Layer", values: "Tensor") -> "Tensor":
    """The sum of what comes out of all shares."""
    sent = model.compressor.rounded(values)
    if layer.by_position and (length := sent.shape[1]) % len(model.groups["tensor"]):
        raise RunError(f"--sequence-parallel cannot divide a batch of {length} positions equally: pad the texts")
    total = await (model.add_up_positions(sent) if layer.by_position else model.add_up(sent, "tensor"))
    return total.to(values.dtype)
