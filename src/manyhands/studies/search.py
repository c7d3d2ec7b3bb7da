"""A tuning from lists of values, as ``--tune`` makes it: every method gets equally many trials."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from math import ceil, sqrt
from typing import Any

from manyhands.studies.grid import Tuning, distinct
from manyhands.trainer.specification import Specification
from manyhands.utils.config.lists import Lists, changed, combinations, names_of
from manyhands.utils.config.values import perhaps
from manyhands.utils.errors import UserError

TUNABLE = ("lr", "lr-scaling", "schedule", "warm-up", "batch-size", "accumulate", "augment", "optimizer")
"""how a method learns; other options set the problem, the budget or the machine, so no method may choose them"""
FACTORS = (0.1, 0.3, 1.0, 3.0, 10.0)
"""times a run's learning rate, or its optimizer's default: the rates to try if there is no list of them"""
VALIDATION = 0.1
"""share of the training samples that runs without validation data hold out"""


def is_tunable(name: str) -> bool:
    """Whether a method may choose the value of this option."""
    return name in TUNABLE or name.startswith(("strategy.", "optimizer.", "loss."))


def search(lists: Lists, runs: Sequence[Specification]) -> Tuning:
    """The tuning in which each method of the runs tries all combinations of those options that it has.

    A method that has fewer of the options than another one tries more learning rates, between the given ones. If the
    lists have no ``lr``, the runs try the `FACTORS`, unless all have a learning rate and other options are searched.
    Raises UserError if an option cannot be tuned, or if the methods cannot have equally many trials.
    """
    lists = _checked(lists, runs)
    factors = (1.0,) if lists and all(run.lr is not None for run in runs) else FACTORS
    trials = partial(_trials, lists, factors)
    counts = {run: len(trials(0, run)) for run in runs}
    most = max(counts, key=counts.__getitem__)
    if counts[most] == 1:
        raise UserError("--tune has nothing to choose from: give several values, as in --lr 0.01 0.1, or no --lr")
    for run in runs:
        if (count := len(trials(counts[most], run))) < counts[most]:
            raise UserError(
                f"--tune gives all methods equally many trials, but {most.strategy.name} has {counts[most]} and "
                f"{run.strategy.name} only {count}: give several --lr, or none, so that it can try more rates"
            )
    return Tuning(stages=[partial(trials, counts[most])], validation=VALIDATION)


def _checked(lists: Lists, runs: Sequence[Specification]) -> Lists:
    """The lists by the names of the command line."""
    if not isinstance(lists, Mapping):
        raise UserError(f"tune takes True, or values by option such as {{'lr': [0.01, 0.1]}}, not {lists!r:.60}")
    found = {str(name).replace("_", "-"): values for name, values in lists.items()}
    for name, values in found.items():
        if not is_tunable(name):
            raise UserError(
                f"--tune cannot choose {name}: it takes {', '.join(TUNABLE)}, and options such as strategy.period"
            )
        if not isinstance(values, list | tuple | range) or not values:
            raise UserError(f"tune needs a list of values for {name}, not {values!r:.60}")
    optimizers = [{"optimizer": one} for one in found.get("optimizer", ())] or [{}]
    known = {name for run in runs for one in optimizers for name in names_of(changed(_with_optimizer(run), one))}
    if unknown := [name for name in found if name not in known]:
        raise UserError(f"none of the runs has the option {unknown[0]}{perhaps(unknown[0], known)}")
    return found


def _with_optimizer(run: Specification) -> Specification:
    return replace(run, optimizer=run.chosen_optimizer)


def _trials(lists: Lists, factors: Sequence[float], budget: int, run: Specification) -> list[Specification]:
    """All combinations for a run, and then further learning rates until there are ``budget`` trials, if it can."""
    others = combinations({name: values for name, values in lists.items() if name != "lr"})
    settings = distinct([changed(_with_optimizer(run), one) for one in others])
    rates = [_rates(one, lists.get("lr"), factors) for one in settings]
    trials = [replace(one, lr=lr) for one, own in zip(settings, rates, strict=True) for lr in own]
    missing = max(0, budget - len(trials))
    further = [_between(own, ceil(missing / len(settings))) for own in rates]
    more = [replace(one, lr=lr) for turn in zip(*further, strict=False) for one, lr in zip(settings, turn, strict=True)]
    return sorted([*trials, *more[:missing]], key=lambda trial: trial.chosen_lr)


def _rates(run: Specification, given: Sequence[Any] | None, factors: Sequence[float]) -> list[float]:
    if given:
        return sorted({changed(run, {"lr": lr}).chosen_lr for lr in given})
    return [run.chosen_lr if factor == 1 else float(f"{factor * run.chosen_lr:.3g}") for factor in factors]


def _between(rates: Sequence[float], count: int) -> list[float]:
    """So many further rates, each in the middle of the widest gap on a logarithmic scale; none if there is no gap."""
    found: list[float] = []
    while len(found) < count and len(rates) > 1:
        low, high = max(pairwise(sorted([*rates, *found])), key=lambda pair: pair[1] / pair[0])
        middle = sqrt(low * high)
        found.append(short if low < (short := float(f"{middle:.2g}")) < high else middle)
    return found
