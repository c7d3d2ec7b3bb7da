"""Judges each submission in a process of its own."""

import os
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from manyhands.report import numbers
from manyhands.strategies.base import Strategy
from manyhands.studies.conformance.criteria import RealProcesses
from manyhands.studies.conformance.exercises import load_exercise
from manyhands.studies.conformance.judge import Judge, unjudged
from manyhands.studies.conformance.results import Checked, Verdict
from manyhands.studies.conformance.solutions import not_loaded
from manyhands.studies.conformance.trials import SharedWork
from manyhands.studies.grading.submissions import Submission, main_file, strategy_in
from manyhands.utils.confined import run_confined
from manyhands.utils.processes.processes import starting_copies
from manyhands.utils.processes.time_limit import TimeLimitError, limited_to
from manyhands.utils.pytorch.forks import why_no_fork
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_files import loaded_files

_GRACE = 2
"""a check that ignores its own time limit is killed after so many times that limit"""


@dataclass(frozen=True)
class Grade:
    """The result of a submission."""

    submission: Submission
    checked: Checked
    graded: str = ""
    """the file and the class, as FILE.py:NAME"""
    passed_over: tuple[str, ...] = ()
    """other files and classes that the student may have meant"""

    @property
    def note(self) -> str:
        """What the student and the teacher should know of the choice of the class."""
        return f"{self.graded} was graded, and not {numbers.listed(self.passed_over)}" if self.passed_over else ""


def grades_of(submissions: Sequence[Submission], exercise: str, *, jobs: int, most_bytes: float) -> Iterator[Grade]:
    """Yield each grade when it is known. Raises UserError, before any submission runs, if the exercise is wrong."""
    with TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary).resolve()
        with terminal.bar("training the reference", None, ""), terminal.silenced():
            judge = Judge.ready_for(load_exercise(exercise), folder)
        places = [(submission, folder / str(number)) for number, submission in enumerate(submissions)]
        ends = run_confined(_Grader(exercise, judge), places, at_once=jobs, most_bytes=most_bytes)
        for (submission, place), grade, problem in ends:
            grade = grade or Grade(submission, Checked(submission.student, unjudged(judge.exercise)))
            ending = {"finishes": Verdict("failed", problem)} if problem else {}
            verdicts = {
                name: replace(verdict, detail=verdict.detail.replace(f"{place / 'code'}{os.sep}", ""))
                for name, verdict in (ending | grade.checked.verdicts).items()
            }
            shutil.rmtree(place, ignore_errors=True)
            yield replace(grade, checked=replace(grade.checked, verdicts=verdicts))


class _Grader:
    """The work of a submission's process."""

    def __init__(self, exercise: str, judge: Judge) -> None:
        self._exercise, self._judge = exercise, judge

    def __reduce__(self) -> tuple[Any, ...]:
        """A process that is no copy loads the exercise itself, and gets the reference's runs of tasks with a name."""
        finished = {(run, task): done for (run, task), done in self._judge.shared.finished.items() if task is None}
        return _loaded_again, (self._exercise, self._judge.folder, self._judge.seconds, finished)

    def __call__(self, job: tuple[Submission, Path], allow: Callable[[float], None]) -> Iterator[Grade]:
        submission, folder = job
        code, judge = folder / "code", replace(self._judge, folder=folder)
        torch.set_num_threads(1)
        allow(_GRACE * judge.seconds)
        try:
            with limited_to(judge.seconds):
                submission.copy_to(code)
                file, other_files = main_file(code, judge.exercise.solution)
                kind, other_classes = strategy_in(file, judge.exercise.solution)
                strategy = kind()
        except (Exception, SystemExit, TimeLimitError) as error:
            yield Grade(submission, not_loaded(submission.student, judge.exercise, error))
            return
        graded = f"{file.relative_to(code).as_posix()}:{kind.__name__}"
        passed_over = *(other.relative_to(code).as_posix() for other in other_files), *other_classes
        with terminal.silenced():
            for checked in _progress(judge, strategy, lambda seconds: allow(_GRACE * seconds)):
                yield Grade(submission, checked, graded, passed_over)


def _loaded_again(exercise: str, folder: Path, seconds: float, finished: Any) -> _Grader:
    judge = Judge(load_exercise(exercise), folder, seconds=seconds, shared=SharedWork())
    judge.shared.finished = finished
    return _Grader(exercise, judge)


def _progress(judge: Judge, strategy: Strategy, announce: Callable[[float], None]) -> Iterator[Checked]:
    """Judge with real processes that are copies of this one, and need no import. A failure there needs a plain try."""
    if not why_no_fork():
        real = [name for name, criterion in judge.exercise.criteria.items() if isinstance(criterion, RealProcesses)]
        with starting_copies(partial(_forget_modules, judge.folder)):
            for checked in judge.progress(strategy, announce):
                if checked.having("failed").keys() & real:
                    break
                yield checked
            else:
                return
    yield from judge.progress(strategy, announce)


def _forget_modules(folder: Path) -> None:
    """Make a copy import the submission anew, without what the simulation has left in its global variables."""
    for file, module in loaded_files().items():
        if file.is_relative_to(folder):
            sys.modules.pop(module.__name__, None)
