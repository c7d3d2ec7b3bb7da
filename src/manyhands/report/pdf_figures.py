"""Which figures a PDF has if you name none: those that answer the question of the runs, each once."""

from collections.abc import Sequence
from dataclasses import replace
from textwrap import wrap

from manyhands.report.cells import Label
from manyhands.report.charts import divided, of_each_part, run_figures
from manyhands.report.charts.adjusting import on_one_scale
from manyhands.report.charts.coursework import class_results
from manyhands.report.charts.deciding import on_the_way
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.learning import (
    BYTES,
    ROUND,
    curves,
    federated_curves,
    given_target,
    in_rounds,
    judged,
    logged,
    progress,
    training,
    whole_curves,
)
from manyhands.report.charts.memory import memory_figures, steps_side_by_side
from manyhands.report.charts.partition import partition_figures
from manyhands.report.charts.sweeps import Sweep
from manyhands.report.charts.time import speedup_figures, time_figures, training_time_figures
from manyhands.report.contents import Contents
from manyhands.report.document import Figure, Section
from manyhands.report.results.rows import Row, labels_of
from manyhands.report.results.series import UNDISTURBED, Series
from manyhands.report.results.sharding import is_sharded
from manyhands.report.results.status import naming_absent
from manyhands.utils.grouping import group_by

MOST_PANELS = 4  # runs in a figure that has a line for each worker
TITLE = 50  # characters in a line above one of its charts
RESTATED = ("images_per_second", "share_of_peak", "loss_by_batch", "weak_rate")
"""figures of benchmarks that follow from the figure next to them"""
OF_EACH_WORKER = (("train_set_loss", "workers_loss", "clients_loss"), ("train_set_accuracy", "clients_accuracy"))
"""for the loss and the accuracy: the figures of a run that can show it. The first that exists is taken"""


def usual_figures(contents: Contents) -> list[Figure]:
    """How the runs learned and how long they took; then their workers, classes, and the benchmarks.

    Several tasks or conditions have only their curves and times, so that the PDF stays short.
    """
    kinds = [_learning, _time, _of_training_set]
    if len(list(divided(contents.rows))) == 1:
        kinds = [_learning, _time, _scaling, _of_workers, _partition]
    figures = of_each_part(contents.rows, _memory)
    for kind in kinds:
        figures += of_each_part(contents.rows, kind)
        if kind is _learning:
            figures += [figure for part in contents.joinings for figure in part.figures]
    if contents.networks and (contents.leading_networks or not _shards(contents.rows)):
        figures += naming_absent(contents.networks.figures, labels_of(contents.rows))
    figures += class_results(contents.rows)
    return figures + [one for sheet in contents.sheets for one in _of_sheet(sheet)]


def each_once(figures: Sequence[Figure]) -> list[Figure]:
    """The figures, without those that are also a part of a figure with several charts."""
    parts = {one.chart.numbers for figure in figures if figure.more for one in (figure, *figure.more)}
    return [figure for figure in figures if figure.more or figure.chart.numbers not in parts]


def _shards(rows: Sequence[Row]) -> bool:
    return any(is_sharded(row.series.runs[0]) for row in rows)


def _memory(rows: Sequence[Row]) -> list[Figure]:
    """The peaks, and one figure with a step of each method; nothing unless some method shards."""
    if not _shards(rows):
        return []
    series = [row.series for row in rows]
    return [*memory_figures(series), *steps_side_by_side(series)]


def _learning(rows: Sequence[Row]) -> list[Figure]:
    series = [row.series for row in rows]
    x = ROUND if rows[0].is_federated else progress(series)
    losses = curves(series, training(series)[1], x)
    own_values = [figure for y in logged(series) for figure in curves(series, y, x)]
    score, target = judged(series), given_target(rows)
    by_bytes = curves(series, score, BYTES, target) if _has_rivals(rows) else []
    if rows[0].is_federated:
        return [*federated_curves(rows), *by_bytes, *own_values]
    if rows[0].target_leads:
        return [*on_the_way(rows), *curves(series, score, x, target), *losses, *by_bytes, *own_values]
    whole = whole_curves(series)
    if not _has_rivals(rows) and (sweep := Sweep.of(rows)):
        whole = [*(sweep.losses_by_option or losses), *whole[-1:]]
    return [*whole, *own_values]


def _time(rows: Sequence[Row]) -> list[Figure]:
    """Runs that stop at a target end at moments of their own, so only the shares of their times compare."""
    series = [row.series for row in rows]
    return time_figures(series) if rows[0].target_leads else training_time_figures(series)


def _scaling(rows: Sequence[Row]) -> list[Figure]:
    """What more workers gain, and what the other options of a sweep change."""
    gains = {} if rows[0].is_federated else {figure.key: figure for figure in speedup_figures(rows)}
    sweep = Sweep.of(rows)
    if rows[0].target_leads and "speedup" in gains:
        keys = ["speedup"]
    elif sweep and "workers" in sweep.options:
        keys = ["throughput", "efficiency"]
    else:  # for one number of workers, the efficiency has the same bars
        keys = ["throughput"]
    figures = [gains[key] for key in keys if key in gains]
    if sweep:
        *_, option = sweep.options
        if not _shards(rows):  # a stage or a schedule changes no result
            figures += sweep.final_score(option)
        for batch in ("batch_size", "total_batch"):
            if batch in sweep.options:
                figures += sweep.epoch_time(batch)
        if not in_rounds([row.series for row in rows]):
            figures += sweep.bandwidth
    elif _has_rivals(rows) and not rows[0].target_leads:
        figures += on_the_way(rows)
    return figures


def _has_rivals(rows: Sequence[Row]) -> bool:
    return len({row.series.strategy for row in rows if not row.series.is_baseline}) > 1


@or_note("Results of each worker")
def _of_workers(rows: Sequence[Row]) -> list[Figure]:
    """The loss and the accuracy of each worker or client, with a chart for the largest run of each strategy."""
    last = {row.series.strategy: row.series for row in rows if _workers_matter(row)}
    shown = list(last.values())[:MOST_PANELS]
    drawn = {one: {figure.key: figure for figure in run_figures(one.runs[0], "run")} for one in shown}
    note = f" Shown are {len(shown)} of {len(last)} strategies." if len(shown) < len(last) else ""
    figures = []
    for names in OF_EACH_WORKER:
        for name in names:
            if panels := {one.label: own[f"run_{name}"] for one, own in drawn.items() if f"run_{name}" in own}:
                figure = _side_by_side(panels)
                figures.append(replace(figure, key=name, caption=figure.caption + note))
                break
    return figures


def _of_training_set(rows: Sequence[Row]) -> list[Figure]:
    return _of_workers([row for row in rows if _evaluates_training_set(row.series)])


def _workers_matter(row: Row) -> bool:
    """Whether the user has asked about each worker, or has reason to."""
    run = row.series.runs[0]
    if row.series.workers == 1:
        return False
    is_federated = bool(run.clients) and not row.target_leads
    return _evaluates_training_set(row.series) or is_federated or run.partition_text != UNDISTURBED


def _evaluates_training_set(series: Series) -> bool:
    return bool(series.runs[0].specification.get("evaluate_train"))


def _side_by_side(panels: dict[Label, Figure]) -> Figure:
    """One figure with the charts of several runs, each below its label. Runs with the same numbers share a chart."""
    alike = group_by(panels, lambda label: (panels[label].chart.numbers, panels[label].chart.alt)).values()
    names = list(map(", ".join, alike))
    figures = on_one_scale([panels[labels[0]] for labels in alike])
    if len(figures) == 1:
        return replace(figures[0], title=f"{figures[0].title}: {names[0]}")
    first, *more = [
        replace(figure, chart=replace(figure.chart, spec=figure.chart.spec | {"title": wrap(name, TITLE)}))
        for name, figure in zip(names, figures, strict=True)
    ]
    return replace(first, more=more)


def _partition(rows: Sequence[Row]) -> list[Figure]:
    """Which worker has which classes in the largest run, unless all have the same."""
    skewed = [row.series for row in rows if row.series.runs[0].partition_text != UNDISTURBED]
    figures = [figure for figure in partition_figures(skewed[-1:]) if figure.key == "partition"]
    return [replace(figure, title=f"Partition of the data: {figure.title}") for figure in figures]


def _of_sheet(sheet: Section) -> list[Figure]:
    return [figure for figure in sheet.figures if (figure.name or figure.key) not in RESTATED]
