"""Studies that repeat published numbers: which there are, how close they come, and their last results.

A reproduction is a Python file in the folder ``studies/`` that defines

- ``NAME``: its title;
- ``PUBLISHED``: the numbers, as `Published`;
- ``measure(runs)``: our numbers by the same names, a list with one value per seed for each;
- ``specifications()``, if something must be trained first: these runs are then given to ``measure``.

The command ``manyhands reproduce``, a page of the documentation and the tests use all files of this folder.
"""

import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from types import ModuleType
from typing import Literal

from manyhands.runs.folder import disk_errors
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import Estimate, estimate
from manyhands.studies.grid import StudyPlan, load_study
from manyhands.utils.config.json_files import read_json
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import errors_name_the_line
from manyhands.utils.user_code.own_files import run_file

FOLDER = next(
    folder
    for folder in (Path(__file__).parent / "published", Path(__file__).parents[3] / "studies")
    if folder.exists()  # the first in an installed package, the second in the source tree
)
RESULTS = FOLDER / "results.json"
"""the last result of each reproduction"""

Verdict = Literal["reproduced", "close", "missed", "settings unknown", "other scale", "not comparable", "not run"]
CLOSE = 0.1
RULE = (
    "Reproduced: our 95 % interval contains the published number, allowing for its rounding. A run with a single seed "
    "has no interval.",
    "Close: the numbers differ by at most 10 %. If they are percentages, they must also differ by at most 2 points. "
    "This limit is 0.5 points if the published number is above 95 %.",
    "Missed: the numbers are not close. This verdict applies even if our interval contains the published number.",
    "Settings unknown: the source omits settings that decide the result. This verdict applies to the whole study.",
    "Other scale: our model is far smaller than the source's. This verdict applies to the whole study.",
    "Not comparable: our training is far shorter than the source's. This verdict applies to the whole study.",
)


@dataclass(frozen=True, kw_only=True)
class Published:
    """Numbers from a paper or a repository."""

    source: str
    """authors, year, title, and the place of the numbers"""
    url: str
    numbers: Mapping[str, float]
    """by name, and none of them 0; write as many digits as were published"""
    unit: str = ""
    takes: str
    """how long a reproduction takes on two cores"""
    reason: str = ""
    """why numbers are missed or not run, in a few sentences for the table of all studies"""
    note: str = ""
    """what else differs from the source"""
    unknown_settings: str = ""
    """the evidence that unpublished settings decide the numbers; they then all have the verdict ``settings unknown``"""
    other_scale: str = ""
    """the evidence that the numbers need a larger training than ours; they then all have the verdict ``other scale``"""
    not_comparable: str = ""
    """how much shorter our training is than the source's; the numbers then all have the verdict ``not comparable``"""
    chosen: str = ""
    """which rates, targets and stops are our own choice, and on which data we chose them"""

    def verdict(self, name: str, ours: Estimate | None) -> Verdict:
        """The verdict on our estimate of one published number, by the `RULE`."""
        if ours is None:
            return "not run"
        if self.unknown_settings:
            return "settings unknown"
        if self.not_comparable:
            return "not comparable"
        return "other scale" if self.other_scale else verdict(self.numbers[name], ours, self.unit)

    @property
    def remarks(self) -> list[str]:
        """The paragraphs to show below the numbers."""
        titled = {
            "Settings unknown": self.unknown_settings,
            "Other scale": self.other_scale,
            "Not comparable": self.not_comparable,
            "Our choices": self.chosen,
        }
        return [
            *filter(None, [self.reason, self.note]),
            *(f"{title}: {text}" for title, text in titled.items() if text),
        ]


@dataclass(frozen=True, kw_only=True)
class Reproduced:
    """What a reproduction has measured."""

    numbers: Mapping[str, Estimate]
    """by the names of the published numbers; those that were not measured are missing"""
    date: str
    command: str
    machine: str
    shorter: bool = False
    """whether it was a quick try, which says nothing about the published numbers"""


@dataclass(frozen=True)
class Reproduction:
    """A study with published numbers."""

    path: Path
    module: ModuleType

    @property
    def name(self) -> str:
        """The name of the reproduction on the command line."""
        return self.path.stem.replace("_", "-")

    @property
    def title(self) -> str:
        title: str = self.module.NAME
        return title

    @property
    def published(self) -> Published:
        published: Published = self.module.PUBLISHED
        return published

    @property
    def needs_training(self) -> bool:
        """Whether the numbers come from runs, and not from formulas or counts."""
        return hasattr(self.module, "specifications")

    @cached_property
    def study(self) -> StudyPlan | None:
        """What must be trained; None if nothing must."""
        return load_study(self.path) if self.needs_training else None

    def measure(self, runs: Sequence[RunView] = ()) -> dict[str, Estimate]:
        """Our numbers. Raises UserError that names the line if there is a mistake in the file."""
        measure: Callable[[Sequence[RunView]], Mapping[str, Sequence[float]]] = self.module.measure
        with errors_name_the_line(self.path):
            found = {name: estimate(values) for name, values in measure(runs).items()}
            assert found.keys() <= self.published.numbers.keys(), "measure() returns numbers that are not in PUBLISHED"
        return {name: value for name, value in found.items() if value}


def reproductions() -> dict[str, Reproduction]:
    """All reproductions, by name."""
    purpose = "it is a study of manyhands"
    files = [path for path in sorted(FOLDER.glob("*.py")) if "\nPUBLISHED = " in path.read_text(encoding="utf-8")]
    found = [Reproduction(path, run_file(path, purpose)) for path in files]
    return {one.name: one for one in found}


def decimals(number: float) -> int:
    """How many digits after the point a number was written with."""
    exponent = Decimal(str(number)).as_tuple().exponent
    assert isinstance(exponent, int), number
    return -exponent


def verdict(published: float, ours: Estimate, unit: str = "") -> Verdict:
    """How close our number is, by the `RULE`: reproduced, close or missed."""
    difference, points = abs(ours.mean - published), 0.5 if published > 95 else 2
    if difference > CLOSE * abs(published) or (unit == "%" and difference > points):
        return "missed"
    return "reproduced" if difference <= (ours.half or 0.0) + 0.1 ** decimals(published) / 2 else "close"


def tally(published: Published, result: Reproduced | None) -> Counter[Verdict]:
    """How many numbers have each verdict."""
    found = result.numbers if result else {}
    return Counter(published.verdict(name, found.get(name)) for name in published.numbers)


def last_results() -> dict[str, Reproduced]:
    """The results that were saved, by the name of the reproduction."""
    if not RESULTS.exists():
        return {}
    return {
        name: Reproduced(**one | {"numbers": {label: Estimate(**value) for label, value in one["numbers"].items()}})
        for name, one in read_json(RESULTS).items()
    }


def save_result(name: str, result: Reproduced) -> None:
    """Make this the last result; raises UserError if the file cannot be written."""
    results = last_results() | {name: result}
    content = {name: asdict(results[name]) for name in sorted(results)}
    with disk_errors(RESULTS):
        RESULTS.write_text(json.dumps(content, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def find_reproduction(name: str) -> Reproduction:
    """Raises UserError if there is none with this name."""
    known = reproductions()
    if name not in known:
        raise UserError(f"unknown reproduction '{name}': choose from {', '.join(known)}")
    return known[name]
