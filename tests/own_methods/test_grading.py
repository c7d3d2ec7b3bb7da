"""``manyhands grade`` takes a folder as teachers get it, and no submission spoils another."""

import csv
import json
import shutil
from pathlib import Path
from threading import Event

import psutil
import pytest

from manyhands.cli.main import main
from manyhands.studies.grading.gradebook import unused_folder
from manyhands.studies.grading.submissions import main_file, submissions_in
from manyhands.utils import confined

EXERCISE = """
from manyhands.exercises import Exercise, RealProcesses, SameWeights, WithinBudget

exercise = Exercise(
    solution="Mean",
    reference="all-reduce",
    forbidden=["all_reduce"],
    run={"task": "mnist-mini/logistic", "workers": 2, "epochs": 1, "samples": 48},
    hidden=[{"workers": 3, "samples": 77}],
    criteria={
        "weights": SameWeights(points=6),
        "bytes": WithinBudget(points=3, of="bytes", at_most=lambda attempt: 2 * attempt.model_bytes),
        "real": RealProcesses(points=1),
    },
)
"""
RIGHT = """
from manyhands import Strategy

class Mean(Strategy):
    async def worker(self, node):
        async for batch in node.batches():
            gradient = await node.gradient(batch)
            node.step(sum(await node.all_gather(gradient)) / len(node.workers))
"""
WITH_HELPER = "from helper import divisor\n" + RIGHT.replace("len(node.workers)", "divisor(node)")
SHARES = "BOARD = {}\n" + RIGHT.replace(
    "node.step(sum(await node.all_gather(gradient))",
    """BOARD[batch.step, node.rank] = gradient
            await node.all_gather(gradient[:1])
            node.step(sum(BOARD[batch.step, rank] for rank in node.workers)""",
)
LEAVES_A_CHILD = """
import os, pathlib, subprocess, sys
child = subprocess.Popen([sys.executable, "-S", "-c", "import time; time.sleep(600)"])
pathlib.Path("child").write_text(str(child.pid))
"""
FILES = {
    "José Núñez_11_assignsubmission_file_/mean.py": "\ufeff" + WITH_HELPER,
    "José Núñez_11_assignsubmission_file_/helper.py": "def divisor(node): return len(node.workers)",
    "doejane_LATE_123_45678_mean-1.py": WITH_HELPER,
    "doejane_LATE_123_45679_helper-1.py": "def divisor(node): return 1",
    "=1+1.py": RIGHT.replace("Mean", "First").replace("len(node.workers)", "9") + RIGHT.replace("Mean", "Second"),
    "007.py": RIGHT.replace("/ len(node.workers)", "/ (2 if len(node.workers) == 2 else node.missing_in_secret)"),
    "random.py": RIGHT.replace("sum(await node.all_gather(gradient)) / len(node.workers)", "gradient"),
    "built in.py": "from manyhands.strategies import AllReduce\nclass Mean(AllReduce): pass",
    "shares.py": SHARES,
    "essay.pdf": "%PDF",
    "syntax.py": "class Mean(",
    "exits.py": "import os\n"
    + RIGHT.replace("gradient = ", "len(node.workers) > 2 and os._exit(0)\n            gradient = "),
    "reads.py": "input()",
    "prints.py": "while True:\n    try:\n        while True: print('again')\n    except BaseException: pass",
    "parent.py": LEAVES_A_CHILD,
    "__MACOSX/._007.py": "\0",
    ".DS_Store": "\0",
}


def hand_in(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")


@pytest.fixture(scope="module")
def graded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("course")
    hand_in(folder / "class", FILES)
    hand_in(folder, {"mean.py": EXERCISE, "grades/grades.csv": "edited"})
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr("manyhands.studies.grading.grader._GRACE", 0.2)
        assert main(["grade", "class", "--exercise", "mean.py", "--jobs", "2"]) == 0
    return folder


def rows_of(folder):
    with (folder / "grades-2/grades.csv").open(encoding="utf-8-sig", newline="") as file:
        return {row["student"]: row for row in csv.DictReader(file)}


@pytest.mark.slow
def test_each_student_gets_fair_points(graded):
    points = {name: (row["weights"], row["bytes"], row["real"]) for name, row in rows_of(graded).items()}
    nothing = ["random", "built in", "essay", "syntax", "reads", "prints", "parent"]
    assert points == {
        "José Núñez": ("6", "3", "1"),
        "'=1+1": ("6", "3", "1"),
        "doejane": ("0", "1.5", "0.5"),  # a sum instead of the mean
        "007": ("3", "1.5", "1"),
        "exits": ("3", "1.5", "1"),
        "shares": ("6", "0", "0"),
        **dict.fromkeys(nothing, ("0", "0", "0")),
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("student", "column", "words"),
    [
        ("doejane", "first failure", "a sum instead of a mean"),
        ("'=1+1", "note", "Second was graded, and not First"),
        ("007", "failed hidden", "'samples': 77"),
        ("built in", "first failure", "own code: it calls"),
        ("essay", "first failure", "no Python file"),
        ("syntax", "first failure", "loads: syntax.py, line 1"),
        ("exits", "first failure", "ends early (exit status 0)"),
        ("reads", "first failure", "EOFError"),
        ("prints", "first failure", "takes too long"),
    ],
)
def test_the_table_says_what_went_wrong(student, column, words, graded):
    assert words in rows_of(graded)[student][column]


@pytest.mark.slow
def test_feedback_only_counts_hidden_variants(graded):
    feedback = (graded / "grades-2/feedback/007.txt").read_text(encoding="utf-8")
    assert "007: 5.5 of 10 points" in feedback
    assert "1\u00a0hidden variant" in feedback
    assert not [secret for secret in ("77", "3 workers", "missing_in_secret", "all-reduce") if secret in feedback]


@pytest.mark.slow
def test_nothing_is_lost_or_left_behind(graded):
    assert (graded / "grades/grades.csv").read_text() == "edited"
    assert sum(file.is_file() for file in (graded / "class").rglob("*")) == len(FILES)
    child = int((graded / "child").read_text())
    assert not psutil.pid_exists(child) or psutil.Process(child).status() == psutil.STATUS_ZOMBIE


@pytest.mark.slow
def test_a_system_without_copies_gives_the_same_points(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(confined, "why_no_fork", lambda: "only Linux copies processes safely")
    hand_in(tmp_path, {"work/mean.py": RIGHT, "spawned.py": EXERCISE})
    shutil.make_archive("class/ann", "zip", "work")
    assert main(["grade", "class", "--exercise", "spawned.py", "--json"]) == 0
    assert [(one["student"], one["points"]) for one in json.loads(capsys.readouterr().out)["students"]] == [("ann", 10)]


def fills(size, allow):
    yield "begun"
    held = b"x" * size
    Event().wait()
    yield len(held)


@pytest.mark.slow
@pytest.mark.linux
def test_a_job_that_fills_the_memory_is_killed():
    (end,) = confined.run_confined(fills, [200_000_000], at_once=1, most_bytes=1e7)
    assert end.result == "begun"
    assert "GB of memory" in end.problem


def test_students_of_one_name_stay_apart(tmp_path):
    names = [
        "Li Wei_1_assignsubmission_file_a.py",
        "Li Wei_2_assignsubmission_file/a.py",
        "Jose\u0301.py",
        "team_1_2.py",
    ]
    hand_in(tmp_path, dict.fromkeys([*names, "grades/grades.csv"], ""))
    students = [(submission.student, submission.id) for submission in submissions_in(tmp_path)]
    assert students == [("José", ""), ("Li Wei", "1"), ("Li Wei", "2"), ("team_1_2", "")]


def test_the_solution_is_preferred_to_its_starting_file_and_its_helpers(tmp_path):
    files = {"mean.py": RIGHT + "            ...", "base.py": RIGHT.replace("Mean", "Base"), "run.py": "import z"}
    hand_in(tmp_path, files | {"z.py": "from base import Base\n" + RIGHT.replace("Mean(Strategy)", "Mine(Base)")})
    assert main_file(tmp_path, "Mean") == (tmp_path / "z.py", [tmp_path / "mean.py"])


def test_an_empty_folder_takes_the_results(tmp_path):
    assert unused_folder(tmp_path) == tmp_path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "change", "words"),
    [
        ("class", None, "add --exercise"),
        ("absent --exercise ring", None, "cannot read absent"),
        ("class --exercise tree", None, "there are averaging"),
        ("class --exercise ring --memory 1MB", None, "too little"),
        ("class --exercise wrong.py", ("exercise =", "other ="), "is no exercise"),
        ("class --exercise wrong.py", ('of="bytes"', 'of="time"'), "memory, bytes or seconds"),
        ("class --exercise wrong.py", ('"workers": 2', '"worker": 2'), "does not work"),
        ("class --exercise wrong.py", ('"workers": 2', '"kernels": "native"'), "cannot choose kernels"),
        ("class --exercise wrong.py", ('["all_reduce"]', '["allreduce"]'), "methods of Node"),
    ],
)
def test_a_mistake_of_the_teacher_is_one_line_and_no_grade(command, change, words, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    hand_in(tmp_path, {"class/ann.py": RIGHT, "wrong.py": EXERCISE.replace(*change) if change else ""})
    assert main(["grade", *command.split()]) == 2
    assert words in capsys.readouterr().err.splitlines()[-1]
    assert not Path("grades").exists()
