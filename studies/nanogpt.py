"""nanoGPT's small setting: 2,000 steps of 12 pieces of 64 characters from Shakespeare, for one processor.

manyhands reproduce nanogpt
"""

from collections.abc import Mapping, Sequence

from manyhands import RunView, Simulated, Specification
from manyhands.optim.optimizers import AdamW
from manyhands.optim.schedule import Cosine
from manyhands.strategies import Single
from manyhands.studies.reproduction import Published

NAME = "nanoGPT: loss of the small setting"
PUBLISHED = Published(
    source="Karpathy, nanoGPT, README: “I only have a macbook”",
    url="https://github.com/karpathy/nanoGPT",
    numbers={"validation loss": 1.88},
    takes="6 min",
    note="Our cosine schedule ends at 0 instead of a tenth of the learning rate, which costs about 0.02 of loss.",
)
SEEDS = (0, 1, 2)


def specifications() -> list[Specification]:
    return [
        Specification(
            task="shakespeare/gpt",
            strategy=Single(),
            cluster=Simulated(),
            workers=1,
            batch_size=12,
            samples=12_000,  # so that two epochs are 2,000 steps
            epochs=2,
            optimizer=AdamW(beta2=0.99, weight_decay=0.1, decay_norms_and_biases=False, clip_norm=1.0),
            lr=1e-3,
            schedule=Cosine(),
            warm_up=0.1,
            seed=seed,
        )
        for seed in SEEDS
    ]


def measure(runs: Sequence[RunView]) -> Mapping[str, Sequence[float]]:
    return {"validation loss": [run.history[-1]["test_loss"] for run in runs]}
