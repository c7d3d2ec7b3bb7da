"""The figures that coursework asks for, by the names in `COURSEWORK`. Most of them show several charts."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import chain

import numpy as np

from manyhands.report import numbers
from manyhands.report.cells import Label
from manyhands.report.charts import by_task, placed
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.classes import (
    MOST_CLASSES,
    class_figures,
    confused_figures,
    confusion_matrix,
    ranked_class_figures,
)
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import BarSegment, bars, without_remarks
from manyhands.report.charts.heat_map import MOST_WRITTEN
from manyhands.report.charts.learning import TIME, curves, given_target, tested, timing_words, training
from manyhands.report.charts.time import speedup_figures, time_figures
from manyhands.report.document import Figure
from manyhands.report.results.quantities import BY_KEY, SCORE
from manyhands.report.results.rows import Row, by_condition, labels_of
from manyhands.report.results.series import Series, prefixes, short, with_prefixes
from manyhands.report.results.status import about_unfinished, naming_absent
from manyhands.utils.grouping import group_by

COURSEWORK = (
    "training_curves",
    "speedup_analysis",
    "per_class_accuracy",
    "confusion_matrix",
    "baseline_vs_distributed_comparison",
)
MOST = 13  # series in one chart: four strategies with three numbers of workers, and the baseline
MOST_MATRICES = 6
LARGEST_MATRIX = 100  # classes of a confusion matrix on paper, where it shows only the pattern of the mistakes


def coursework_figures(rows: Sequence[Row]) -> list[Figure]:
    """The figures for coursework for which the runs have numbers.

    Each task and condition gets its own, because one chart would be too crowded.
    """
    found = []
    for of, _, of_task in with_prefixes(group_by(rows, lambda row: row.series.task)):
        found += placed(naming_absent(class_figures([row.series for row in of_task]), labels_of(of_task)), of)
        for prefix, condition, own in with_prefixes(by_condition(of_task)):
            found += placed(_of_condition(own), of + prefix, condition)
    return found


def class_results(rows: Sequence[Row]) -> list[Figure]:
    """For a PDF: the accuracy by class, and the confusion matrices of one worker and of the most accurate strategy.

    If there are several tasks, each has only the second matrix. The matrices come last, to stand side by side.
    """
    found = []
    tasks = by_task(rows)
    for of, task, of_task in with_prefixes(tasks):
        if own := [row for row in of_task if all(run.evaluation for run in row.series.runs)]:
            figures = naming_absent(_of_classes(own, with_baseline=len(tasks) == 1), labels_of(of_task))
            found += placed(figures, of, task if len(tasks) > 1 else "")
    return sorted(found, key=lambda figure: figure.key.endswith("confusion_matrix"))


def _of_classes(rows: Sequence[Row], *, with_baseline: bool) -> list[Figure]:
    shown, note = _choose(rows, MOST)
    series = [row.series for row in shown]
    figures = class_figures(series, MOST_WRITTEN)
    if len((series[0].runs[0].evaluation or {})["classes"]) > MOST_WRITTEN:
        figures += [*confused_figures(series), *ranked_class_figures(series)]
    figures = [replace(one, caption=f"{one.caption} {note}".strip()) for one in figures]
    ranked = sorted((row for row in rows if row.series.finished), key=lambda row: -row.merit)
    baselines = [row for row in ranked if row.series.is_baseline]
    others = [row for row in ranked if not row.series.is_baseline]
    few = baselines[:1] + others[:1] if with_baseline else (others or baselines)[:1]
    for row, prefix in zip(few, prefixes([row.series.label for row in few]), strict=True):
        caption = f"{_matrix_words([row.series])} A stronger shade is a larger share of the true class."
        if len(others) > 1 and row is others[0]:
            caption += " This is the most accurate of the distributed runs."
        figures += [
            replace(one, key=f"{prefix}confusion_matrix", title=f"Confusion matrix: {one.title}", caption=caption)
            for one in _matrices([row.series], LARGEST_MATRIX)
        ]
    return figures


def _of_condition(rows: Sequence[Row]) -> list[Figure]:
    """The figures of one condition. They show simulated and real runs together, except in charts of times."""
    shown, note = _choose(rows, MOST)
    series, families = [row.series for row in shown], {row.series.family for row in shown}
    target = given_target(rows)
    progress, loss = training(series)
    learning = [one for y in (*tested(series), loss) for one in curves(series, y, progress, target)]
    gains = speedup_figures([row for row in rows if row.series.family in families])
    to_target = rows[0].target_leads and any(one.key == "speedup" for one in gains)
    again = "throughput" if to_target else "speedup"
    time = [*(one for one in gains if one.key != again), *time_figures(series)]
    few, few_note = _choose(rows, MOST_MATRICES)
    mistakes = "Confusion matrices"
    if matrices := _matrices([row.series for row in few]):
        few_note = f"{_matrix_words([row.series for row in few])} {few_note}"
    else:  # too many classes
        mistakes, matrices, few_note = "Most confused classes", confused_figures(series), note
    compared = _comparison(shown, to_target)
    groups = {
        "training_curves": ("Training curves", learning, note),
        "speedup_analysis": ("Speedup, efficiency, and where the time goes" if gains else "Time", time, note),
        "confusion_matrix": (mistakes, matrices, few_note),
        "baseline_vs_distributed_comparison": ("One worker and distributed strategies", compared, note),
    }
    unfinished = about_unfinished(labels_of(rows))
    return [_together(key, title, own, [words, unfinished]) for key, (title, own, words) in groups.items() if own]


def _together(key: str, title: str, figures: Sequence[Figure], notes: Sequence[str]) -> Figure:
    """One figure with the charts of all. Its caption says everything once."""
    said: list[str] = []
    remarks: list[str] = []
    for figure in figures:
        if new := without_remarks(figure.caption, remarks):
            said.append(f"{figure.title}: {new}")
        remarks += figure.remarks or [figure.caption]
    first, *more = figures
    chart = replace(first.chart, alt=" ".join(one.chart.alt for one in figures))
    caption = " ".join(note.strip() for note in [*said, *notes] if note)
    return replace(first, key=key, name="", title=title, caption=caption, chart=chart, more=more, has_failed=False)


def _choose(rows: Sequence[Row], most: int) -> tuple[list[Row], str]:
    """All rows if there is room; else the baseline and the most accurate strategies, and a sentence about that.

    A strategy is shown with all its numbers of workers, unless these alone are too many.
    """
    if len(rows) <= most:
        return list(rows), ""
    ranked = sorted(rows, key=lambda row: (not row.series.is_baseline, -row.merit))
    families = group_by(ranked, lambda row: row.series.family)
    first = list(chain(*families.values()))[:most]
    chosen = [row for row in rows if row in first]
    return chosen, f"Shown are {len(chosen)} of {len(rows)} series: one worker, and the most accurate strategies."


def _matrix_words(series: Sequence[Series]) -> str:
    seeds = ", added up over the seeds" if any(one.has_several_seeds for one in series) else ""
    return f"Rows are the true classes, columns the predicted ones. Cells count test samples{seeds}."


@or_note("Confusion matrix")
def _matrices(series: Sequence[Series], most: int = MOST_CLASSES) -> list[Figure]:
    """The confusion matrix of each series, added up over its seeds; nothing for more than ``most`` classes."""
    found = []
    for one in series:
        known = [run.evaluation for run in one.runs if run.evaluation is not None and one.has_results]
        classes = [short(str(name)) for name in known[0]["classes"]] if known else []
        if 0 < len(classes) <= most:
            chart = confusion_matrix(classes, np.sum([other["confusion"] for other in known], axis=0).tolist())
            title = Label(short(one.label.bare), status=one.status)
            chart = replace(chart, spec=chart.spec | {"title": title}, alt=f"{one.label}: {chart.alt}")
            found.append(Figure(key=one.label, title=one.label, caption="", chart=chart))
    return found


def _comparison(rows: Sequence[Row], to_target: bool) -> list[Figure]:
    """The headline, time and speedup as bars; then the bytes until the target, or without one the throughput."""
    series = [row.series for row in rows]
    clock, _ = Counter(one.clock for one in series).most_common(1)[0]
    timed = [row for row in rows if row.series.clock == clock]
    timing = numbers.timing(clock)
    seeds = " Thin lines: 95 % interval over the seeds." if any(one.has_several_seeds for one in series) else ""
    speedup = f"How many times as fast as one worker. {timing_words(series)}"
    figures = _bars(rows, SCORE.key, f"At the end of the training.{seeds}")
    if to_target:
        figures += _bars(timed, "seconds_to_target", TIME.about, timing)
        return figures + _bars(rows, "speedup_to_target", speedup) + _bars(rows, "bytes_to_target", "")
    figures += _bars(timed, "seconds", TIME.about, timing)
    if not all(one.is_baseline for one in series):
        figures += _bars(rows, "speedup_per_epoch", speedup)
    return figures + _bars(timed, "samples_per_second", "Samples per second of all workers together.", timing)


@or_note("Comparison")
def _bars(rows: Sequence[Row], key: str, caption: str, timing: str = "") -> list[Figure]:
    """A bar for each row that has this quantity; nothing if all are unknown or zero."""
    values = [row.estimate(key) for row in rows]
    if not any(map(numbers.mean, values)):
        return []
    first = rows[0].series
    quantity = BY_KEY[key].named(first.headline, rows[0].target)
    title = ", ".join(filter(None, [quantity.heading, timing]))
    unit = tested([first])[0].unit if quantity.unit == "metric" else quantity.unit
    metric = Axis(title=title, unit=unit, write=partial(quantity.write, first))
    drawn = [
        BarSegment(
            name=row.series.label,
            value=value or 0.0,
            colour=row.series.colour,
            text="" if value else (quantity.needs_target and row.missed) or numbers.NONE,
        )
        for row, value in zip(rows, values, strict=True)
    ]
    return [Figure(key=quantity.key, title=title, caption=caption, chart=bars(drawn, metric))]
