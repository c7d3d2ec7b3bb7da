"""The time of coding a gradient on one core: encoding it, and decoding the mean of two workers' messages.

    python benchmarks/coding.py [--repeats 15]

The gradient has the tensors of four layers of GPT-2, with 28 million numbers. All ways take turns, and nothing is sent.
"""

import argparse
import time
from collections.abc import Callable
from math import prod
from statistics import median
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from manyhands.updates import eden_codes
from manyhands.updates.compression import Coder
from manyhands.updates.quantisation import E3M0

SHAPES = 4 * ((2304, 768), (2304,), (768, 768), (768,), (3072, 768), (3072,), (768, 3072), (768,))
SIZE = sum(map(prod, SHAPES))
Coding = Callable[[], object]
"""overwrites the gradient, as a hook of DDP does"""


def eden(gradient: Tensor, bits: int) -> Coding:
    layout = eden_codes.layout_of(SHAPES, bits)
    messages = gradient.new_empty(2, layout.message_bytes, dtype=torch.uint8)
    eden_codes.encode(gradient, layout, 1, messages[1])

    def code() -> None:
        eden_codes.encode(gradient, layout, 0, messages[0])
        eden_codes.decode_mean(messages, layout, gradient)

    return code


def e3m0(gradient: Tensor) -> Coding:
    """With its error feedback."""
    coder = Coder(E3M0(), SHAPES, {}, stream="update", seed=0, rank=0)
    kernels, other = E3M0().kernels(gradient), coder.encode(gradient)
    assert kernels, "the kernels are not compiled"

    def code() -> None:
        for place, mean in kernels.mean([coder.encode(gradient), other], SIZE):
            gradient[place] = mean

    return code


def powersgd(gradient: Tensor) -> Coding:
    """PyTorch's hook with rank 4 and its error feedback. Its work is the same for any number of workers."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    state = PowerSGDState(None, matrix_approximation_rank=4)
    state.iter = state.start_powerSGD_iter
    tensors = [piece.view(shape) for piece, shape in zip(gradient.split([*map(prod, SHAPES)]), SHAPES, strict=True)]
    bucket = SimpleNamespace(buffer=lambda: gradient, gradients=lambda: tensors, index=lambda: 0, is_last=lambda: True)
    return lambda: powerSGD_hook(state, bucket).wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=15)
    repeats = parser.parse_args().repeats
    torch.set_num_threads(1)
    original = torch.randn(SIZE)
    gradient = original.clone()
    ways = {"a copy": lambda: gradient.copy_(original)}
    ways |= {f"`eden:{bits}`": eden(gradient, bits) for bits in (1, 2, 4)}
    ways |= {"`e3m0`": e3m0(gradient), "PyTorch's PowerSGD hook, rank 4": powersgd(gradient)}
    milliseconds: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(1 + repeats):
        for name, code in ways.items():
            gradient.copy_(original)
            start = time.perf_counter()
            code()
            milliseconds[name].append(1e3 * (time.perf_counter() - start))

    print(f"| {torch.backends.cpu.get_cpu_capability()} | median (range) | copies |\n|---|---|---|")
    for name, (_, *times) in milliseconds.items():
        copies = median(times) / median(milliseconds["a copy"][1:])
        print(f"| {name} | {median(times):.0f} ms ({min(times):.0f} to {max(times):.0f}) | {copies:.1f} |")


if __name__ == "__main__":
    main()
