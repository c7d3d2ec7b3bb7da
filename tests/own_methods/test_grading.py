"""The check of an exercise tells students' mistakes from odd solutions, in a form that a script can read."""

import json
import re
import time
from pathlib import Path

import pytest

from manyhands import Strategy, UserError, check_strategy
from manyhands.cli.main import main
from manyhands.exercises import load_exercise
from own_methods import students
from own_methods.judging import in_one_run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("early")]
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

    assert {"3 workers", "8 workers"} <= check_strategy(OnlyFour, processes=False).having("skipped").keys()
