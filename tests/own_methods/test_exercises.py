"""The exercises of the manual: their solutions pass the page's checks, and typical mistakes are named."""

import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from manyhands import check_strategy
from manyhands.cli.main import main
from manyhands.report.findings.exercises import QUESTIONS
from manyhands.studies.conformance.basics import guarded
from manyhands.studies.conformance.equivalence import equals
from manyhands.studies.conformance.trials import VariantRuns, as_strategy, tiny_run
from own_methods import exercises

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("early")]
PAGE = (Path(__file__).parents[2] / "docs" / "tutorials" / "exercises.md").read_text(encoding="utf-8")
SAME_AS = {"Ring": "all-reduce", "Central": "all-reduce", "Decentral": "all-reduce", "Averaging": "fedavg"}
NAMES = ["Ring", "Central", "Decentral", "Averaging"]


@pytest.fixture
def compared(shared, tmp_path_factory):
    """Makes the one check of `check_strategy` that ``same_as`` asks for."""

    def compared(strategy, same_as):
        other = as_strategy(same_as)
        run = tiny_run(strategy, other, "mnist-mini/mlp", {})
        trials = VariantRuns(run, None, tmp_path_factory.mktemp("runs"), shared=shared)
        return guarded(lambda: equals(trials, other))

    return compared


@pytest.mark.parametrize("name", NAMES)
def test_a_solution_passes(name, compared):
    verdict = compared(getattr(exercises, name)(), SAME_AS[name])
    # A model has 199,210 numbers. A step or round sends 6, 8, 12 or 8 of them, and there are 12 steps or 3 rounds.
    megabytes = {"Ring": "57.4", "Central": "76.5", "Decentral": "115", "Averaging": "19.1"}[name]
    assert verdict.status == "passed"
    assert f"{name.lower()} sends {megabytes}\u00a0MB" in verdict.detail


def test_a_check_leaves_no_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    check_strategy(exercises.Averaging, same_as="fedavg", task="mnist-mini/logistic", workers=2, processes=False)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("name", "mistake", "said"),
    [
        ("Ring", "sum", "after step 1,.* a sum instead of a mean"),
        ("Ring", "a turn too few", "after step 1,.* workers end with different weights"),
        ("Ring", "drops the remainder", "2 of the 199,210 weights are wrong"),
        ("Ring", "receives first", "deadlock.* exercises.py"),
        ("Ring", "no await", "node.send needs an await"),
        ("Central", "sign", "sign"),
        ("Central", "old weights", "after step 2,.* old weights"),
        ("Decentral", "forgets its own", "workers end with different weights"),
        ("Decentral", "divisor", "1.33 times the right one"),
        ("Averaging", "ignores sizes", "after round 1,.* node.samples_of"),
        ("Averaging", "sum", "a sum instead of a mean"),
        ("Averaging", "one batch", "train on .* samples, and those of fedavg on 576"),
    ],
)
def test_a_mistake_is_named(name, mistake, said, compared):
    verdict = compared(getattr(exercises, name)(mistake=mistake), SAME_AS[name])
    assert verdict.status == "failed"
    assert re.search(said, verdict.detail)


# The model has 7,850 numbers of 4 bytes.
ANSWERS = {
    "Ring": ["sends 47.1 kB per step, which is 1.50 times the model", "The lines of ring and all-reduce"],
    "Central": ["the server sends 251 kB per step, 8 times as much", "central · 8 workers server 1 8 251 kB 251 kB"],
    "Decentral": ["sends 94.2 kB per step. In a ring, it sends 47.1 kB", "more than the ring with 4 and 8 workers"],
    "Averaging": ["more than with iid data", "averaging · iid worker 8 10 31.4 kB 31.4 kB"],
}


def text_of(pdf):
    pages = pytest.importorskip("pypdf").PdfReader(pdf).pages
    return " ".join(" ".join(page.extract_text() for page in pages).split())


@pytest.mark.needs("pypdf")
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.usefixtures("shared_references")
def test_the_pdf_has_the_answer_the_checks_and_the_code(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    exercise = name.lower()
    shutil.copy(exercises.__file__, f"{exercise}.py")
    (command,) = re.findall(rf"^manyhands (compare .*:{name} .*)", PAGE, re.MULTILINE)
    command = command.replace("--target 0.8", "--target 0.7")
    small = "--task mnist-mini/logistic --samples 512 --test-samples 200 --no-evaluate-early --seed 0 --jobs 1"
    assert main(shlex.split(f"{command} {small}")) == 0
    text = text_of(f"runs/{exercise}/report.pdf")
    for words in [*ANSWERS[name], f"{exercise} passes all", "real processes passed", f"class {name}(Exercise):"]:
        assert words in text
    assert QUESTIONS[exercise][0].replace("’", "'") in PAGE
    assert re.search(r"manyhands train --from \S+ --trust", text)


@pytest.mark.usefixtures("shared_references")
def test_a_report_keeps_a_failure_only_with_its_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("lazy.py").write_text("from manyhands.strategies import AllReduce\nclass Lazy(AllReduce): pass  # <b>")
    command = "compare --strategy lazy.py:Lazy --task mnist-mini/logistic --samples 64 --workers 2 --epochs 1 --jobs 1"
    page = Path("runs/compare/report.html")
    assert main(shlex.split(f"{command} --exercise ring")) == 0

    del sys.modules["lazy"]  # as for a teacher who has only received the folder
    assert main(["report", "runs/compare"]) == 0
    text = page.read_text(encoding="utf-8")
    assert "lazy FAILS the check “own code”" in text
    assert "pass  # &lt;b&gt;" in text
    assert "Read lazy.py first" in text
    assert not re.search(r"--from \S+ --trust", text)

    assert main(shlex.split(command)) == 0
    assert "FAILS" not in page.read_text(encoding="utf-8")
