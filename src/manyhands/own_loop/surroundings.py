"""What a script has besides the model that it gives to `distribute`, and that would spoil the run without a sign.

Nothing leads from a model to its wrappers and copies, so the garbage collector finds them. That takes some hundredths
of a second, and a run does it only a few times.
"""

import gc
from collections.abc import Sequence
from contextlib import ExitStack
from typing import TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel

from manyhands.learner.state import checksum
from manyhands.own_loop.checks import LIBRARIES
from manyhands.own_loop.ddp import StandIn
from manyhands.utils.errors import UserError

T = TypeVar("T")


def refuse_ddp(parameters: Sequence[Tensor], hooks: ExitStack) -> None:
    """Until ``hooks`` closes, training through a DDP around these parameters raises UserError. An idle one may stay."""
    for wrapper in _instances(DistributedDataParallel):
        module = getattr(wrapper, "module", None)  # its construction may have failed
        if module is not None and not isinstance(module, StandIn) and set(parameters) & set(module.parameters()):
            hooks.enter_context(wrapper.register_forward_pre_hook(_refuse_training))


def _refuse_training(*_: object) -> None:
    if torch.is_grad_enabled():
        raise UserError(
            "the script still trains through DistributedDataParallel, which averages the gradients whatever the "
            f"strategy: call run.model(…) instead; {LIBRARIES}"
        )


def checksums_of_copies(model: nn.Module, trained: Sequence[nn.Module]) -> list[str]:
    """One for each other module of the model's class and shapes, such as a moving average, unless it is ``trained``."""
    gc.collect()  # or the models of earlier trainings would count
    model = getattr(model, "_orig_mod", model)
    shapes = [parameter.shape for parameter in model.parameters()]
    taken = {parameter for module in trained for parameter in module.parameters()}
    return sorted(
        str([checksum(parameter) for parameter in other.parameters()])
        for other in _instances(type(model))
        if hasattr(other, "_modules")
        if [parameter.shape for parameter in other.parameters()] == shapes and taken.isdisjoint(other.parameters())
    )


def has_active_scaler() -> bool:
    """Whether a GradScaler has scaled a loss."""
    return any(getattr(scaler, "_scale", None) is not None for scaler in _instances(GradScaler))


def own_collectives() -> int:
    """The number of collective operations in the script's default group so far; 0 if its backend does not count."""
    try:
        return int(dist.distributed_c10d._get_default_group()._get_sequence_number_for_group())  # type: ignore[attr-defined]
    except (AttributeError, RuntimeError, ValueError):
        return 0


def _instances(kind: type[T]) -> list[T]:
    """The objects of this class or a subclass."""
    kinds = [kind]
    for known in kinds:
        kinds.extend(known.__subclasses__())
    return [found for found in gc.get_referrers(*kinds) if type(found) in kinds]
