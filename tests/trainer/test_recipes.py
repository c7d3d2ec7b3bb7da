"""A model's recipe gives the options that the user does not state, wherever a run is described."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from manyhands import Specification, lab
from manyhands.cli.compare import Compare, study_of
from manyhands.cli.main import main
from manyhands.cli.parser.flags import parse
from manyhands.cli.train import parse_specification
from manyhands.cli.ui import forms
from manyhands.learner.loss import CrossEntropy
from manyhands.optim.optimizers import OPTIMIZERS
from manyhands.optim.schedule import Constant
from manyhands.report.live.stored import StoredCommand
from manyhands.report.results.settings import command
from manyhands.runs.reading import RunView
from manyhands.studies.grid import resolve_strategies
from manyhands.tasks.recipes import RECIPES
from manyhands.tasks.registry import load_task

TASK, RECIPE = "mnist-mini/quicknet:width=8", RECIPES["quicknet"]
GENERAL = "--batch-size 32 --schedule constant --loss.label-smoothing 0 --no-augment --evaluate-early"


def read(options: str = "") -> Specification:
    return parse_specification(["--task", TASK, *options.split()], "", "").specification


def compared(options: str) -> tuple[Specification, ...]:
    argv = ["--task", TASK, "--strategy", "all-reduce", *options.split()]
    return study_of(parse(Compare, argv, "", ""), argv).specifications


def test_the_recipe_gives_the_defaults() -> None:
    assert read() == Specification(task=TASK) == read(" ".join(forms()["train"].read({"--task": TASK}).words[1:]))
    run = read().resolved()
    assert (run.epochs, run.optimizer, run.lr) == (RECIPE.epochs, RECIPE.optimizer, 0.012)
    assert (run.schedule, run.loss.label_smoothing) == (RECIPE.schedule, RECIPE.label_smoothing)
    assert (run.augment, run.evaluate_early) == (True, False)
    assert not Specification(task="hf:some/images/quicknet").augment


def test_other_tasks_have_the_plain_general_defaults() -> None:
    run = Specification().resolved()
    assert json.dumps([run.batch_size, run.augment, run.evaluate_early, run.epochs]) == "[32, false, true, null]"
    assert type(run.batch_size) is int
    assert Specification.batch_size == 32
    assert Specification.augment is False


def test_a_scaled_rate_comes_with_a_larger_total_batch() -> None:
    assert read("--lr-scaling linear").batch_size == RECIPE.total_batch


@pytest.mark.slow
def test_compare_runs_and_does_not_switch_optimizers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    tiny = f"compare --task {TASK} --workers 2 --samples 32 --test-samples 8 --epochs 1 --jobs 1"
    words = [*tiny.split(), "--out", str(tmp_path), "--optimizer.weight-decay", "0.1", "--strategy", "all-reduce"]
    assert main([*words, "diloco"]) == 2
    assert "these runs use adamw and muon" in capsys.readouterr().err
    assert main(words) == 0


def test_a_stated_value_wins_even_if_it_is_the_general_default() -> None:
    run = Specification(
        task=TASK, batch_size=32, schedule=Constant(), loss=CrossEntropy(), augment=False, evaluate_early=True
    )
    assert replace(run, task=Specification().task) == Specification()
    assert run == read(GENERAL) == compared(GENERAL)[1]
    assert {one.batch_size for one in compared("--batch-size 16")} == {16}


def test_the_form_states_general_defaults() -> None:
    form, run = forms()["train"], read("--batch-size 32 --schedule constant --no-augment --evaluate-early")
    reading = form.read(form.fill(StoredCommand("train", {}, run.to_json())))
    assert read(" ".join(reading.words[1:])) == run
    assert "not both" in form.read({"--augment": "true", "--no-augment": "true"}).errors["--augment"]


def test_workers_divide_the_batch() -> None:
    runs = compared("--workers 2 8 100")
    assert [run.batch_size for run in runs] == [200, 100, 25, 25]
    assert {run.chosen_lr for run in runs} == {0.012}
    assert runs[2] == read()


@pytest.mark.slow
def test_the_rate_belongs_to_the_optimizer() -> None:
    assert read("--optimizer lars").chosen_lr == OPTIMIZERS["lars"].default_lr
    assert read("--strategy diloco").chosen_lr == read("--strategy zero").chosen_lr == RECIPE.rates["adamw"]
    assert read("--optimizer sgd:momentum=0.9").chosen_lr == read("--strategy scaffold").chosen_lr / 10 == 0.05
    assert read("--optimizer.momentum 0.5").optimizer == replace(RECIPE.optimizer, momentum=0.5)


def test_rounds_replace_the_epochs() -> None:
    assert read("--strategy fedavg --rounds 7").resolved().total == 7
    assert [run.total for run in compared("fedavg --rounds 7")] == [RECIPE.epochs, RECIPE.epochs, 7]


def test_a_stored_run_does_not_depend_on_the_recipe(monkeypatch: pytest.MonkeyPatch) -> None:
    stored = read().resolved().to_json()
    monkeypatch.delitem(RECIPES, "quicknet")
    again = Specification.from_json(stored)
    assert (again.resolved().to_json(), again.total) == (stored, RECIPE.epochs)


@pytest.mark.slow
def test_every_strategy_can_use_the_defaults() -> None:
    task = load_task(TASK)
    for strategy in resolve_strategies(["all", "parameter-server:servers=2"], TASK):
        lab.prepare(Specification(task=TASK, strategy=strategy, samples=400), task)


@pytest.mark.slow
def test_a_run_says_what_it_uses_and_can_be_repeated(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options, out = f"{GENERAL} --strategy single --samples 32 --test-samples 10 --kernels torch", tmp_path / "run"
    assert main(["train", "--task", TASK, *options.split(), "--out", str(out)]) == 0
    assert f"{RECIPE.epochs} epochs, batch size 32 per worker" in capsys.readouterr().err
    assert main(["evaluate", str(out)]) == 0
    assert read(command(RunView.read(out)).removeprefix("manyhands train")) == read(options).resolved()
