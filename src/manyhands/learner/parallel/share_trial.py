"""Compares the parts that your own ``share`` makes with the whole module, in one step on one sample batch."""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.learner.known_layers import is_known
from manyhands.learner.parallel.splitting import modules_with_shares
from manyhands.tasks.profile import FEW
from manyhands.tasks.shapes import blocks_of, copy_of
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import trainable

TOLERANCE = 1e-3
"""the relative error that is allowed in float32; sums in another order give 1e-6"""


def try_own_shares(task: Task, model: nn.Module, ways: int) -> None:
    """Raise UserError unless each ``share`` of your own, for so many workers, computes and learns as its module does.

    The trial has copies of one block at a time, so the ``model`` needs no weights.
    """
    blocks = blocks_of(model)
    last = max((place for place, block in enumerate(blocks) if any(_with_own_share(block))), default=-1)
    if last < 0:
        return
    values = task.example(FEW)[0]
    if task.traits and values.is_floating_point():
        values = values.to(task.traits.input_type)
    with seeds.seeded(0):
        for block in blocks[: last + 1]:
            values = _try_block(copy_of(block, _filled).eval(), values, ways)


def _with_own_share(block: nn.Module) -> Iterator[Any]:
    return (module for module in modules_with_shares(block) if not is_known(module.share))


def _filled(tensor: Tensor) -> Tensor:
    """Copy a tensor to the processor. Parameters without values or with only zeros, which hide mistakes, get noise."""
    values = torch.ones_like(tensor, device="cpu") if tensor.is_meta else tensor.detach().to("cpu", copy=True)
    if not isinstance(tensor, nn.Parameter):
        return values
    if values.is_floating_point() and values.numel() and (tensor.is_meta or not values.any()):
        values.normal_(std=values.shape[-1] ** -0.5 if values.dim() else 1.0)
    return nn.Parameter(values, tensor.requires_grad)


def _try_block(block: nn.Module, inputs: Tensor, ways: int) -> Tensor:
    """Try the shares in a block on what their modules get from these ``inputs``. Return the block's outputs."""
    calls: list[tuple[Any, Tensor]] = []
    hooks = [
        module.register_forward_pre_hook(lambda module, arguments: calls.append((module, arguments[0].clone())))
        for module in _with_own_share(block)
    ]
    with torch.no_grad():
        outputs: Tensor = block(inputs.clone())
    for hook in hooks:
        hook.remove()
    for module, given in calls:
        if problem := _problem(module, given, ways):
            raise UserError(f"{type(module).__name__}.share is wrong for {ways} workers: {problem}")
    return outputs


def _problem(module: Any, inputs: Tensor, ways: int) -> str:
    """Say how the parts differ from the whole module; empty if they do not."""
    parts = _parts(module, ways)
    inputs = inputs.requires_grad_(inputs.is_floating_point())
    whole, outputs = module(inputs.clone()), [part(inputs.clone()) for part in parts]
    for place, output in enumerate(outputs):
        if output.shape != whole.shape:
            return f"part {place} returns the shape {list(output.shape)}, and the whole module {list(whole.shape)}"
    if _differs(module(inputs.clone()), whole):
        return ""  # it draws random numbers even in evaluations, so nothing can be compared
    total = torch.stack(outputs).sum(0)
    if _differs(total, whole):
        return "the outputs of its parts do not add up to the module's output. Does more than one part add the bias?"
    direction = torch.randn_like(whole)
    passed = [_backward(result, direction, inputs) for result in (total, whole)]
    if _differs(*passed):
        return "the gradients of its parts for their inputs do not add up to the module's gradient"
    _step([module, *parts], rate=0.1 * _norm(trainable(module)) / max(_norm(_gradients(module)), 1e-30))
    for place, (part, wanted) in enumerate(zip(parts, _parts(module, ways), strict=True)):
        for (name, found), right in zip(part.named_parameters(), wanted.parameters(), strict=True):
            if _differs(found, right):
                return (
                    f"after one step, '{name}' of part {place} differs from the module's. Give each weight unchanged "
                    "to one part, such as the last bias only to part 0"
                )
    return ""


def _parts(module: Any, ways: int) -> list[nn.Module]:
    with seeds.seeded(0):  # a part may have new weights that it never uses
        parts = [module.share(place, ways) for place in range(ways)]
    if not all(isinstance(part, nn.Module) for part in parts):
        raise UserError(f"{type(module).__name__}.share must return a module: does it lack its return?")
    return [copy_of(part).eval() for part in parts]  # they may be views of the module's weights


def _backward(outputs: Tensor, gradient: Tensor, inputs: Tensor) -> Tensor:
    """Compute all gradients, and return that of the inputs."""
    inputs.grad = None
    if outputs.requires_grad:
        outputs.backward(gradient)  # type: ignore[no-untyped-call]
    return torch.zeros_like(outputs) if inputs.grad is None else inputs.grad


def _gradients(module: nn.Module) -> list[Tensor]:
    return [parameter.grad for parameter in module.parameters() if parameter.grad is not None]


@torch.no_grad()
def _step(modules: Sequence[nn.Module], rate: float) -> None:
    for parameter in nn.ModuleList(modules).parameters():
        if parameter.grad is not None:
            parameter.add_(parameter.grad, alpha=-rate)


def _norm(tensors: Sequence[Tensor]) -> float:
    return float(sum(float(tensor.detach().norm()) ** 2 for tensor in tensors) ** 0.5)


def _differs(found: Tensor, right: Tensor) -> bool:
    tolerance = TOLERANCE if right.itemsize >= 4 else 30 * TOLERANCE
    return _norm([found.double() - right.double()]) > tolerance * _norm([right.double()]) + 1e-7
