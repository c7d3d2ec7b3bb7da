"""What the kernels share.

One warp works on one block, so it never waits for another. With several blocks in a program, Triton lets each thread
compute whole blocks, and needs minutes to compile that. No kernel is specialised for sizes or aligned addresses, so
the code that has passed the trial is the code that runs.
"""

import triton
import triton.language as tl

OPTIONS = {"num_warps": 1, "enable_fp_fusion": False}
"""of each launch. A fused multiply-add would round differently from PyTorch and from the CPU"""


@triton.jit
def own_block() -> tl.tensor:
    return tl.program_id(0).to(tl.int64)


@triton.jit
def sum_by_halves(numbers: tl.tensor) -> tl.tensor:
    """Of 128 numbers."""
    for halving in tl.static_range(6):
        numbers = tl.sum(tl.reshape(numbers, [2, 64 >> halving]), 0)
    return tl.sum(numbers)


@triton.jit
def flipped(numbers: tl.tensor, bits: tl.tensor) -> tl.tensor:
    """With the other sign where the lowest bit is set. Triton's minus would not turn 0.0 into -0.0."""
    return (numbers.to(tl.int32, bitcast=True) ^ bits << 31).to(tl.float32, bitcast=True)


@triton.jit
def load_byte(address: tl.tensor) -> tl.tensor:
    return tl.load(address).to(tl.int32)


@triton.jit
def load_scale(address: tl.tensor) -> tl.tensor:
    """Two bytes, which need not be aligned."""
    return load_byte(address) | load_byte(address + 1) << 8


@triton.jit
def store_scale(address: tl.tensor, scale: tl.tensor) -> None:
    tl.store(address, (scale & 255).to(tl.uint8))
    tl.store(address + 1, (scale >> 8).to(tl.uint8))
