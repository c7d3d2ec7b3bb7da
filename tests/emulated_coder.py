"""Codes the messages of ``eden`` in one step, as Triton does on a real GPU.

PyTorch needs hundreds of operations for a message, and the emulated GPU is slow at each. Tests of what happens to the
messages can use this coder instead. It passes the same trial, and the streams see what it reads and writes.
"""

from collections.abc import Callable
from types import SimpleNamespace

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes

from emulated_gpu import OnGPU
from manyhands.kernels.gpu import exchange, on_cpu
from manyhands.updates.codes.eden_layout import CodeLayout


def use_one_kernel() -> None:
    """For good, in a process that has its own GPU."""
    exchange.IN_PYTORCH = SimpleNamespace(**vars(exchange.IN_PYTORCH) | {"encode": _encode, "decode": _decode})


def _encode(numbers: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> None:
    message.copy_(_launch(lambda given, out: on_cpu.encode(given, layout, seed, out), numbers, like=message))


def _decode(messages: Tensor, layout: CodeLayout, mean: Tensor) -> None:
    numbers = _launch(lambda given, out: on_cpu.decode(given, layout, out), messages, like=mean)
    for tensor in layout.tensors:
        mean[tensor.numbers].copy_(numbers[tensor.numbers])


def _launch(kernel: Callable[[Tensor, Tensor], None], given: Tensor, *, like: Tensor) -> OnGPU:
    """The current stream reads what is given, and the processor computes unseen."""
    given, out = given.clone(), torch.empty_like(like)
    with torch._C.DisableTorchFunction(), _disable_current_modes():
        kernel(given.host, out.host)
    return out
