"""Checks a strategy from a file for a command, whose output and status a grading script may read."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import replace
from importlib.util import decode_source
from pathlib import Path

from manyhands.runs.format import SolutionRecord
from manyhands.strategies.base import Strategy
from manyhands.studies.conformance.checks import check_strategy
from manyhands.studies.conformance.exercises import Exercise, load_exercise
from manyhands.studies.conformance.judge import LEAST_SECONDS, unjudged
from manyhands.studies.conformance.results import Checked, CheckError, Verdict
from manyhands.studies.grid import StudyPlan
from manyhands.utils.config.values import accept
from manyhands.utils.errors import UserError
from manyhands.utils.processes.time_limit import TimeLimitError, limited_to
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.loaded_source import loaded_text, own_file
from manyhands.utils.user_code.own_code import file_of, in_one_line, split_name
from manyhands.utils.user_code.own_files import load_class, module_of, run_file


def check_named(name: str, exercise_name: str | None) -> Checked:
    """Check ``FILE.py:NAME`` or a built-in strategy. Raise UserError if there is no such file or built-in strategy."""
    file = file_of(split_name(name)[0])
    with _printing_to_stderr():
        exercise = load_exercise(exercise_name) if exercise_name else None
        try:
            with limited_to(LEAST_SECONDS if exercise else None):
                strategy = _load(name)
        except (Exception, SystemExit, TimeLimitError) as error:
            if not (file and file.is_file()):
                raise
            return not_loaded(name, exercise, error)
        return _checked(strategy, exercise)


def not_loaded(name: str, exercise: Exercise | None, error: BaseException) -> Checked:
    """Return the verdicts on a file whose strategy cannot be made."""
    reason = str(error) if isinstance(error, UserError) else in_one_line(error)
    return Checked(name, {"loads": Verdict("failed", reason), **(unjudged(exercise) if exercise else {})})


def _load(text: str) -> Strategy:
    """Make a class without options as Python would, so that it passes even if it is no dataclass."""
    name, options = split_name(text)
    if (file := file_of(name)) and not options:
        kind = getattr(run_file(file, "--check takes FILE.py:NAME"), name.rpartition(":")[2], None)
        if isinstance(kind, type) and issubclass(kind, Strategy):
            try:
                load_class(name, Strategy, "strategy")
            except UserError as error:
                terminal.warn([f"train and compare will refuse {error}"], always=True)
            return kind()
    strategy: Strategy = accept("--check", Strategy, text)
    return strategy


def with_solutions(study: StudyPlan, exercise_name: str, *, with_answer: bool) -> StudyPlan:
    """Check the strategies of a study that are in your files, and add their code and verdicts for the report."""
    exercise, name = load_exercise(exercise_name), Path(exercise_name).stem
    solutions: list[SolutionRecord] = []
    for strategy in dict.fromkeys(specification.strategy for specification in study.specifications):
        if not (code := _code_of(strategy)):
            continue
        with _printing_to_stderr():
            checked = _checked(strategy, exercise)
        terminal.tell(repr(checked))
        failures = checked.having("failed").items()
        terminal.warn([f"{strategy} fails the check '{check}': {verdict.detail}" for check, verdict in failures])
        solutions.append({"exercise": name, "strategy": strategy.name, "checks": checked.records, "code": code})
        solutions[-1]["with_answer"] = with_answer
    if not solutions:
        raise UserError(f"--exercise needs your solution: add --strategy FILE.py:{exercise.solution}")
    return replace(study, solutions=tuple(solutions))


def _checked(strategy: Strategy, exercise: Exercise | None) -> Checked:
    try:
        with terminal.bar(f"checking {strategy.name}", None, ""):
            return check_strategy(strategy, exercise=exercise, quiet=True)
    except CheckError as error:
        return error.checked


def _code_of(strategy: Strategy) -> dict[str, str]:
    """Return the text of each file of yours that defines a strategy or one of its bases, as Python has loaded it."""
    namespaces = [vars(module) for kind in type(strategy).__mro__ if (module := module_of(kind))]
    return {file.name: decode_source(loaded_text(names) or b"") for names in namespaces if (file := own_file(names))}


@contextmanager
def _printing_to_stderr() -> Iterator[None]:
    """Keep what a strategy prints out of standard output, also in the processes that start meanwhile."""
    sys.stdout.flush()
    usual = os.dup(1)
    os.dup2(2, 1)
    try:
        with redirect_stdout(sys.stderr):
            yield
    finally:
        sys.stdout.flush()
        os.dup2(usual, 1)
        os.close(usual)
