from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.strategies.base import DividedModel, register
from manyhands.utils.errors import RunError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.learner.parallel.splitting import Layer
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

    axis = "tensor"
    tagline = "The workers split each layer."
    paper = "Shoeybi et al. 2019, Megatron-LM: Training Multi-Billion Parameter Language Models"
    url = "https://arxiv.org/abs/1909.08053"
    sends = "4 (n − 1)/n · A per step"

    async def gradient(self, node: "Node", batch: "Batch") -> "Tensor":
        model = node.model_part
        model.flat_gradient()
        for part in model.micro_batches(batch):
            values, targets = await model.load(part)
            for block in model.blocks:
                values = await forward(model, block, part, values)
            gradient: Tensor | None = model.loss_gradient(part, values, targets)
            for block in reversed(model.blocks):
                gradient = await backward(model, block, part, gradient)
        return await model.take_gradient()


async def forward(model: "ModelPart", block: int, part: "Batch", inputs: "Tensor") -> "Tensor":
    """The outputs of a block for a micro-batch. All workers that split the block call this, and all get the outputs.

    With sequence parallelism, each has only its own positions of the inputs and outputs.
    """
    for layers in _together(model, block):
        outputs = await _forward(model, layers, part, inputs)
        if layers[0].recomputed:
            model.set_aside(layers, part, inputs)
        inputs = outputs
    return inputs


def _together(model: "ModelPart", block: int) -> "list[list[Layer]]":
    """The layers of a block, in the groups that are recomputed together."""
    groups: list[list[Layer]] = []
    for layer in model.layers(block):
        if not layer.follows:
            groups.append([])
        groups[-1].append(layer)
    return groups


async def _forward(model: "ModelPart", layers: "list[Layer]", part: "Batch", inputs: "Tensor") -> "Tensor":
    for layer in layers:
        outputs = await model.forward(layer.whole, part, inputs) if layer.whole else inputs
        if layer.share:
            if layer.kind != "embedding":
                outputs = await _gather(model, layer, outputs)
            if layer.kind == "head":  # the loss needs a few exact numbers of all positions
                _, targets = await model.load(part)
                outputs = await model.add_up(await model.forward(layer.share, part, outputs, targets))
            else:
                outputs = await _add_up(model, layer, await model.forward(layer.share, part, outputs))
        inputs = inputs + outputs if layer.adds else outputs
    return inputs


async def backward(
    model: "ModelPart", block: int, part: "Batch", gradient: "Tensor | None", of: "Of" = "all"
) -> "Tensor | None":
    """The gradient for the inputs of a block, from the gradient for its outputs."""
    for layers in reversed(_together(model, block)):
        if layers[0].recomputed and of != "weights":
            await _forward(model, layers, part, model.take_up(layers, part))
        for layer in reversed(layers):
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
    return (await model.gather_positions(model.rounded(values))).to(values.dtype)


async def _add_up(model: "ModelPart", layer: "Layer", values: "Tensor") -> "Tensor":
    """The sum of what comes out of all shares."""
    sent = model.rounded(values)
    if layer.by_position and (length := sent.shape[1]) % len(model.groups["tensor"]):
        raise RunError(f"--sequence-parallel cannot divide a batch of {length} positions equally: pad the texts")
    total = await (model.add_up_positions(sent) if layer.by_position else model.add_up(sent))
    return total.to(values.dtype)
