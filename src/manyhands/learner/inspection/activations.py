"""Counts the activations that a forward pass saves for the backward pass."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode


def storage_of(tensor: Tensor) -> int:
    """A number that a tensor has in common with its views. Once they are freed, another tensor may get it."""
    return tensor.untyped_storage()._cdata if tensor.layout == torch.strided else id(tensor)


@contextmanager
def saved_activations(module: nn.Module, attention: "FusedAttention | None" = None) -> Iterator[list[tuple[int, int]]]:
    """A list that collects the storage and the bytes of each tensor that is saved, except the module's weights."""
    own = set(map(storage_of, (*module.parameters(), *module.buffers())))
    found: list[tuple[int, int]] = []

    def save(tensor: Tensor) -> Tensor:
        storage = (tensor._values() if tensor.is_sparse else tensor).untyped_storage()
        if storage._cdata not in own:
            found.append((storage._cdata, storage.nbytes()))
        return tensor.detach()

    with torch.autograd.graph.saved_tensors_hooks(save, lambda tensor: tensor), attention or FusedAttention():
        yield found


def total_bytes(saved: list[tuple[int, int]]) -> int:
    """The bytes of the activations that `saved_activations` has listed; each storage counts once."""
    return sum(dict(saved).values())


class FusedAttention(TorchFunctionMode):
    """Lets attention save as little on the device "meta" as with the kernels that compute it elsewhere.

    There, torch takes it apart and would save a number for each pair of positions. A processor does so for attention
    with dropout, but a GPU does not. So ``as_on_gpu`` leaves the dropout out.
    """

    def __init__(self, *, as_on_gpu: bool = False) -> None:
        super().__init__()
        self._as_on_gpu, self.has_dropout = as_on_gpu, False

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        if function is not F.scaled_dot_product_attention:
            return function(*arguments, **(options or {}))
        named = dict(zip(_OF_ATTENTION, arguments, strict=False)) | (options or {})
        if self._as_on_gpu:
            named["dropout_p"] = 0.0
        self.has_dropout |= bool(named.get("dropout_p"))
        return function(**named) if (fused := _fused(**named)) is None else fused


_OF_ATTENTION = ("query", "key", "value", "attn_mask", "dropout_p", "is_causal")


def _fused(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    **_: Any,
) -> Tensor | None:
    """The result of attention without values; None if a processor would take it apart too."""
    learns_mask = attn_mask is not None and attn_mask.requires_grad
    if not query.is_meta or query.dim() != 4 or query.shape[-1] != value.shape[-1] or dropout_p or learns_mask:
        return None
    result: Tensor = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(query, key, value, 0.0, is_causal)[0]
    return result
