"""Two methods at once: workers split each pair of layers, and copies of the model shard these shares as in ZeRO-3."""

from manyhands.exercises import Exercise, RealProcesses, SameWeights, WithinBudget
from manyhands.exercises._sharding import (
    SHARDED_MEMORY,
    WHOLE_MODEL,
    all_reduces,
    dense_task,
    misplaced,
    not_averaged,
    wrong_sum,
)

BUILT_IN = "zero:stage=3"

exercise = Exercise(
    solution="Combined",
    reference="single",
    forbidden=WHOLE_MODEL,
    run={
        "task": dense_task([128, 32] * 6, samples=8),
        "mesh": "data=2,tensor=2",
        "total_batch": 8,
        "epochs": 2,
        "optimizer": "sgd:momentum=0.5",
        "lr": 0.02,
    },
    variants={"3 copies": {"workers": 6, "mesh": "data=3,tensor=2", "epochs": 1}},
    hidden=[{"workers": 6, "mesh": "data=2,tensor=3", "total_batch": 7, "samples": 7, "epochs": 1, "seed": 5}],
    criteria={
        "weights": SameWeights(points=4, mistakes=[not_averaged, misplaced, wrong_sum]),
        "memory": WithinBudget(points=3, of="memory", at_most=1.35, times=BUILT_IN, mistakes=SHARDED_MEMORY),
        "bytes": WithinBudget(points=1, of="bytes", at_most=1.02, times=BUILT_IN, mistakes=[all_reduces]),
        "time": WithinBudget(points=1, of="seconds", at_most=1.1, times=BUILT_IN, mistakes=[all_reduces]),
        "real processes": RealProcesses(points=1),
    },
)
