"""A tuning from lists of values, as ``--tune`` makes it: methods begin with equally many trials."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from math import ceil, sqrt
from typing import Any, NamedTuple

from manyhands.studies.grid import Tuning, distinct
from manyhands.trainer.options.specification import Specification
from manyhands.utils.config.json_files import Json, flatten
from manyhands.utils.config.lists import Lists, changed, combinations, names_of
from manyhands.utils.config.values import perhaps
from manyhands.utils.errors import UserError

SearchLists = Mapping[str, Sequence[Any] | Lists]
"""the values to try by option, or such lists by the name of a method"""
TUNABLE = ("lr", "lr-scaling", "schedule", "warm-up", "batch-size", "total-batch", "accumulate", "augment", "optimizer")
"""how a method learns; other options set the problem, the budget or the machine, so no method may choose them"""
FACTORS = (0.1, 0.3, 1.0, 3.0, 10.0)
"""times a run's learning rate, or its optimizer's default: the rates to try if there is no list of them"""
VALIDATION = 0.1
"""share of the training samples that runs without validation data hold out"""


def is_tunable(name: str) -> bool:
    """Whether a method may choose the value of this option."""
    return name in TUNABLE or name.startswith(("strategy.", "optimizer.", "loss."))


@dataclass(frozen=True, kw_only=True)
class ListTuning(Tuning):
    """The tuning of `search`. It has one stage."""

    grids: "_Grids"
    budget: int
    """the number of trials for a method that the study has not tuned before"""

    has_equal_budgets = False

    def after(self, earlier: Sequence[Json]) -> Tuning:
        """A method keeps the further rates that it has tried, and gets no others because of a new method."""
        tried = [flatten(options) for options in earlier]

        def trials(run: Specification) -> list[Specification]:
            own = [options for options in tried if options["strategy"] == run.strategy.name]
            if not own:
                return self.grids.trials(self.budget, run)
            listed = self.grids.trials(0, run)
            names = [name.replace("-", "_") for name in self.grids.of(run)]
            possible = self.grids.trials(len(listed) + len(own), run)
            return [trial for trial in possible if trial in listed or _is_among(trial, own, ["lr", *names])]

        return replace(self, stages=[trials])


def search(lists: SearchLists, runs: Sequence[Specification]) -> Tuning:
    """The tuning in which each method of the runs tries all combinations of those options that it has.

    A method that has fewer of the options than another one tries more learning rates, between the given ones. If the
    lists have no ``lr``, a run tries the `FACTORS`, unless it has a learning rate and other options are searched.

    Under the name of a method, the lists can have others that hold only for it. It then tries just what is listed.
    Raises UserError if an option cannot be tuned.
    """
    if not isinstance(lists, Mapping):
        raise UserError(f"tune takes True, or values by option such as {{'lr': [0.01, 0.1]}}, not {lists!r:.60}")
    common, by_method = {}, {}
    for name, values in lists.items():
        if not isinstance(values, Mapping):
            common[name] = values
        elif own_runs := [run for run in runs if run.strategy.name == name]:
            by_method[name] = _checked(values, own_runs)
        else:
            methods = ", ".join(dict.fromkeys(run.strategy.name for run in runs))
            raise UserError(f"tune has a grid for {name}, but the methods are {methods}")
    grids = _Grids(_checked(common, runs), by_method)
    counts = {run: len(grids.trials(0, run)) for run in runs}
    if max(counts.values()) == 1:
        raise UserError("--tune has nothing to choose from: give several values, as in --lr 0.01 0.1, or no --lr")
    budget = max((count for run, count in counts.items() if run.strategy.name not in by_method), default=0)
    return ListTuning(stages=[partial(grids.trials, budget)], validation=VALIDATION, grids=grids, budget=budget)


class _Grids(NamedTuple):
    """The values to try, by the names of the command line."""

    common: Lists
    by_method: Mapping[str, Lists]

    def of(self, run: Specification) -> Lists:
        return {**self.common, **self.by_method.get(run.strategy.name, {})}

    def trials(self, budget: int, run: Specification) -> list[Specification]:
        lists = self.of(run)
        factors = (1.0,) if lists and run.lr is not None else FACTORS
        return _trials(lists, factors, 0 if run.strategy.name in self.by_method else budget, run)


def _is_among(trial: Specification, tried: Sequence[Json], names: Sequence[str]) -> bool:
    """Whether a trial has the same values of these options as one of the ``tried``, which are flat."""
    options = flatten(trial.to_json())
    searched = [key for key in options if key in names or key.partition(".")[0] in names]
    return any(all(other.get(key) == options[key] for key in searched) for other in tried)


def _checked(lists: Lists, runs: Sequence[Specification]) -> Lists:
    """The lists by the names of the command line."""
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
