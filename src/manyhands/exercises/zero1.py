"""ZeRO-1: each worker keeps the optimizer's state only for its shard of the weights."""

from manyhands.exercises import Attempt, Exercise, RealProcesses, SameWeights, WithinBudget
from manyhands.exercises._sharding import (
    WHOLE_MODEL,
    all_reduces,
    dense_task,
    keeps_copies,
    misplaced,
    not_averaged,
    not_sharded,
)

BUILT_IN = "zero:stage=1"


def gathers_twice(attempt: Attempt) -> str | None:
    if "free_weights" not in attempt.calls:
        return None
    return "the weights travel twice in a step. In stage 1, a worker holds them for both passes"


TRAFFIC = [all_reduces, gathers_twice]

exercise = Exercise(
    solution="Zero1",
    reference="single",
    forbidden=WHOLE_MODEL,
    run={
        "task": dense_task([64] * 5, samples=16),
        "total_batch": 16,
        "epochs": 2,
        "optimizer": "adamw:epsilon=0.01",  # a large epsilon keeps rounding errors small
    },
    variants={"5 workers": {"workers": 5}},
    hidden=[{"workers": 3, "total_batch": 11, "epochs": 1, "seed": 5}],
    criteria={
        "weights": SameWeights(points=3, mistakes=[not_averaged, misplaced]),
        "memory": WithinBudget(
            points=3, of="memory", at_most=1.2, times=BUILT_IN, mistakes=[not_sharded, keeps_copies]
        ),
        "bytes": WithinBudget(points=2, of="bytes", at_most=1.02, times=BUILT_IN, mistakes=TRAFFIC),
        "time": WithinBudget(points=1, of="seconds", at_most=1.1, times=BUILT_IN, mistakes=TRAFFIC),
        "real processes": RealProcesses(points=1),
    },
)
