"""A column and a row layer: the workers split pairs of dense layers, with one all-reduce in each direction."""

from manyhands.exercises import Attempt, Exercise, RealProcesses, SameWeights, WithinBudget
from manyhands.exercises._sharding import dense_task, keeps_copies, wrong_sum

BUILT_IN = "tensor-parallel"


def not_split(attempt: Attempt) -> str | None:
    if getattr(attempt.trials.specification.strategy, "axis", "") == "tensor":
        return None
    return 'every worker holds the whole layers. Set axis = "tensor" in a subclass of DividedModel'


def sums_too_often(attempt: Attempt) -> str:
    return (
        "a pair of layers needs one sum in each pass. The loss, the whole layers and the gradients of all weights need "
        "none, because they are equal at all workers or belong to one"
    )


TRAFFIC = [not_split, sums_too_often]

exercise = Exercise(
    solution="Split",
    reference="single",
    run={
        "task": dense_task([192, 32] * 3, samples=16),
        "total_batch": 16,
        "epochs": 2,
        "optimizer": "sgd:momentum=0.5",
        "lr": 0.02,
    },
    variants={
        "residual blocks": {"task": "addition/gpt:layers=1,heads=4,width=32", "samples": 16, "workers": 2, "epochs": 1}
    },
    hidden=[{"workers": 5, "total_batch": 11, "epochs": 1, "seed": 5}],
    criteria={
        "weights": SameWeights(points=5, mistakes=[wrong_sum]),
        "bytes": WithinBudget(points=2, of="bytes", at_most=1.02, times=BUILT_IN, mistakes=TRAFFIC),
        "memory": WithinBudget(points=1, of="memory", at_most=1.4, times=BUILT_IN, mistakes=[not_split, keeps_copies]),
        "time": WithinBudget(points=1, of="seconds", at_most=1.1, times=BUILT_IN, mistakes=TRAFFIC),
        "real processes": RealProcesses(points=1),
    },
)
