"""ZeRO-3: each worker holds the weights and the gradient of only one block at a time."""

from manyhands.exercises import Exercise, RealProcesses, SameWeights, WithinBudget
from manyhands.exercises._sharding import (
    SHARDED_MEMORY,
    WHOLE_MODEL,
    all_reduces,
    dense_task,
    misplaced,
    not_averaged,
)

BUILT_IN = "zero:stage=3"

exercise = Exercise(
    solution="Zero3",
    reference="single",
    forbidden=WHOLE_MODEL,
    run={
        "task": dense_task([64] * 12, samples=16),
        "total_batch": 16,
        "epochs": 2,
        "optimizer": "adamw:epsilon=0.01",  # a large epsilon keeps rounding errors small
    },
    variants={"5 workers": {"workers": 5}},
    hidden=[{"workers": 3, "total_batch": 11, "epochs": 1, "seed": 5}],
    criteria={
        "weights": SameWeights(points=3, mistakes=[not_averaged, misplaced]),
        "memory": WithinBudget(points=4, of="memory", at_most=1.35, times=BUILT_IN, mistakes=SHARDED_MEMORY),
        "bytes": WithinBudget(points=1, of="bytes", at_most=1.02, times=BUILT_IN, mistakes=[all_reduces]),
        "time": WithinBudget(points=1, of="seconds", at_most=1.1, times=BUILT_IN, mistakes=[all_reduces]),
        "real processes": RealProcesses(points=1),
    },
)
