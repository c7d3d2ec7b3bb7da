"""A study that chooses the settings of its methods before it compares them."""

import json
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from manyhands import Specification
from manyhands import compare as compare_runs
from manyhands.cli.main import main
from manyhands.report.contents import Contents
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg, FedProx, LocalSGD
from manyhands.studies.search import search
from manyhands.studies.tuning import _results
from manyhands.utils.errors import UserError

STUDY = """\
from dataclasses import replace

from manyhands import Specification, load_task
from manyhands.strategies import AllReduce, Gossip
from manyhands.studies.grid import Tuning

NAME = "Tuned"
BASE = Specification(task="mnist-mini/logistic", workers=2, samples=256, epochs=1)

def specifications():
    return [replace(BASE, strategy=one, seed=seed) for seed in (0, 100) for one in (AllReduce(), Gossip())]

def validation():
    task = load_task(BASE.task)
    return replace(task, test=task.train.each(lambda tensor: tensor[-300:]))

def coarse(run):
    return [replace(run, lr=lr) for lr in (1e38, 0.005, 1e-6)]

def fine(run):
    return [replace(run, lr=8 * run.lr)]

TUNING = Tuning(stages=(coarse, fine), task=f"{__file__}:validation")
"""


def compare(folder: Path, text: str = STUDY) -> int:
    (folder / "tuned.py").write_text(text)
    return main(["compare", "--from", str(folder / "tuned.py"), "--out", str(folder / "out"), "--jobs", "1", "--quiet"])


@pytest.mark.slow
def test_trials_on_a_validation_task_do_not_say_test(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    one_trial = STUDY.replace("(coarse, fine)", "(lambda run: [run],)").replace("(0, 100)", "(0,)")
    (tmp_path / "tuned.py").write_text(one_trial)
    assert main(["compare", "--from", str(tmp_path / "tuned.py"), "--out", str(tmp_path / "out"), "--jobs", "1"]) == 0
    lines = [line for line in capsys.readouterr().err.splitlines() if line[0].isdigit()]
    assert [line.partition(": final ")[2].split()[0] for line in lines] == ["validation"] * 2 + ["test"] * 2


@pytest.mark.slow
def test_the_best_trial_on_other_data_with_another_seed_is_compared(tmp_path: Path) -> None:
    assert compare(tmp_path) == 0
    study, trials = Contents.read([tmp_path / "out"]), Contents.read([tmp_path / "out" / "tuning"]).runs
    found = [(run.specification["task"], run.specification["lr"], run.seed) for run in study.runs]
    assert found == [("mnist-mini/logistic", 0.04, seed) for seed in (0, 0, 100, 100)]
    assert {(run.seed, run.specification["task"].rpartition(":")[2]) for run in trials} == {(101, "validation")}
    rows = study.tuning.rows
    assert len(rows) == len(trials) == 8
    assert [row[:2] for row in rows if row[-1]] == [["all-reduce", "lr 0.04"], ["gossip", "lr 0.04"]]
    assert rows[0][2] == "diverged"
    assert 'id="tuning"' in (tmp_path / "out" / "report.html").read_text()

    models = {file: file.stat().st_mtime_ns for file in tmp_path.rglob("model.safetensors")}
    assert compare(tmp_path) == 0
    assert models == {file: file.stat().st_mtime_ns for file in tmp_path.rglob("model.safetensors")}


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "until"), [("epochs=9, until=0.5)", 0.5), ("epochs=9)\nTARGET = 0.5", None)])
def test_with_a_target_the_fastest_trial_wins(setting: str, until: float | None, tmp_path: Path) -> None:
    text = STUDY.replace("epochs=1)", setting).replace("1e38, 0.005, 1e-6", "0.005, 1e-6")
    assert compare(tmp_path, text.replace(", Gossip())", ",)")) == 0
    slow, never, fast = json.loads((tmp_path / "out" / "study.json").read_text())["trials"]
    assert never["seconds_to_target"] is None
    assert fast["seconds_to_target"] < slow["seconds_to_target"]
    assert fast["chosen"]
    assert {run.specification["until"] for run in Contents.read([tmp_path / "out"]).runs} == {until}


@pytest.mark.fast_cases("TUNING = -TUNING = 1, -TUNING must be")
@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("1e-6)]", "1e-6)[run.strategy.name == 'gossip':]]", "all-reduce has 3 and gossip has 2"),
        ("(1e38, 0.005, 1e-6)", "()", "must return a list of at least one Specification"),
        ("1e-6", "1 / 0", "tuned.py, line 18"),
        ("TUNING = ", "TUNING = 1, ", "TUNING must be"),
        ("(coarse, fine)", "()", "stages must be a list of at least one function"),
        ("(1e38, 0.005, 1e-6)", "(1e37,)", "all trials of all-reduce failed"),
    ],
)
def test_mistakes_take_one_line(
    old: str, new: str, words: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert compare(tmp_path, STUDY.replace(old, new)) == 2
    assert words in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("load_task(BASE.task)", "load_task('mnist-mini/mlp')", "settings of mnist-mini/logistic with another model"),
        ("8 * run.lr)]", "run.lr / 8)] * (1 + (run.strategy.name == 'gossip'))", "all-reduce has 1 and gossip has 2"),
    ],
)
def test_an_unfair_tuning_is_refused_before_anything_runs(
    old: str, new: str, words: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert compare(tmp_path, STUDY.replace(old, new)) == 2
    assert words in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_a_losing_trial_keeps_no_state_of_its_clients_and_is_not_repeated(tmp_path: Path) -> None:
    run = Specification(task="mnist-mini/mlp", strategy="fedper", workers=2, samples=200, test_samples=50, rounds=1)
    written = []
    for _ in range(2):
        compare_runs([run], out=tmp_path, tune={"lr": [1e-6, 0.1]}, jobs=1, quiet=True)
        written.append({file: file.stat().st_mtime_ns for file in tmp_path.rglob("model.safetensors")})
    assert written[0] == written[1]
    kept = {
        trial.specification["lr"]: [any(trial.folder.glob(files)) for files in ("checkpoints/*", "clients/*")]
        for trial in Contents.read([tmp_path / "tuning"]).runs
    }
    assert kept == {1e-6: [False, False], 0.1: [True, True]}


@pytest.mark.slow
def test_a_stored_trial_keeps_its_files_when_a_new_one_beats_it(tmp_path: Path) -> None:
    run = Specification(task="mnist-mini/mlp", strategy="fedper", workers=2, samples=200, test_samples=50, rounds=1)
    compare_runs([run], out=tmp_path, tune={"lr": [1e-6, 0.01]}, jobs=1, quiet=True)
    stored = [*tmp_path.glob("tuning/*/checkpoints/*"), *tmp_path.glob("tuning/*/clients/*")]
    compare_runs([run], out=tmp_path, tune={"lr": [1e-6, 0.01, 0.1]}, jobs=1, quiet=True)
    assert [one.specification["lr"] for one in Contents.read([tmp_path]).runs] == [0.1]
    assert stored
    assert all(path.exists() for path in stored)


def test_a_method_with_fewer_options_tries_more_rates() -> None:
    runs = [Specification(strategy=FedAvg()), Specification(strategy=FedProx())]
    (stage,) = search({"lr": [0.01, 0.16], "strategy.mu": [0.1, 1.0]}, runs).stages
    assert [one.lr for one in stage(runs[0])] == [0.01, 0.02, 0.04, 0.16]
    assert {(one.lr, one.strategy.mu) for one in stage(runs[1])} == {(0.01, 0.1), (0.01, 1), (0.16, 0.1), (0.16, 1)}


def test_without_rates_five_around_the_default_are_tried() -> None:
    (stage,) = search({}, [Specification()]).stages
    assert [one.lr for one in stage(Specification())] == [0.005, 0.015, 0.05, 0.15, 0.5]


@pytest.mark.parametrize(
    ("lists", "words"),
    [
        ({"epochs": [1, 2]}, "cannot choose epochs"),
        ({"strategy.nu": [1, 2]}, "perhaps you meant strategy.mu"),
        ({"lr": 0.1}, "needs a list of values for lr"),
        ({"lr": [0.1]}, "nothing to choose from"),
        ({"lr": [0.1, -1]}, "--lr must be above 0"),
        (["lr"], "tune takes True, or values by option"),
    ],
)
def test_a_wrong_search_gives_one_line(lists: dict[str, list[float]], words: str) -> None:
    with pytest.raises(UserError, match=words):
        search(lists, [Specification(strategy=one, lr=0.1) for one in (FedAvg(), FedProx())])


@pytest.mark.slow
def test_the_seeds_run_with_what_is_best_on_validation_data(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = Specification(task="mnist-mini/logistic", strategy=LocalSGD(), workers=2, samples=400, epochs=1)
    study = compare_runs([run], seeds=(0, 1), tune={"lr": [1e-5, 0.1]}, out=tmp_path, jobs=1)
    last = {one.specification["lr"]: one.history[-1] for one in Contents.read([tmp_path / "tuning"]).runs}
    assert [(one["score"], one["chosen"]) for one in study.trials] == [
        (last[1e-5]["validation_accuracy"], False),
        (last[0.1]["validation_accuracy"], True),
    ]
    assert [(one.specification["lr"], one.specification["validation"], one.seed) for one in study.runs] == [
        (0.1, 0.1, 0),
        (0.1, 0.1, 1),
    ]
    assert f"lr 0.1: final validation accuracy {100 * last[0.1]['validation_accuracy']:.2f}" in capsys.readouterr().err


def tuned(out, methods, grid, **options):
    """Return the winners by method, and the number of trials in the folder."""
    setting = {"task": "mnist-mini/logistic", "samples": 100, "test_samples": 20, "workers": 2, "rounds": 1}
    runs = [Specification(strategy=method, **setting) for method in methods]
    study = compare_runs(runs, tune=grid, out=out, jobs=1, quiet=True, **options)
    winners = {trial["method"]: trial["settings"] for trial in study.trials if trial["chosen"]}
    return study, winners, len(list(out.glob("tuning/*/run.json")))


@pytest.mark.slow
def test_a_new_method_value_or_target_leaves_the_other_trials_alone(tmp_path):
    rates = {"lr": [0.001, 10]}
    _, first, trials = tuned(tmp_path, ["fedavg"], rates)
    assert trials == 2
    methods, grid = ["fedavg", "fedprox", "scaffold"], rates | {"strategy.mu": [0.01, 1]}
    _, winners, trials = tuned(tmp_path, methods, grid)
    assert (winners["fedavg"], trials) == (first["fedavg"], 2 + 4 + 4)

    study, later, trials = tuned(tmp_path, methods, grid | {"strategy.mu": [0.01, 0.1, 1]}, target=0.2)
    assert (later["fedavg"], later["scaffold"], trials) == (winners["fedavg"], winners["scaffold"], 2 + 6 + 4)
    assert str(study.table("rounds_to_target", target=0.99)) != str(study.table("rounds_to_target"))


@pytest.mark.slow
def test_a_method_can_have_its_own_grid(tmp_path):
    grid = {"lr": [0.01, 0.1], "fedprox": {"lr": [0.3], "strategy.mu": [0.01, 0.1, 1]}}
    study, _, _ = tuned(tmp_path, ["fedavg", "fedprox"], grid)
    assert [trial["settings"] for trial in study.trials] == ["lr 0.01", "lr 0.1", "mu 0.01", "mu 0.1", "mu 1"]
    with pytest.raises(UserError, match="a grid for fedprox, but the methods are fedavg"):
        tuned(tmp_path, ["fedavg"], grid)


def test_a_trial_that_was_killed_in_another_command_is_trained_again(tmp_path):
    statuses = ["running", "finished"]

    def run(trials, out):
        record = {"status": statuses.pop(0), "host": socket.gethostname(), "specification": Specification().to_json()}
        RunFolder(out).fill({"run.json": record})

    (trial,) = _results(SimpleNamespace(specifications=[Specification()]), tmp_path, run).values()
    assert trial.finished
