"""What the exercises about sharding share: their model, and the diagnoses of mistakes that several of them allow."""

from functools import partial
from itertools import pairwise

import torch
from torch import Tensor, nn

from manyhands.exercises import Attempt
from manyhands.tasks.samples.sources import Samples
from manyhands.tasks.task import Task

FEATURES, CLASSES = 16, 4
WHOLE_MODEL = ("mean_gradient", "learn", "prepare_step", "train")
"""the calls of `Node` that would do a student's work"""


def dense_task(widths: list[int], samples: int) -> Task:
    """Return a task with hidden layers of these ``widths``. It has no ReLU, which rounding could switch on or off."""
    numbers = torch.arange((samples + 16) * FEATURES, dtype=torch.float64, device="cpu")
    inputs = numbers.square().sin().float().view(-1, FEATURES)
    targets = inputs[:, :CLASSES].argmax(1)
    train, test = Samples(inputs[:samples], targets[:samples]), Samples(inputs[samples:], targets[samples:])
    return Task(model=partial(_dense_layers, [FEATURES, *widths, CLASSES]), train=train, test=test)


def _dense_layers(widths: list[int]) -> nn.Sequential:
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise(widths):
        dense = nn.Linear(inputs, outputs)
        nn.init.xavier_normal_(dense.weight)  # so that a mistake in the first layers still shows
        layers += [dense, nn.Tanh()]
    return nn.Sequential(*layers[:-1])


def first_steps(attempt: Attempt) -> dict[str, tuple[Tensor, Tensor]]:
    """Return what one step of plain SGD adds to each tensor, first layer first: in the solution and the reference."""
    batch = attempt.trials.specification.joint_batch
    first = attempt.varied(optimizer="sgd", lr=0.1, epochs=1, samples=batch)
    ours, right = first.solution.tensors, first.reference.tensors
    return {name: (ours[name] - start, right[name] - start) for name, start in first.initial_weights.items()}


def is_close(found: Tensor, right: Tensor) -> bool:
    return bool((found - right).norm() <= 0.01 * right.norm())


def misplaced(attempt: Attempt) -> str | None:
    ours, right = (
        torch.cat([step.flatten() for step in steps]) for steps in zip(*first_steps(attempt).values(), strict=True)
    )
    if is_close(ours, right) or not is_close(ours.sort().values, right.sort().values):
        return None
    return (
        "the step has the right numbers in the wrong places. The backward pass begins with the last block, but the "
        "vector for node.step begins with block 0"
    )


def not_averaged(attempt: Attempt) -> str | None:
    if any("reduce" in call or call in ("send", "mean") for call in attempt.calls):
        return None
    return "each worker steps with the gradient of only its own samples. Average the gradients of all workers"


def not_sharded(attempt: Attempt) -> str | None:
    if getattr(attempt.trials.specification.strategy, "shards_weights", False):
        return None
    return "every worker owns all its weights, and the optimizer's state for them. Set shards_weights = True"


def keeps_weights(attempt: Attempt) -> str | None:
    if attempt.solution.memory_of("weights") <= 1.2 * attempt.run_of("zero:stage=3").memory_of("weights"):
        return None
    return "a worker holds the weights of many blocks at once. Free each block after its forward and its backward pass"


def keeps_gradients(attempt: Attempt) -> str | None:
    if attempt.solution.memory_of("gradients") <= 1.5 * attempt.run_of("zero:stage=3").memory_of("gradients"):
        return None
    return "a worker holds the gradients of many blocks at once. Reduce-scatter each right after its backward pass"


def keeps_copies(attempt: Attempt) -> str:
    return "your code keeps tensors that it no longer needs. A variable holds its tensor until you reassign or del it"


def all_reduces(attempt: Attempt) -> str | None:
    if not attempt.calls & {"all_reduce", "start_all_reduce"}:
        return None
    return "an all-reduce gives every worker the whole mean. A reduce-scatter gives each its shard, for half the bytes"


def wrong_sum(attempt: Attempt) -> str | None:
    """Only the forward pass decides the step of the last layer."""
    steps = list(first_steps(attempt).values())
    if all(is_close(*pair) for pair in steps):
        return None
    if "add_up" not in attempt.calls:
        return (
            "nothing adds up the results of the shares. Use model_part.add_up: node.all_reduce averages over copies of "
            "the model, and not over the workers that split a layer"
        )
    if is_close(*steps[-1]):
        return (
            "the last layer learns correctly, and earlier ones do not, so the backward pass is wrong. The gradient for "
            "the inputs of a share is only a part: sum it over the workers, and nothing else"
        )
    return (
        "even the last layer learns wrongly, so look at the forward pass. The outputs of each share need a sum over "
        "the workers, not a mean, and those of a whole layer need none"
    )


SHARDED_MEMORY = (not_sharded, keeps_weights, keeps_gradients, keeps_copies)
"""why a worker may hold more than in ZeRO-3"""
