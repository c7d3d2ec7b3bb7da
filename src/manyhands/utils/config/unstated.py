"""Defaults that can be told from an equal value that the user has stated, so that a recipe replaces only the former."""

from copy import copy
from typing import Any, cast

_MARKED: dict[int, tuple[object, Any]] = {}
"""each marked default and its plain value, by the id of the former"""


class _Number(int):
    """Equal numbers and bools may be one object, but these never are."""

    def __repr__(self) -> str:
        return repr(plain(self) if is_unstated(self) else int(self))


def unstated[T](value: T) -> T:
    """A marked default for a field, equal to ``value``: a whole number, a bool, or a frozen dataclass."""
    marked = _Number(value) if isinstance(value, int) else copy(value)
    _MARKED[id(marked)] = marked, value
    return cast(T, marked)


def is_unstated(value: object) -> bool:
    """Whether this very object is a marked default."""
    return id(value) in _MARKED


def plain[T](value: T) -> T:
    """The value without its mark, if it has one."""
    return cast(T, _MARKED[id(value)][1]) if is_unstated(value) else value
