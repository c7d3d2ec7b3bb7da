"""The check of an exercise tells students' mistakes from odd solutions, in a form that a script can read."""

import json
import re
import time
from pathlib import Path

import pytest

from manyhands import Strategy, UserError, check_strategy
from manyhands.cli.main import main
from manyhands.studies.conformance import checks
from own_methods import students

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("early")]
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
    ("exercise", "name", "check", "said"),
    [
        ("ring", "CallsAllReduce", "collectives", "node.all_reduce"),
        ("ring", "CallsBothHalves", "collectives", "node.all_gather and node.reduce_scatter"),
        ("ring", "ImportsTheRing", "collectives", "manyhands.nodes.collectives"),
        ("ring", "ForwardsWholeVectors", "bytes", "94.2.kB per step to worker 1, instead of 47.1"),
        ("ring", "SendsToAll", "peers", "worker 0 sends to worker 2"),
        ("ring", "Chain", "bytes", "62.8.kB .* chunks"),
        ("ring", "SendsDoubles", "bytes", "94.2.kB .* float32"),
        ("ring", "PadsByTwo", "3 workers", "shape.*students.py"),
        ("ring", "KnowsTheModelSize", "another model and learning rate", "7850.*students.py"),
        ("ring", "NeighboursOnSelf", "state on self", "self.left and self.right"),
        ("ring", "NeverCountsItsTurns", "trains", "does a loop never end"),
        ("central", "ForgetsTheServer", "trains", "needs servers = 1"),
        ("central", "BroadcastsInALoop", "same as all-reduce", "train on 2,304 samples"),
        ("central", "StepsForEachGradient", "another optimizer", "node.step once"),
        ("central", "NeverClearsItsList", "same as all-reduce", "should reset"),
        ("central", "UsesTheFirstFour", "7 workers", "every worker counts once"),
        ("central", "Exits", "trains", "SystemExit.*students.py"),
        ("decentral", "DividesByFour", "2 workers", "0.5 times .* what you divide by"),
        ("decentral", "AveragesInPairs", "3 workers", "different weights"),
        ("decentral", "AveragesWeights", "another optimizer", "with the mean gradient"),
        ("decentral", "ElectsAServer", "peers", "worker 1 sends nothing to worker 2"),
        ("decentral", "ReadsAGlobal", "bytes", "instead of 31.4"),
        ("decentral", "ListOfTheClass", "state on self", "self.received"),
        ("averaging", "InheritsTheAnswer", "collectives", "manyhands.strategies"),
        ("averaging", "KnowsTheSamples", "2 workers", "what you divide by"),
        ("averaging", "MixesUpTheSenders", "same as fedavg", "its sender"),
        ("averaging", "KnowsTheRate", "another model and learning rate", "check the learning rate"),
        ("averaging", "DrawsItsBatchesOnce", "same as fedavg", "after round 2,.* should reset"),
    ],
)
def test_a_mistake_fails_and_is_named(exercise, name, check, said):
    with pytest.raises(AssertionError) as raised:
        check_strategy(getattr(students, name), exercise=exercise, processes=False)
    assert re.search(said, raised.value.checked.having("failed")[check].detail)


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
def test_an_odd_solution_passes_every_check(exercise, name):
    checked = check_strategy(getattr(students, name), exercise=exercise)
    assert checked.having("passed") == checked.verdicts


@pytest.mark.parametrize("pause", [0, 0.1, 3600])
def test_an_endless_loop_is_stopped(pause, monkeypatch):
    class Endless(Strategy):
        async def worker(self, node):
            turn = 0
            while turn < len(node.workers):
                if pause:
                    time.sleep(pause)

    monkeypatch.setattr(checks, "MOST_SECONDS", 5)
    with pytest.raises(AssertionError, match="a loop that never ends"):
        check_strategy(Endless, exercise="ring")


@pytest.mark.parametrize(
    ("exercise", "code", "failed"),
    [
        ("decentral", CHATTY.replace("(self):", "(self, verbose=False):"), []),
        ("ring", CHATTY, ["peers"]),
        ("ring", "class Mine(", ["loads"]),
        ("ring", "raise SystemExit(0)", ["loads"]),
        ("ring", CHATTY.replace("Mine", "Other"), ["loads"]),
        ("ring", CHATTY.replace('"training"', "training"), ["loads"]),
    ],
    ids=["right", "another exercise", "syntax", "exit", "no class", "broken init"],
)
def test_a_script_gets_a_status_and_only_json(exercise, code, failed, tmp_path, capfd):
    (file := tmp_path / "handed_in.py").write_text(code)
    status = main(["strategies", "--check", f"{file}:Mine", "--exercise", exercise, "--json"])
    printed = capfd.readouterr()
    result = json.loads(printed.out)
    assert ("compare will refuse" in printed.err) == ("verbose" in code)
    assert [check["name"] for check in result["checks"] if check["status"] == "failed"] == failed
    assert (status, result["passed"]) == ((1, False) if failed else (0, True))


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
