"""What tasks from the Hugging Face hub and from your own files share: options, classes and a part for the test."""

import os
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.errors import UserError
from manyhands.system.terminal import tell, warn

TARGETS = ("label", "labels", "target", "class", "fine_label")
"""the usual names of the column with the targets"""
SHOWN = 20
"""classes that are listed with their numbers of samples"""


def check_options(
    name: str, options: Mapping[str, str], known: Mapping[str, Sequence[str]], kind: str = "task"
) -> None:
    """Raise UserError unless all options are known, and have one of their values if these are listed."""
    for option, value in options.items():
        if option not in known:
            raise UserError(f"{kind} '{name}' has no option '{option}'; it takes {', '.join(known)}")
        if not value or (known[option] and value not in known[option]):
            raise UserError(
                f"{kind} '{name}': {option} must be {' or '.join(known[option]) or 'a name'}, not '{value}'"
            )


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


def tell_classes(dataset: str, classes: Sequence[str], train: NDArray[np.int64], test: NDArray[np.int64]) -> None:
    """For a data set in a folder, print how many samples each class has, and warn of those with none for training."""
    if not os.path.isdir(os.path.expanduser(dataset)):
        return
    trained, tested = (np.bincount(labels, minlength=len(classes)) for labels in (train, test))
    names = [name if name.isprintable() else repr(name) for name in classes[:SHOWN]]
    counts = [f"{name:.40} ({trained[place]:,} + {tested[place]:,})" for place, name in enumerate(names)]
    if len(rest := trained[SHOWN:]):
        counts.append(f"and {len(rest):,} more with {rest.min():,} to {rest.max():,} for training")
    tell(f"{dataset}: {len(classes):,} classes (samples for training + test): {', '.join(counts)}")
    unseen = [classes[place] for place in np.flatnonzero((trained == 0) & (tested > 0)).tolist()]
    warn(f"{dataset}: the class {name!r:.40} is only in the test, so no model can learn it" for name in unseen[:3])
