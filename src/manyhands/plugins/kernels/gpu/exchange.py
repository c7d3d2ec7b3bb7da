"""The `CodeKernels` of a GPU. Each kernel must first give the bits that PyTorch gives on the CPU."""

from collections.abc import Callable, Sequence
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from manyhands.learner.fallback import Unsupported, failure, fall_back, trying
from manyhands.updates import eden_codes, signs
from manyhands.updates.eden_codes import CodeLayout
from manyhands.updates.sign_codes import ArrivedCodes, LeavingCode

CPU = torch.device("cpu")
TRIAL_SHAPES = ((1000,), (30, 50), (2, 600), (3,), (20, 5))


def encode_eden(numbers: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> bool:
    with torch.cuda.device_of(numbers):  # type: ignore[no-untyped-call]  # Triton launches on the current GPU
        kernels = layout.size and eden_kernels(numbers.device, layout.bits)
        if kernels:
            kernels.encode(numbers, layout, seed, message)
    return bool(kernels)


def decode_eden(messages: Tensor, layout: CodeLayout, mean: Tensor) -> bool:
    with torch.cuda.device_of(mean):  # type: ignore[no-untyped-call]
        kernels = layout.size and eden_kernels(mean.device, layout.bits)
        if kernels:
            kernels.decode(messages, layout, mean)
    return bool(kernels)


def exchange_progress(
    own: Sequence[Tensor], shared: Tensor, arrived: ArrivedCodes | None, leaving: LeavingCode | None
) -> bool:
    (weights,) = own
    with torch.cuda.device_of(shared):  # type: ignore[no-untyped-call]
        kernels = weights.is_contiguous() and sign_kernels(shared.device)
        if kernels:
            kernels.exchange_progress(weights, shared, arrived, leaving)
            increment_version((weights, shared))
    return bool(kernels)


@cache
def eden_kernels(device: torch.device, bits: int) -> ModuleType | None:
    """The module `eden`, if it works on this device."""
    trial = partial(_try_eden, eden_codes.layout_of(TRIAL_SHAPES, bits))
    expected = trial(CPU, eden_codes.encode_in_pytorch, eden_codes.decode_in_pytorch)
    return _checked("eden", lambda kernels: trial(device, kernels.encode, kernels.decode), expected)


@cache
def sign_kernels(device: torch.device) -> ModuleType | None:
    """The module `signs`, if it works on this device."""
    expected = _try_signs(CPU, signs.exchange_in_pytorch)
    return _checked("signs", lambda kernels: _try_signs(device, kernels.exchange_progress), expected)


def _checked(name: str, trial: Callable[[ModuleType], Tensor], expected: Tensor) -> ModuleType | None:
    try:
        if not find_spec("triton"):
            raise Unsupported("Triton is not installed")
        with trying():
            kernels = import_module(f"{__package__}.{name}")
            if not trial(kernels).equal(expected):
                raise failure("the Triton kernels give other bits")
    except Unsupported as reason:
        fall_back("PyTorch compresses the messages", reason)
        return None
    return kernels


def _try_eden(
    layout: CodeLayout, device: torch.device, encode: Callable[..., None], decode: Callable[..., None]
) -> Tensor:
    vectors = _awkward_vectors(layout.size).to(device)
    messages = vectors.new_empty(len(vectors), layout.message_bytes, dtype=torch.uint8)
    for worker, vector in enumerate(vectors):
        encode(vector, layout, 2**31 - 1 - worker, messages[worker])
    decode(messages, layout, vectors[0])
    return _bytes_of(messages, vectors)


def _try_signs(device: torch.device, exchange: Callable[..., None]) -> Tensor:
    vectors = _awkward_vectors(5000).to(device)
    shared, other, own = vectors
    codes = vectors.new_empty(3, signs.code_bytes(len(own)), dtype=torch.uint8)
    exchange(other, shared, None, LeavingCode(codes[0], [], 1.0))
    exchange(own, shared, None, LeavingCode(codes[1], [], 1.0))
    arrived = ArrivedCodes(codes[1], [codes[0], codes[1]], [0.3, 0.7])
    exchange(own, shared, arrived, LeavingCode(codes[2], [codes[0]], 1.2))
    return _bytes_of(codes, vectors)


def _awkward_vectors(size: int) -> Tensor:
    """Three, with numbers of all magnitudes, stretches of both zeros, and overflows."""
    generator = torch.Generator().manual_seed(0)
    vectors = torch.randn(3, size, generator=generator, dtype=torch.float32, device=CPU)
    vectors *= torch.logspace(-20, 20, size, dtype=torch.float32, device=CPU)
    vectors[:, 100:400] = -0.0
    vectors[:, 1100:1420] = 0.0
    vectors[1, 1500:1600] = 0.0
    vectors[2, 700] = torch.inf
    vectors[2, 2000] = torch.nan
    return vectors


def _bytes_of(codes: Tensor, vectors: Tensor) -> Tensor:
    """Each device has its own bits for NaN."""
    numbers = vectors.cpu().nan_to_num(nan=1.0)
    return torch.cat([codes.cpu().flatten(), numbers.view(torch.uint8).flatten()])
