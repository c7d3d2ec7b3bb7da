"""Whether a strategy has the weights of another one, and if not, which usual mistake explains the difference."""

from math import isclose
from typing import Any

import torch

from manyhands.report import numbers
from manyhands.strategies.base import Strategy
from manyhands.studies.conformance.results import Verdict
from manyhands.studies.conformance.runs import TrainedRun, difference, flat
from manyhands.studies.conformance.trials import VariantRuns
from manyhands.trainer.starting_point import StartingPoint

ROUNDING = 2e-6
"""the relative distance that another order of the sums can cause between the final weights"""
KINK = 1e-3
"""the distance that it can cause in the rare runs in which it switches a ReLU on or off"""


def equals(trials: VariantRuns, other: Strategy) -> Verdict:
    ours, theirs = trials.reference, trials.train(strategy=other, **length_for(other, trials.specification.total))
    traffic = f"{trials.specification.strategy.name} sends {_traffic(ours)}; {other.name} sends {_traffic(theirs)}"
    differs = difference(ours, theirs, ROUNDING)
    if differs and (difference(ours, theirs, KINK) or not _agrees_with_another_seed(trials, other)):
        return Verdict.unless(differs, f"{_cause(trials, other, theirs)}. Traffic: {traffic}")
    return Verdict("passed", traffic)


def _agrees_with_another_seed(trials: VariantRuns, other: Strategy) -> bool:
    """A mistake shows with every seed, but a ReLU is rarely on its edge twice."""
    seed, length = trials.specification.seed + 1, length_for(other, trials.specification.total)
    return not difference(trials.train(seed=seed), trials.train(seed=seed, strategy=other, **length), ROUNDING)


def uses_optimizer(trials: VariantRuns, other: Strategy) -> Verdict:
    """Compare with an optimizer for which the mean of the workers' steps is not the step of their mean gradient."""
    return Verdict.unless(
        difference(trials.reference, trials.train(strategy=other), ROUNDING),
        "the steps are right only for plain SGD. Call node.step once in each step, with the mean gradient",
    )


def length_for(strategy: Strategy, count: int) -> dict[str, Any]:
    """The options of a run with so many of the strategy's epochs or rounds."""
    if strategy.unit == "round":
        return {"rounds": count, "epochs": None}
    return {"rounds": None, "epochs": count}


def _traffic(run: TrainedRun) -> str:
    sent = [node["bytes_sent"] for node in run.ledger["nodes"]]
    return f"{numbers.size(sum(sent))} in all, and {numbers.size(max(sent))} from its busiest node"


def _cause(trials: VariantRuns, other: Strategy, theirs: TrainedRun) -> str:
    """Find the cause with simpler runs, in which fewer mistakes can show."""
    ours, specification = trials.reference, trials.specification
    last, wanted = ours.history[-1], theirs.history[-1]
    if last["samples"] != wanted["samples"]:
        return f"the workers train on {last['samples']:,} samples, and those of {other.name} on {wanted['samples']:,}"
    if last["consensus"] > 1e-4 > wanted["consensus"]:
        return "the workers end with different weights, so some miss a part of the others' updates"

    def pair(count: int, **changes: Any) -> tuple[TrainedRun, TrainedRun]:
        first, second = (
            trials.train(strategy=one, partition="iid", **length_for(one, count), **changes)
            for one in (specification.strategy, other)
        )
        return first, second

    if trials.task and trials.task.clients:
        return "leave out task=, so that the check can divide the samples evenly and look for it"
    if not difference(*pair(specification.total), ROUNDING):
        return (
            "with equally large clients, both agree. So only one of them weights each message by the node.samples_of "
            "its sender"
        )
    first_steps = pair(1, samples=specification.size * specification.batch_size)
    if not difference(*first_steps, ROUNDING / 10):
        return "a single step is right. So later ones start from old weights, or keep something that they should reset"
    return _of_first_step(trials, *first_steps)


def _of_first_step(trials: VariantRuns, ours: TrainedRun, theirs: TrainedRun) -> str:
    state = StartingPoint(trials.specification, trials.task).model.state_dict()
    if not ours.tensors.keys() <= state.keys():  # it is saved in another form
        return "the first step differs already"
    initial, workers = flat({name: state[name] for name in ours.tensors}), trials.specification.size
    step, wanted = ours.weights - initial, theirs.weights - initial
    if (factor := _factor(step, wanted)) is None:
        factor = _factor(ours.weights, theirs.weights)
    if factor is None:
        wrong = int((~torch.isclose(step, wanted, rtol=1e-3, atol=1e-7)).sum())
        return (
            f"{wrong:,} of the {len(step):,} weights are wrong after one step. Check that every worker counts once, "
            "and every part of the vector"
        )
    if abs(factor) < 1e-3:
        return "the weights do not change: is a step, an assignment or an await missing?"
    if factor < 0:
        return "the first step goes in the opposite direction, so a sign is wrong"
    if isclose(factor, workers, rel_tol=0.01):
        return f"the first result is {workers} times too large with {workers} workers, so it is a sum instead of a mean"
    return (
        f"the first result is {factor:.3g} times the right one: check the learning rate, and what you divide by with "
        f"{workers} workers"
    )


def _factor(ours: torch.Tensor, theirs: torch.Tensor) -> float | None:
    """The number, other than 1, by which one vector is a multiple of the other; None if there is none."""
    factor = float(ours.dot(theirs) / theirs.dot(theirs))
    is_multiple = (ours - factor * theirs).norm() <= 0.01 * max(1, abs(factor)) * theirs.norm()
    return factor if is_multiple and not isclose(factor, 1, rel_tol=0.01) else None
