"""Options that a class inherits, but cannot use."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any

from manyhands.utils.errors import OptionName, UserError


@dataclass(frozen=True)
class Refusal:
    """An inherited option that a strategy cannot use, or some values of it. List these in `Strategy.refuses`.

    An example is ``Refusal("deadline", "it never waits for slow clients")``.
    """

    option: str
    """the name of the field, such as ``local_epochs``"""
    reason: str
    """the clause that follows "because" in the error"""
    when: Callable[[Any], bool] | None = None
    """the test for a refused value; without it, all values except the default are refused"""
    values: str = ""
    """the values for which ``when`` is true, in words for the help"""
    advice: str = "remove it"
    """the end of the error, which tells the user what to do"""

    @property
    def is_total(self) -> bool:
        """Whether the option is of no use at all, so that the help does not offer it."""
        return self.when is None


@cache
def _declarations(kind: type) -> list[tuple[Any, Refusal]]:
    """Return the refusals of a class and of its bases, each with the class that declares it."""
    declarations = []
    for base in kind.__mro__:
        declared = vars(base).get("refuses")
        if isinstance(declared, tuple | list):  # a user's class may have something else of this name
            declarations += [(base, refusal) for refusal in declared if isinstance(refusal, Refusal)]
    return declarations


def refusals_of(kind: type) -> list[Refusal]:
    """Return what a class refuses, including what its bases refuse."""
    return [refusal for _, refusal in _declarations(kind)]


def check_refusals(owner: Any, prefix: str) -> None:
    """Raise UserError if an option of the ``owner`` has a value that it refuses. Its flags start with ``prefix``."""
    kind: type = type(owner)
    for declarer, refusal in _declarations(kind):
        value = getattr(owner, refusal.option)
        if refusal.when is None:
            is_refused = value != getattr(declarer, refusal.option)  # the class has the field's default
            shown = ""
        else:
            is_refused = refusal.when(value)
            shown = f" {value}"
        if is_refused:
            flag = OptionName(prefix + refusal.option.replace("_", "-"))
            raise UserError(f"{owner.name} cannot use ", flag, f"{shown}, because {refusal.reason}: {refusal.advice}")
