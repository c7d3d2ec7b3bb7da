"""The figures that coursework asks for, by the names in `COURSEWORK`. Most of them show several charts."""

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain

from manyhands.report import numbers
from manyhands.report.charts import placed
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.classes import (
    MOST_CLASSES,
    class_figures,
    confused_figures,
    confusion_matrix,
    ranked_class_figures,
)
from manyhands.report.charts.figure import Figure, Segment, bars
from manyhands.report.charts.heat_map import MOST_WRITTEN
from manyhands.report.charts.learning import curves, tested, timing_words, training
from manyhands.report.charts.time import GAIN, speedup_figures, time_figures
from manyhands.report.series import Series, prefixes, short
from manyhands.report.tables import Row, by_condition
from manyhands.report.target import goal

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
    tasks = list(dict.fromkeys(row.series.task for row in rows))
    for task, of in zip(tasks, prefixes(tasks), strict=True):
        of_task = [row for row in rows if row.series.task == task]
        found += [replace(one, key=f"{of}{one.key}") for one in class_figures([row.series for row in of_task])]
        conditions = by_condition(of_task)
        for (condition, own), prefix in zip(conditions.items(), prefixes(list(conditions)), strict=True):
            where = f": {condition}" if condition else ""
            found += [
                replace(one, key=f"{of}{prefix}{one.key}", title=f"{one.title}{where}") for one in _of_condition(own)
            ]
    return found


def class_results(rows: Sequence[Row]) -> list[Figure]:
    """For a PDF: the accuracy by class and the confusion matrices of each task, with one chart in each figure."""
    found = []
    tasks = list(dict.fromkeys(row.series.task for row in rows))
    for task, of in zip(tasks, prefixes(tasks), strict=True):
        if own := [row for row in rows if row.series.task == task and all(run.evaluation for run in row.series.runs)]:
            found += placed(_of_classes(own), of, task if len(tasks) > 1 else "")
    return found


def _of_classes(rows: Sequence[Row]) -> list[Figure]:
    shown, note = _choose(rows, MOST)
    series = [row.series for row in shown]
    figures = class_figures(series, MOST_WRITTEN)
    if len((series[0].runs[0].evaluation or {})["classes"]) > MOST_WRITTEN:
        figures += [*confused_figures(series), *ranked_class_figures(series)]
    figures = [replace(one, caption=f"{one.caption} {note}".strip()) for one in figures]
    few, note = _choose(rows, MOST_MATRICES)
    for row, prefix in zip(few, prefixes([row.series.label for row in few]), strict=True):
        caption = f"{_matrix_words([row.series])} Darker: a larger share of the true class. {note}".strip()
        figures += [
            replace(one, key=f"{prefix}confusion_matrix", title=f"Confusion matrix: {one.title}", caption=caption)
            for one in _matrices([row.series], LARGEST_MATRIX)
        ]
    return figures


def _of_condition(rows: Sequence[Row]) -> list[Figure]:
    """The figures of one condition.

    They show simulated and real runs together: no chart has seconds, and a speedup is within one clock.
    """
    shown, note = _choose(rows, MOST)
    series, families = [row.series for row in shown], {row.series.family for row in shown}
    target = rows[0].target
    progress, loss = training(series)
    learning = [one for y in (*tested(series), loss) for one in curves(series, y, progress, target)]
    gains = speedup_figures([row for row in rows if row.series.family in families])
    again = "throughput" if any(one.key == "speedup" for one in gains) else ""  # the efficiency tells it too
    time = [*(one for one in gains if one.key != again), *time_figures(series)]
    few, few_note = _choose(rows, MOST_MATRICES)
    mistakes = "Confusion matrices"
    if matrices := _matrices([row.series for row in few]):
        few_note = f"{_matrix_words([row.series for row in few])} {few_note}"
    else:  # too many classes
        mistakes, matrices, few_note = "Most confused classes", confused_figures(series), note
    groups = {
        "training_curves": ("Training curves", learning, note),
        "speedup_analysis": ("Speedup, efficiency, and where the time goes" if gains else "Time", time, note),
        "confusion_matrix": (mistakes, matrices, few_note),
        "baseline_vs_distributed_comparison": ("One worker and distributed strategies", _comparison(shown), note),
    }
    return [_together(key, title, own, [words]) for key, (title, own, words) in groups.items() if own]


def _together(key: str, title: str, figures: Sequence[Figure], notes: Sequence[str]) -> Figure:
    """One figure with the charts of all. Its caption says everything once."""
    said: list[str] = []
    for one in figures:
        new = [sentence for sentence in re.split(r"(?<=\.) (?=[A-Z])", one.caption) if sentence not in " ".join(said)]
        said += [f"{one.title}: {' '.join(new)}"] if new else []
    first, *more = figures
    chart = replace(first.chart, alt=" ".join(one.chart.alt for one in figures))
    caption = " ".join(note.strip() for note in [*said, *notes] if note)
    return replace(first, key=key, name="", title=title, caption=caption, chart=chart, more=more)


def _choose(rows: Sequence[Row], most: int) -> tuple[list[Row], str]:
    """All rows if there is room; else the baseline and the most accurate strategies, and a sentence about that.

    A strategy is shown with all its numbers of workers, unless these alone are too many.
    """
    if len(rows) <= most:
        return list(rows), ""
    families: dict[str, list[Row]] = {}
    for row in sorted(rows, key=lambda row: (not row.series.is_baseline, -row.merit)):
        families.setdefault(row.series.family, []).append(row)
    first = list(chain(*families.values()))[:most]
    chosen = [row for row in rows if row in first]
    return chosen, f"Shown are {len(chosen)} of {len(rows)} series: one worker, and the most accurate strategies."


def _matrix_words(series: Sequence[Series]) -> str:
    seeds = ", added up over the seeds" if any(len(one.runs) > 1 for one in series) else ""
    return f"Rows are the true classes, columns the predicted ones. Cells count test samples{seeds}."


def _matrices(series: Sequence[Series], most: int = MOST_CLASSES) -> list[Figure]:
    """The confusion matrix of each series, added up over its seeds; nothing for more than ``most`` classes."""
    found = []
    for one in series:
        known = [run.evaluation for run in one.runs if run.evaluation is not None]
        classes = [short(str(name)) for name in known[0]["classes"]] if known else []
        if 0 < len(classes) <= most:
            cells = [zip(*rows, strict=True) for rows in zip(*(other["confusion"] for other in known), strict=True)]
            chart = confusion_matrix(classes, [list(map(sum, row)) for row in cells])
            chart = replace(chart, spec=chart.spec | {"title": one.label}, alt=f"{one.label}: {chart.alt}")
            found.append(Figure(key=one.label, title=one.label, caption="", chart=chart))
    return found


def _comparison(rows: Sequence[Row]) -> list[Figure]:
    """The headline, speedup and bytes as bars. Who missed the target has a row without a bar."""
    target = rows[0].target
    to = f" to {goal(target, rows[0].series.headline)}" if target is not None else ""
    sent = Axis(title=f"Bytes per worker{to}", unit="B", write=numbers.size)
    found, timing = [], timing_words([row.series for row in rows])
    seeds = " Thin lines: 95 % interval over the seeds." if any(len(row.series.runs) > 1 for row in rows) else ""
    for metric, field, caption in (
        (
            replace(tested([row.series for row in rows])[0], scale="linear"),
            "score",
            f"At the end of the training.{seeds}",
        ),
        (replace(GAIN, title=f"Speedup{to}"), "speedup", f"How many times as fast as one worker. {timing}"),
        (sent, "bytes_to_target" if target is not None else "bytes_per_worker", ""),
    ):
        values = [getattr(row, field) for row in rows]
        drawn = [
            Segment(
                name=row.series.label,
                value=value or 0.0,
                colour=row.series.colour,
                text="" if value else row.missed or numbers.NONE,
            )
            for row, value in zip(rows, values, strict=True)
        ]
        if any(values):
            found.append(Figure(key=field, title=metric.title, caption=caption, chart=bars(drawn, metric)))
    return found
