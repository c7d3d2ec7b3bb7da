"""How much memory a training step needs besides the weights: what a forward pass keeps for the backward pass."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands import seeds
from manyhands.tasks.sources import Samples
from manyhands.training.precision import Precision
from manyhands.training.specimen import EXAMPLES, Specimen
from manyhands.training.trial import device_of, skeleton

if TYPE_CHECKING:
    from manyhands.tasks.task import Task


def activation_bytes(task: "Task", samples: int, precision: Precision) -> int:
    """The bytes that a forward pass of a task's model keeps for the backward pass of this many samples."""

    specimen = Specimen.of(task, samples if isinstance(task.train, Samples) else EXAMPLES)
    *inputs, targets = specimen.batch

    def measure(module: nn.Module) -> int:
        device = device_of(module)
        with seeds.seeded(0), precision.autocast(device), counting(module.train()) as found:
            specimen.wrap(module)(*(precision.layout(tensor).to(device) for tensor in inputs))
        return sum(found.values()) * samples // len(targets)

    try:
        return measure(skeleton(task.model))
    except RuntimeError:  # some models look at values of their inputs, which a model without weights cannot do
        with seeds.seeded(0):
            return measure(task.model())


@contextmanager
def counting(module: nn.Module) -> Iterator[dict[int, int]]:
    """Count the bytes that a module's forward pass keeps for the backward pass, by storage, without its weights."""
    own = {
        tensor.untyped_storage()._cdata for tensor in (*module.parameters(), *module.buffers()) if not tensor.is_sparse
    }
    found: dict[int, int] = {}

    def keep(tensor: Tensor) -> Tensor:
        storage = (tensor._values() if tensor.is_sparse else tensor).untyped_storage()
        if storage._cdata not in own:
            found[storage._cdata] = storage.nbytes()
        return tensor.detach()

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor), _FusedAttention():
        yield found


class _FusedAttention(TorchFunctionMode):
    """Lets attention keep as little on the device "meta" as with the kernels that compute it elsewhere.

    There, torch takes it apart and would keep a number for each pair of positions.
    """

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        options = options or {}
        if function is F.scaled_dot_product_attention and (fused := _fused(*arguments, **options)) is not None:
            return fused
        return function(*arguments, **options)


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
