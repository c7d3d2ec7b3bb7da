"""A decentralised parameter server: each worker sends its gradient to all others."""

from manyhands.exercises import (
    COLLECTIVES,
    Exercise,
    RealProcesses,
    Resumes,
    RightBytes,
    RightPeers,
    SameSeed,
    SameWeights,
)


def all_pairs(workers: int) -> list[dict[tuple[int, int], float]]:
    return [{(rank, other): 1 for rank in range(workers) for other in range(workers) if other != rank}]


ONE_STEP = {"samples": 64, "batch_size": 16, "partition": "iid", "epochs": 1}

exercise = Exercise(
    solution="Decentral",
    reference="all-reduce",
    forbidden=COLLECTIVES,
    run={"task": "mnist-mini/logistic"},  # it has no ReLU, which a rounding error could switch on or off
    variants={
        **{f"{count} workers": {"workers": count, "samples": 29 * count + 1, "epochs": 2} for count in (2, 3, 7)},
        "another model and learning rate": {"task": "mnist-mini/mlp", "lr": 0.1, **ONE_STEP},
        "another optimizer": {"optimizer": "adamw:epsilon=0.01"},  # a large epsilon keeps rounding errors small
    },
    hidden=[{"workers": 8, "samples": 211, "epochs": 1, "seed": 5}, {"workers": 5, "batch_size": 17, "epochs": 1}],
    criteria={
        "weights": SameWeights(points=4),
        "peers": RightPeers(points=2, patterns=all_pairs, rule="each worker sends to all others"),
        "bytes": RightBytes(
            points=2,
            patterns=all_pairs,
            rule="a worker sends its whole gradient once to each of the others, in float32",
        ),
        "same seed": SameSeed(points=0.5),
        "resumed": Resumes(points=0.5),
        "real processes": RealProcesses(points=1),
    },
)
