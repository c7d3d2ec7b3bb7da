"""A run says what it has understood, before it trains and in ``run.json``."""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau, StepLR

from briefed import summary, without_summary
from manyhands import Processes, Specification, Task, compare, lab
from manyhands.cli.main import main
from manyhands.learner.mesh import Mesh
from manyhands.optim.optimizers import SGD, AdamW
from manyhands.optim.schedule import Cosine
from manyhands.plugins.rl.environments import CartPole
from manyhands.plugins.rl.task import acting_task
from manyhands.runs.folder import RunFolder
from manyhands.runs.run_summary import RunSummary, lines_of
from manyhands.strategies import parse_strategy
from manyhands.tasks.partition import Dirichlet
from manyhands.trainer.choices.hardware import PLAIN_CPU
from manyhands.trainer.results.understood import understood

INPUTS = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
CLASSES = torch.arange(40) % 3
DATA, BYTES = (INPUTS, CLASSES), ((INPUTS.abs() * 50).to(torch.uint8), CLASSES)
TOPICS = ["data", "workers", "inputs", "metric", "optimizer", "device"]
TINY = ["--task", "mnist-mini/logistic", "--samples", "200", "--test-samples", "50", "--epochs", "1", "--workers", "2"]
NORMALISED = {"mean": (0.5,) * 4, "std": (2.0,) * 4}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def network():
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3))


class Dividing(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs / 255)


def own_step(model, batch):
    return nn.functional.cross_entropy(model(batch[0].float()), batch[1])


def adam(model):
    return torch.optim.Adam(model.parameters(), lr=0.01)


def two_rates(model):
    return torch.optim.SGD([{"params": model[0].parameters(), "lr": 0.01}, {"params": model[2].parameters()}], lr=0.1)


def make_task(data=DATA, **changes):
    return Task(**{"model": network, "train": data, "test": data} | changes)


def specify(strategy="all-reduce", **changes):
    usual = {"workers": 2, "batch_size": 4, "epochs": 2, "device": "cpu"}
    return Specification(strategy=parse_strategy(strategy), **usual | changes)


def record_of(task, **options):
    """As much of ``run.json`` as the lines need, without a training."""
    experiment = lab.prepare(specify(**options), task)
    described = {"understood": understood(experiment), "specification": experiment.specification.to_json()}
    return described | PLAIN_CPU.to_json()


def said(task, **options):
    return {line.topic: line.text for line in lines_of(record_of(task, **options))}


def topics(capsys):
    return [topic for topic, _ in summary(capsys.readouterr().err)]


# ---- what is said


@pytest.mark.slow
def test_a_run_records_it_and_says_it(capsys):
    run = lab.train(specify(validation=0.25, kernels="torch"), task=make_task(BYTES))
    assert RunFolder(run).read_run()["understood"] == {
        "samples": {"training": 30, "validation": 10, "test": 40},
        "environment": None,
        "clients": None,
        "division": {"parts": 2, "partition": "iid", "by_client": False},
        "schema": None,
        "classes": 3,
        "scaling": {"divided_by_255": True, "normalised": False},
        "metric": {"name": "accuracy", "higher_is_better": True, "share": True},
        "reduction": "mean",
        "optimizer": {"name": "sgd", "own": False, "rates": [0.05], "server": None},
        "scheduler": {"after": None, "schedule": "constant", "warm_up": 0},
        "layers": None,
    }
    assert capsys.readouterr() == (
        "",
        "data       30 training, 10 validation and 40 test samples; 3 classes\n"
        "workers    2, each with a part of the samples (--partition iid)\n"
        "inputs     uint8, divided by 255\n"
        "metric     accuracy, higher is better; the loss of a batch is a mean\n"
        "optimizer  sgd, lr 0.05; no scheduler\n"
        "device     cpu, fp32, PyTorch's kernels (asked for)\n",
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "changes", "divided", "line"),
    [
        (DATA, {}, None, "not scaled by the run"),
        (DATA, NORMALISED, None, "normalised with the task's mean and std"),
        (BYTES, {}, True, "uint8, divided by 255"),
        (list(zip(*BYTES, strict=True)), {}, True, "uint8, divided by 255"),
        (BYTES, {"model": partial(Dividing, 4, 3)}, False, "uint8, not divided by 255"),
        (BYTES, {"step": own_step}, False, "uint8, not divided by 255"),
        (BYTES, {"step": own_step, **NORMALISED}, True, "uint8, divided by 255, and normalised with"),
    ],
)
def test_the_scaling_is_what_the_model_gets(data, changes, divided, line):
    task = lab.prepare(specify(), given := make_task(data, **changes)).task
    record = record_of(given)
    assert record["understood"]["scaling"] == {"divided_by_255": divided, "normalised": "mean" in changes}
    assert next(one.text for one in lines_of(record) if one.topic == "inputs").startswith(line)
    expected = task.train.example(2)[0] / (255 if divided else 1)
    torch.testing.assert_close(task.example(2)[0].float(), (expected - 0.5) / 2 if "mean" in changes else expected)


@pytest.mark.slow
def test_bytes_in_a_dict_are_not_divided():
    items = [{"label": label, "pixels": pixels} for pixels, label in zip(*BYTES, strict=True)]
    task = make_task(items, step=lambda model, batch: own_step(model, (batch["pixels"], batch["label"])))
    assert said(task)["inputs"] == "uint8, not divided by 255"


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({"workers": 1}, "1, with all samples"),
        ({"workers": 3}, "3, each with the samples of one client"),
        ({"workers": 2}, "2, each with the samples of one or more clients"),
        ({"partition": Dirichlet(0.5)}, "2, each with a part of the samples (--partition dirichlet:0.5)"),
        ({"strategy": "data-parallel"}, "2, which train one model on all samples"),
        ({"mesh": Mesh(data=1, pipeline=2)}, "2, which train one model on all samples"),
        (
            {"workers": 6, "mesh": Mesh(data=3, pipeline=2)},
            "6 hold 3 copies of the model, each with the samples of one client",
        ),
    ],
)
def test_how_workers_get_the_samples_of_clients(options, line):
    lines = said(make_task(train=[DATA] * 3), **options)
    assert lines["data"] == "120 training and 40 test samples; 3 clients; 3 classes"
    assert lines["workers"] == line


STEPPED = {"optimizer": adam, "scheduler": partial(StepLR, step_size=1)}
BY_EPOCH = STEPPED | {"scheduler_interval": "epoch"}


@pytest.mark.parametrize(
    ("changes", "options", "line"),
    [
        ({}, {"lr": 0.1, "lr_scaling": "linear"}, "sgd, lr 0.2; no scheduler"),
        ({}, {"schedule": Cosine(), "warm_up": 1}, "sgd, lr 0.05; warm-up, schedule cosine"),
        ({}, {"strategy": "fedopt"}, "sgd, lr 0.05, and adam at the server; no scheduler"),
        ({"optimizer": adam}, {}, "the task's Adam, lr 0.01; no scheduler"),
        ({"optimizer": two_rates}, {"lr": 0.2}, "the task's SGD, lr 0.02 to 0.2 by group; no scheduler"),
        (STEPPED, {}, "the task's Adam, lr 0.01; its scheduler steps after each step"),
        (STEPPED, {"optimizer": SGD(momentum=0.9)}, "sgd:momentum=0.9, lr 0.05; no scheduler"),
        (BY_EPOCH, {}, "the task's Adam, lr 0.01; its scheduler steps after each epoch"),
        (BY_EPOCH, {"strategy": "fedavg"}, "the task's Adam, lr 0.01; its scheduler steps after each round"),
        (
            {"optimizer": adam, "scheduler": ReduceLROnPlateau},
            {"validation": 0.2},
            "the task's Adam, lr 0.01; its scheduler steps after each validation",
        ),
        (
            {"optimizer": adam, "scheduler": lambda optimizer, steps: OneCycleLR(optimizer, 0.3, steps)},
            {},
            "the task's Adam, lr 0.3; its scheduler steps after each step",
        ),
    ],
)
def test_the_optimizer_and_its_scheduler(changes, options, line):
    assert said(make_task(**changes), **options)["optimizer"] == line


@pytest.mark.slow
def test_a_lightning_module():
    class Module(pytest.importorskip("lightning").LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = network()

        def training_step(self, batch):
            return own_step(self.layers, batch)

        def configure_optimizers(self):
            return [optimizer := adam(self)], [StepLR(optimizer, 1)]

    lines = said(make_task(model=Module))
    assert lines["optimizer"] == "the task's Adam, lr 0.01; its scheduler steps after each epoch"


@pytest.mark.slow
def test_a_regression_with_a_sum():
    lines = said(make_task((INPUTS, INPUTS[:, :3]), loss=nn.MSELoss(reduction="sum")))
    assert lines["data"] == "40 training and 40 test samples"
    assert lines["metric"] == "loss, lower is better; the loss of a batch is a sum"


@pytest.mark.slow
def test_workers_that_act_have_no_samples():
    lines = said(acting_task(CartPole(), steps=2000))
    assert list(lines) == ["data", "metric", "optimizer", "device"]
    assert lines["data"] == "2,000 steps in cartpole per epoch; 100 test episodes"
    assert lines["metric"].startswith("return, higher is better")


@pytest.mark.slow
def test_long_lines_are_wrapped_and_names_stay_text(capsys):
    record = record_of(make_task())
    record["kernels"]["why"] = "auto: " + "a long reason \x1b[2J\n" * 8
    RunSummary().tell(record)
    told = capsys.readouterr().err
    assert max(map(len, told.splitlines())) <= 80
    assert dict(summary(told))["device"].startswith("cpu, fp32, PyTorch's kernels (a long reason ?[2J a long")
    assert not without_summary(told)


# ---- who says it


@pytest.mark.slow
def test_quiet_hides_it_but_no_warning(capsys):
    task = make_task(optimizer=adam)
    run = lab.train(specify(optimizer=SGD()), task=task, quiet=True)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("manyhands: warning: the run uses --optimizer sgd")
    assert "understood" in RunFolder(run).read_run()
    lab.train(specify(optimizer=SGD()), task=task)
    assert without_summary(capsys.readouterr().err) == f"{line}\n"


@pytest.mark.slow
def test_an_observer_hides_it(capsys):
    lab.train(specify(), task=make_task(), observer=lambda row: None)
    assert not capsys.readouterr().err


def stopped(specification):
    def stop(row):
        if row["completed"] == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        lab.train(replace(specification, epochs=3), task=make_task(), out="run", observer=stop)
    return RunFolder(Path("run"))


@pytest.mark.slow
@pytest.mark.parametrize("quiet", [False, True])
def test_a_resumed_run_says_it_again_and_a_finished_one_does_not(quiet, capsys):
    run = stopped(specify())
    lab.resume(run.path, task=make_task(), quiet=quiet)
    assert topics(capsys) == ([] if quiet else TOPICS)
    lab.resume(run.path, task=make_task())
    assert not capsys.readouterr().err


@pytest.mark.slow
def test_a_run_of_an_earlier_version_gets_the_entry_and_names_the_kernels_that_go_on(capsys):
    run = stopped(specify(kernels="torch"))
    record = run.read_run()
    entry = record.pop("understood")
    run.write_json("run.json", record | {"kernels": {"chosen": "native"}})
    lab.resume(run.path, task=make_task())
    assert dict(summary(capsys.readouterr().err))["device"] == "cpu, fp32, PyTorch's kernels (asked for)"
    assert run.read_run()["understood"] == entry


@pytest.mark.slow
def test_the_command_says_it_on_standard_error(capsys):
    assert main(["train", *TINY]) == 0
    out, err = capsys.readouterr()
    assert [line.split()[0] for line in err.splitlines()] == TOPICS
    assert not summary(out)
    for flag in ("--quiet", "--json"):
        assert main(["train", *TINY, flag]) == 0
        out, err = capsys.readouterr()
        assert not err
    assert json.loads(out)["folder"]


@pytest.mark.slow
def test_processes_name_what_node_0_has_chosen_and_a_replay_says_it_too(capsys):
    options = {"samples": 200, "test_samples": 50, "epochs": 1, "precision": "bf16", "cluster": Processes()}
    run = lab.train(specify("fedasync", task="mnist-mini/logistic", **options))
    lines = summary(capsys.readouterr().err)
    assert [topic for topic, _ in lines] == [*TOPICS, "transport"]
    assert lines[-2][1] == "cpu, bf16, PyTorch's kernels (the run computes in bf16)"
    lab.replay(run)
    assert topics(capsys) == TOPICS
    lab.replay(run, quiet=True)
    assert not topics(capsys)


# ---- studies


@pytest.mark.slow
@pytest.mark.parametrize("jobs", [1, 2])
def test_a_study_says_it_once(jobs, capsys):
    runs = [specify(workers=workers, epochs=1, lr=0.1) for workers in (1, 3)]
    compare(runs, seeds=(0, 1), task=make_task(train=[DATA] * 3), jobs=jobs)
    lines = summary(capsys.readouterr().err)
    assert [topic for topic, _ in lines] == ["data", "inputs", "metric", "optimizer", "device"]
    assert dict(lines)["optimizer"] == "sgd, lr 0.1; no scheduler"


@pytest.mark.slow
def test_a_line_that_differs_is_said_once_more_with_a_label(capsys):
    task, told = make_task(), RunSummary(workers=False, rates=False)
    for label, options in {"a": {}, "b": {"optimizer": AdamW()}, "c": {"optimizer": AdamW(), "lr": 1}, "d": {}}.items():
        record = record_of(task, **options)
        record["kernels"]["why"] = f"the reason of {label}"
        told.tell(record, label)
    assert summary(capsys.readouterr().err)[3:] == [
        ("optimizer", "sgd; no scheduler"),
        ("device", "cpu, fp32, PyTorch's kernels (the reason of a)"),
        ("optimizer", "for b: adamw; no scheduler"),
    ]


@pytest.mark.slow
def test_tuning_does_not_repeat_it(capsys):
    compare([specify(epochs=1)], task=make_task(), tune={"lr": [0.01, 0.1]}, jobs=1)
    lines = summary(capsys.readouterr().err)
    assert len(lines) == 5
    assert dict(lines)["optimizer"] == "sgd; no scheduler"
