"""What the calls of `ModelPart` expect, and in which order. A check has the parameters of its call."""

from typing import Any

from torch import Tensor, nn

from manyhands.learner.parallel.splitting import modules_in
from manyhands.nodes.guards.arguments import Check, WrongArgument, WrongCall, require
from manyhands.nodes.model_part import ModelPart
from manyhands.tasks.sampler import Batch


def _block(model: ModelPart, block: Any, *_: object, **__: object) -> None:
    is_number = hasattr(block, "__index__") and block in model.blocks
    require(is_number, f"the number of one of this worker's blocks, from 0 to {model.blocks[-1]}", block)


def _batch(model: ModelPart, batch: object, *_: object, **__: object) -> None:
    require(isinstance(batch, Batch), "a batch from node.batches(), or one of its micro-batches", batch)


def _module(model: ModelPart, block: Any, batch: object) -> nn.Module:
    """Return the module of a pass, which must have its weights."""
    if block is None:
        raise WrongArgument("a block or a module", "None: a layer may lack its whole or its share, so test for that")
    if isinstance(block, nn.Module):
        require(block in model.stage.modules, "a module from model_part.layers", type(block))
    else:
        _block(model, block)
    _batch(model, batch)
    module = model._module(block)
    for number in (model.stage.number_of(module), *([0] if model.stage.lends else [])):
        if not model.stage.has_weights(number):
            raise WrongCall(
                f"needs the weights of block {number}, which are not here: call gather_weights({number}) first, and "
                "again after free_weights or a step"
            )
    return module


def _name(model: ModelPart, module: nn.Module) -> str:
    number = model.stage.number_of(module)
    return f"block {number}" if len(modules_in([model.layers(number)])) == 1 else f"a layer of block {number}"


def _following(model: ModelPart, module: nn.Module) -> list[nn.Module]:
    """Return the modules that this worker computes right after one. In a pipeline, others may come in between."""
    number = model.stage.number_of(module)
    modules = modules_in([model.layers(number)] if len(model.groups["pipeline"]) > 1 else model.stage.chunks)
    return modules[modules.index(module) + 1 :]


def forward(model: ModelPart, block: Any, batch: Batch, inputs: object, *_: object) -> None:
    module = _module(model, block, batch)
    require(isinstance(inputs, Tensor), "a tensor as its inputs", inputs)
    if (module, batch.part) in model.stage.awaiting_backward:
        raise WrongCall(
            f"computes micro-batch {batch.part} in {_name(model, module)} again, before its backward pass: "
            "does each pass get its own micro-batch?"
        )
    for later in _following(model, module):
        if (later, batch.part) in model.stage.awaiting_backward:
            raise WrongCall(f"computes {_name(model, module)} after {_name(model, later)}: go from first to last")


def loss_gradient(model: ModelPart, batch: Batch, outputs: Any, targets: Any) -> None:
    _batch(model, batch)
    for tensor in (outputs, targets):
        require(isinstance(tensor, Tensor), "the outputs and the targets as tensors", tensor)
    if model.rank != model.groups["pipeline"][-1]:
        raise WrongCall(f"needs the outputs of the whole model, but worker {model.rank} is not the last stage")
    if batch not in model._parts:
        raise WrongCall("takes the batch or micro-batch of the forward pass, but it got another one")


def backward(model: ModelPart, block: Any, batch: Batch, gradient: Any = None, of: object = "all") -> None:
    module, stage = _module(model, block, batch), model.stage
    require(of in ("all", "inputs", "weights"), "of='all', 'inputs' or 'weights'", of)
    if (module, batch.part) not in (stage.awaiting_weights if of == "weights" else stage.awaiting_backward):
        earlier = "backward pass with of='inputs'" if of == "weights" else "forward pass"
        raise WrongCall(f"finds no {earlier} of micro-batch {batch.part} in {_name(model, module)}: each needs its own")
    if of == "weights":
        return
    for later in _following(model, module):
        if (later, batch.part) in stage.awaiting_backward:
            raise WrongCall(f"computes {_name(model, module)} before {_name(model, later)}: go from last to first")
    if (shape := stage.shape_for_backward(module, batch.part)) is not None:
        is_right = isinstance(gradient, Tensor) and gradient.shape == shape
        require(
            is_right, f"the gradient for the outputs of {_name(model, module)}, of the shape {list(shape)}", gradient
        )


def take_gradient(model: ModelPart, block: Any = None) -> None:
    if block is not None:
        _block(model, block)
        if len(model.groups["pipeline"]) > 1:
            raise WrongCall("takes no block in a pipeline, because stages can share weights: take all blocks at once")
    for number in model.blocks if block is None else [block]:
        if number not in model._gradients:
            raise WrongCall(f"finds no gradient of block {number}: it has had no backward pass since it was last taken")
    if model._weighing and model._weighing.is_guessing:
        raise WrongCall("comes before the last micro-batch, but these count differently: call model_part.weigh first")


def hold_weights(model: ModelPart, block: Any, shards: Any) -> None:
    _block(model, block)
    if not model.stage.gathers and len(model.workers) > 1:
        raise WrongCall("is for workers that own shards: set shards_weights = True in your class")
    expected = f"a list of vectors with the {model.sizes[block]:,} weights of block {block}"
    require(isinstance(shards, list | tuple), expected, shards)
    for shard in shards:
        require(isinstance(shard, Tensor) and shard.dim() == 1, expected, shard)
    if (total := sum(map(len, shards))) != model.sizes[block]:
        raise WrongArgument(expected, f"{total:,}")
    if block in model._prefetched:
        raise WrongCall(f"comes after prefetch_weights({block}): call gather_weights({block}) instead")


def add_up(model: ModelPart, tensor: object, axis: object = "tensor") -> None:
    if tensor is None:
        raise WrongArgument("a tensor", "None: backward returns that for training data, which need no sum")
    require(isinstance(tensor, Tensor), "a tensor", tensor)
    require(axis in model.groups, "the axis 'data', 'pipeline', 'tensor' or 'model'", axis)
    if axis == "pipeline" and model.groups["pipeline"] not in (
        model.groups["model"],
        range(model.rank, model.rank + 1),
    ):
        raise WrongCall("has no connection for the stages of a pipeline alone: use node.send")


def clip(model: ModelPart, gradient: object) -> None:
    length = len(model.storage.parameters)
    expected = f"a vector with one number for each of the {length:,} parameters that this worker owns"
    require(isinstance(gradient, Tensor) and gradient.shape == (length,), expected, gradient)


def check_step(model: ModelPart) -> None:
    """Raise WrongCall if a step of the optimizer would be wrong now."""
    for module, part in (*model.stage.awaiting_backward, *model.stage.awaiting_weights):
        raise WrongCall(f"comes before the backward pass of micro-batch {part} in {_name(model, module)}")
    for block in model._prefetched:
        raise WrongCall(f"changes the weights that prefetch_weights({block}) has sent: gather them before the step")
    if not model._has_clipped and (model.optimizer.clip_norm or model.storage.scales_loss):
        raise WrongCall(
            "needs the norm of the whole model's gradient: write node.step(await model_part.clip(gradient))"
        )


PART_CHECKS: dict[str, Check] = {
    **dict.fromkeys(["shard", "shard_sizes", "gather_weights", "prefetch_weights", "free_weights", "layers"], _block),
    **dict.fromkeys(["load", "micro_batches", "gradient"], _batch),
    **{
        check.__name__: check for check in (forward, loss_gradient, backward, take_gradient, hold_weights, add_up, clip)
    },
}
"""by the name of the call. Each raises `WrongCall`"""
