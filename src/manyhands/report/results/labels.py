"""An author's own names for series, such as "FedSAM (ours)"."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from manyhands.report.cells import Label
from manyhands.report.results.series import Series
from manyhands.utils.errors import UserError


def labelled(series: Sequence[Series], labels: Mapping[str, str]) -> list[Series]:
    """The series under other names. A key of ``labels`` is a whole name as figures show it, or that of a strategy.

    Raises UserError for a key that is neither, and if two series would get the same name.
    """
    known = dict.fromkeys(name for one in series for name in (one.strategy, one.subject, one.family, one.label.bare))
    if not isinstance(labels, Mapping) or not all(isinstance(text, str) and text for text in labels.values()):
        raise UserError('labels takes a dictionary of names, as in labels={"fedavg": "FedAvg"}')
    labels = {as_in_reports(name): label for name, label in labels.items()}
    if unknown := [name for name in labels if name not in known]:
        raise UserError(f"no series is called {unknown[0]!r}: choose from {', '.join(map(repr, known))}")

    new = partial(relabelled, labels=labels)
    renamed = [
        replace(
            one,
            label=new(one.label),
            subject=new(one.subject),
            name=new(one.name),
            variant=new(one.variant),
            family=new(one.family),
        )
        for one in series
    ]
    if len({one.label.bare for one in renamed}) < len({one.label.bare for one in series}):
        raise UserError("labels gives two series the same name: give each its own")
    return renamed


def as_in_reports(name: str) -> str:
    """Return your name for a series as reports write it: ``eden:2`` is ``eden``, which has two bits by default."""
    if not isinstance(name, str):  # the caller refuses it
        return name
    return re.sub(r"\beden:2(?![\w,])", "eden", name)


def relabelled(name: Label, labels: Mapping[str, str]) -> Label:
    """With another name for its longest beginning that is among the ``labels``."""
    for end in range(len(name.parts), 0, -1):
        if new := labels.get(Label(*name.parts[:end])):
            return Label(new, *name.parts[end:], status=name.status)
    return name
