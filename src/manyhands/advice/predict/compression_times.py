"""Measures how long each compression takes, for the profile of a device."""

import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from math import ceil, isqrt
from typing import get_args

import torch
from torch import Tensor

from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.clusters.simulated.hardware.profile import SIZES
from manyhands.updates.chunks import chunks
from manyhands.updates.compression import COMPRESSIONS, ChunkedCompression, Coder, Compression, UseKind
from manyhands.updates.exchange import ChunkedMean, SoleCarrier, Update, done
from manyhands.utils.machine.cores import processor_seconds

Times = dict[str, dict[str, list[float]]]
"""seconds by the compression's name and the kind of use, for each length in `SIZES`"""

PAUSE = 0.002
"""seconds before a use, because caches are cold after a node has computed a gradient or waited for messages"""


def time_compressions(place: ProcessRank | None, repeats: int) -> Times:
    """The processor seconds of each use of each compression with its usual options; the shortest of the repeats.

    Long vectors get only a seventh of the repeats. Each of the two processes takes every second compression.
    """
    names = [name for name in COMPRESSIONS if name != "none"]
    names = names[place.rank :: 2] if place else names
    return {name: _time(COMPRESSIONS.parse(f"{name}:{COMPRESSIONS[name].usual}"), repeats) for name in names}


def _time(compression: Compression, repeats: int) -> dict[str, list[float]]:
    columns = [_uses(compression, size) for size in SIZES]
    counts = [max(ceil(repeats / 7), min(repeats, SIZES[-2] // size)) for size in SIZES]
    return {
        kind: [
            _shortest(uses[kind], count, pause=0.0 if kind == "add" else PAUSE)  # messages are added one after another
            for uses, count in zip(columns, counts, strict=True)
        ]
        for kind in get_args(UseKind)
    }


def _uses(compression: Compression, size: int) -> dict[UseKind, Callable[[], object]]:
    """Each use, for a vector that has four square matrices and a rest."""
    side = isqrt(size // 4)
    shapes = (*((side, side),) * 4, (size - 4 * side**2,))
    state: dict[str, Tensor] = {}
    coder = partial(Coder, compression, shapes, state, stream="update", seed=0, rank=0)  # a node makes one for each use
    vector = torch.randn(size, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu")
    payload, total = coder().encode(vector), torch.zeros(size, dtype=torch.float32, device="cpu")

    async def mean() -> None:
        if coder().works_in_chunks:
            async for _ in ChunkedMean(Update(vector), coder(), SoleCarrier(), 0, Counter()).pieces():
                pass
        else:
            await coder().mean(vector, done, lambda message, combine: done(combine([message])))

    def add() -> None:
        if isinstance(compression, ChunkedCompression) and (kernels := compression.kernels(payload)):
            for _ in kernels.mean([payload], size):
                pass
        elif coder().works_in_chunks:
            reader = coder().reader(payload, size)
            for chunk in chunks(size, total):
                reader.add(total[chunk], chunk)
        else:
            compression.add(total, payload, coder().stream)

    return {
        "encode": lambda: coder().encode(vector, feedback=False),
        "compress": lambda: coder().encode(vector),
        "decompress": lambda: coder().decode(payload),
        "mean": lambda: next(mean().__await__(), None),
        "add": add,
    }


def _shortest(use: Callable[[], object], repeats: int, pause: float) -> float:
    seconds = []
    for _ in range(repeats):
        time.sleep(pause)
        start = processor_seconds()
        use()
        seconds.append(processor_seconds() - start)
    return float(f"{min(seconds):.3g}")
