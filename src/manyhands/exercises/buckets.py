"""Bucketed all-reduce: parts of the gradient travel while the backward pass goes on."""

from manyhands.exercises import Attempt, Exercise, RealProcesses, SameWeights, WithinBudget
from manyhands.exercises._sharding import WHOLE_MODEL, dense_task, keeps_copies, misplaced, not_averaged

LAYERS = 20


def buckets_of(attempt: Attempt) -> float:
    """Return the number of all-reduces in a step. In each, a worker sends 2 (n - 1) messages."""
    messages = attempt.solution.ledger["nodes"][0]["messages_sent"]
    return float(messages / attempt.solution.steps / (2 * (attempt.workers - 1)))


def too_slow(attempt: Attempt) -> str:
    buckets, seconds = buckets_of(attempt), attempt.solution.ledger["nodes"][0]["seconds"]
    if buckets < 2:
        return "the whole gradient is one bucket, which cannot leave before the backward pass has ended"
    if seconds["hidden_communication"] < 0.1 * seconds["compute"]:
        return "nothing travels during the backward pass. Start each bucket when it is full, and wait only at the end"
    if buckets > LAYERS / 3:
        return f"each of the {buckets:.0f} buckets pays the network's latency. Make them larger"
    return f"with {buckets:.0f} buckets, too much is left to send after the backward pass. Make them smaller"


def sends_twice(attempt: Attempt) -> str:
    return "some gradients travel more than once. Empty a bucket when it has left"


exercise = Exercise(
    solution="Buckets",
    reference="single",
    forbidden=WHOLE_MODEL,
    run={
        "task": dense_task([48] * LAYERS, samples=192),
        "total_batch": 192,
        "epochs": 2,
        "optimizer": "sgd:momentum=0.5",
        "lr": 0.02,
        "cluster": "simulated:bandwidth=4Gbit/s,latency=8us",
    },
    variants={"3 workers": {"workers": 3, "total_batch": 144, "samples": 144, "epochs": 1}},
    hidden=[{"total_batch": 190, "samples": 190, "epochs": 1, "seed": 5}],
    criteria={
        "weights": SameWeights(points=3, mistakes=[not_averaged, misplaced]),
        "time": WithinBudget(points=4, of="seconds", at_most=0.9, times="all-reduce", mistakes=[too_slow]),
        "bytes": WithinBudget(points=1, of="bytes", at_most=1.02, times="all-reduce", mistakes=[sends_twice]),
        "memory": WithinBudget(points=1, of="memory", at_most=1.7, times="all-reduce", mistakes=[keeps_copies]),
        "real processes": RealProcesses(points=1),
    },
)
