"""The time of coding a gradient on one core: encoding it, and decoding the mean of two workers' messages.

    python benchmarks/coding.py [--repeats 15] [--beside OTHER_CHECKOUT/src]

The gradient has the tensors of four layers of GPT-2, with 28 million numbers. All ways take turns, and nothing is sent.
The last three ways are for one of eight workers that average slices with one bit.
With --beside, the eden of another version takes turns too, in a process of its own. Compile its kernels first.
"""

import argparse
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from math import prod
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from manyhands.updates.codes import eden_codes
from manyhands.updates.codes.eden import Eden
from manyhands.updates.compiled import compiled
from manyhands.updates.compression import Coder
from manyhands.updates.quantisation import E3M0

SHAPES = 4 * ((2304, 768), (2304,), (768, 768), (768,), (3072, 768), (3072,), (768, 3072), (768,))
SIZE = sum(map(prod, SHAPES))
Coding = Callable[[], object]
"""overwrites the gradient, as a hook of DDP does"""


def copy(gradient: Tensor) -> Coding:
    return partial(gradient.copy_, original_gradient())


def eden(gradient: Tensor, bits: int) -> Coding:
    assert compiled().has_kernels(), f"the kernels of {eden_codes.__file__} are not compiled"
    layout = eden_codes.layout_of(SHAPES, bits)
    messages = gradient.new_empty(2, layout.message_bytes, dtype=torch.uint8)
    eden_codes.encode(gradient, layout, 1, messages[1])

    def code() -> None:
        eden_codes.encode(gradient, layout, 0, messages[0])
        eden_codes.decode_mean(messages, layout, gradient)

    return code


def owner(gradient: Tensor, work: str) -> Coding:
    """Its whole ``average``, only the ``decoding`` of the eight messages for its slice, or their ``reading``."""
    coder, calls = Eden(1).coder(SHAPES, workers=8), []
    for part in coder.whole:
        messages = coder._encode([part], gradient, step=0)[: part.bytes_there[0]].repeat(8, 1)
        answer, owned = messages.new_empty(part.bytes_back[0]), part._there.part_of(0)
        works = {
            "average": partial(part.average, 0, messages, 0, answer),
            "decoding": partial(owned.decode_mean, messages, gradient, gradient),
            "reading": messages.max,
        }
        calls.append(works[work])
    return lambda: [call() for call in calls]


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


WAYS = {"a copy": copy, "`e3m0`": e3m0, "PyTorch's PowerSGD hook, rank 4": powersgd}
EDEN_WAYS = {f"`eden:{bits}`": partial(eden, bits=bits) for bits in (1, 2, 4)}
OWNER_WAYS = {f"an owner's {work}": partial(owner, work=work) for work in ("average", "decoding", "reading")}


@cache
def original_gradient() -> Tensor:
    torch.set_num_threads(1)
    return torch.randn(SIZE)


@cache
def prepared(way: str) -> tuple[Tensor, Coding]:
    gradient = original_gradient().clone()
    return gradient, (WAYS | EDEN_WAYS | OWNER_WAYS)[way](gradient)


def milliseconds_of(way: str) -> float:
    gradient, code = prepared(way)
    gradient.copy_(original_gradient())
    start = time.perf_counter()
    code()
    return 1e3 * (time.perf_counter() - start)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=15)
    parser.add_argument("--beside", help="the folder that holds another version's package")
    options = parser.parse_args()
    ours: dict[str, list[float]] = {way: [] for way in WAYS | EDEN_WAYS | OWNER_WAYS}
    theirs: dict[str, list[float]] = {}
    if options.beside:
        if not Path(options.beside, "manyhands").is_dir():
            parser.error(f"{options.beside} has no folder manyhands")
        sys.path.insert(0, options.beside)  # a new process inherits this
        theirs = {way: [] for way in EDEN_WAYS}
    with ProcessPoolExecutor(1, get_context("spawn")) as other_version:
        for _ in range(1 + options.repeats):
            for way, times in ours.items():
                times.append(milliseconds_of(way))
                if way in theirs:
                    theirs[way].append(other_version.submit(milliseconds_of, way).result())

    print(f"| {torch.backends.cpu.get_cpu_capability()} | median (range) | copies | ÷ the other version |")
    print("|---|---|---|---|")
    for way, (_, *times) in ours.items():
        middle, beside = median(times), ""
        if way in theirs:
            other = median(theirs[way][1:])
            beside = f"{middle / other:.2f} (of {other:.0f} ms)"
        copies = middle / median(ours["a copy"][1:])
        print(f"| {way} | {middle:.1f} ms ({min(times):.1f} to {max(times):.1f}) | {copies:.1f} | {beside} |")


if __name__ == "__main__":
    main()
