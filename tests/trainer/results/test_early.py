"""Evaluations within epochs: they measure the time to a target, and change nothing."""

import json
from dataclasses import replace
from itertools import pairwise

import pytest
import torch
import torch.nn.functional as F

from manyhands import Processes, RunView, Simulated, Specification, StartingPoint, lab, load_task, train
from manyhands.learner.learner import Learner
from manyhands.nodes.faults import FAULTS
from manyhands.runs.targets import bytes_crossing, may_have_touched, seconds_to_target
from manyhands.strategies import STRATEGIES
from manyhands.studies.retime import retime
from manyhands.tasks.registry import outline_task
from manyhands.trainer.options.networks import NetworkKind
from manyhands.trainer.results.early import marked_steps
from manyhands.utils.errors import RunError, UserError

pytestmark = pytest.mark.usefixtures("early")


def specify(strategy="all-reduce", **options):
    given = {"task": "mnist-mini/logistic", "samples": 192, "test_samples": 100, "batch_size": 8, "epochs": 2}
    given |= {"workers": 1 if strategy == "single" else 3, "until": 1.0}  # with a target, they are dense
    return Specification(strategy=STRATEGIES.parse(strategy), **(given | options))


def first(run, target):
    return next((row["seconds"] for row in run.evaluations if row["test_accuracy"] >= target), None)


@pytest.mark.slow
def test_each_step_has_the_accuracy_and_the_loss_of_a_plain_loop(tmp_path):
    specification = specify("single", evaluate_every="1step", epochs=1)
    start, task = StartingPoint(specification), load_task(specification.task)
    inputs, labels = task.prepare(task.test.inputs[:100]), task.test.targets[:100]
    optimizer = torch.optim.SGD(start.model.parameters(), lr=specification.chosen_lr)
    rows = RunView.read(train(specification, out=tmp_path / "run")).evaluations[1:]
    assert [row["step"] for row in rows] == list(range(1, 25))
    for row in rows:
        batch, targets = start.batch(0)
        optimizer.zero_grad()
        loss = F.cross_entropy(start.model(batch), targets)
        loss.backward()
        optimizer.step()
        assert row["test_loss"] == pytest.approx(F.cross_entropy(start.model(inputs), labels).item(), rel=1e-4)
        assert row["seconds"] == pytest.approx(rows[-1]["seconds"] * row["step"] / 24)
        assert row["samples"] == 8 * row["step"]
        assert row["step"] == 24 or row["train_loss"] == pytest.approx(loss.item(), rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "local-sgd:period=4", "gossip"])
def test_the_time_to_any_target_is_within_a_fifth_of_that_with_an_evaluation_after_every_step(strategy, tmp_path):
    """Or, if that touches the target and falls back, of the time from which it holds it."""
    specification = specify(strategy, samples=3072, test_samples=200, batch_size=8, epochs=1)
    dense = RunView.read(train(specification, out=tmp_path / "dense"))
    every = RunView.read(train(replace(specification, evaluate_every="1step"), out=tmp_path / "every"))
    targets = [percent / 100 for percent in range(20, int(100 * dense.history[-1]["test_accuracy"]))]
    assert len(targets) > 30
    for target in targets:
        last_miss = max(place for place, row in enumerate(every.evaluations) if row["test_accuracy"] < target)
        assert first(every, target) <= first(dense, target) <= 1.2 * every.evaluations[last_miss + 1]["seconds"]
    late = [target for target in targets if first(dense, target) > 1.2 * first(every, target)]
    assert len(late) < 0.1 * len(targets)
    assert all(may_have_touched(dense, target) for target in late)
    assert not any(may_have_touched(every, target) for target in targets)
    assert not may_have_touched(dense, 0.5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [
        *(name for name, kind in STRATEGIES.items() if kind.unit == "epoch" and not kind.algorithm),
        "parameter-server:consistency=async",
        "parameter-server:servers=2",
        "streaming-diloco:period=4",
    ],
)
def test_they_change_no_weight_and_no_time(strategy, tmp_path):
    task = (
        "mnist-mini/mlp" if strategy.startswith(("zero", "pipeline", "tensor", "streaming")) else "mnist-mini/logistic"
    )
    specification = specify(strategy, task=task, samples=96, cluster=Simulated(jitter=0.3, slow=("0:2",)))
    specification = replace(specification, workers=min(2, specification.size))
    dense = train(specification, out=tmp_path / "dense")
    plain = train(replace(specification, evaluate_early=False), out=tmp_path / "plain")
    for name in ("model.safetensors", "history.jsonl", "ledger.json", "trace.json"):
        assert (dense / name).read_bytes() == (plain / name).read_bytes(), name
    run = RunView.read(dense)
    assert run.early or strategy == "decoupled-diloco" or hasattr(specification.strategy, "ends_period")
    assert not RunView.read(plain).early
    for key in ("seconds", "step", "samples", "bytes"):
        assert all(before[key] <= after[key] for before, after in pairwise(run.evaluations)), key


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["local-sgd:period=5", "local-sgd", "post-local-sgd:period=3,switch=0.25"])
def test_workers_reach_a_target_only_with_a_mean_that_they_have_paid_for(strategy, tmp_path):
    run = RunView.read(train(specify(strategy), out=tmp_path / "run"))
    exchanges = [row for row in run.evaluations if "exchange" in row]
    assert all("exchange" in row for row in run.early)
    assert all(after["bytes"] - before["bytes"] >= 4 * 31_400 for before, after in pairwise(exchanges))
    assert seconds_to_target(run, exchanges[1]["test_accuracy"]) == exchanges[1]["seconds"]


@pytest.mark.slow
@pytest.mark.parametrize("dense", [True, False])
def test_a_period_longer_than_an_epoch_reaches_no_target_before_its_first_exchange(dense, tmp_path):
    specification = specify("local-sgd:period=24", epochs=6, until=0.3, evaluate_early=dense)  # 8 steps in an epoch
    run = RunView.read(train(specification, out=tmp_path / "run"))
    assert run.history[1]["test_accuracy"] > 0.3
    assert [row["step"] for row in run.history] == [0, 8, 16, 24]
    assert seconds_to_target(run, 0.3) == run.history[-1]["seconds"]
    assert bytes_crossing(run, 0.3).value > 31_400


@pytest.mark.slow
def test_no_exchange_is_unseen_if_epochs_end_between_them(tmp_path):
    def noisy(row):
        return row | {"test_accuracy": 0.9 if row["step"] == 48 else 0.89 - 0.05 * (row["step"] % 2)}

    run = RunView.read(train(specify("local-sgd:period=3", epochs=6, evaluate_every="1step"), out=tmp_path / "run"))
    run = replace(run, history=list(map(noisy, run.history)), early=list(map(noisy, run.early)))
    assert not may_have_touched(run, 0.9)
    assert may_have_touched(replace(run, early=run.early[::2]), 0.9)


@pytest.mark.slow
def test_a_worker_that_has_crashed_still_counts(tmp_path):
    run = RunView.read(train(specify(faults=(FAULTS.parse("crash:1@step:3"),)), out=tmp_path / "run"))
    for key in ("samples", "bytes"):
        assert all(before[key] < after[key] for before, after in pairwise(run.evaluations)), key


@pytest.mark.slow
def test_a_resumed_run_has_the_same_rows(tmp_path):
    def stop(row):
        if row["completed"] == 2:
            raise RunError("stopped")

    with pytest.raises(RunError):
        train(specify(epochs=3), out=tmp_path / "stopped", observer=stop)
    resumed, whole = (train(specify(epochs=3), out=tmp_path / name) for name in ("stopped", "whole"))
    assert (resumed / "early.jsonl").read_text() == (whole / "early.jsonl").read_text()


@pytest.mark.slow
def test_a_retimed_run_has_the_times_of_a_run_on_that_network(tmp_path):
    slow = RunView.read(train(specify(cluster=Simulated(bandwidth="10Mbit/s")), out=tmp_path / "slow"))
    retimed = retime(
        train(specify(), out=tmp_path / "fast"), network=NetworkKind("slow", "10Mbit/s", "50us"), out=tmp_path / "new"
    )
    assert RunView.read(retimed).early == slow.early != []


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["local-sgd:period=3", "parameter-server"])
def test_processes_evaluate_the_same_steps(strategy, tmp_path):
    real = RunView.read(train(specify(strategy, workers=2, cluster=Processes()), out=tmp_path / "real"))
    simulated = RunView.read(train(specify(strategy, workers=2), out=tmp_path / "simulated"))
    for key in ("step", "samples", "test_loss"):
        assert [row[key] for row in real.early] == pytest.approx([row[key] for row in simulated.early], rel=1e-5)
    assert all(before["seconds"] < after["seconds"] for before, after in pairwise(real.evaluations))


@pytest.mark.slow
@pytest.mark.usefixtures("operations", "judged")
@pytest.mark.parametrize("options", [{"epochs": 1}, {"epochs": 2, "validation": 0.1, "strategy": "single"}])
def test_by_default_they_take_at_most_a_fifth_of_the_computing(options, tmp_path, monkeypatch):
    """This counts the samples that pass through the model. A gradient costs as much as three forward passes."""
    evaluate, evaluated = Learner.evaluate, []

    def counting(learner, weights, samples, *arguments, **keywords):
        evaluated.append(len(samples))
        return evaluate(learner, weights, samples, *arguments, **keywords)

    monkeypatch.setattr(Learner, "evaluate", counting)
    run = RunView.read(train(Specification(**options), out=tmp_path, quiet=True))

    early_samples = sum(evaluated) * len(run.early) / (len(run.early) + len(run.history))
    assert 0 < early_samples <= 3 * run.history[-1]["samples"] / 5
    assert run.operations["workers"]


@pytest.mark.slow
def test_a_large_model_gets_as_many_as_are_affordable():
    def marked(epochs, **options):
        specification = Specification(task="cifar10/resnet18", workers=4, epochs=epochs, until=0.9)
        return marked_steps(lab.outline(specification, outline_task("cifar10/resnet18")), **options)

    assert 4 < len(marked(1)) <= 7  # each takes a fifteenth of the time of an epoch
    assert all(after <= max(before + 1, 1.15**2 * before) for before, after in pairwise(marked(20)))
    assert not marked(20, held=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("every", "steps"), [(0.25, [2, 4, 6, 10, 12, 14]), ("5steps", [5, 10, 15]), (2, []), (2.0, [])]
)
def test_even_distances(every, steps, tmp_path):
    run = RunView.read(train(specify(evaluate_every=every), out=tmp_path / "run"))
    assert [row["step"] for row in run.early] == steps
    assert Specification.from_json(json.loads(json.dumps(run.specification))).evaluate_every == every


@pytest.mark.parametrize("every", [0, -1, 1.5, float("nan"), "0steps", "often", "5 epochs"])
def test_other_distances_are_refused(every):
    with pytest.raises(UserError, match=r"^--evaluate-every must be "):
        specify(evaluate_every=every)
