"""The compiled code for exchanges. It gives the same bits as PyTorch, so no run has to choose."""

from collections.abc import Sequence
from functools import cache
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Protocol

from manyhands.updates.compression import Compression, CompressionKernels

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.updates.codes.eden_layout import CodeLayout
    from manyhands.updates.codes.sign_codes import ArrivedCodes, LeavingCode

PROVIDER = "manyhands.kernels.exchange"
"""the module that has the functions of `ExchangeKernels`"""
GPU_PROVIDER = "manyhands.kernels.gpu.exchange"
"""the one that has those of `CodeKernels`"""


class CodeKernels(Protocol):
    """What both CPUs and GPUs have kernels for. Each function returns False if PyTorch must do the work."""

    def exchange_progress(
        self, own: Sequence["Tensor"], shared: "Tensor", arrived: "ArrivedCodes | None", leaving: "LeavingCode | None"
    ) -> bool:
        """See `manyhands.updates.codes.signs`."""

    def encode_eden(self, numbers: "Tensor", layout: "CodeLayout", seed: int, message: "Tensor") -> bool:
        """See `manyhands.updates.codes.eden_codes`."""

    def decode_eden(self, messages: "Tensor", layout: "CodeLayout", mean: "Tensor") -> bool:
        """See `manyhands.updates.codes.eden_codes`."""


class ExchangeKernels(CodeKernels, Protocol):
    def kernels_of(self, compression: Compression) -> CompressionKernels | None:
        """The kernels for a built-in compression, if this machine has some."""

    def nesterov_step(
        self, weights: "Tensor", gradient: "Tensor", velocity: "Tensor", lr: float, momentum: float
    ) -> bool:
        """Take a step with Nesterov momentum; False if PyTorch must do it."""

    def has_kernels(self) -> bool:
        """Whether this machine has the compiled code."""


@cache
def compiled() -> ExchangeKernels:
    """Load the kernels."""
    kernels: ExchangeKernels = resolve_name(PROVIDER)
    return kernels


def code_kernels(like: "Tensor") -> CodeKernels | None:
    """Return those for a tensor's device; None if PyTorch needs no check there, and nothing is faster."""
    if not (like.is_cpu or like.is_meta):
        on_gpu: CodeKernels = resolve_name(GPU_PROVIDER)
        return on_gpu
    return compiled() if is_plain(like) else None


def is_plain(tensor: "Tensor") -> bool:
    """Whether compiled code can find the numbers of a tensor by its address."""
    import torch

    return type(tensor) is torch.Tensor and tensor.is_cpu and tensor.is_contiguous()
