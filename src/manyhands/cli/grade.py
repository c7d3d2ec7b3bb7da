"""``manyhands grade``: gives points and feedback to each submission in a folder."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean

from manyhands.cli.parser.flags import AsJson, parse
from manyhands.cli.startup import hide_gpus
from manyhands.utils.bounds import Count
from manyhands.utils.config.units import bytes_of, format_count
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

DESCRIPTION = """Grade the solutions of an exercise. Write grades.csv, and a file with feedback for each student.

The folder has a file, a zip file or a folder for each student, as Moodle and Canvas give them. Each submission runs in
its own process, with limits on time and memory. This is no sandbox: the students' code runs with your permissions."""
LEAST_MEMORY = "500MB"


@dataclass(frozen=True, kw_only=True)
class Grading:
    """The options of ``manyhands grade``."""

    examples = ("manyhands grade submissions --exercise ring",)

    folder: Path
    """the folder with the submissions"""
    exercise: str = ""
    """a built-in exercise, such as ring, or your own FILE.py"""
    out: Path = Path("grades")
    """the folder for the results. If it has files, they stay, and the results go to grades-2, grades-3 and so on"""
    jobs: Count | None = None
    """how many submissions run at once; default: one for each core, as far as the memory allows"""
    memory: str = "2GB"
    """the most that a process of a submission may hold, besides manyhands and PyTorch"""
    json: AsJson = False
    quiet: bool = False
    """print only errors and the table's file"""


def run(argv: Sequence[str]) -> int:
    options = parse(Grading, argv, "manyhands grade", DESCRIPTION)
    if not options.exercise:
        raise UserError("name the exercise: add --exercise ring, or --exercise FILE.py")
    if (most_bytes := bytes_of(options.memory)) < bytes_of(LEAST_MEMORY):
        raise UserError(f"--memory {options.memory} is too little for a right solution: give {LEAST_MEMORY} or more")
    hide_gpus()
    from manyhands.report.files import check_writable
    from manyhands.studies.conformance.exercises import load_exercise
    from manyhands.studies.grading.gradebook import unused_folder, write_feedback, write_table
    from manyhands.studies.grading.grader import grades_of
    from manyhands.studies.grading.submissions import TABLE, submissions_in
    from manyhands.utils.machine.cores import available_cores
    from manyhands.utils.machine.machine_memory import free_memory, used_memory
    from manyhands.utils.user_code.own_files import loaded_files

    exercise, out = load_exercise(options.exercise), unused_folder(options.out)
    submissions = submissions_in(options.folder, without=[*loaded_files(), out])
    check_writable(out / TABLE)
    jobs = options.jobs or max(1, min(available_cores(), int(free_memory() // (used_memory() + most_bytes))))
    by_submission = {}
    with terminal.bar("grading", len(submissions), "submissions") as bar:
        for grade in grades_of(submissions, options.exercise, jobs=jobs, most_bytes=most_bytes):
            write_feedback(grade, out)
            by_submission[grade.submission] = grade
            bar.move(len(by_submission))
    grades = [by_submission[submission] for submission in submissions]
    table = write_table(grades, exercise, out)
    points, most = [grade.checked.points for grade in grades], grades[0].checked.most
    if options.json:
        students = [
            {"student": grade.submission.student, "id": grade.submission.id, **grade.checked.to_json()}
            for grade in grades
        ]
        print(json.dumps({"table": str(table), "students": students}))
    elif options.quiet:
        print(table)
    else:
        graded = format_count(len(grades), "submission")
        print(f"Graded {graded}: {points.count(most)} with all {most:g} points, and {mean(points):.3g} on average.")
        print(f"table     {table}\nfeedback  {out / 'feedback'}")
    return 0
