"""The exercises of the manual: their solutions pass the page's checks, and typical mistakes are named."""

import json
import re
import shlex
import shutil
import sys
import time
from pathlib import Path

import pytest

from manyhands import Strategy, UserError, check_strategy
from manyhands.cli.main import main
from manyhands.exercises import load_exercise
from manyhands.report.findings.exercises import QUESTIONS
from manyhands.studies.conformance.basics import guarded
from manyhands.studies.conformance.equivalence import equals
from manyhands.studies.conformance.trials import VariantRuns, as_strategy, tiny_run
from own_methods import exercises, students
from own_methods.judging import in_one_run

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
    assert main(shlex.split(f"{command} --exercise ring --no-answer")) == 0

    del sys.modules["lazy"]  # as for a teacher who has only received the folder
    assert main(["report", "runs/compare"]) == 0
    text = page.read_text(encoding="utf-8")
    assert "lazy FAILS the check “own code”" in text
    assert "pass  # &lt;b&gt;" in text
    assert "Read lazy.py first" in text
    assert QUESTIONS["ring"][0] in text
    assert "times the model" not in text
    assert not re.search(r"--from \S+ --trust", text)

    assert main(shlex.split(command)) == 0
    assert "FAILS" not in page.read_text(encoding="utf-8")


# ---- the check of an exercise tells mistakes from odd solutions

SHORT = """
from dataclasses import replace
from manyhands.exercises import load_exercise

exercise = replace(load_exercise("{}"), run={{"task": "mnist-mini/logistic", "epochs": 1}}, variants={{}}, hidden=[])
"""
CHATTY = """
from manyhands import Strategy

print("loading")


class Mine(Strategy):
    def __init__(self):
        self.word = "training"

    async def worker(self, node):
        print(self.word, flush=True)
        others = [rank for rank in node.workers if rank != node.rank]
        async for batch in node.batches():
            gradient = await node.gradient(batch)
            await node.broadcast(others, gradient)
            node.step(node.average([gradient, *(other for (other,) in await node.gather(others))]))
"""


@pytest.mark.parametrize(
    ("exercise", "name", "variant", "check", "said"),
    [
        ("ring", "CallsAllReduce", "", "own code", "node.all_reduce"),
        ("ring", "CallsBothHalves", "", "own code", "node.all_gather and node.reduce_scatter"),
        ("ring", "ImportsTheRing", "", "own code", "manyhands.nodes.collectives"),
        ("ring", "ForwardsWholeVectors", "", "bytes", "94.2.kB per step to worker 1, instead of 47.1"),
        ("ring", "SendsToAll", "", "peers", "worker 0 sends to worker 2"),
        ("ring", "Chain", "", "bytes", "62.8.kB .* chunks"),
        ("ring", "SendsDoubles", "", "bytes", "94.2.kB .* float32"),
        ("ring", "PadsByTwo", "3 workers", "trains", "shape.*students.py"),
        ("ring", "KnowsTheModelSize", "another model and learning rate", "trains", "7850.*students.py"),
        ("ring", "NeighboursOnSelf", "", "state on self", "self.left and self.right"),
        ("ring", "NeverCountsItsTurns", "", "trains", "does a loop never end"),
        ("central", "ForgetsTheServer", "", "trains", "needs servers = 1"),
        ("central", "BroadcastsInALoop", "", "weights", "train on 2,304 samples"),
        ("central", "StepsForEachGradient", "another optimizer", "weights", "node.step once"),
        ("central", "NeverClearsItsList", "", "weights", "should reset"),
        ("central", "UsesTheFirstFour", "7 workers", "weights", "every worker counts once"),
        ("central", "Exits", "", "trains", "SystemExit.*students.py"),
        ("decentral", "DividesByFour", "2 workers", "weights", "0.5 times .* what you divide by"),
        ("decentral", "AveragesInPairs", "3 workers", "weights", "different weights"),
        ("decentral", "AveragesWeights", "another optimizer", "weights", "with the mean gradient"),
        ("decentral", "ElectsAServer", "", "peers", "worker 1 sends nothing to worker 2"),
        ("decentral", "ReadsAGlobal", "", "bytes", "instead of 31.4"),
        ("decentral", "ListOfTheClass", "", "state on self", "self.received"),
        ("averaging", "InheritsTheAnswer", "", "own code", "manyhands.strategies"),
        ("averaging", "KnowsTheSamples", "2 workers", "weights", "what you divide by"),
        ("averaging", "MixesUpTheSenders", "", "weights", "its sender"),
        ("averaging", "KnowsTheRate", "another model and learning rate", "weights", "check the learning rate"),
        ("averaging", "DrawsItsBatchesOnce", "", "weights", "after round 2,.* should reset"),
    ],
)
def test_a_mistake_fails_and_is_named(exercise, name, variant, check, said, judge):
    checked = judge(in_one_run(exercise, variant)).check(getattr(students, name)())
    assert re.search(said, checked.having("failed")[check].detail)
    assert checked.points == 0 if check in ("trains", "own code") else checked.points < checked.most


@pytest.mark.parametrize(
    ("exercise", "name"),
    [
        ("ring", "PaddedAndBackwards"),
        ("central", "InOrderOfArrival"),
        ("decentral", "CountsItsPieces"),
        ("averaging", "SendsChangeAndSize"),
        ("averaging", "PlainPyTorch"),
    ],
)
def test_an_odd_solution_passes_every_check(exercise, name, judge):
    checked = judge(load_exercise(exercise)).check(getattr(students, name)())
    assert checked.having("passed") == checked.verdicts
    assert checked.points == checked.most == 10


@pytest.mark.parametrize("pause", [0, 0.1, 3600])
def test_an_endless_loop_is_stopped(pause, judge):
    class Endless(Strategy):
        async def worker(self, node):
            turn = 0
            while turn < len(node.workers):
                if pause:
                    time.sleep(pause)

    checked = judge(load_exercise("ring"), seconds=1).check(Endless())
    assert "a loop that never ends" in checked.having("failed")["trains"].detail


@pytest.mark.parametrize(
    ("exercise", "code", "failed"),
    [
        ("decentral", CHATTY.replace("(self):", "(self, verbose=False):"), []),
        ("ring", CHATTY, ["peers", "bytes"]),
        ("ring", "class Mine(", ["loads"]),
        ("ring", "raise SystemExit(0)", ["loads"]),
        ("ring", CHATTY.replace("Mine", "Other"), ["loads"]),
        ("ring", CHATTY.replace('"training"', "training"), ["loads"]),
    ],
    ids=["right", "another exercise", "syntax", "exit", "no class", "broken init"],
)
def test_a_script_gets_a_status_and_only_json(exercise, code, failed, tmp_path, capfd):
    (file := tmp_path / "handed_in.py").write_text(code)
    (short := tmp_path / "short.py").write_text(SHORT.format(exercise))
    status = main(["strategies", "--check", f"{file}:Mine", "--exercise", str(short), "--json"])
    printed = capfd.readouterr()
    result = json.loads(printed.out)
    assert ("compare will refuse" in printed.err) == ("verbose" in code)
    assert [check["name"] for check in result["checks"] if check["status"] == "failed"] == failed
    assert (status, result["passed"]) == ((1, False) if failed else (0, True))
    assert (result["points"], result["most"]) == ({0: 10, 1: 0, 2: 6}[len(failed)], 10)


def test_a_class_with_an_init_can_be_trained_again_from_its_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("with_init.py").write_text(CHATTY)
    options = ["--task", "mnist-mini/logistic", "--samples", "64", "--workers", "2", "--epochs", "1"]
    assert main(["train", "--strategy", "with_init.py:Mine", *options, "--out", "first"]) == 0
    assert main(["train", "--from", "first", "--trust", "--out", "second"]) == 0
    assert Path("first/model.safetensors").read_bytes() == Path("second/model.safetensors").read_bytes()


@pytest.mark.parametrize(
    "command",
    [
        "strategies --exercise ring",
        "strategies --check absent.py:Ring --exercise ring",
        "strategies --check gossip --exercise tree",
        "compare --strategy gossip --exercise ring",
    ],
)
def test_a_wrong_command_is_no_failure_of_the_student(command, capsys):
    assert main(command.split()) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1


@pytest.mark.parametrize("options", [{"exercise": "tree"}, {"exercise": "ring", "workers": 4}])
def test_an_exercise_refuses_other_arguments(options):
    with pytest.raises(UserError, match="exercise"):
        check_strategy(students.Ring, **options)


def test_numbers_of_workers_that_a_strategy_rules_out_are_skipped():
    class OnlyFour(students.Ring):
        def check(self, workers):
            assert workers == 4

    checked = check_strategy(OnlyFour, task="mnist-mini/logistic", processes=False, epochs=2)
    assert {"3 workers", "8 workers"} <= checked.having("skipped").keys()
