"""A 1F1B pipeline: after a warm-up, each stage computes one forward and one backward pass in turn."""

from manyhands.exercises import Attempt, Exercise, RealProcesses, SameWeights, WithinBudget
from manyhands.exercises._sharding import dense_task, first_steps, is_close, keeps_copies

BUILT_IN = "pipeline:schedule=1f1b,micro_batches=8"


def no_pipeline(attempt: Attempt) -> str | None:
    if getattr(attempt.trials.specification.strategy, "axis", "") == "pipeline":
        return None
    return 'every worker holds all layers. Set axis = "pipeline" in a subclass of DividedModel'


def divides_again(attempt: Attempt) -> str | None:
    steps = first_steps(attempt).values()
    if not any(all(is_close(count * ours, right) for ours, right in steps) for count in range(2, 33)):
        return None
    return "the step is too small. loss_gradient has already scaled each micro-batch, so their gradients only add up"


def mixes_micro_batches(attempt: Attempt) -> str | None:
    *earlier, last = first_steps(attempt).values()
    if not is_close(*last):
        return "even the last layer learns wrongly. Does each loss get the outputs and targets of its own micro-batch?"
    if all(is_close(*pair) for pair in earlier):
        return None
    return (
        "the last stage learns correctly, and earlier ones do not. Gradients arrive in the order in which they were "
        "sent, and each belongs to the backward pass of its own micro-batch"
    )


def keeps_activations(attempt: Attempt) -> str | None:
    if attempt.solution.memory_of("activations") <= 1.2 * attempt.run_of(BUILT_IN).memory_of("activations"):
        return None
    return (
        "a stage holds the activations of too many samples, as in GPipe. With 8 micro-batches, stage s of p needs only "
        "p - s forward passes before its first backward pass"
    )


def has_bubble(attempt: Attempt) -> str:
    return (
        "the stages wait for each other too long. Use 8 micro-batches, and let stage s of p compute p - s forward "
        "passes before it waits for its first gradient"
    )


def sends_more(attempt: Attempt) -> str:
    return "a stage only needs to send its outputs to the next stage, and the gradient for its inputs to the one before"


exercise = Exercise(
    solution="OneFOneB",
    reference="single",
    run={
        "task": dense_task([64] * 11, samples=512),
        "total_batch": 512,
        "epochs": 2,
        "optimizer": "sgd:momentum=0.5",
        "lr": 0.02,
        "cluster": "simulated:bandwidth=10Gbit/s,latency=10us",
    },
    variants={"3 workers": {"workers": 3, "epochs": 1}},
    hidden=[{"workers": 2, "total_batch": 510, "samples": 510, "epochs": 1, "seed": 5}],
    criteria={
        "weights": SameWeights(points=3, mistakes=[divides_again, mixes_micro_batches]),
        "memory": WithinBudget(
            points=3, of="memory", at_most=1.3, times=BUILT_IN, mistakes=[no_pipeline, keeps_activations, keeps_copies]
        ),
        "time": WithinBudget(points=2, of="seconds", at_most=1.2, times=BUILT_IN, mistakes=[has_bubble]),
        "bytes": WithinBudget(points=1, of="bytes", at_most=1.02, times=BUILT_IN, mistakes=[no_pipeline, sends_more]),
        "real processes": RealProcesses(points=1),
    },
)
