"""An author's own names for series, such as "FedSAM (ours)"."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from manyhands.report.cells import Label, LabelPart
from manyhands.report.results.quantities import LAST, offered_quantities
from manyhands.report.results.series import Series, written_options
from manyhands.utils.errors import UserError


def labelled(series: Sequence[Series], labels: Mapping[str, str]) -> list[Series]:
    """The series under other names. A key of ``labels`` is a whole name as figures show it, or that of a strategy.

    So that one dictionary serves tables and figures, a key may also be the value of a setting, or a column of a table.
    Raises UserError for any other key, and if two series would get the same name.
    """
    known = dict.fromkeys(name for one in series for name in (one.strategy, one.subject, one.family, one.label.bare))
    if not isinstance(labels, Mapping) or not all(isinstance(text, str) and text for text in labels.values()):
        raise UserError('labels takes a dictionary of names, as in labels={"fedavg": "FedAvg"}')
    labels = {as_in_reports(name): label for name, label in labels.items()}
    if unknown := [name for name in labels if name not in known and not _is_used_by_tables(name, series)]:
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


def _is_used_by_tables(name: str, series: Sequence[Series]) -> bool:
    """Whether a name is a column, the value of a setting, or a method without the setting that has the columns."""
    columns = offered_quantities(series, series[0].headline, None) if series else {}
    if name in columns or LAST.fullmatch(str(name)) or name in setting_values(series):
        return True
    strategy, *options = str(name).split(" · ")
    return any(one.strategy == strategy and set(options) <= set(one.label.parts) for one in series)


def setting_values(series: Iterable[Series]) -> set[str]:
    """Return the values of all settings as labels write them, such as ``dirichlet:0.1``, and the networks' names."""
    values: set[str] = set()
    for one in series:
        values.update(written_options(one.runs[0]).values(), one.timed_networks, [one.network])
    return values


def relabelled(name: Label, labels: Mapping[str, str]) -> Label:
    """Rename the longest beginning of a name that is among the ``labels``, and each setting after it that is."""
    ends = [end for end in range(1, len(name.parts) + 1) if labels.get(Label(*name.parts[:end]))]
    end = max(ends, default=1)
    method = labels[Label(*name.parts[:end])] if ends else name.parts[0]
    settings = [LabelPart(labels[part], part.key) if part in labels else part for part in name.parts[end:]]
    return Label(method, *settings, status=name.status)
