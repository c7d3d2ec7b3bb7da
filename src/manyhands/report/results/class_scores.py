"""Precision, recall and F1 of each class, as tables."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from manyhands.report import numbers
from manyhands.report.document import Priority, Table
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series, prefixes, short, with_prefixes
from manyhands.utils.grouping import group_by

MOST_ROWS = 30
"""classes in a table"""
SCORES = ("Precision", "Recall", "F1")
WORDS = (
    "Precision: the share of the predictions of a class that are right. Recall: the share of its test samples that are "
    "found. F1: their harmonic mean. The macro mean counts all classes equally, and the weighted mean by their samples."
)


def class_scores(confusion: Sequence[Sequence[int]] | np.ndarray) -> np.ndarray:
    """Return float64 [classes, 3]: precision, recall and F1; 0 if there are no samples to divide by."""
    counts = np.array(confusion)
    samples, predicted = counts.sum(axis=1), counts.sum(axis=0)
    wholes = np.stack([predicted, samples, (predicted + samples) / 2], axis=1)
    return np.asarray(counts.diagonal()[:, None] / np.where(wholes, wholes, 1))


def class_tables(rows: Sequence[Row]) -> list[Table]:
    """For each task, a table with one worker and the most accurate strategy. The page has one for each other series."""
    tables = []
    known = [row for row in rows if row.series.finished and all(run.evaluation for run in row.series.runs)]
    for prefix, task, own in with_prefixes(group_by(known, lambda row: row.series.task)):
        ranked = [row.series for row in sorted(own, key=lambda row: -row.merit)]
        first = [one for one in ranked if one.is_baseline][:1] + [one for one in ranked if not one.is_baseline][:1]
        first = [one for one in first if _classes(one) == _classes(first[0])]
        where = f"{task}, " if prefix else ""
        tables.append(_table(first, f"{prefix}class_scores", where))
        for one, name in zip(ranked, prefixes([one.label for one in ranked]), strict=True):
            if one not in first:
                tables.append(replace(_table([one], f"{prefix}{name}class_scores", where), priority=Priority.DETAIL))
    return tables


def _classes(series: Series) -> list[str]:
    return [short(str(name)) for name in (series.runs[0].evaluation or {})["classes"]]


def _table(series: Sequence[Series], key: str, where: str) -> Table:
    classes, words = _classes(series[0]), WORDS
    matrices = [np.sum([run.evaluation["confusion"] for run in one.runs if run.evaluation], axis=0) for one in series]
    scores = [class_scores(matrix) for matrix in matrices]
    by_class, samples = np.hstack(scores), matrices[0].sum(axis=1)
    shown = sorted(np.argsort(scores[-1][:, -1], kind="stable")[:MOST_ROWS])
    lines = [(classes[place], by_class[place], samples[place]) for place in shown]
    weighted = np.hstack(
        [own.T @ matrix.sum(axis=1) / max(1, matrix.sum()) for own, matrix in zip(scores, matrices, strict=True)]
    )
    lines += [("Macro mean", by_class.mean(axis=0), samples.sum()), ("Weighted mean", weighted, samples.sum())]
    if any(one.has_several_seeds for one in series):
        words += " The test samples of all seeds are added up."
    if len(classes) > MOST_ROWS:
        words += f" Shown are the {MOST_ROWS} of {len(classes):,} classes with the lowest F1."
    headings = [f"{one.label}:\n{score}" for one in series for score in SCORES] if series[1:] else SCORES
    return Table(
        key=key,
        title=f"Precision, recall and F1 of each class: {where}{numbers.listed([one.label for one in series])}",
        words=words,
        header=["Class", *headings, "Samples"],
        rows=[[name, *(numbers.percent(share, 1) for share in shares), f"{count:,}"] for name, shares, count in lines],
        priority=Priority.PAPER,
    )
