"""The bandwidth that two groups of accelerators need between them to compute for 80 % of the time.

    manyhands reproduce bandwidth-of-diloco

A dry run, so nothing is trained: a model with a billion parameters in bfloat16, whose steps take 0.1 s without
communication, on two workers. DiLoCo averages after every 100th step. Only sizes and times matter, so the model is a
stack of equal layers. We look for the lowest sufficient bandwidth by bisection. We measure the second of three
periods, because the first and the last do not send every fragment.

Compression takes no time here. To add a strategy, add its numbers to ``PAPER`` and ``SIMULATOR``, and its options to
``STRATEGIES``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import sqrt

import torch
from torch import Tensor, nn

from manyhands import Simulated, Specification, Task, lab
from manyhands.clusters.simulated.dry_run import ModelInfo, dry_run
from manyhands.clusters.simulated.hardware.profile import SIZES, BackendCosts, DeviceProfile
from manyhands.clusters.simulated.outline import Outline
from manyhands.optim.optimizers import SGD
from manyhands.strategies import parse_strategy
from manyhands.studies.reproduction import Published

NAME = "DiLoCo: bandwidth for computing 80 % of the time"
PAPER = {"data-parallel": 152.6, "DiLoCo": 6.2, "streaming": 5.2, "streaming, overlapped, 4 bits": 0.9}
SIMULATOR = dict(zip((f"{name} (simulator)" for name in PAPER), (175.5, 6.24, 5.28, 1.04), strict=True))
"""from the functions behind https://arthurdouillard.com/diloco/, with the settings below; its own table has no 80 %"""
PUBLISHED = Published(
    source="Douillard et al. 2025, Streaming DiLoCo with overlapping communication, table 4: 1 billion parameters, "
    "steps of 0.1 s",
    url="https://arxiv.org/abs/2501.18512",
    numbers=PAPER | SIMULATOR,
    unit="Gbit/s",
    takes="15 s",
    reason="The paper's numbers are coarse, because it tries bandwidths in steps of 21 %. Also, the simulator by its "
    "first author sends outer gradients during the backward pass, whereas we send them after the step.",
    note="The last four numbers come from the code of that simulator (https://arthurdouillard.com/diloco/), which "
    "misses 152.6 too. If it sends after the step, it gives 6.40, 6.40 and 1.21.",
)
STRATEGIES = {
    "data-parallel": "all-reduce",
    "DiLoCo": "diloco:period=100",
    "streaming": "streaming-diloco:period=100,fragments=8,overlap=0",
    "streaming, overlapped, 4 bits": "streaming-diloco:period=100,fragments=8,overlap=1,compression=e3m0",
}
LAYERS, WIDTH = 24, 6454
WORKERS, STEPS = 2, 100
STEP, SHARE = 0.1, 0.8
A100 = DeviceProfile.load("a100")
DEVICE = replace(
    A100,
    gpu=None,  # an ideal device on an ideal link
    backend=BackendCosts(),
    compression={name: {use: [0] * len(SIZES) for use in uses} for name, uses in A100.compression.items()},
    overhead_seconds=0,
    flops_per_second=6 * LAYERS * WIDTH**2 / STEP,  # two per weight in the forward pass, and twice that backwards
    memory_bytes_per_second=1e18,  # a step is only these two passes
)


class Billion(nn.Module):
    """A model with 24 · 6,454 · 6,455 parameters. In float32, because our workers overlap no other type."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.layers(inputs)
        return outputs


def measure(_: object) -> Mapping[str, Sequence[float]]:
    samples = torch.zeros(1, WIDTH).expand(WORKERS * STEPS, -1), torch.zeros(WORKERS * STEPS, dtype=torch.int64)
    task = Task(model=Billion, train=samples, test=samples, classes=tuple(map(str, range(WIDTH))))

    def outline(strategy: str) -> Outline:
        chosen = parse_strategy(strategy)
        run = Specification(strategy=chosen, workers=WORKERS, batch_size=1, epochs=3, optimizer=SGD())
        return replace(lab.outline(run, task), numbers=torch.bfloat16)  # as in the paper; a run sends float32

    model = ModelInfo.of(outline("all-reduce"))
    found = {name: [bandwidth(outline(strategy), model)] for name, strategy in STRATEGIES.items()}
    return found | {f"{name} (simulator)": value for name, value in found.items()}


def bandwidth(run: Outline, model: ModelInfo) -> float:
    """The lowest that suffices, in Gbit/s."""
    low, high = 0.01, 10_000.0
    while high / low > 1.001:
        middle = sqrt(low * high)
        cluster = Simulated(bandwidth=f"{middle}Gbit/s", latency="1us")
        tried = run.inform(replace(run, specification=replace(run.specification, cluster=cluster)))
        ends = {row.completed: row.seconds for row in dry_run(tried, DEVICE, model).rows}
        enough = SHARE * (ends[2] - ends[1]) <= STEP * STEPS
        low, high = (low, middle) if enough else (middle, high)
    return high
