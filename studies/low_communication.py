"""Training a language model over slow networks: all methods on one model, with time and bytes measured alike.

    manyhands compare --from studies/low_communication.py

This takes about 35 minutes on two cores. ``low_communication_quick.py`` gives a first look in five minutes.

Every method first gets six trials, which stop at the target. Three vary the outer learning rate and momentum, or the
learning rate if the method has no outer step. Three more multiply the learning rate of the fastest by 0.5, 2 and 4.
Then the fastest of the six is trained with three other seeds. The trials use validation text, and the target was chosen
from them too.

The networks differ only in their bandwidth. A step takes only 2 ms, so long-distance latency would dominate. With a
large model, it matters less. To see its effect, add ``--network home-dsl wan``.
"""

from dataclasses import replace

from manyhands import Specification, Task, load_task
from manyhands.optim.optimizers import AdamW, Muon, Optimizer, SignSGD
from manyhands.optim.schedule import Cosine
from manyhands.strategies import parse_strategy
from manyhands.studies.grid import Tuning

NAME = "Training a language model over slow networks"
ABOUT = (
    "The model has 30,000 parameters, and a step takes 2 ms. Eight workers take 120 steps in an epoch. Methods with "
    "local steps communicate every 20 steps, and streaming-diloco sends four bits per number. If the workers' weights "
    "differ, their mean is tested. Speedup is over one worker with the same optimizer, or else AdamW. The bandwidths "
    "range from below home DSL to a data centre, all with a latency of 50 µs. Long-distance links have much more."
)
NETWORKS = ("1 Mbit/s", "10 Mbit/s", "100 Mbit/s", "300 Mbit/s", "1 Gbit/s", "3 Gbit/s", "10 Gbit/s", "100 Gbit/s")
TARGET = 2.3
SEEDS = (0, 1, 2)
TASK = "shakespeare/gpt:layers=2,width=32,heads=2,context=32"
ADAMW = AdamW(beta2=0.99, weight_decay=0.1, decay_norms_and_biases=False, clip_norm=1.0)
MUON = Muon(beta2=0.99, weight_decay=0.1, clip_norm=1.0)
SIGN = SignSGD(weight_decay=0.1)
STREAMING = "streaming-diloco:period=20,overlap=4,compression=e3m0"
OUTER = {
    "diloco": [(0.7, 0.9), (1.0, 0.6), (1.4, 0.3)],
    "streaming-diloco": [(0.4, 0.9), (1.0, 0.6), (1.4, 0.3)],
    "decoupled-diloco": [(0.7, 0.9), (1.0, 0.6), (1.4, 0.3)],
    "eager-diloco": [(0.3, 0.9), (0.7, 0.3), (1.0, 0.0)],
    "noloco": [(0.7, 0.5), (1.0, 0.5), (1.4, 0.3)],
    "sparse-loco": [(1.0,), (2.0,), (4.0,)],
}
"""outer learning rates and momenta to try"""


def method(strategy: str, optimizer: Optimizer = ADAMW, lr: float = 0.015) -> Specification:
    """One run. All methods see the same samples equally often."""
    return Specification(
        task=TASK,
        strategy=parse_strategy(strategy),
        batch_size=8,
        samples=7680,
        epochs=6,
        optimizer=optimizer,
        lr=lr,
        schedule=Cosine(),
        warm_up=0.3,
    )


def specifications() -> list[Specification]:
    methods = [
        method("single"),
        method("single", MUON),
        method("all-reduce"),
        method("all-reduce", MUON),
        method("gossip"),
        method("demo", SIGN),
        method("local-sgd:period=20"),
        method("diloco:period=20"),
        method("diloco:period=20", MUON),  # MuLoCo
        method(STREAMING),
        method(STREAMING, MUON),
        method("eager-diloco:period=20"),
        method("noloco:period=20"),
        method("sparse-loco:period=20"),
        method("decoupled-diloco:period=20"),
    ]
    return [replace(one, seed=seed) for seed in SEEDS for one in methods]


def validation(name: str = TASK) -> Task:
    """The last tenth of the training text replaces the test set."""
    task = load_task(name)
    kept = len(task.train) * 9 // 10
    return replace(task, train=task.train.first(kept), test=task.train.each(lambda tensor: tensor[kept:]), groups=None)


def coarse(run: Specification) -> list[Specification]:
    if run.strategy.name not in OUTER:
        return [replace(run, lr=lr) for lr in (0.003, 0.01, 0.03)]
    options = [dict(zip(("outer_lr", "outer_momentum"), one, strict=False)) for one in OUTER[run.strategy.name]]
    return [replace(run, strategy=replace(run.strategy, **one)) for one in options]


def fine(run: Specification) -> list[Specification]:
    return [replace(run, lr=factor * run.chosen_lr) for factor in (0.5, 2, 4)]


TUNING = Tuning(stages=(coarse, fine), task=f"{__file__}:validation")
