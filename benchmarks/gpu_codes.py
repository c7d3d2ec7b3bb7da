"""The checks of `gpu.py` for the Triton kernels: the bits of a large gradient's codes, and their time beside a copy."""

import time
from collections.abc import Callable
from functools import partial
from math import prod
from statistics import median

import torch
from torch import Tensor

from coding import SHAPES
from gpu_checks import Check, Failed, Found
from manyhands.updates.codes import eden_codes, signs
from manyhands.updates.codes.sign_codes import ArrivedCodes, LeavingCode
from manyhands.utils.pytorch.device import synchronize

REPEATS = 7
Coding = Callable[[Tensor], Tensor]
"""encodes with two vectors, decodes two workers' messages into them, and returns its message"""


def checks() -> dict[str, Check]:
    codings = {f"eden:{bits}": partial(code_gradient, bits) for bits in (1, 2, 4)} | {"signs": code_progress}
    return {f"codes: {name}": Check(partial(compare, coding)) for name, coding in codings.items()}


def code_gradient(bits: int, vectors: Tensor) -> Tensor:
    layout = eden_codes.layout_of(SHAPES, bits)
    message = vectors.new_empty(layout.message_bytes, dtype=torch.uint8)
    eden_codes.encode(vectors[0], layout, 0, message)
    eden_codes.decode_mean(torch.stack([message, message]), layout, vectors[1])
    return message


def code_progress(vectors: Tensor) -> Tensor:
    own, shared = vectors
    code = own.new_empty(signs.code_bytes(len(own)), dtype=torch.uint8)
    signs.exchange_progress([own], shared, None, LeavingCode(code, [], 1.0))
    signs.exchange_progress([own], shared, ArrivedCodes(code, [code, code], [0.5, 0.5]), None)
    return code


def compare(coding: Coding, device: str) -> Found:
    """If PyTorch takes the kernels' place, `gpu.py` shows its warning."""
    on_cpu = torch.randn(2, sum(map(prod, SHAPES)), generator=torch.Generator().manual_seed(0))
    vectors = on_cpu.to(device, copy=True)
    if not (coding(vectors).cpu().equal(coding(on_cpu)) and vectors.cpu().equal(on_cpu)):
        raise Failed("the device and the CPU give different bits")
    seconds = seconds_of(lambda: coding(vectors), vectors.device)
    copies = seconds / seconds_of(lambda: vectors[1].copy_(vectors[0]), vectors.device)
    return Found(
        f"the CPU's bits in {1e3 * seconds:.3g} ms, or {copies:.1f} copies", {"seconds": seconds, "copies": copies}
    )


def seconds_of(work: Callable[[], object], device: torch.device) -> float:
    times = []
    for _ in range(REPEATS):
        synchronize(device)
        start = time.perf_counter()
        work()
        synchronize(device)
        times.append(time.perf_counter() - start)
    return median(times)
