"""Measures the layers of a stage, which can be shards that the profile of the whole model does not have.

Large models repeat blocks that differ only in their weights. So each kind of block runs only once for each input shape,
and the results are combined for sequences of blocks.
"""

from collections.abc import Hashable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands.learner.inspection.activations import saved_activations
from manyhands.learner.inspection.measurement import measure
from manyhands.learner.parallel.recomputation import BlockSnapshot
from manyhands.learner.precision import FP32, Precision
from manyhands.tasks.shapes import blocks_of
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.model_context import model_context

INPUTS: Hashable = "inputs"
OUTPUTS: Hashable = "outputs"


class Pass(NamedTuple):
    """A forward pass of a module."""

    outputs: Tensor
    """without values"""
    flops: int
    """floating-point operations for one sample"""
    saved: Mapping[Hashable, int]
    """bytes that are saved for the backward pass, by storage: `INPUTS`, `OUTPUTS`, or one of its own"""
    reshapes: bool = False
    """whether the outputs are in the storage of the inputs"""


_known: dict[Hashable, Pass] = {}


def try_pass(module: nn.Module, inputs: Tensor, precision: Precision = FP32) -> Pass:
    """Run a module's forward pass, or look up its result. The values of the inputs do not matter."""
    if len(blocks := blocks_of(module)) != 1:
        return _follow(blocks, inputs, precision)
    given = inputs.shape, inputs.stride(), inputs.dtype, inputs.device, inputs.requires_grad
    key = _structure(blocks[0]), given, precision.name
    try:
        if key not in _known:
            _known[key] = _try(blocks[0], inputs, precision)
        return _known[key]
    except TypeError:  # not hashable: the module has a list, for example
        return _try(blocks[0], inputs, precision)


def _try(module: nn.Module, inputs: Tensor, precision: Precision) -> Pass:
    given = inputs.clone()  # the module may change it in place
    with model_context(inputs.device), precision.autocast(inputs.device):
        with saved_activations(module) as found:
            outputs = module(given)
        if not isinstance(outputs, Tensor):
            name = type(outputs).__name__
            raise UserError(f"a block of the model returns a {name}, and not a tensor")
        flops = flops_of(module, inputs)
    before, after = (tensor.untyped_storage()._cdata for tensor in (given, outputs))
    return Pass(
        outputs=torch.empty_like(outputs, device="meta").requires_grad_(outputs.requires_grad),
        flops=flops,
        saved={{after: OUTPUTS, before: INPUTS}.get(storage, storage): size for storage, size in found},
        reshapes=before == after,
    )


def flops_of(module: nn.Module, inputs: Tensor) -> int:
    """The operations of a module for the first of these inputs. It changes nothing, so it can be one that trains."""

    def of(samples: int) -> int:
        with seeds.seeded(0), model_context(inputs.device), BlockSnapshot(module, [], draws=False).again():
            return measure(module, partial(module, inputs[:samples].detach().clone()), samples).cost.forward_flops

    try:
        return of(1)
    except ValueError:  # batch norm needs two samples
        return of(2)


def _follow(blocks: Sequence[nn.Module], inputs: Tensor, precision: Precision) -> Pass:
    """Run blocks one after another. A tensor that two of them keep counts once."""
    flops, saved, here = 0, dict[Hashable, int](), INPUTS  # here: the storage of what comes next
    for number, block in enumerate(blocks):
        one = try_pass(block, inputs, precision)
        there = here if one.reshapes else (OUTPUTS, number)
        for storage, size in one.saved.items():
            saved[{INPUTS: here, OUTPUTS: there}.get(storage, (storage, number))] = size
        inputs = torch.zeros_like(one.outputs, device=inputs.device, requires_grad=one.outputs.requires_grad)
        flops, here = flops + one.flops, there
    if here in saved:
        saved[OUTPUTS] = saved.pop(here)
    return Pass(inputs, flops, saved, reshapes=here == INPUTS)


def _structure(module: nn.Module) -> tuple[Any, ...]:
    """Everything that determines the shapes, cost and memory of a module's passes, except the inputs."""
    own = (*module._parameters.values(), *module._buffers.values())
    return (
        type(module),
        tuple((name, value) for name, value in vars(module).items() if not name.startswith("_")),
        tuple((tensor.shape, tensor.dtype, tensor.requires_grad) for tensor in own if tensor is not None),
        tuple((name, _structure(child)) for name, child in module._modules.items() if child is not None),
    )
