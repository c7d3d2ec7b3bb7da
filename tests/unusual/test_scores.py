"""Losses that convert, ignore or soften their labels. The accuracy is that of a plain computation, or there is none."""

import json
from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits as bce
from unusual_programs import SPLIT, X, Y, network, specify, task, weights_of

import manyhands as mh
from manyhands import lab
from manyhands.cli.main import main
from manyhands.report.contents import Contents
from manyhands.utils.measures import ACCURACY, LOSS

pytestmark = pytest.mark.slow

YES = (X[:, :1] > 0.6).float()
PROTOTYPES = torch.randn(5, 3, generator=torch.Generator().manual_seed(1))
RATES = torch.sigmoid(X[:, :1] - 2)
RARE_RATES = torch.where(X[:, :1] > 1, RATES, 0)
RARE_RATES[SPLIT : SPLIT + 4] = 0


def highest(outputs):
    return outputs.argmax(1)


def without_zeros(outputs, targets):
    return highest(outputs)[targets > 0], targets[targets > 0]


def of_known_classes(outputs, targets):
    is_known = (targets >= 0) & (targets < 3)
    return highest(outputs)[is_known], targets[is_known]


def decisions(outputs, says_yes):
    return (outputs > 0).flatten(), says_yes.flatten().bool()


def with_distillation(outputs, targets):
    teacher = F.one_hot(targets, 3).float().softmax(1)
    imitation = F.kl_div((outputs / 2).log_softmax(1), teacher, reduction="batchmean")
    return imitation + F.cross_entropy(outputs, targets, ignore_index=0)


SCORED = {  # outputs, targets, loss, and the predictions and classes that count
    "ignored": (3, Y, nn.CrossEntropyLoss(ignore_index=0), without_zeros),
    "ignored, with a teacher": (3, Y, with_distillation, without_zeros),
    "ignored, for each sample": (3, Y, partial(F.cross_entropy, ignore_index=0, reduction="none"), without_zeros),
    "masked": (3, Y, lambda out, y: F.cross_entropy(out[y > 0], y[y > 0], reduction="sum") / len(y), without_zeros),
    "-1 is ignored": (3, Y.where(X[:, 2] < 1, -1), nn.CrossEntropyLoss(ignore_index=-1), of_known_classes),
    "255 is ignored": (3, Y.where(X[:, 2] < 1, 255), nn.CrossEntropyLoss(ignore_index=255), of_known_classes),
    "a spare output": (4, Y, lambda out, y: F.cross_entropy(out[:, :3], y), lambda out, y: (highest(out[:, :3]), y)),
    "from 1": (3, Y + 1, lambda out, y: F.cross_entropy(out, y - 1), lambda out, y: (highest(out), y - 1)),
    "merged": (2, Y, lambda out, y: F.cross_entropy(out, y.clamp(max=1)), lambda out, y: (highest(out), y > 0)),
    "distances": (3, Y, lambda out, y: F.cross_entropy(-out, y), lambda out, y: (highest(-out), y)),
    "prototypes": (
        5,
        Y,
        lambda out, y: F.cross_entropy(out @ PROTOTYPES, y),
        lambda out, y: (highest(out @ PROTOTYPES), y),
    ),
    "outliers": (1, 1 - 2 * YES, lambda out, y: bce(out, (y == -1).float()), lambda out, y: decisions(out, y == -1)),
    "signs": (1, 2 * YES - 1, lambda out, y: bce(out, (y + 1) / 2), lambda out, y: decisions(out, y == 1)),
    "reversed": (1, YES, lambda out, y: bce(out, 1 - y), lambda out, y: decisions(out, y == 0)),
    "weight of 0": (1, YES, lambda out, y: bce(out, y, weight=1 - y), lambda out, y: decisions(out[y == 0], y[y == 0])),
    "whole numbers": (1, YES[:, 0].long(), lambda out, y: bce(out[:, 0], y.float()), decisions),
    "heavier positives": (1, YES, nn.BCEWithLogitsLoss(pos_weight=torch.tensor(3.0)), decisions),
    "with a penalty": (1, YES, lambda out, y: bce(out, y) + 0.01 * out.square().mean(), decisions),
}


def task_with(outputs, targets, loss, way="loss", **fields):
    model = partial(network, outputs)
    if way == "step":
        return task(model, targets, step=lambda model, batch: loss(model(batch[0]), batch[1]), **fields)
    if way == "dataset":
        rows = list(zip(X, targets, strict=True))
        parts = (torch.utils.data.Subset(rows, part) for part in (range(SPLIT), range(SPLIT, len(X))))
        return mh.Task(model=model, **dict(zip(("train", "test"), parts, strict=True)), loss=loss, **fields)
    return task(model, targets, loss=loss, **fields)


def accuracy_by_hand(run, name):
    outputs, targets, _, counted = SCORED[name]
    (model := network(outputs)).load_state_dict(weights_of(run))
    predicted, true = counted(model(X[SPLIT:]), targets[SPLIT:])
    return float((predicted == true).float().mean())


@pytest.mark.parametrize("way", ["loss", "step"])
@pytest.mark.parametrize("name", SCORED)
def test_the_accuracy_is_that_of_what_the_loss_gets(name, way, train):
    if way == "step" and name in ("masked", "ignored, for each sample"):
        pytest.skip("a step returns one number, and shows its outputs for all samples")
    run = train(task_with(*SCORED[name][:3], way), lr=0.3)
    assert run.history[-1]["test_accuracy"] == pytest.approx(accuracy_by_hand(run, name))


@pytest.mark.parametrize("name", ["ignored", "masked", "outliers"])
def test_clients_are_scored_in_the_same_way(name, train):
    run = train(task_with(*SCORED[name][:3]), strategy="fedavg", workers=1, rounds=2, lr=0.3)
    assert run.at_clients["accuracy"] == pytest.approx([accuracy_by_hand(run, name)], abs=1e-3)


def with_margin(outputs, targets, **options):
    return F.cross_entropy(4 * (outputs - 0.5 * F.one_hot(targets, 3)), targets, **options)


def of_the_hardest(outputs, targets):
    places = outputs.softmax(1).gather(1, targets[:, None])[:, 0].argsort()[: 1 + len(targets) // 2]
    return F.cross_entropy(outputs[places], targets[places])


def with_own_labels(outputs, targets):
    return F.cross_entropy(outputs, torch.where(outputs.softmax(1).amax(1) > 0.4, highest(outputs), targets))


def focal(outputs, targets):
    losses = F.cross_entropy(outputs, targets, reduction="none")
    return ((1 - (-losses).exp()) ** 2 * losses).mean()


TRICKS = {  # a loss, and the lowest class that counts
    "a margin": (with_margin, 0),
    "a margin and an ignored class": (partial(with_margin, ignore_index=0), 1),
    "a prior": (lambda out, y: F.cross_entropy(out + torch.tensor([0.8, 0.15, 0.05]).log(), y), 0),
    "the hardest samples": (of_the_hardest, 0),
    "its own labels": (with_own_labels, 0),
    "only its own labels": (lambda out, y: F.cross_entropy(out, highest(out)), 0),
    "a term with its own labels": (lambda out, y: F.cross_entropy(out, y) + F.cross_entropy(out, highest(out)) / 9, 0),
    "smoothing": (nn.CrossEntropyLoss(label_smoothing=0.1), 0),
    "smoothing by hand": (lambda out, y: F.cross_entropy(out, 0.9 * F.one_hot(y, 3) + 0.1 / 3), 0),
    "a yes or no for each class": (lambda out, y: bce(out, F.one_hot(y, 3).float()), 0),
    "a temperature": (lambda out, y: F.cross_entropy(out / 2, y), 0),
    "logarithms": (lambda out, y: F.nll_loss(out.log_softmax(1), y), 0),
    "a class of weight 0": (nn.CrossEntropyLoss(torch.tensor([0.0, 1, 1])), 0),
    "focal": (focal, 0),
}


@pytest.mark.parametrize("name", TRICKS)
def test_a_trick_for_training_leaves_the_accuracy_that_of_the_model(name, train):
    loss, lowest = TRICKS[name]
    run = train(task(loss=loss), lr=0.2)
    (model := network()).load_state_dict(weights_of(run))
    is_right = (highest(model(X[SPLIT:])) == Y[SPLIT:])[Y[SPLIT:] >= lowest]
    assert run.history[-1]["test_accuracy"] == pytest.approx(float(is_right.float().mean()))


def test_mixup_leaves_the_accuracy_that_of_the_model(train):
    def step(model, batch):
        inputs, targets = batch
        if not model.training:
            return F.cross_entropy(model(inputs), targets)
        others = torch.randperm(len(targets))
        outputs = model(0.7 * inputs + 0.3 * inputs[others])
        return 0.7 * F.cross_entropy(outputs, targets) + 0.3 * F.cross_entropy(outputs, targets[others])

    run = train(task(step=step), lr=0.2)
    (model := network()).load_state_dict(weights_of(run))
    is_right = highest(model(X[SPLIT:])) == Y[SPLIT:]
    assert run.history[-1]["test_accuracy"] == pytest.approx(float(is_right.float().mean()))


KERAS = {  # outputs, their activation, targets, the loss, and the predictions and classes that count
    "class numbers": (3, "softmax", Y, "sparse_categorical_crossentropy", of_known_classes),
    "one-hot": (3, "softmax", F.one_hot(Y).float(), "categorical_crossentropy", lambda out, y: map(highest, (out, y))),
    "yes or no": (1, "sigmoid", YES, "binary_crossentropy", lambda out, y: decisions(out - 0.5, y)),
    "rates": (1, "sigmoid", RATES, "binary_crossentropy", None),
}


@pytest.mark.parametrize("name", KERAS)
def test_a_compiled_model_of_keras_is_scored_in_the_same_way(name, train, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    import keras

    outputs, activation, targets, loss, counted = KERAS[name]
    model = keras.Sequential([keras.Input((6,)), keras.layers.Dense(outputs, activation)])
    model.compile(optimizer="sgd", loss=loss)
    run = train(task(model, targets))
    if not counted:
        assert run.history[-1]["test_accuracy"] is None
        return
    predicted, true = counted(keras.saving.load_model(run.folder / "model.keras")(X[SPLIT:]), targets[SPLIT:])
    assert run.history[-1]["test_accuracy"] == pytest.approx(float((predicted == true).float().mean()))


def negative_binomial(outputs, counts):
    law = torch.distributions.NegativeBinomial(F.softplus(outputs[:, 0]) + 0.1, logits=outputs[:, 1])
    return -law.log_prob(counts).mean()


def in_batch(outputs, targets):
    return F.cross_entropy(outputs @ outputs.T, torch.arange(len(outputs)))


UNSCORED = {
    "rates": (1, RATES, nn.BCEWithLogitsLoss()),
    "rates that are mostly 0": (1, RARE_RATES, nn.BCEWithLogitsLoss()),
    "hundredths": (1, YES, lambda out, y: bce(out, y / 100)),
    "smoothed answers": (1, YES, lambda out, y: bce(out, 0.9 * y + 0.05)),
    "ordinal": (2, Y, lambda out, y: bce(out, (y[:, None] > torch.arange(2)).float())),
    "shares": (3, X[:, :3].softmax(1), nn.CrossEntropyLoss()),
    "counts": (2, YES.flatten(), negative_binomial),
    "Poisson": (1, YES, lambda out, y: (out.exp() - y * out).mean()),
    "contrastive": (3, Y, in_batch),
}


@pytest.mark.parametrize("way", ["loss", "step", "dataset"])
@pytest.mark.parametrize("name", UNSCORED)
def test_without_hard_labels_the_loss_leads(name, way, train):
    run = train(task_with(*UNSCORED[name], way))
    assert run.headline == LOSS
    assert run.history[-1]["test_accuracy"] is None


def test_a_hand_written_loss_for_class_numbers_keeps_its_accuracy(train):
    def own(outputs, targets):
        return -outputs.log_softmax(1).gather(1, targets[:, None]).mean()

    assert train(task(loss=own)).history[-1]["test_accuracy"] == train().history[-1]["test_accuracy"]


def test_a_loss_can_be_the_target_of_a_run_and_of_a_later_report(train):
    own = task_with(1, YES, nn.BCEWithLogitsLoss())
    assert train(own, until=5).headline == LOSS
    run = train(own, lr=0.3)
    assert [Contents.read([run.folder], target).runs[0].headline for target in (0.3, 2, 0.95)] == [LOSS, LOSS, ACCURACY]
    stated = train(replace(own, metrics=ACCURACY))
    assert Contents.read([stated.folder], 0.3).runs[0].headline == ACCURACY


def test_a_partition_by_classes_asks_for_them_if_the_loss_shows_none(tmp_path):
    own = task_with(1, 2 * YES - 1, lambda out, y: (1 - out * y).relu().mean())
    compare = partial(mh.compare, [specify(partition="dirichlet:1")], out=tmp_path, jobs=1, quiet=True)
    with pytest.raises(mh.UserError, match="give the task classes="):
        compare(task=own)
    assert compare(task=replace(own, classes=2)).runs[0].headline == ACCURACY


def test_a_contrastive_task_can_be_divided_by_its_labels(train):
    run = train(task(loss=in_batch), strategy="fedavg", partition="dirichlet:1")
    assert run.finished
    assert run.headline == LOSS


def test_the_advice_for_a_contrastive_loss_makes_its_evaluations_agree(train):
    assert "test_batch_size=" in str(train(task(loss=in_batch), strategy="fedavg").warnings)
    run = train(own := task(loss=in_batch, test_batch_size=16), strategy="fedavg")
    assert not run.warnings
    assert lab.evaluate(run.folder, task=own).loss == pytest.approx(run.history[-1]["test_loss"])


def test_more_classes_than_a_matrix_can_hold_keep_their_scores(train):
    classes = 10_575
    run = train(task(partial(network, classes), classes=tuple(map(str, range(classes)))), lr=1.0)
    assert not run.problems
    model = network(classes)
    model.load_state_dict(weights_of(run))
    is_right = model(X[SPLIT:]).argmax(1) == Y[SPLIT:]
    recalls = [is_right[Y[SPLIT:] == label].float().mean().item() for label in range(3)]
    assert any(recalls)

    assert main(["report", str(run.folder), "--tables"]) == 0
    (exported,) = json.loads((run.folder / "tables/test_summary.json").read_text(encoding="utf-8"))["runs"]
    assert exported["samples"] == len(is_right)
    assert list(exported["per_class_accuracy"].values()) == pytest.approx(recalls + [0] * (classes - 3))
