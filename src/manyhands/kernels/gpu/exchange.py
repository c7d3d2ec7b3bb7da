"""The `CodeKernels` of a GPU: Triton's, or else PyTorch on the device, or else the CPU.

Each of the first two must give the CPU's bits in a trial. So ranks that choose differently still understand each other.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from manyhands.kernels.gpu import child, on_cpu
from manyhands.kernels.gpu.trials import CPU, IN_PYTORCH, SIGNS, Code, compare_with_cpu, import_kernels
from manyhands.learner.safety_net import DEVICE_CODING, TRITON
from manyhands.updates.codes.eden_layout import CodeLayout
from manyhands.updates.codes.sign_codes import ArrivedCodes, LeavingCode
from manyhands.utils.machine.plain import wants_plain
from manyhands.utils.terminal import terminal

__all__ = ["CPU", "decode_eden", "eden_kernels", "encode_eden", "examine", "exchange_progress", "sign_kernels"]

Say = Callable[[str], object]
_choosing = threading.Lock()


def encode_eden(numbers: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> bool:
    if layout.size:
        with _coder_for(Code("eden", layout.bits), numbers) as coder:
            coder.encode(numbers, layout, seed, message)
    return bool(layout.size)


def decode_eden(messages: Tensor, layout: CodeLayout, mean: Tensor) -> bool:
    if layout.size:
        with _coder_for(Code("eden", layout.bits), mean) as coder:
            coder.decode(messages, layout, mean)
    return True


def exchange_progress(
    own: Sequence[Tensor], shared: Tensor, arrived: ArrivedCodes | None, leaving: LeavingCode | None
) -> bool:
    (weights,) = own
    with _coder_for(SIGNS, shared, weights) as coder:
        coder.exchange_progress(weights, shared, arrived, leaving)
    increment_version((weights, shared))
    return True


@contextmanager
def _coder_for(code: Code, *vectors: Tensor) -> Iterator[Any]:
    """Yield the fastest module that is right on the device of these vectors."""
    device = vectors[0].device
    if wants_plain():
        yield on_cpu
        return
    if all(type(vector) is Tensor and vector.is_cuda and vector.is_contiguous() for vector in vectors):
        with torch.cuda.device(device):  # Triton launches on the current GPU
            with _choosing:
                kernels = _triton_kernels(device, code)
            if kernels:
                yield kernels
                return
    with _choosing:
        is_right = _is_pytorch_right(device, code)
    yield IN_PYTORCH if is_right else on_cpu


def eden_kernels(device: torch.device, bits: int) -> Any:
    """Return the module `eden` if it works on this device, and otherwise None."""
    return _triton_kernels(device, Code("eden", bits))


def sign_kernels(device: torch.device) -> Any:
    """Return the module `signs` if it works on this device, and otherwise None."""
    return _triton_kernels(device, SIGNS)


@cache
def _triton_kernels(device: torch.device, code: Code) -> Any:
    if wants_plain() or not TRITON.passes(partial(_try_triton, device, code), say=_say_once):
        return None
    return import_kernels(code)


@cache
def _is_pytorch_right(device: torch.device, code: Code) -> bool:
    return DEVICE_CODING.passes(partial(_try_pytorch, device, code), say=_say_once)


@cache
def _say_once(line: str) -> None:
    """Several codes may fail for one reason."""
    terminal.warn([line], always=True)


def forget_trials() -> None:
    """Let the next message try the devices again."""
    for remembering in (_triton_kernels, _is_pytorch_right, _say_once):
        remembering.cache_clear()


def examine(device: torch.device, code: Code, say: Say) -> str:
    """Repeat the trials whatever is remembered, and return what would code the messages."""
    name, tries_triton = "the CPU", device.type == "cuda"
    if wants_plain():
        return name
    with torch.cuda.device(device) if tries_triton else nullcontext():
        has_triton = tries_triton and TRITON.passes(partial(_try_triton, device, code, is_fresh=True), say=say)
    if DEVICE_CODING.passes(partial(_try_pytorch, device, code), say=say):
        name = "PyTorch"
    return "Triton" if has_triton else name


def _try_triton(device: torch.device, code: Code, *, is_fresh: bool = False) -> None:
    child.check_survival(device, code, is_fresh=is_fresh)
    with child.naming_missing_tools():
        compare_with_cpu(import_kernels(code), device, code, "Triton")


def _try_pytorch(device: torch.device, code: Code) -> None:
    compare_with_cpu(IN_PYTORCH, device, code, f"PyTorch {torch.__version__}")
