"""Tasks with a loss and metrics of their own, from training to the report."""

import json
import math
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import Tensor, nn

from manyhands import Metric, Processes, RunView, Simulated, Specification, StartingPoint, Task, lab, train
from manyhands.learner.loss import CrossEntropy
from manyhands.report.views import write_report
from manyhands.runs.targets import seconds_to_target
from manyhands.strategies import FedAvg, Gossip, Single, Strategy
from manyhands.tasks.partition import Dirichlet
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY, LOSS
from regression import Net, largest, squared
from verdicts import verdict_on

INPUTS = torch.randn(300, 5, generator=torch.Generator().manual_seed(0))
TARGETS = torch.stack([INPUTS.sum(1), INPUTS[:, 0] * INPUTS[:, 1]], dim=1)


ERROR = Metric(name="largest error", of=largest, higher_is_better=False)


def task(**options: Any) -> Task:
    parts = {"train": (INPUTS[:200], TARGETS[:200]), "test": (INPUTS[200:], TARGETS[200:])}
    return Task(**{"model": Net, "loss": squared, "metrics": (ERROR,), **parts, **options})


def specify(strategy: Strategy | None = None, **options: Any) -> Specification:
    plain = {"workers": 1 if strategy is None else 4, "batch_size": 20, "epochs": 3, "lr": 0.1}
    return Specification(strategy=strategy or Single(), **plain | options)


@pytest.mark.slow
def test_one_worker_minimises_the_loss_as_a_plain_loop_does(tmp_path: Path) -> None:
    specification = specify()
    run = train(specification, task=task(), out=tmp_path / "run")
    start = StartingPoint(specification, task())
    for step in range(30):
        inputs, targets = start.batch(0, step)
        loss = squared(start.model(inputs), targets).mean()
        start.model.zero_grad()
        loss.backward()
        with torch.no_grad():
            for parameter in start.model.parameters():
                assert parameter.grad is not None
                parameter -= 0.1 * parameter.grad
    for name, tensor in load_file(run / "model.safetensors").items():
        assert torch.allclose(tensor, start.model.state_dict()[name], atol=1e-6)
    outputs = start.model(INPUTS[200:]).detach()
    row = RunView.read(run).history[-1]
    assert row["test_loss"] == pytest.approx(float(squared(outputs, TARGETS[200:]).mean()), rel=1e-5)
    assert row["test_largest_error"] == pytest.approx(float(largest(outputs, TARGETS[200:]).mean()), rel=1e-5)
    assert row["test_accuracy"] is None


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [Gossip(), FedAvg()], ids=["gossip", "fedavg"])
def test_both_clusters_agree(strategy: Strategy, tmp_path: Path) -> None:
    simulated, real = (
        RunView.read(train(specify(strategy, cluster=cluster), task=task(), out=tmp_path / cluster.name))
        for cluster in (Simulated(), Processes(threads=1))
    )
    for key in ("test_loss", "test_largest_error"):
        assert real.history[-1][key] == pytest.approx(simulated.history[-1][key], rel=1e-5)
    assert real.at_clients.get("accuracy") == simulated.at_clients.get("accuracy")


@pytest.mark.slow
@pytest.mark.usefixtures("early")
def test_less_is_better_for_an_error(tmp_path: Path) -> None:
    run = RunView.read(train(specify(until=1.0, epochs=50), task=task(), out=tmp_path / "run"))
    errors = [row["test_largest_error"] for row in run.history]
    assert errors[-1] <= 1 < errors[-2]
    assert len(errors) < 50
    assert run.record["reached"]
    before, after = (run.history[place]["seconds"] for place in (-2, -1))
    assert before < (seconds_to_target(run, 1.0) or 0) <= after


@pytest.mark.slow
@pytest.mark.usefixtures("early")
def test_reports_name_the_metric_and_have_no_classes(tmp_path: Path) -> None:
    for strategy in (None, Gossip(), FedAvg()):
        specification = specify(strategy, until=1.0, epochs=50)
        train(specification, task=task(), out=tmp_path / specification.strategy.name)
    page = write_report([tmp_path], tmp_path / "report.html", 1.0).read_text(encoding="utf-8")
    assert "workers with gossip reach a largest error of 1" in page
    assert "Time to 1" in page
    assert "ccuracy" not in page.partition("<script")[0]


@pytest.mark.slow
def test_a_perplexity_is_the_exponential_of_the_mean(tmp_path: Path) -> None:
    perplexity = Metric(name="perplexity", of=squared, finish=math.exp, higher_is_better=False)
    run = train(specify(), task=task(metrics=(LOSS, perplexity)), out=tmp_path / "run")
    row = RunView.read(run).history[-1]
    assert row["test_perplexity"] == pytest.approx(math.exp(row["test_loss"]))
    assert RunView.read(run).headline == LOSS
    assert lab.evaluate(run, task=task(metrics=(LOSS, perplexity))).loss == pytest.approx(row["test_loss"])


@pytest.mark.slow
def test_a_metric_that_is_no_number_is_null(tmp_path: Path) -> None:
    nothing = Metric(name="nothing", of=lambda outputs, targets: outputs[:, 0] * math.nan)
    run = train(specify(), task=task(metrics=(ERROR, nothing)), out=tmp_path / "run")
    lines = [json.loads(line) for line in (run / "history.jsonl").read_text().splitlines()]
    assert all(line["test_nothing"] is None for line in lines)


@pytest.mark.slow
def test_classes_can_have_another_metric(tmp_path: Path) -> None:
    sure = Metric(name="confidence", of=lambda outputs, targets: outputs.softmax(1).amax(1), share=True)
    classes = (INPUTS, (INPUTS[:, 0] > 0).long())
    mine = Task(model=Net, train=classes, test=classes, metrics=(ACCURACY, sure))
    run = RunView.read(train(specify(), task=mine, out=tmp_path / "run"))
    row = run.history[-1]
    assert 0.5 < row["test_confidence"] <= 1
    assert run.evaluation
    assert run.evaluation["metrics"] == {"confidence": row["test_confidence"]}
    assert 0 <= row["test_accuracy"] <= 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"loss": None}, r"targets must be classes, .* for other targets, give the task a loss"),
        ({"metrics": (ERROR, ERROR)}, "two metrics are called 'largest_error'"),
        ({"metrics": (Metric(name=" ", of=squared),)}, "the name of a metric must be words such as 'largest error'"),
        ({"metrics": (Metric(name="accuracy", of=squared),)}, "must be a share from 0 to 1, with share=True"),
        ({"train": (INPUTS, torch.complex(TARGETS, TARGETS))}, "complex numbers are not supported"),
        ({"metrics": ("auc",)}, "a metric must be a function, a Metric or an object of torchmetrics, not 'auc'"),
        ({"test": (INPUTS, TARGETS[:, 0])}, r"training and test targets differ in type or shape: .*\[2\] and .*\[\]"),
    ],
)
def test_what_is_no_task(options: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        task(**options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "specified", "message"),
    [
        (
            {"loss": lambda a, b: (a - b).square()},
            {},
            r"must return one number, or one number per sample, shape",
        ),
        ({"loss": lambda a, b: 3.0}, {}, r"must return one number, or one number per sample, shape \[2\], not float"),
        ({"metrics": (ACCURACY,)}, {}, "accuracy of custom/net is unknown"),
        ({"metrics": (Metric(name="x", of=lambda a, b: a),)}, {}, "one number per sample"),
        ({"loss": lambda a, b: (a > b).sum(1)}, {}, "the loss of custom/net has no gradient"),
        (
            {"loss": lambda a, b: a.median(1).nothing},
            {},
            r"the loss .* fails with .* 'nothing' \(.*test_own_loss.py, line",
        ),
        (
            {"metrics": (replace(ERROR, of=lambda a, b: {}["x"]),)},
            {},
            "the metric 'largest error' of .* fails",
        ),
        (
            {"metrics": (replace(ERROR, finish=torch.sqrt),)},
            {},
            "finish of the metric .* must return a number",
        ),
        ({"metrics": (replace(ERROR, share=True, finish=lambda mean: 50),)}, {}, "must be from 0 to 1, not 50"),
        (
            {},
            {"partition": Dirichlet(0.3), "strategy": Gossip(), "workers": 2},
            "but custom/net has none",
        ),
        ({}, {"loss": CrossEntropy(label_smoothing=0.1)}, "remove the options that begin with --loss"),
    ],
)
def test_what_does_not_suit_the_task(
    options: dict[str, Any], specified: dict[str, Any], message: str, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=message):
        train(specify(**specified), task=task(**options), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
@pytest.mark.parametrize("shapes", [((-1, 1), (-1,)), ((-1,), (-1, 1))])
def test_outputs_and_targets_of_different_shapes(shapes: tuple[Any, Any]) -> None:
    """[b, 1] − [b] is [b, b]: without an error, the model would learn the mean of all targets."""
    targets = INPUTS.sum(1).view(shapes[1])
    parts = {"train": (INPUTS[:200], targets[:200]), "test": (INPUTS[200:], targets[200:])}
    model = partial(
        nn.Sequential, nn.Linear(5, 1), nn.Unflatten(1, (1, 1)), nn.Flatten(0 if len(shapes[0]) == 1 else 1)
    )

    def mixed(outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs - targets).square().mean(1)

    def right(outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs.view_as(targets) - targets).square().view(-1)

    with pytest.raises(UserError, match="compares each sample with all others, because the outputs are"):
        lab.prepare(specify(), task(model=model, loss=mixed, metrics=(), **parts))
    lab.prepare(specify(), task(model=model, loss=right, metrics=(), **parts))


@pytest.mark.slow
def test_data_that_are_no_numbers() -> None:
    """A loss that skips them can be trained; for others, the training would seem to diverge."""
    missing = TARGETS.clone()
    missing[207, 0] = math.nan
    parts = {"test": (INPUTS[200:], missing[200:])}
    with pytest.raises(UserError, match="test sample 7 of custom/net has a value that is NaN or infinite"):
        lab.prepare(specify(), task(**parts))
    lab.prepare(specify(), task(**parts, loss=lambda outputs, targets: squared(outputs, targets).nan_to_num()))


@pytest.mark.slow
def test_a_loss_computes_in_float32_where_the_model_does_not(tmp_path: Path) -> None:
    """F.binary_cross_entropy, for example, refuses bf16."""
    types = set()

    def likelihood(outputs: Tensor, targets: Tensor) -> Tensor:
        types.update({outputs.dtype, (outputs @ outputs.T).dtype})
        return F.binary_cross_entropy(outputs.sigmoid(), (targets > 0).float(), reduction="none").mean(1)

    run = train(specify(precision="bf16"), task=task(loss=likelihood), out=tmp_path / "run")
    assert RunView.read(run).history[-1]["test_loss"] < 0.69
    assert types == {torch.float32}


@pytest.mark.slow
def test_a_share_is_at_most_one(tmp_path: Path) -> None:
    classes = (INPUTS, (INPUTS[:, 0] > 0).long())
    with pytest.raises(UserError, match="--until must be above 0 and at most 1"):
        train(specify(until=95), task=Task(model=Net, train=classes, test=classes), out=tmp_path / "run")


@pytest.mark.slow
def test_another_loss_or_metric_is_another_run() -> None:
    def change(**options: Any) -> Any:
        return verdict_on(lab.prepare(specify(), task()), lambda: lab.prepare(specify(), task(**options))).change

    other = Metric(name="largest error", of=lambda outputs, targets: outputs[:, 0], higher_is_better=False)
    assert not change()
    assert change(loss=lambda outputs, targets: (outputs - targets).abs().mean(1))
    assert change(metrics=(other,))
