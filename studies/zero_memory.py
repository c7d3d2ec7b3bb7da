"""The memory that a large model keeps on each of 64 workers, and what ZeRO saves.

    manyhands reproduce zero-memory

Dry runs of one step of a GPT with 7.5 billion parameters, AdamW and mixed precision. The paper counts the memory that
stays, without activations and without the buffers for the block that is being computed. Our ledger has the peak, which
includes these buffers. They are proportional to the size of a block. So we divide the same number of parameters into 16
and into 25 layers, and extend the line through the two peaks to blocks of no size.

`manyhands plan` compares more ways to divide such a model.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from manyhands import Specification
from manyhands.optim.optimizers import AdamW
from manyhands.strategies import parse_strategy
from manyhands.studies.reproduction import Published

NAME = "ZeRO: resident memory of each worker"
PUBLISHED = Published(
    source="Rajbhandari et al. 2020, ZeRO: Memory Optimizations Toward Training Trillion Parameter Models, figure 1",
    url="https://arxiv.org/abs/1910.02054",
    numbers={"no sharding": 120, "stage 1": 31.4, "stage 2": 16.6, "stage 3": 1.9},
    unit="GB",
    takes="5 s",
    note="As in the paper, this is the memory that stays. At the peak, a worker in stage 3 also has the weights and "
    "gradients of one block: 0.8 GB more with 25 layers. In stages 1 and 2, it keeps its own share of the weights "
    "beside the gathered ones, which takes 0.23 GB.",
)
STRATEGIES = ("all-reduce", "zero:stage=1", "zero:stage=2", "zero:stage=3")
WORKERS = 64
FEW, MANY = (16, 6250), (25, 5000)
"""layers and their width: 12 · layers · width² is 7.5 billion"""


def peaks(layers: int, width: int) -> list[float]:
    """For each strategy, the most that a worker holds apart from activations, in GB."""
    import torch

    from manyhands import lab
    from manyhands.clusters.simulated.dry_run import ModelInfo, dry_run
    from manyhands.tasks.registry import outline_task

    name = f"shakespeare/gpt:layers={layers},width={width},heads=50"
    run = Specification(task=name, workers=WORKERS, batch_size=1, samples=WORKERS, epochs=1, optimizer=AdamW())
    outline = replace(lab.outline(run, outline_task(name)), numbers=torch.bfloat16)
    model, found = ModelInfo.of(outline), []
    for strategy in map(parse_strategy, STRATEGIES):
        memory = dry_run(outline.divided_as(replace(run, strategy=strategy)), model=model).ledgers[0].memory
        found.append(sum(size for kind, size in memory.items() if kind != "activations") / 1e9)
    return found


def measure(_: object) -> Mapping[str, Sequence[float]]:
    few, many = FEW[0], MANY[0]
    return {  # peak = resident + buffers / layers
        name: [(many * with_many - few * with_few) / (many - few)]
        for name, with_few, with_many in zip(PUBLISHED.numbers, peaks(*FEW), peaks(*MANY), strict=True)
    }
