"""Ring all-reduce: each worker passes chunks of the gradient on to the next one."""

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


def rings(workers: int) -> list[dict[tuple[int, int], float]]:
    models = 2 * (workers - 1) / workers
    return [{(rank, (rank + direction) % workers): models for rank in range(workers)} for direction in (1, -1)]


ONE_STEP = {"samples": 64, "batch_size": 16, "partition": "iid", "epochs": 1}

exercise = Exercise(
    solution="Ring",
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
        "peers": RightPeers(points=2, patterns=rings, rule="each worker sends only to the next one in the ring"),
        "bytes": RightBytes(
            points=2,
            patterns=rings,
            rule="each of N workers sends 2 (N - 1) chunks, each with 1 / N of the vector, in float32",
        ),
        "same seed": SameSeed(points=0.5),
        "resumed": Resumes(points=0.5),
        "real processes": RealProcesses(points=1),
    },
)
