"""What tasks from the Hugging Face hub and from your own files share: options, classes and a part for the test."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.errors import UserError

TARGETS = ("label", "labels", "target", "class", "fine_label")
"""the usual names of the column with the targets"""


def check_options(name: str, options: Mapping[str, str], known: Mapping[str, Sequence[str]]) -> None:
    """Raise UserError unless all options are known, and have one of their values if these are listed."""
    for option, value in options.items():
        if option not in known:
            raise UserError(f"task '{name}' has no option '{option}'; it takes {', '.join(known)}")
        if not value or (known[option] and value not in known[option]):
            raise UserError(f"task '{name}': {option} must be {' or '.join(known[option]) or 'a name'}, not '{value}'")


def one_in_ten(size: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """The places of the samples for training and for the test, which has one of every ten.

    It is a random one, because classes can repeat in a fixed order.
    """
    tens = size // 10
    places = 10 * np.arange(tens) + np.random.default_rng(0).integers(10, size=tens)
    return np.delete(np.arange(size), places), places


def numbered(columns: Sequence[Sequence[Any]]) -> tuple[list[NDArray[np.int64]], tuple[str, ...]]:
    """The numbers of the classes in each column, int64 [n], and the names of the classes in ascending order."""
    values = sorted({value for column in columns for value in column})
    place = {value: number for number, value in enumerate(values)}
    return [np.array([place[value] for value in column], np.int64) for column in columns], tuple(map(str, values))
