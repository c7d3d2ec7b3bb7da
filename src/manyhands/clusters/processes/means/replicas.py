"""What the comparisons of the ranks' weights share: by how much replicas may differ, and how optimizers do."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TypeGuard

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

MOST_ROUNDING = 0.02
"""the share by which ranks with different devices may differ. Muon, for one, computes in bfloat16"""
EMBEDDINGS = nn.Embedding, nn.EmbeddingBag


def is_plain(value: object) -> TypeGuard[Tensor]:
    """Whether it is a dense tensor of floating-point numbers, all of which are at this rank."""
    if not isinstance(value, Tensor) or type(value) not in (Tensor, nn.Parameter):
        return False
    return value.layout == torch.strided and value.is_floating_point() and not value.is_meta


def arithmetic_of(device: torch.device) -> str:
    """Return a text that is equal at ranks that round alike."""
    if device.type == "cuda":
        return f"{torch.cuda.get_device_name(device)} {torch.__version__}"
    return f"{torch.backends.cpu.get_cpu_capability()} {torch.get_num_threads()} {torch.__version__}"


def rounding_of(parameters: Iterable[Tensor], steps: int) -> float:
    """Allow each step to round differently in the last bit of float32, and one such bit of a shorter type."""
    last_bit = max(torch.finfo(parameter.dtype).eps for parameter in parameters)
    return min(MOST_ROUNDING, last_bit + torch.finfo(torch.float32).eps * (64 + steps))


def renormalised_in(layers: Iterable[object]) -> set[Tensor]:
    """Return the tables with ``max_norm``. Each rank shortens the rows that it reads, so they differ under DDP too."""
    return {layer.weight for layer in layers if isinstance(layer, EMBEDDINGS) and layer.max_norm is not None}


def steps_of(optimizer: Optimizer) -> int:
    """Return the most steps that an optimizer has counted for any parameter, as Adam does; 0 if it counts none."""
    counts = [state.get("step") for state in optimizer.state.values() if isinstance(state, Mapping)]
    numbers = [count for count in counts if isinstance(count, int) or (isinstance(count, Tensor) and not count.dim())]
    return max(map(int, numbers), default=0)


def settings_of(optimizers: Sequence[Optimizer]) -> dict[str, str]:
    """Return the plain hyperparameters of all groups. A key reads like "`lr` of Adam"."""
    settings = {}
    for optimizer in optimizers:
        for number, group in enumerate(optimizer.param_groups):
            owner = type(optimizer).__name__
            if len(optimizer.param_groups) > 1:
                owner += f"'s group {number}"
            for name in getattr(optimizer, "defaults", group):
                value = group.get(name)
                if isinstance(value, Tensor) and value.numel() == 1:
                    value = value.item()
                numbers = value if isinstance(value, tuple) else (value,)
                if all(isinstance(one, int | float) for one in numbers):
                    settings[f"`{name}` of {owner}"] = str(value)
    return settings


def differing_setting(by_rank: Mapping[int, Mapping[str, str]]) -> str:
    """Name a setting that differs between two ranks; empty if none does."""
    (first_rank, first), (rank, other) = by_rank.items()
    for name, value in first.items():
        if other.get(name, value) != value:
            return f"{name} is {value} at rank {first_rank}, but {other[name]} at rank {rank}"
    return ""
