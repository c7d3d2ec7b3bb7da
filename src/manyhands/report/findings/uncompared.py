"""Why a report does not compare some of its runs with each other."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from manyhands.report import numbers
from manyhands.report.findings.answers import Answers
from manyhands.report.results.ranking import is_ranked
from manyhands.report.results.rows import ONE_WORKER, Row
from manyhands.report.results.series import are_of_one_study, why_no_baseline
from manyhands.report.results.status import UNFINISHED
from manyhands.runs.reading import RunView
from manyhands.runs.targets import judged_on
from manyhands.utils.grouping import group_by


def why_not_compared(runs: Sequence[RunView], rows: Sequence[Row], answers: Sequence[Answers]) -> list[str]:
    """A sentence for each reason that the tables do not show."""
    about_speed = [of_task for of_task in answers if not of_task.shown[0].is_federated]
    speedups = dict.fromkeys(sentence for of_task in about_speed for sentence in _without_speedup(of_task))
    return [*_other_tasks(runs), *_repeated(runs, rows), *speedups]


def why_not_ranked(answers: Sequence[Answers]) -> list[str]:
    """For those who see no table: a sentence for each group of rows that stands below the ranking."""
    return [of_task.unfinished for of_task in answers if of_task.unfinished] + [
        f"Not ranked with {of_task.rows[0].series.label.in_text}: {_names(rows)}. Reason: {reason}."
        for of_task in answers
        for reason, rows in of_task.apart
        if of_task.rows and reason not in (ONE_WORKER, UNFINISHED) and not is_ranked(rows)
    ]


def about_unranked(answers: Answers) -> list[str]:
    """For the headline: the result of each strategy that has finished, and is in no ranking under any condition."""
    ranked = [*answers.rows, *(row for _, rows in answers.apart if is_ranked(rows) for row in rows)]
    strategies = {row.series.strategy for row in ranked}
    sentences = []
    for reason, rows in answers.apart:
        others = [row for row in rows if row.series.strategy not in strategies and row.score and row.seconds]
        if ranked and others and reason != UNFINISHED and not others[0].series.is_baseline:
            results = [f"{row.series.label.in_text} ends with {row.score_text}" for row in others]
            sentences.append(f"With {reason}, and so not ranked: {numbers.listed(results)}.")
    return sentences


def about_skipped(folders: Sequence[Path], most: int | None = None) -> str:
    """Name the runs that a report skips, or the first ``most`` of them, and say how to include them."""
    if not folders:
        return ""
    names = list(map(str, folders[:most]))
    if len(names) < len(folders):
        names.append(f"{len(folders) - len(names):,} more, which the page names")
    return (
        f"The report skips {numbers.count(len(folders), 'run')} in the folder of another study or run: "
        f"{numbers.listed(names)}. To include a run, give its folder to manyhands report."
    )


def _names(rows: Sequence[Row]) -> str:
    return numbers.listed([row.series.label.in_text for row in rows])


def _other_tasks(runs: Sequence[RunView]) -> Iterator[str]:
    by_task = group_by(runs, lambda run: run.specification["task"])
    if len(by_task) < 2 or are_of_one_study(runs):
        return
    tasks = numbers.listed([f"{own[0].name} has {task}" for task, own in by_task.items()])
    sentence = f"Runs of different tasks are not compared with each other: {tasks}."
    if any(run.is_script for run in runs):
        sentence += " The task of a script is its file’s name and its model’s class: to compare, run the same file."
    yield sentence


def _repeated(runs: Sequence[RunView], rows: Sequence[Row]) -> Iterator[str]:
    used = {run.folder for row in rows for run in row.series.planned}
    for run in runs:
        if run.finished and run.folder not in used:
            yield f"{run.name} is not part of the mean: another run with the same settings and seed is newer."


def _without_speedup(answers: Answers) -> Iterator[str]:
    """Why runs of several workers are not compared with a run of one worker on the same clock."""
    finished = [row.series for row in answers.shown if row.series.finished]
    singles = {series.clock: series.runs[0] for series in finished if series.is_baseline}
    for series in finished:
        run, baseline = series.runs[0], series.baselines[0]
        subject = f"{series.label.in_text} has no speedup"
        if baseline is None and series.clock in singles:
            yield f"{subject}, because single {why_no_baseline(run, singles[series.clock])}."
        elif baseline and answers.target is not None and judged_on(run) != judged_on(baseline):
            yield (
                f"{subject} to the target, because that is measured on {judged_on(run)} data, but for single on "
                f"{judged_on(baseline)} data. Train both with the same --until and --validation."
            )
