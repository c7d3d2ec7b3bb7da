"""Writes the teacher's table, and the feedback for each student."""

from collections.abc import Sequence
from itertools import count
from pathlib import Path

from manyhands.report.files import write_texts
from manyhands.studies.conformance.exercises import Exercise
from manyhands.studies.grading.grader import Grade
from manyhands.studies.grading.submissions import TABLE
from manyhands.utils.files.csv_text import csv_text


def unused_folder(wanted: Path) -> Path:
    """Return the folder if it is new or empty, and else the first such one of NAME-2, NAME-3 and so on."""
    others = (wanted.resolve().with_name(f"{wanted.resolve().name}-{number}") for number in count(2))
    return wanted if _is_unused(wanted) else next(filter(_is_unused, others))


def _is_unused(folder: Path) -> bool:
    return not folder.exists() or (folder.is_dir() and not any(folder.iterdir()))


def write_feedback(grade: Grade, folder: Path) -> None:
    """Write what a student may read: each verdict with its points, and nothing of the hidden variants."""
    submission, checked = grade.submission, grade.checked
    heading = [f"{submission.student}: {checked.points:g} of {checked.most:g} points", grade.note or grade.graded]
    lines = [*filter(None, heading), "", *(verdict.line(name) for name, verdict in checked.verdicts.items())]
    name = f"{submission.student} {submission.id}".strip()
    write_texts({f"{name}.txt": "\n".join(lines) + "\n"}, folder / "feedback")


def write_table(grades: Sequence[Grade], exercise: Exercise, folder: Path) -> Path:
    """Write a row for each student, and return the file."""
    heading = ["student", "id", "points", "of", *exercise.criteria, "graded", "note", "first failure", "failed hidden"]
    return write_texts({TABLE: csv_text([heading, *(_row(grade, exercise) for grade in grades)])}, folder)[0]


def _row(grade: Grade, exercise: Exercise) -> list[object]:
    checked = grade.checked
    points = [checked.points, checked.most, *(checked.verdicts[name].points for name in exercise.criteria)]
    failures = (f"{check['name']}: {check['detail']}" for check in checked.records if check["status"] == "failed")
    remarks = grade.graded, grade.note, next(failures, ""), "; ".join(checked.failed_hidden)
    return [grade.submission.student, grade.submission.id, *(f"{round(amount, 2):g}" for amount in points), *remarks]
