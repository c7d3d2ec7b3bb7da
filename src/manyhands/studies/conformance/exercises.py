"""What an exercise consists of, and how its file is found."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any

from manyhands.report import numbers
from manyhands.strategies.base import Strategy
from manyhands.studies.conformance.criteria import Criterion
from manyhands.studies.conformance.watching import CALLS
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_files import run_file

BUILT_IN = Path(__file__).parents[2] / "exercises"
TRAINS, OWN_CODE = "trains", "own code"
_OTHER_CHECKS = {"loads", TRAINS, OWN_CODE, "state on self", "finishes"}
_FIXED = {"strategy", "device", "kernels", "evaluate_every", "until", "patience"}
"""the options that the check chooses, so that the points are the same on every machine"""


@dataclass(frozen=True, kw_only=True)
class Exercise:
    """A task for students: the runs in which their strategy is tried, and what earns points there.

    Write ``exercise = Exercise(...)`` in a file, and give its name to ``--exercise``. Raises UserError if a part is
    wrong.
    """

    solution: str
    """the name of the class in the starting file. It is graded if a submission has several"""
    reference: Strategy | type[Strategy] | str
    """the strategy whose weights are right. "single" has one worker with the batches of all"""
    criteria: Mapping[str, Criterion]
    """what earns points, by the names that the feedback shows"""
    run: Mapping[str, Any] = field(default_factory=dict)
    """options of a `Specification` for the first run, where they differ from those of `check_strategy`. "task" may
    also be a `Task`"""
    variants: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """further runs as changes of the first, by the names that the feedback shows"""
    hidden: Sequence[Mapping[str, Any]] = ()
    """further runs of which the feedback only says how many have failed"""
    servers: int = 0
    """the number of servers that a solution must have"""
    forbidden: Sequence[str] = ()
    """methods of `Node`. A run that calls one earns nothing, and neither does one that runs a built-in strategy"""
    builds_on: type[Strategy] | None = None
    """a built-in strategy from which a solution may inherit all the same"""

    def __post_init__(self) -> None:
        is_mapping = isinstance(self.criteria, Mapping) and self.criteria
        if not (is_mapping and all(isinstance(criterion, Criterion) for criterion in self.criteria.values())):
            raise UserError('criteria must be a dict such as {"weights": SameWeights(points=5)}')
        if taken := self.criteria.keys() & _OTHER_CHECKS:
            raise UserError(f"every exercise has a check called '{min(taken)}': rename the criterion")
        if not isinstance(self.variants, Mapping):
            raise UserError('variants must be a dict such as {"3 workers": {"workers": 3}}')
        for options in (self.run, *self.variants.values(), *self.hidden):
            if not isinstance(options, Mapping):
                raise UserError(f'a run or variant must be a dict such as {{"workers": 3}}, not {options!r}')
            if fixed := options.keys() & _FIXED:
                raise UserError(f"an exercise cannot choose {min(fixed)}: remove it")
        if isinstance(self.forbidden, str) or not set(self.forbidden) <= set(CALLS):
            raise UserError(f'forbidden must list methods of Node, such as ["all_reduce"], not {self.forbidden!r}')


def load_exercise(exercise: Exercise | str | Path) -> Exercise:
    """Return a built-in exercise, such as "ring", or the one in a Python file. Raises UserError if there is none."""
    if isinstance(exercise, Exercise):
        return exercise
    names = sorted(file.stem for file in BUILT_IN.glob("[!_]*.py"))
    if exercise in names:
        module = import_module(f"manyhands.exercises.{exercise}")
    elif str(exercise).endswith(".py"):
        module = run_file(Path(exercise), "an exercise is FILE.py, or the name of a built-in one")
    else:
        raise UserError(f"there is no exercise '{exercise}': there are {numbers.listed(names)}, or give FILE.py")
    if not isinstance(defined := getattr(module, "exercise", None), Exercise):
        raise UserError(f"{exercise} is no exercise: it needs a line exercise = Exercise(...)")
    return defined
