"""Compares a way to code messages on a device with PyTorch on the CPU, bit for bit."""

from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.learner.fallback import failure
from manyhands.updates.codes import eden_codes, signs
from manyhands.updates.codes.eden_layout import CodeLayout
from manyhands.updates.codes.sign_codes import ArrivedCodes, LeavingCode

CPU = torch.device("cpu")
TRIAL_SHAPES = ((1000,), (30, 50), (2, 600), (3,), (140, 3))
IN_PYTORCH = SimpleNamespace(
    encode=eden_codes.encode_in_pytorch,
    decode=eden_codes.decode_in_pytorch,
    exchange_progress=signs.exchange_in_pytorch,
)
"""a coder: it has the functions of the modules `eden` and `signs`, as `on_cpu` does"""


class Code(NamedTuple):
    """A kind of message. Triton compiles other kernels for each."""

    module: str
    bits: int

    def __str__(self) -> str:
        return "streaming-sgd" if self == SIGNS else f"{self.module}:{self.bits}"


SIGNS = Code("signs", 1)
CODES = (*(Code("eden", bits) for bits in eden_codes.LEVELS), SIGNS)


def import_kernels(code: Code) -> Any:
    """Return the module with Triton's kernels."""
    return import_module(f"{__package__}.{code.module}")


def compare_with_cpu(coder: Any, device: torch.device, code: Code, name: str) -> None:
    """Raise TrialFailed unless the coder with this name gives the CPU's bits."""
    trial = try_signs if code == SIGNS else partial(try_eden, eden_codes.layout_of(TRIAL_SHAPES, code.bits))
    if not trial(coder, device).equal(trial(IN_PYTORCH, CPU)):
        raise failure(f"{name} gives other bits on {device} than the CPU")


def try_eden(layout: CodeLayout, coder: Any, device: torch.device) -> Tensor:
    """Return the bytes of three workers' messages, and of their mean."""
    vectors = _awkward_vectors(layout.size).to(device)
    messages = vectors.new_empty(len(vectors), layout.message_bytes, dtype=torch.uint8)
    for worker, vector in enumerate(vectors):
        coder.encode(vector, layout, 2**31 - 1 - worker, messages[worker])
    coder.decode(messages, layout, vectors[0])
    return _bytes_of(messages, vectors)


def try_signs(coder: Any, device: torch.device) -> Tensor:
    """Return the bytes of the codes and the weights after three exchanges."""
    vectors = _awkward_vectors(5000).to(device)
    shared, other, own = vectors
    codes = vectors.new_empty(3, signs.code_bytes(len(own)), dtype=torch.uint8)
    coder.exchange_progress(other, shared, None, LeavingCode(codes[0], [], 1.0))
    coder.exchange_progress(own, shared, None, LeavingCode(codes[1], [], 1.0))
    arrived = ArrivedCodes(codes[1], [codes[0], codes[1]], [0.3, 0.7])
    coder.exchange_progress(own, shared, arrived, LeavingCode(codes[2], [codes[0]], 1.2))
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
