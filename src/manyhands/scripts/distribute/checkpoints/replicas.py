"""The ranks of a worker have the same weights and optimizer. Their files hold each such tensor only once.

The other files have a reference in its place: the position of the rank that has saved it, and its number among that
file's ``"lent"`` tensors.
"""

from collections.abc import Callable, Sequence
from copy import copy
from typing import Any

import torch
from torch import Tensor

from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.steps.weights import crc_of
from manyhands.scripts.distribute.torch_private import tree_leaves

State = dict[str, Any]
REFERENCE = "saved by another rank"
SMALL = 1024
"""bytes below which a reference is not worth it"""


def summarize_replicas(state: State, grid: RankGrid) -> list[tuple[object, ...]]:
    """A checksum, the type and the shape of each tensor that other ranks of the worker may have too."""
    tensors = _candidates(state) if grid.ranks_per_worker > 1 else []
    return [(crc_of(tensor), tensor.dtype, *tensor.shape) for tensor in tensors]


def without_replicas(state: State, summaries: Sequence[list[tuple[object, ...]]], grid: RankGrid) -> State:
    """Divide the tensors that all ranks of the worker have at the same place. ``summaries``: of each rank."""
    if grid.ranks_per_worker == 1:
        return state
    lent: list[list[Tensor]] = [[] for _ in grid.row]
    sizes, references = [0] * len(lent), {}
    for tensor, *by_rank in zip(_candidates(state), *(summaries[rank] for rank in grid.row), strict=False):
        if len(set(by_rank)) == 1:
            position = sizes.index(min(sizes))
            references[id(tensor)] = {REFERENCE: (position, len(lent[position]))}
            lent[position].append(tensor)
            sizes[position] += tensor.nbytes
    return dict(_replaced(state, lambda value: references.get(id(value), value)), lent=lent[grid.position])


def with_replicas(state: State, state_at: Callable[[int], State]) -> State:
    """The inverse of `without_replicas`. ``state_at``: what the rank at a position has saved."""

    def resolve(value: Any) -> Any:
        if not (isinstance(value, dict) and REFERENCE in value):
            return value
        position, number = value[REFERENCE]
        return state_at(position)["lent"][number]

    return dict(_replaced(state, resolve)) if "lent" in state else state


def _candidates(state: State) -> list[Tensor]:
    """The tensors in those parts of a rank file in which all ranks have the same order."""
    (own,) = state["run"]["workers"].values()
    parts = [*(own[key] for key in ("weights", "buffers", "frozen", "optimizer")), state["objects"]]
    return list(filter(_is_worth_sharing, tree_leaves(parts)))


def _is_worth_sharing(value: object) -> bool:
    return type(value) is Tensor and value.layout == torch.strided and not value.is_quantized and value.nbytes >= SMALL


def _replaced(state: Any, replace: Callable[[Any], Any]) -> Any:
    """Unlike ``tree_map``, this keeps the attributes of dicts, such as the versions of a module's layers."""
    if (replacement := replace(state)) is not state:
        return replacement
    if not isinstance(state, dict | list):
        return state
    result: Any = copy(state)
    for key, value in state.items() if isinstance(state, dict) else enumerate(state):
        result[key] = _replaced(value, replace)
    return result
