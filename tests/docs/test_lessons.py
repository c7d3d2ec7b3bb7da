"""The lessons open in marimo, and their ``.ipynb`` files run in a real kernel."""

import re
import runpy
from collections.abc import Iterator
from pathlib import Path

import nbformat
import pytest
from pypdf import PdfReader

from jupyter_kernel import Kernel, started

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
CONVERTER = runpy.run_path(str(ROOT / "docs" / "lessons.py"))
LESSONS = CONVERTER["LESSONS"]
SMALL = {"dataset": "mnist-mini", "images": "400", "epochs": 1}
"""the settings of the course"""
AS_IN_OTHER_TESTS = f"""
import sys
sys.path.append({str(ROOT / "tests")!r})
import shared_profiling
from manyhands.clusters.simulated import simulation
from manyhands.tasks import task
from manyhands.trainer import preparation

preparation.profile_task = shared_profiling.SharedProfiling()
task.look_shuffled = shared_profiling.look_shuffled_once
simulation.write_operations = lambda *_: None
"""
"""Each task is examined once, and nothing is recorded for the sliders of a page, which no lesson shows."""


@pytest.mark.parametrize("lesson", LESSONS, ids=lambda lesson: lesson.stem)
def test_it_opens_in_marimo_and_its_ipynb_is_up_to_date(lesson: Path) -> None:
    from marimo._ast.load import get_notebook_status, load_app

    assert get_notebook_status(str(lesson)).status == "valid"
    load_app(str(lesson))._maybe_initialize()  # raises if two cells define the same name, or need each other
    stored = CONVERTER["file_of"](lesson).read_text(encoding="utf-8")
    assert stored == CONVERTER["convert"](lesson), "run python docs/lessons.py"


@pytest.fixture(scope="module")
def kernel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kernel]:
    with started(tmp_path_factory.mktemp("lessons"), is_fresh=False) as kernel:
        assert not kernel.run(AS_IN_OTHER_TESTS).error
        yield kernel


def shortened(code: str) -> str:
    """With the small settings of the course, and with other trainings of at most two rounds or one epoch."""
    code = re.sub(rf"(?m)^({'|'.join(SMALL)}) = .*@param.*", lambda line: f"{line[1]} = {SMALL[line[1]]!r}", code)
    code = re.sub(r"(?m)^( +epochs)=\d+,$", r"\1=1,", code)
    code = re.sub(r"\btest_samples=\d+", "test_samples=8", code)
    code = re.sub(r'(?m)^(networks = \["\S+").*(, "\S+"\])$', r"\1\2", code)  # the slowest and the fastest
    code = re.sub(r"(?m)^steps = 2$", "steps = 1", code)
    return re.sub(r"\brounds=\d+", "rounds=2", code)


def take(lesson: Path, kernel: Kernel) -> str:
    """Run all cells without the names of earlier lessons; returns what they have displayed."""
    kernel.run("%reset -f")
    shown = ""
    for cell in nbformat.read(CONVERTER["file_of"](lesson), 4).cells:
        if cell.cell_type == "code":
            small = shortened(cell.source)
            output = kernel.run(small)
            assert not output.error, f"{small}\n{output.printed}\n{output.error}"
            shown += str(output.displayed).replace(r"\xa0", " ")
    assert "<script" not in shown, "it needs the internet"
    return shown


def test_the_course_ends_with_a_pdf_about_the_runs_of_its_lessons(kernel: Kernel) -> None:
    assert "The same, to the last digit" in take(LESSONS[0], kernel)
    assert "single with 1 worker has a test accuracy" in take(LESSONS[1], kernel)
    assert "all-reduce with 2 workers has a test accuracy" in take(LESSONS[2], kernel)
    assert (kernel.folder / "runs/my-loop/evaluation.json").is_file()
    trained = {file: file.read_bytes() for file in kernel.folder.rglob("history.jsonl")}
    take(LESSONS[3], kernel)
    assert trained == {file: file.read_bytes() for file in kernel.folder.rglob("history.jsonl")}
    assert kernel.run("print([row['your test'] - row['reported'] for row in tested])").printed == "[0.0, 0.0]\n"
    (report,) = kernel.folder.rglob("report.pdf")
    assert "One process against two" in PdfReader(report).pages[0].extract_text()


@pytest.mark.parametrize("lesson", LESSONS[4:], ids=lambda lesson: lesson.stem)
def test_another_lesson_runs_and_draws(lesson: Path, kernel: Kernel) -> None:
    assert "image/svg+xml" in take(lesson, kernel)
