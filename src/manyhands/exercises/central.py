"""A central parameter server: it sends its weights, and takes a step with the mean of the gradients."""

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


def star(workers: int) -> list[dict[tuple[int, int], float]]:
    server = workers
    return [{link: 1 for rank in range(workers) for link in ((rank, server), (server, rank))}]


ONE_STEP = {"samples": 64, "batch_size": 16, "partition": "iid", "epochs": 1}

exercise = Exercise(
    solution="Central",
    reference="all-reduce",
    servers=1,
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
        "peers": RightPeers(
            points=2, patterns=star, rule="the server sends to each worker, and each worker only to the server"
        ),
        "bytes": RightBytes(
            points=2, patterns=star, rule="a worker gets the weights once, and sends one gradient, in float32"
        ),
        "same seed": SameSeed(points=0.5),
        "resumed": Resumes(points=0.5),
        "real processes": RealProcesses(points=1),
    },
)
