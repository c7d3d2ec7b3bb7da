"""The values that a number may have, declared at its field: ``workers: Count = 8``.

`check_bounds` runs when the object is made. Options, files and Python code make the same objects, so this one check
covers them all.
"""

from dataclasses import dataclass
from functools import cache
from math import inf
from typing import Annotated, Any, TypeAlias, get_args, get_type_hints

from manyhands.utils import limits
from manyhands.utils.errors import OptionName, UserError

LARGEST = 2**63 - 1
"""the largest whole number that an option takes"""
GREATEST = 1e38
"""the largest other number, which must fit into float32"""


@dataclass(frozen=True, kw_only=True)
class Bounds:
    """The limits of a number, which must also be finite; for use in ``Annotated``."""

    above: float | None = None
    least: float | None = None
    below: float | None = None
    most: float | None = None
    example: str = ""
    """shown in errors"""

    def __contains__(self, value: float) -> bool:
        return (
            -inf < value < inf
            and (self.above is None or value > self.above)
            and (self.least is None or value >= self.least)
            and (self.below is None or value < self.below)
            and (self.most is None or value <= self.most)
            and (isinstance(value, float) or abs(value) <= LARGEST)
        )

    def __str__(self) -> str:
        if self.least is not None and self.most is not None:
            return f"from {_written(self.least)} to {_written(self.most)}"
        ends = {"above": self.above, "at least": self.least, "below": self.below, "at most": self.most}
        return " and ".join(f"{word} {_written(end)}" for word, end in ends.items() if end is not None) or "finite"


def _written(bound: float) -> str:
    return f"{bound:,}" if isinstance(bound, int) and bound >= 100_000 else f"{bound:g}"


Count: TypeAlias = Annotated[int, Bounds(least=1)]
Few: TypeAlias = Annotated[int, Bounds(least=1, most=10_000)]
"""a count on which the memory that a batch needs depends"""
Whole: TypeAlias = Annotated[int, Bounds(least=0)]
LocalEpochs: TypeAlias = Annotated[int, Bounds(least=1, most=limits.LOCAL_EPOCHS.most)]
LocalSteps: TypeAlias = Annotated[int, Bounds(least=0, most=limits.LOCAL_STEPS.most)]
Positive: TypeAlias = Annotated[float, Bounds(above=0)]
NotNegative: TypeAlias = Annotated[float, Bounds(least=0)]
Finite: TypeAlias = Annotated[float, Bounds()]
Share: TypeAlias = Annotated[float, Bounds(above=0, most=1)]
WithinOne: TypeAlias = Annotated[float, Bounds(least=0, most=1)]
Threads: TypeAlias = Annotated[int, Bounds(least=0, most=1024)]
"""of one process; 0: the usual number"""
Port: TypeAlias = Annotated[int, Bounds(least=0, most=65535)]
Strength: TypeAlias = Annotated[float, Bounds(least=0, most=1e9)]
"""of a term that is added to a loss"""
Decay: TypeAlias = Annotated[float, Bounds(least=0, below=1)]
"""such as a momentum: what is left of the past after a step"""


def check_bounds(owner: object, prefix: str = "", suffix: str = "") -> None:
    """Raise UserError if a number in a field of this dataclass, or in a tuple there, is outside the field's bounds.

    The error names the field between ``prefix`` and ``suffix``; after ``--`` it is written like an option.
    """
    kind: type = type(owner)
    for name, bounds in bounds_of(kind).items():
        value = getattr(owner, name)
        for number in value if isinstance(value, tuple) else (value,):
            if isinstance(number, int | float) and (number not in bounds or abs(number) > GREATEST):
                label = OptionName(prefix + name.replace("_", "-")) if prefix.startswith("--") else prefix + name
                raise UserError(label, f"{suffix} must be {_requirement(bounds, number)}, not {_short(number)}")


@cache
def bounds_of(kind: type) -> dict[str, Bounds]:
    """The bounds of those fields of a dataclass that have some."""
    found = {name: _find(hint) for name, hint in get_type_hints(kind, include_extras=True).items()}
    return {name: bounds for name, bounds in found.items() if bounds}


def _find(hint: Any) -> Bounds | None:
    """The bounds in a type such as ``Count``, ``Count | None`` or ``tuple[Count, ...]``."""
    inside = [*getattr(hint, "__metadata__", ()), *map(_find, get_args(hint))]
    return next((part for part in inside if isinstance(part, Bounds)), None)


def _requirement(bounds: Bounds, number: float) -> str:
    if isinstance(number, int) and abs(number) > LARGEST:
        return f"at most {LARGEST:,}"
    if number in bounds:
        return f"at most {GREATEST:g}"
    finite = " and finite" if number == inf and bounds.most is None and bounds != Bounds() else ""
    return f"{bounds}{finite}{bounds.example and f', e.g. {bounds.example}'}"


def _short(number: float) -> str:
    """The number as users write it; only the first digits of a very long one."""
    text = str(number)
    return text if len(text) <= 30 else f"{text[:20]}…"
