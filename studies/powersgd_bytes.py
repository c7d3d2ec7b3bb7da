"""How many bytes PowerSGD sends: ResNet-18 on CIFAR-10, 16 workers with batches of 128.

    manyhands reproduce powersgd-bytes

A dry run of one epoch of 24 steps, so nothing is trained. The paper counts what a worker contributes to a sum. So does
the star, in which every worker but the first sends just that; a ring moves 2 (N - 1) / N times as much. Norms and
biases are not compressed.
"""

from collections.abc import Mapping, Sequence

from manyhands.studies.reproduction import Published

NAME = "PowerSGD: bytes per epoch"
PUBLISHED = Published(
    source="Vogels et al. 2019, PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization, "
    "with the sizes of appendix F",
    url="https://arxiv.org/abs/1905.13727",
    numbers={"uncompressed": 1023, "rank 1": 4.2, "rank 2": 7.5, "rank 4": 14.2},
    unit="MiB",
    takes="3 s",
    note="The paper prints whole numbers. The decimals follow from its table of tensor sizes.",
)
COMPRESSIONS = {"uncompressed": "none", "rank 1": "powersgd:1", "rank 2": "powersgd:2", "rank 4": "powersgd:4"}
WORKERS, BATCH, STEPS = 16, 128, 24


def measure(_: object) -> Mapping[str, Sequence[float]]:
    import torch

    from manyhands import Specification, Task, lab
    from manyhands.plugins.zoo.models import build
    from manyhands.strategies import parse_strategy

    images = torch.zeros(1, 3, 32, 32).expand(WORKERS * BATCH * STEPS, -1, -1, -1)  # one image takes no memory
    targets = torch.arange(len(images)) % 10
    task = Task(
        model=lambda: build("resnet18", (3, 32, 32), 10), train=(images, targets), test=(images[:10], targets[:10])
    )

    def sent(compression: str) -> float:
        strategy = parse_strategy(f"all-reduce:collective=star,compression={compression}")
        run = Specification(strategy=strategy, workers=WORKERS, batch_size=BATCH, epochs=1)
        return lab.dry_run(run, task=task).ledgers[1].bytes_sent / 2**20

    return {name: [sent(compression)] for name, compression in COMPRESSIONS.items()}
