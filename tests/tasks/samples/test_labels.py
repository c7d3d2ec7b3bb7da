"""The forms of labels, crossed with losses, containers, partitions and metrics. scikit-learn scores the saved model."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from itertools import cycle, product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from sklearn import metrics as sk
from torch import Tensor, nn

import manyhands as mh
from earlier import as_of_release
from manyhands import lab
from manyhands.runs.folder import RunFolder
from manyhands.runs.reading import RunView
from manyhands.tasks.task import Task
from manyhands.trainer.trainer import Trainer
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.measures import ACCURACY, LOSS

X = torch.randn(160, 5, generator=torch.Generator().manual_seed(0))
YES, CLASS, SEVERAL = (X[:, 0] + X[:, 1] > 0.3).long(), X[:, :3].argmax(1), (X[:, :3] > 0.4).long()
ONE_HOT, SPLIT = F.one_hot(CLASS).float(), 100


def network(outputs: int, *last: nn.Module) -> Callable[[], nn.Module]:
    return lambda: nn.Sequential(nn.Linear(5, outputs), *last)


def focal(logits: Tensor, targets: Tensor) -> Tensor:
    right = torch.where(targets > 0, logits.sigmoid(), 1 - logits.sigmoid())
    return -((1 - right) ** 2 * right.log()).mean()


def likelihood(shares: Tensor, targets: Tensor) -> Tensor:
    return -(targets * shares.log() + (1 - targets) * (1 - shares).log()).mean()


def squeezed(logits: Tensor, targets: Tensor) -> Tensor:
    return F.binary_cross_entropy_with_logits(logits.squeeze(1), targets.float())


class Form(NamedTuple):
    model: Callable[[], nn.Module]
    targets: Tensor
    loss: Any
    true: Tensor = YES
    threshold: float | None = 0.0
    fields: dict[str, Any] = {}  # noqa: RUF012


def of_classes(targets: Tensor, loss: Any, *last: nn.Module, **fields: Any) -> Form:
    return Form(network(3, *last), targets, loss, CLASS, None, fields)


COLUMN, LOGIT, SIGMOID = YES.float()[:, None], network(1), network(1, nn.Sigmoid())
TWO = {"classes": 2}
FORMS = {
    "logit": Form(LOGIT, COLUMN, nn.BCEWithLogitsLoss()),
    "flat logit": Form(network(1, nn.Flatten(0)), YES.float(), nn.BCEWithLogitsLoss(pos_weight=torch.tensor(2.0))),
    "sigmoid": Form(SIGMOID, COLUMN, nn.BCELoss(), threshold=0.5),
    "two sigmoids": Form(SIGMOID, COLUMN, nn.BCEWithLogitsLoss(), threshold=0.5),
    "sigmoid in the loss": Form(LOGIT, COLUMN, lambda out, y: F.binary_cross_entropy(out.sigmoid(), y)),
    "integers for a logit": Form(LOGIT, YES, squeezed),
    "booleans": Form(LOGIT, YES.bool(), squeezed),
    "soft yes": Form(LOGIT, 0.1 + 0.8 * COLUMN, nn.BCEWithLogitsLoss(), fields=TWO),
    "signs": Form(LOGIT, 2 * COLUMN - 1, nn.SoftMarginLoss()),
    "hinge": Form(LOGIT, 2 * COLUMN - 1, lambda out, y: (1 - out * y).relu().mean(), fields=TWO),
    "focal": Form(LOGIT, COLUMN, focal, fields=TWO),
    "own likelihood": Form(SIGMOID, COLUMN, likelihood, threshold=0.5, fields=TWO),
    "clamped likelihood": Form(
        network(1, nn.Hardsigmoid()),
        COLUMN,
        lambda out, y: likelihood(out.clamp(1e-6, 1 - 1e-6), y),
        threshold=0.5,
        fields=TWO,
    ),
    "temperature": Form(LOGIT, COLUMN, lambda out, y: F.binary_cross_entropy_with_logits(out / 2, y)),
    "own squared error": Form(LOGIT, COLUMN, lambda out, y: (out - y).square().mean(), threshold=0.5, fields=TWO),
    "stated": Form(LOGIT, COLUMN, nn.MSELoss(), threshold=0.5, fields={"classes": ("well", "ill")}),
    "bytes": of_classes(CLASS.to(torch.uint8), None),
    "column": of_classes(CLASS.int()[:, None], None),
    "column in the loss": of_classes(CLASS[:, None], lambda out, y: F.cross_entropy(out, y.squeeze(1))),
    "real numbers": of_classes(CLASS.float(), lambda out, y: F.cross_entropy(out, y.long())),
    "one-hot": of_classes(ONE_HOT, nn.CrossEntropyLoss()),
    "soft": of_classes(0.7 * ONE_HOT + 0.1, nn.CrossEntropyLoss(), classes=3),
    "divergence": of_classes(ONE_HOT, nn.KLDivLoss(reduction="batchmean"), nn.LogSoftmax(1)),
    "own soft loss": of_classes(ONE_HOT, lambda out, y: -(y * out.log_softmax(1)).sum(1).mean(), classes=3),
    "stated one-hot": of_classes(ONE_HOT, nn.MSELoss(), classes=3),
}
MULTI_LABEL = Form(network(3), SEVERAL.float(), nn.BCEWithLogitsLoss(), SEVERAL)


class Rows(torch.utils.data.Dataset[tuple[Tensor, Tensor]]):
    def __init__(self, inputs: Tensor, targets: Tensor) -> None:
        self._rows = list(zip(inputs, targets, strict=True))

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, row: int) -> tuple[Tensor, Tensor]:
        return self._rows[row]


def task_of(form: Form, way: str = "tensors", **fields: Any) -> Task:
    train, test = (X[:SPLIT], form.targets[:SPLIT]), (X[SPLIT:], form.targets[SPLIT:])
    given: dict[str, Any] = {"train": train, "test": test, "loss": form.loss, **form.fields, **fields}
    if way == "dataset":
        given |= {"train": Rows(*train), "test": Rows(*test)}
    if way == "step" and form.loss is not None:
        given |= {"loss": None, "step": lambda model, batch: form.loss(model(batch[0]), batch[1])}
    return Task(model=form.model, **given)


def specify(**options: Any) -> mh.Specification:
    usual: dict[str, Any] = {"strategy": "fedavg", "workers": 3, "rounds": 2, "lr": 0.3, "kernels": "torch"}
    return mh.Specification(**usual | options)


def predictions_of(run: Path, form: Form) -> tuple[Tensor, Tensor]:
    (model := form.model()).load_state_dict(RunFolder(run).read_model())
    outputs = model(X[SPLIT:]).detach()
    if form.threshold is None:
        return outputs, outputs.argmax(1)
    return outputs, (outputs > form.threshold).long().view_as(form.true[SPLIT:])


CASES = [*product(FORMS, ["tensors"]), *zip(FORMS, cycle(["dataset", "step"]))]
PARTITIONS = ("dirichlet:0.5", "shards:1", "iid", "labels:1")


@cache
def split_of_classes(classes: Tensor, partition: str) -> list[list[int]]:
    plain = Form(network(int(classes.max()) + 1), classes, None)
    return list(map(list, lab.prepare(specify(partition=partition), task_of(plain)).split.train))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "way"), CASES)
def test_scores_and_splits_are_those_of_the_classes(name: str, way: str, tmp_path: Path) -> None:
    form, partition = FORMS[name], PARTITIONS[CASES.index((name, way)) % len(PARTITIONS)]
    experiment = lab.prepare(specify(partition=partition, rounds=1), task_of(form, way))
    assert list(map(list, experiment.split.train)) == split_of_classes(form.true, partition)

    run = RunView.read(Trainer(tmp_path).run(experiment))
    true, (_, predicted), evaluation = form.true[SPLIT:], predictions_of(tmp_path, form), run.evaluation
    assert evaluation
    assert run.history[-1]["test_accuracy"] == pytest.approx(sk.accuracy_score(true, predicted))
    assert evaluation["confusion"] == sk.confusion_matrix(true, predicted).tolist()
    assert evaluation["report"]["macro"]["f1"] == pytest.approx(sk.f1_score(true, predicted, average="macro"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["logit", "signs", "soft yes", "integers for a logit", "one-hot", "column"])
def test_an_attack_flips_the_classes(name: str) -> None:
    form = FORMS[name]
    split = lab.prepare(specify(faults=["label-flip:clients=0"]), task_of(form)).split
    expected, task = form.true[:SPLIT].numpy().copy(), split.changed_task
    expected[split.train[0]] = expected.max() - expected[split.train[0]]
    assert np.array_equal(task.labels(task.train), expected)
    assert task.coding.describes(task.train.all_targets())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["logit", "sigmoid"])
def test_own_metrics_get_the_outputs_as_they_are(name: str, tmp_path: Path) -> None:
    form, auc = FORMS[name], lambda outputs, targets: sk.roc_auc_score(targets, outputs)
    run = lab.train(specify(), task=task_of(form, metrics={"auc": auc, "accuracy": ACCURACY}), out=tmp_path, quiet=True)
    outputs, predicted = predictions_of(run, form)
    assert run.history[-1]["test_auc"] == pytest.approx(sk.roc_auc_score(YES[SPLIT:], outputs))
    assert run.history[-1]["test_accuracy"] == pytest.approx(sk.accuracy_score(YES[SPLIT:], predicted))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["tensors", "dataset", "step"])
def test_several_labels_get_their_own_scores(way: str, tmp_path: Path) -> None:
    task = task_of(MULTI_LABEL, way)
    run = lab.train(specify(), task=task, out=tmp_path, quiet=True)
    row, true, (_, predicted) = run.history[-1], SEVERAL[SPLIT:], predictions_of(run, MULTI_LABEL)
    assert row["test_label_accuracy"] == pytest.approx(1 - sk.hamming_loss(true, predicted))
    for mean in ("micro", "macro"):
        assert row[f"test_{mean}_F1"] == pytest.approx(sk.f1_score(true, predicted, average=mean))
    with pytest.raises(UserError, match="can have several labels: use iid, or give the task groups="):
        lab.prepare(specify(partition="dirichlet:0.5"), task)


@pytest.mark.slow
@pytest.mark.parametrize(
    "form",
    [
        Form(LOGIT, YES.float(), squeezed),
        Form(LOGIT, 0.1 + 0.8 * YES, squeezed, fields=TWO),
        Form(network(1, nn.Flatten(0)), 2.0 * YES - 1, nn.SoftMarginLoss()),
        FORMS["real numbers"],
    ],
)
def test_a_saved_model_gives_its_outputs_and_their_classes_for_a_table(form: Form, tmp_path: Path) -> None:
    import pandas

    frame = pandas.DataFrame(X.numpy(), columns=list("abcde")).assign(label=form.targets.numpy())
    task = Task(model=form.model, train=frame[:SPLIT], test=frame[SPLIT:], loss=form.loss, **form.fields)
    run = lab.train(specify(), task=task, out=tmp_path, quiet=True)
    predictions = mh.load_model(run, task=task).predict(frame[SPLIT:])
    outputs, predicted = predictions_of(run, form)
    assert predictions.values == pytest.approx(outputs.squeeze().numpy(), abs=1e-5)
    assert np.array_equal(predictions.labels, predicted.numpy().astype(str))
    assert predictions.evaluation
    assert predictions.evaluation.accuracy == pytest.approx(sk.accuracy_score(form.true[SPLIT:], predicted))
    assert predictions.evaluation.loss == pytest.approx(run.history[-1]["test_loss"], abs=1e-5)


@pytest.mark.slow
def test_the_loss_selects_the_weights_while_the_accuracy_stands_still(tmp_path: Path) -> None:
    rare = (X[:, :1] > 1.5).float()
    task, options = task_of(Form(LOGIT, rare, nn.BCEWithLogitsLoss())), {"validation": 0.2, "rounds": 12, "lr": 1.0}
    specification = specify(patience=2, keep="best", **options)
    default, by_loss, by_accuracy = (
        lab.train(specification, task=one, out=tmp_path / str(number), quiet=True)
        for number, one in enumerate([task, replace(task, metrics=LOSS), replace(task, metrics=ACCURACY)])
    )
    torch.testing.assert_close(RunFolder(default).read_model(), RunFolder(by_loss).read_model())
    assert len(default.history) == len(by_loss.history) > len(by_accuracy.history)


def generator_loss(model: nn.Module, batch: Any) -> Tensor:
    logits = model(batch[0])
    return F.binary_cross_entropy_with_logits(logits, torch.ones_like(logits))


@pytest.mark.slow
@pytest.mark.parametrize(
    "task",
    [
        partial(task_of, Form(LOGIT, COLUMN, nn.MSELoss())),
        partial(task_of, Form(LOGIT, COLUMN, lambda out, y: (out - y).square().mean())),
        partial(task_of, Form(network(5), X.sigmoid(), nn.BCEWithLogitsLoss())),
        partial(task_of, Form(network(3), X[:, :3].softmax(1), nn.MSELoss())),
        partial(task_of, Form(LOGIT, CLASS, None), step=generator_loss),
    ],
)
def test_regressions_autoencoders_and_gans_have_no_accuracy(task: Callable[[], Task]) -> None:
    assert lab.prepare(specify(), task()).task.metrics == (LOSS,)


@pytest.mark.slow
def test_stated_classes_give_a_split_although_the_model_predicts_none() -> None:
    task = task_of(Form(LOGIT, CLASS.float()[:, None], nn.MSELoss()), classes=3)
    parts = lab.prepare(specify(partition="labels:1"), task).split.train
    assert [len(CLASS[part].unique()) for part in parts] == [1, 1, 1]


# ---- targets


@pytest.mark.slow
def test_a_target_is_a_loss_unless_the_untrained_model_has_it(tmp_path: Path) -> None:
    task = task_of(FORMS["logit"])
    assert lab.prepare(specify(until=0.9), task).task.metrics == (ACCURACY,)
    assert lab.prepare(specify(until=0.3), replace(task, metrics=ACCURACY)).task.metrics == (ACCURACY,)
    run = lab.train(specify(until=0.4, rounds=30), task=task, out=tmp_path, quiet=True)
    assert run.history[-1]["test_loss"] <= 0.4 < run.history[-2]["test_loss"]
    assert any(
        "taken as a loss" in warning and "metrics=ACCURACY" in warning
        for warning in RunView.read(run).record["warnings"]
    )
    assert lab.resume(run, task=task, quiet=True).history == run.history


@pytest.mark.slow
def test_a_study_says_that_the_untrained_model_meets_its_target(tmp_path: Path) -> None:
    task = task_of(FORMS["logit"], metrics=LOSS)
    study = mh.compare([specify(until=5)], task=task, target=5, out=tmp_path, jobs=1, quiet=True)
    assert "The untrained model already has a loss of 5" in study.summary
    assert any("untrained model already meets" in warning for warning in study.runs[0].record["warnings"])


@pytest.mark.slow
def test_a_run_from_before_the_coding_keeps_its_loss_as_its_metric(tmp_path: Path, monkeypatch) -> None:
    task, compare = task_of(FORMS["logit"]), partial(mh.compare, out=tmp_path, jobs=1, quiet=True)
    with monkeypatch.context() as release:
        release.setattr("manyhands.learner.inspection.labels._Search.scoring", lambda _: None)
        (stored,) = compare([specify()], task=task).runs
    assert stored.headline == LOSS
    as_of_release(stored.folder, "0.5.0")
    assert lab.resume(stored.folder, task=task, quiet=True).history == stored.history
    assert {run.headline for run in compare([specify()], task=task, target=0.9).runs} == {ACCURACY}


# ---- losses that do not fit


@pytest.mark.slow
@pytest.mark.parametrize("way", ["tensors", "step"])
@pytest.mark.parametrize(
    ("form", "message"),
    [
        (of_classes(CLASS, nn.NLLLoss()), "NLLLoss needs log-probabilities, but the model gives it logits"),
        (of_classes(ONE_HOT, nn.KLDivLoss(reduction="batchmean")), "KLDivLoss needs log-probabilities"),
        (Form(LOGIT, COLUMN + 2, nn.BCEWithLogitsLoss()), "needs numbers from 0 to 1 as targets, but one is"),
    ],
)
def test_a_loss_without_a_minimum_gets_a_note(form: Form, message: str, way: str) -> None:
    assert any(message in note for note in lab.prepare(specify(), task_of(form, way)).task.notes)


@pytest.mark.slow
def test_a_loss_that_torch_refuses_gets_one_line() -> None:
    with pytest.raises(UserError, match=r"BCELoss needs numbers from 0 to 1, .* use BCEWithLogitsLoss"):
        lab.prepare(specify(), task_of(Form(LOGIT, COLUMN, nn.BCELoss())))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "note"),
    [
        (of_classes(CLASS, nn.NLLLoss(), nn.Softmax(1)), "the model gives it probabilities"),
        (FORMS["two sigmoids"], "second sigmoid"),
        (Form(LOGIT, 0 * COLUMN, nn.SoftMarginLoss()), "SoftMarginLoss needs -1 and 1"),
        (of_classes(CLASS, nn.NLLLoss(), nn.LogSoftmax(1)), ""),
        (of_classes(CLASS, lambda out, y: F.nll_loss(out, y) + out.logsumexp(1).mean()), ""),
    ],
)
def test_a_loss_that_works_badly_gets_a_note(form: Form, note: str) -> None:
    notes = lab.prepare(specify(), task_of(form)).task.notes
    assert [note in line for line in notes] == [True] * bool(note)


def masked(logits: Tensor, targets: Tensor) -> Tensor:
    return F.binary_cross_entropy_with_logits(logits, targets, weight=(targets >= 0).float())


@pytest.mark.slow
@pytest.mark.parametrize(
    "form",
    [
        Form(network(3), torch.where(X[:, 2:] > 0, SEVERAL.float(), -1), masked),
        Form(LOGIT, 1.2 * COLUMN, nn.BCEWithLogitsLoss()),
        Form(network(3), COLUMN, lambda out, y: F.binary_cross_entropy(out.sigmoid() @ torch.full((3, 1), 0.33), y)),
        of_classes(5 * ONE_HOT, nn.KLDivLoss(reduction="batchmean"), nn.LogSoftmax(1)),
    ],
)
def test_an_unusual_loss_that_can_learn_is_not_refused(form: Form, tmp_path: Path) -> None:
    history = lab.train(specify(), task=task_of(form), out=tmp_path, quiet=True).history
    assert history[-1]["test_loss"] < history[0]["test_loss"]


@pytest.mark.slow
def test_a_loss_below_its_lowest_value_gets_no_advice_on_the_rate(tmp_path: Path) -> None:
    targets = COLUMN.clone()
    targets[8:SPLIT] *= 255
    targets[SPLIT + 8 :] *= 255
    task = task_of(Form(LOGIT, targets, nn.BCEWithLogitsLoss()), "dataset")
    warnings = RunView.read(lab.train(specify(), task=task, out=tmp_path / "run", quiet=True)).record["warnings"]
    assert [warning[:19] for warning in warnings] == ["the loss is below 0"]
    deep = replace(task, model=lambda: nn.Sequential(nn.Linear(5, 8), nn.Linear(8, 8), nn.Linear(8, 1)))
    with pytest.raises(RunError, match=r"diverged; the loss is below 0.* from 0 to 1 as targets$"):
        lab.train(specify(rounds=30), task=deep, out=tmp_path / "diverged", quiet=True)
