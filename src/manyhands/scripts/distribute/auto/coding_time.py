"""Times eden on the script's device. Without its kernels, it is many times slower."""

import time
from functools import cache

import torch

from manyhands.updates.chunks import chunks
from manyhands.updates.codes import eden_codes
from manyhands.utils.pytorch.device import synchronize

WIDTH = 512
REPETITIONS = 3
"""The first one may compile a kernel."""
PER_STEP = 1e-3
"""seconds for the calls around the kernels"""


@cache
def eden_seconds(weights: int, workers: int, device: torch.device) -> float:
    """The time to encode a gradient and to decode those of all workers, from that of one chunk."""
    like = torch.empty(0, dtype=torch.float32, device=device)
    rows = -(-chunks(weights, like)[0].stop // WIDTH)  # a vector would have no scales
    numbers, layout = like.new_ones(rows * WIDTH), eden_codes.layout_of(((rows, WIDTH),), bits=2)
    message = like.new_empty(layout.message_bytes, dtype=torch.uint8)

    def seconds() -> float:
        synchronize(device)
        began = time.perf_counter()
        eden_codes.encode(numbers, layout, 0, message)
        eden_codes.decode_mean(message[None], layout, numbers)
        synchronize(device)
        return time.perf_counter() - began

    return PER_STEP + min(seconds() for _ in range(REPETITIONS)) * (1 + workers) / 2 * weights / len(numbers)
