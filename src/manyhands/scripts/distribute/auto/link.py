"""Measures the link between the workers with a short transfer, whatever the size of the model."""

import time
from functools import partial
from typing import NamedTuple

import torch

from manyhands.clusters.link_speed import REPETITIONS, time_transfer
from manyhands.clusters.processes.exchanges import add_up
from manyhands.scripts.distribute.worker_ranks import WorkerRanks
from manyhands.utils.pytorch.device import synchronize

FEWEST_NUMBERS, MOST_NUMBERS = 2**12, 2**22
SECONDS_PER_HOP, LONG_ENOUGH = 0.025, 0.2
"""of a transfer that shows the bandwidth. Each hop of a ring may wait for a processor, so more hosts need longer"""
ROUND_TRIPS = 6
"""the same, in times of an empty transfer, so that TCP has gained speed"""
QUICK_EXCHANGE, FAST_LINK = 0.01, 5e8
"""seconds, and bytes per second"""


class WorkersLink(NamedTuple):
    bandwidth: float
    """bytes per second of a worker, in each direction"""
    latency: float
    """seconds, one way"""
    exchange_seconds: float
    """of an all-reduce of the gradient"""

    @property
    def is_fast(self) -> bool:
        """Whether all-reduce is likely to be best, as far as that can be told without the time of a step."""
        return self.exchange_seconds <= QUICK_EXCHANGE or self.bandwidth >= FAST_LINK


def measure_link(ranks: WorkerRanks, device: torch.device, gradient_bytes: int) -> WorkersLink:
    """Time growing transfers until one is long enough. All ranks must call this, and get the same result."""
    grid = ranks.grid
    bytes_per_number = 4 * grid.ranks_per_worker
    most = min(MOST_NUMBERS, max(FEWEST_NUMBERS, gradient_bytes // bytes_per_number))
    empty = min(_time_sum(ranks, device, 1) for _ in range(REPETITIONS))
    hops = 2 * (grid.workers - 1)
    _, numbers_per_second = time_transfer(
        partial(_time_sum, ranks, device),
        empty,
        seconds=max(min(hops * SECONDS_PER_HOP, LONG_ENOUGH), ROUND_TRIPS * empty),
        smallest=min(most, FEWEST_NUMBERS * grid.workers // 2),  # a ring's messages must be far longer than headers
        largest=most,
    )
    per_byte = 1 / (numbers_per_second * bytes_per_number)
    return WorkersLink(hops / grid.workers / per_byte, empty / hops, empty + per_byte * gradient_bytes)


def _time_sum(ranks: WorkerRanks, device: torch.device, numbers: int) -> float:
    """The mean seconds of all ranks for an all-reduce. The numbers are random, because a tunnel may compress."""
    grid = ranks.grid
    values = torch.rand(numbers, dtype=torch.float32, generator=torch.Generator(), device="cpu").to(device)
    began = time.perf_counter_ns()
    ranks.add_up(values, grid.column)
    synchronize(device)
    total = torch.tensor([time.perf_counter_ns() - began], dtype=torch.int64, device="cpu")
    for group in (grid.column, grid.row):
        if len(group) > 1:
            add_up(total, ranks.links.groups[group])
    return int(total) / grid.world / 1e9
