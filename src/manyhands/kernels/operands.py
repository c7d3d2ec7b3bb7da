"""Which of PyTorch's calls and tensors a layer kernel can take, and what it leaves to autograd."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

Function = Callable[..., Any]


class KernelFunction(torch.autograd.Function):
    """A layer for calls that are `is_eager`. It skips the Python with which ``apply`` prepares for vmap."""

    apply = vars(torch._C._FunctionBase)["apply"]


def is_eager() -> bool:
    """Whether functions compute just what they say: not under autocast, vmap, torch.compile or checkpointing."""
    transformed = torch.compiler.is_compiling() or torch._C._are_functorch_transforms_active()
    recomputed = torch._C._autograd._top_saved_tensors_default_hooks(False)  # later, outside the mode
    return not (transformed or recomputed or torch.is_autocast_enabled("cpu"))


def is_plain(x: Any) -> bool:
    """Whether it is float32 numbers in the processor's memory. The kernels get only its address."""
    is_real = type(x) in (Tensor, nn.Parameter) and x.dtype == torch.float32
    is_dense = is_real and x.is_cpu and x.layout == torch.strided and not x.is_nested
    return bool(is_dense and x.numel() and holds_its_values(x))


def holds_its_values(x: Tensor) -> bool:
    """Whether its memory has its values. A tensor may have none, like the gradient of ``sgn``, or their negatives."""
    return torch._C._has_storage(x) and not (x._is_zerotensor() or x.is_neg())


def takes_sums(weight: Tensor) -> bool:
    """Whether the running backward pass would do nothing with a weight's gradient but add it to ``.grad``."""
    if not torch.autograd._is_checkpoint_valid():  # type: ignore[no-untyped-call]
        return False  # it is that of autograd.grad, or only for some inputs
    has_hooks = weight._backward_hooks or weight._post_accumulate_grad_hooks
    return weight.is_leaf and not has_hooks and weight.grad is not None and weight.grad.is_contiguous()


def differentiable_gradients(y: Tensor, inputs: Sequence[Tensor | None], dy: Tensor) -> list[Tensor | None]:
    """PyTorch's gradient for each input that needs one. The kernels have no second derivatives."""
    wanted = [one for one in inputs if one is not None and one.requires_grad]
    found = iter(torch.autograd.grad(y, wanted, dy, create_graph=True))
    return [next(found) if one is not None and one.requires_grad else None for one in inputs]
