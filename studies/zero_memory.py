"""The memory that a large model needs on each of 64 workers, and what ZeRO saves.

    manyhands reproduce zero-memory

A dry run of one step of a GPT with 7.45 billion parameters, AdamW and mixed precision; the paper has 7.5 billion. As in
the paper, activations do not count. `manyhands layouts` compares more ways to divide the same model.
"""

from collections.abc import Mapping, Sequence

from manyhands import Simulated, Specification
from manyhands.optim.optimizers import AdamW
from manyhands.strategies import parse_strategy
from manyhands.studies.reproduction import Published
from manyhands.training.mesh import Mesh

NAME = "ZeRO: memory of each worker"
PUBLISHED = Published(
    source="Rajbhandari et al. 2020, ZeRO: Memory Optimizations Toward Training Trillion Parameter Models, figure 1",
    url="https://arxiv.org/abs/1910.02054",
    numbers={"no sharding": 120, "stage 1": 31.4, "stage 2": 16.6, "stage 3": 1.9},
    unit="GB",
    takes="5 s",
    note="The paper counts what stays in memory. We also count what a worker has for a moment: the gradients and the "
    "gathered weights of a block, 0.27 GB each, and its own share of the new weights, 0.23 GB.",
)
STRATEGIES = ("all-reduce", "zero:stage=1", "zero:stage=2", "zero:stage=3")
WORKERS = 64


def measure(_: object) -> Mapping[str, Sequence[float]]:
    from manyhands.predict.layouts import LayoutPredictor
    from manyhands.tasks.registry import outline_task

    task = "shakespeare/gpt:layers=37,width=4096,heads=32"
    run = Specification(task=task, workers=WORKERS, batch_size=1, optimizer=AdamW(), cluster=Simulated(profile="a100"))
    predictor = LayoutPredictor(outline_task(task), run, memory=200e9)

    def needs(strategy: str) -> float:
        cost = predictor.predict(parse_strategy(strategy), Mesh(WORKERS))
        return (cost.needs - cost.memory["activations"]) / 1e9

    return {name: [needs(strategy)] for name, strategy in zip(PUBLISHED.numbers, STRATEGIES, strict=True)}
