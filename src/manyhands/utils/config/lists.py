"""Lists of values for options, as in ``--lr 0.01 0.1 --strategy.period 2 8``, and their combinations."""

from collections.abc import Mapping, Sequence, Sized
from dataclasses import is_dataclass, replace
from itertools import product
from math import prod
from typing import Any

from manyhands.utils import limits
from manyhands.utils.config.options import Option, options_of, read_texts
from manyhands.utils.config.values import is_list

Lists = Mapping[str, Sequence[Any]]
"""the values of options, by the name that the command line has for them: ``lr``, ``strategy.local-epochs``"""


def combinations(lists: Lists) -> list[dict[str, Any]]:
    """Every way to choose one value for each option; the last option changes fastest."""
    check_combinations(*lists.values())
    return [dict(zip(lists, values, strict=True)) for values in product(*lists.values())]


def check_combinations(*lists: Sized) -> None:
    """Raise UserError if the lists have too many combinations; an empty one stands for a default."""
    count = prod(max(1, len(values)) for values in lists)
    limits.COMBINATIONS.check(count, f"the lists of values have {count:,} combinations", "use shorter lists")


def changed[T](owner: T, settings: Mapping[str, Any], prefix: str = "") -> T:
    """A dataclass with other values for those of the options that it has; raises UserError for a wrong value.

    A value may be given as its text, or as a list of texts if the option takes several. ``prefix``: that of the
    dataclass's own options, such as ``strategy.``.
    """
    changes: dict[str, Any] = {}
    for option in options_of(type(owner), prefix, owner):
        value = option.default
        if option.name in settings:
            value = changes[option.field.name] = read_value(option, settings[option.name])
        if is_dataclass(value) and any(name.startswith(f"{option.name}.") for name in settings):
            changes[option.field.name] = changed(value, settings, f"{option.name}.")
    return replace(owner, **changes) if changes else owner  # type: ignore[type-var]


def names_of(owner: Any, prefix: str = "") -> list[str]:
    """The names of all options of a dataclass, and of the dataclasses in it."""
    names = []
    for option in options_of(type(owner), prefix, owner):
        names += [option.name, *(names_of(option.default, f"{option.name}.") if is_dataclass(option.default) else ())]
    return names


def read_value(option: Option, given: Any) -> Any:
    """One value of a list, which may still be text."""
    words = [given] if isinstance(given, str) else given
    if not isinstance(words, list) or not all(isinstance(word, str) for word in words):
        return given
    return () if is_list(option.kind) and words == ["none"] else read_texts(f"--{option.name}", option.kind, words)
