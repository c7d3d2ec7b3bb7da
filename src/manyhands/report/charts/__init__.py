"""All charts of the report.

To add a chart:

1. Choose the file of its subject in this folder, such as ``learning.py``, or make a new one.
2. Write a function that takes the runs or series and returns a list of `Figure`, which is empty if the runs do not have
   the numbers. `lines`, `bars`, `histogram` (`charts.figure`) and `heat_map` draw: they take small values such as
   `Line` and an `Axis` for each axis, and return a `Chart` with its table. For example::

       drawn = [Line(name=one.label, points=points_of(one), colour=one.colour, dash=one.dash) for one in series]
       return [Figure(key="norm", title="Norm of the gradient", caption="…", chart=lines(drawn, EPOCH, NORM))]

3. Decorate it with `or_note`, and add it to `study_figures` below if it compares runs, or to `run_figures` if it shows
   one run.

The page, the files (``report --figures`` and ``--tables``) and the live page then have the figure too. A run folder is
read by `manyhands.runs.reading.RunView`.

Of the folders in `report`, it may import only `results`.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from manyhands.report.cells import Label
from manyhands.report.charts.classes import accuracy_figures, class_figures, confused_figures, confusion_figures
from manyhands.report.charts.clients import client_figures, client_run_figures, reply_figures
from manyhands.report.charts.learning import asked_curves, given_target, learning_figures
from manyhands.report.charts.memory import memory_figures, step_figures
from manyhands.report.charts.networks import network_figures
from manyhands.report.charts.partition import partition_figures
from manyhands.report.charts.per_worker import training_set_figures, worker_figures
from manyhands.report.charts.speedup_by_target import speedup_by_target
from manyhands.report.charts.time import (
    speedup_figures,
    staleness_figures,
    target_figures,
    time_figures,
    training_time_figures,
)
from manyhands.report.charts.timeline import timeline_figures
from manyhands.report.charts.topology import topology_figures
from manyhands.report.document import Figure
from manyhands.report.results.rows import Row, by_condition, labels_of
from manyhands.report.results.series import prefixes, with_prefixes
from manyhands.report.results.status import naming_absent
from manyhands.report.results.time_to_accuracy import Times
from manyhands.runs.reading import RunView
from manyhands.utils.grouping import group_by


def study_figures(rows: Sequence[Row]) -> dict[str, list[Figure]]:
    """The figures that compare the runs of each task, by heading.

    With several conditions, learning, time and clients have a section for each, as one chart would be too crowded.
    """
    tasks = group_by(rows, lambda row: row.series.task)
    sections = {}
    for of, task, of_task in with_prefixes(tasks):
        groups: dict[tuple[str, str], list[Figure]] = {("Other networks", ""): network_figures(of_task)}
        conditions = by_condition(of_task)
        for prefix, condition, own in with_prefixes(conditions):
            series = [row.series for row in own]
            groups["Learning", condition] = placed(learning_figures(series, given_target(own)), prefix)
            times = [*time_figures(series), *speedup_figures(own), *speedup_by_target(own)]
            groups["Time", condition] = placed([*times, *training_time_figures(series)], prefix)
            groups["Clients", condition] = placed(client_figures(series), prefix)
        series = [row.series for row in of_task]
        groups["Memory", ""] = [*memory_figures(series), *step_figures(series)]
        groups["Classes", ""] = [*(class_figures(series) if len(series) > 1 else []), *confused_figures(series)]
        groups["Who sends to whom", ""] = topology_figures(series)
        groups["Partition of the data", ""] = partition_figures(series)
        for (heading, condition), figures in groups.items():
            where = ", ".join(filter(None, [task if len(tasks) > 1 else "", condition]))
            figures = naming_absent(figures, labels_of(conditions.get(condition, of_task)))
            if figures:
                sections[f"{heading}: {where}" if where else heading] = [
                    replace(figure, where=where) for figure in placed(figures, of)
                ]
    return sections


def asked_figures(rows: Sequence[Row], name: str) -> list[Figure]:
    """The curves that a name such as ``drift_by_step`` can mean. There are too many to make all in advance."""
    return of_each_part(rows, lambda own: asked_curves([row.series for row in own], name, given_target(own)))


def of_each_part(rows: Sequence[Row], draw: Callable[[Sequence[Row]], list[Figure]]) -> list[Figure]:
    """The figures of each part of `divided`, which also name the series that they lack."""
    figures = []
    for prefix, where, own in divided(rows):
        figures += placed(naming_absent(draw(own), labels_of(own)), prefix, where)
    return figures


def divided(rows: Sequence[Row]) -> Iterator[tuple[str, str, list[Row]]]:
    """The rows of each task and condition, after the beginning of their keys and words that tell them from others."""
    tasks = by_task(rows)
    for of, task, of_task in with_prefixes(tasks):
        for prefix, condition, own in with_prefixes(by_condition(of_task)):
            yield of + prefix, ", ".join(filter(None, [task if len(tasks) > 1 else "", condition])), own


def by_task(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """The rows of each task. If there are several, labels lose the parts that only tell one task from another."""
    tasks = group_by(rows, lambda row: row.series.task)
    if len(tasks) == 1:
        return tasks
    return {task: _without_shared_words(own) for task, own in tasks.items()}


def _without_shared_words(rows: Sequence[Row]) -> list[Row]:
    """The rows, with labels that have the strategy and what tells them from each other."""
    shared = set.intersection(*(set(row.series.label.parts[1:]) for row in rows))

    def brief(label: Label) -> Label:
        return label.only(lambda part: part not in shared)

    return [
        replace(row, series=replace(row.series, label=brief(row.series.label), subject=brief(row.series.subject)))
        for row in rows
    ]


def placed(figures: Sequence[Figure], prefix: str, where: str = "") -> list[Figure]:
    """The figures of one part of `divided`, with keys and titles that say which."""
    ending = f": {where}" if where else ""
    return [replace(figure, key=prefix + figure.key, title=figure.title + ending) for figure in figures]


def run_figures(run: RunView, key: str) -> list[Figure]:
    """The figures that show a single run. Their keys begin with ``key``, and their titles end with its status."""
    figures = [
        *timeline_figures(run, key),
        *training_set_figures(run, key),
        *client_run_figures(run, key),
        *worker_figures(run, key),
        *reply_figures(run, key),
        *confusion_figures(run, key),
        *accuracy_figures(run, key),
        *staleness_figures(run, key),
    ]
    return figures if run.finished else [replace(one, title=f"{one.title} ({run.outcome})") for one in figures]


def times_figures(tables: Sequence[Times]) -> list[Figure]:
    """The times to an accuracy, where strategies ran under several conditions."""
    figures = [figure for table in tables for figure in target_figures(table)]
    names = prefixes([figure.title for figure in figures])
    return [replace(figure, key=name + figure.key) for figure, name in zip(figures, names, strict=True)]
