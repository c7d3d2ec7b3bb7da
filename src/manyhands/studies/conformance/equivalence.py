"""Whether a strategy has the weights of another one, and if not, which usual mistake explains the difference."""

from math import isclose

import torch

from manyhands.report import numbers
from manyhands.strategies.base import Strategy
from manyhands.studies.conformance.results import Verdict
from manyhands.studies.conformance.runs import TrainedRun, difference, flat
from manyhands.studies.conformance.trials import VariantRuns, length_for
from manyhands.trainer.starting_point import StartingPoint

ROUNDING = 2e-6
"""the relative distance that another order of the sums can cause between the final weights"""
KINK = 1e-3
"""the distance that it can cause in the rare runs in which it switches a ReLU on or off"""
_NO_STEP = 1e-3
"""the share of the right step below which a step counts as none"""


def equals(trials: VariantRuns, other: Strategy) -> Verdict:
    ours, theirs = trials.reference, trials.of_other(other)
    traffic = f"{trials.specification.strategy.name} sends {_traffic(ours)}; {other.name} sends {_traffic(theirs)}"
    if differs := mismatch(trials, other):
        return Verdict.unless(differs, f"{likely_cause(trials, other, other.name)}. Traffic: {traffic}")
    return Verdict("passed", traffic)


def mismatch(trials: VariantRuns, other: Strategy, tolerance: float = ROUNDING) -> str:
    """Say where the runs of two strategies begin to differ; empty if rounding explains their difference."""
    ours, theirs = trials.reference, trials.of_other(other)
    differs = difference(ours, theirs, tolerance)
    if not differs or difference(ours, theirs, KINK):
        return differs
    reseeded = trials.varied(seed=trials.specification.seed + 1)  # a ReLU is rarely on its edge twice
    return "" if _agree(reseeded, other, tolerance) else differs


def is_scaled(trials: VariantRuns, other: Strategy) -> bool:
    """Whether the first step is a multiple of the right one, as with a sum instead of a mean, or a wrong sign."""
    first = _first_step(_with_plain_sgd(trials))
    factor = _first_factor(first, other)
    return factor is not None and abs(factor) >= _NO_STEP


def _agree(trials: VariantRuns, other: Strategy, tolerance: float = ROUNDING) -> bool:
    return not difference(trials.reference, trials.of_other(other), tolerance)


def _with_plain_sgd(trials: VariantRuns) -> VariantRuns:
    return trials.varied(optimizer=None, lr=None) if trials.specification.optimizer else trials


def _first_step(trials: VariantRuns) -> VariantRuns:
    samples = trials.specification.total_batch or trials.specification.size * trials.specification.batch_size
    return trials.varied(partition="iid", samples=samples, **length_for(trials.specification.strategy, 1))


def _traffic(run: TrainedRun) -> str:
    sent = [node["bytes_sent"] for node in run.ledger["nodes"]]
    return f"{numbers.size(sum(sent))} in all, and {numbers.size(max(sent))} from its busiest node"


def likely_cause(trials: VariantRuns, other: Strategy, name: str) -> str:
    """Find the cause of a `mismatch` with simpler runs, in which fewer mistakes can show. ``name`` is the other's."""
    last, wanted = trials.reference.history[-1], trials.of_other(other).history[-1]
    if last["samples"] != wanted["samples"]:
        return f"the workers train on {last['samples']:,} samples, and those of {name} on {wanted['samples']:,}"
    plain = _with_plain_sgd(trials)
    if plain is not trials and _agree(plain, other):
        return "the steps are right only for plain SGD. Call node.step once in each step, with the mean gradient"
    if (last["consensus"] or 0) > 1e-4 > (wanted["consensus"] or 0):
        return "the workers end with different weights, so some miss a part of the others' updates"
    if trials.task and trials.task.clients:
        return "leave out task=, so that the check can divide the samples evenly and look for it"
    first = _first_step(plain)
    if trials.specification.partition != first.specification.partition and _agree(plain.varied(partition="iid"), other):
        return (
            "with equally large clients, both agree. So only one of them weights each message by the node.samples_of "
            "its sender"
        )
    if _agree(first, other, ROUNDING / 10):
        return "a single step is right. So later ones start from old weights, or keep something that they should reset"
    return _of_first_step(first, other)


def initial_weights(trials: VariantRuns) -> dict[str, torch.Tensor]:
    """Return the state dict with which the runs start."""
    return StartingPoint(trials.specification, trials.task).model.state_dict()


def _steps(first: VariantRuns, other: Strategy) -> tuple[torch.Tensor, torch.Tensor] | None:
    """Return what both runs have added to the weights; None if these are saved in another form."""
    ours, state = first.reference.tensors, initial_weights(first)
    if not ours.keys() <= state.keys():
        return None
    initial = flat({name: state[name] for name in ours})
    return flat(ours) - initial, first.of_other(other).weights - initial


def _first_factor(first: VariantRuns, other: Strategy) -> float | None:
    """Return the factor by which the first step is wrong, or else the weights after it."""
    steps = _steps(first, other)
    if steps and (factor := _factor(*steps)) is not None:
        return factor
    return _factor(first.reference.weights, first.of_other(other).weights)


def _of_first_step(first: VariantRuns, other: Strategy) -> str:
    if not (steps := _steps(first, other)):
        return "the first step differs already"
    factor, workers = _first_factor(first, other), first.specification.size
    if factor is None:
        is_wrong = ~torch.isclose(*steps, rtol=1e-3, atol=1e-7)
        return (
            f"{int(is_wrong.sum()):,} of the {len(is_wrong):,} weights are wrong after one step. Check that every "
            "worker counts once, and every part of the vector"
        )
    if abs(factor) < _NO_STEP:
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
