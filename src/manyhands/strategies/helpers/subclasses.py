"""How a class of your own differs from the built-in class that it inherits from."""

import warnings
from collections.abc import Collection
from dataclasses import fields
from functools import cache
from inspect import getattr_static, iscoroutinefunction, isfunction, unwrap
from numbers import Integral
from typing import TYPE_CHECKING, Any

from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import is_of_package

if TYPE_CHECKING:
    from manyhands.tasks.task import Task

_FREE_NAMES = {"name", "algorithm", "symmetric", "shown", "family"}
"""members whose readers tell them from an option"""


def built_in_base(kind: type) -> type:
    """The class itself if it is built in, and otherwise its nearest built-in ancestor."""
    return next(filter(is_of_package, kind.__mro__))


def overrides(kind: type, name: str) -> bool:
    """Whether one of your own classes defines this member."""
    return any(name in vars(base) for base in kind.__mro__ if not is_of_package(base))


def is_option(kind: type, name: str) -> bool:
    """Whether a class of strategies has an option of this name."""
    return any(option.name == name for option in fields(kind))


def algorithm_of(strategy: Any, task: "Task | None" = None) -> str:
    """Return the algorithm of reinforcement learning that a ``strategy`` needs; empty if it needs none.

    An option called ``algorithm`` means that only if the ``task`` can learn by an algorithm of this name.
    """
    kind: type = type(strategy)
    if not is_option(kind, "algorithm") or (task and task.acting and task.acting.knows(strategy.algorithm)):
        return str(strategy.algorithm)
    return str(getattr(built_in_base(kind), "algorithm", ""))


def is_symmetric(strategy: Any) -> bool:
    """Whether a ``strategy`` has the setting `Strategy.symmetric`. An option of this name means something else."""
    return bool(strategy.symmetric) and not is_option(type(strategy), "symmetric")


@cache
def needless_coroutines(kind: type) -> list[str]:
    """The methods that are ``async`` in this class, although built-in code calls them without ``await``."""
    base = built_in_base(kind)
    methods = [name for name in dir(base) if isfunction(getattr_static(base, name))]
    plain = [name for name in methods if not iscoroutinefunction(unwrap(getattr_static(base, name)))]
    return [name for name in plain if iscoroutinefunction(getattr_static(kind, name))]


def check_hiding_options(strategy: Any, required: set[str]) -> None:
    """Name the options of a ``strategy`` that hide inherited members.

    Raise UserError if a run would fail, because it needs one of the ``required`` members. Otherwise warn.
    """
    kind: type = type(strategy)
    for name in _hiding_options(kind):
        base, value = built_in_base(kind), getattr(strategy, name, None)
        is_method = isfunction(getattr_static(base, name))
        fits = callable(value) if is_method else isinstance(value, _SETTINGS.get(name, object))
        hides = f"the option {name} of {kind.__name__} hides {base.__name__}.{name}"
        if name in required and not fits:
            raise UserError(f"{hides}, which the run needs: give the option another name")
        if name != "servers":  # built-in strategies have that option, too
            warnings.warn(f"{hides}, and the run uses it in that place: rename it, unless you mean that", stacklevel=5)


_SETTINGS: dict[str, type] = {"servers": Integral, "needs": Collection, "default_optimizer": str}
"""the types of the settings that every run reads"""


@cache
def _hiding_options(kind: type) -> list[str]:
    base = built_in_base(kind)
    members = set(dir(base)) - _FREE_NAMES - {option.name for option in fields(base)}
    return [option.name for option in fields(kind) if option.name in members]
